//! A role of the program `penstock`, and what its server opens first.

use std::path::Path;

use common::{
    buf::BufPool,
    config::Config,
    data_dir::{DataDir, DataDirError},
    env::Env,
    logging::LogFormat,
    shutdown::Shutdown,
};
use futures::future::BoxFuture;
use net::{Endpoint, NetConfig, Transports, protection::Protection};

use crate::{error::StartError, running::Running};

/// Free buffers that are kept by a server that transfers no file data.
const BUFFER_BYTES: usize = 1 << 20;

/// A configuration that a server can be started from.
pub trait Role: Config + Send + 'static {
    /// The name of the role in the log.
    const NAME: &'static str;
    /// The role in messages, for example "the metadata server".
    const DESCRIPTION: &'static str;
    /// The version of the format of the data directory.
    const FORMAT: u32;
    /// The keys that the managers may set, and that apply at once; `log` is one for every role. A
    /// name that ends with a dot stands for all keys below it.
    const LIVE_KEYS: &'static [&'static str];
    /// The keys that the managers may set, and that apply after a restart, like `log_format`. All
    /// others can only be in the file of the server.
    const START_KEYS: &'static [&'static str];
    /// Why the server does not start.
    type Error: std::error::Error + Send + Sync + 'static;

    /// The log filter, and the format of log lines.
    fn logging(&self) -> (&str, LogFormat);

    /// The data directory.
    fn data(&self) -> &Path;

    /// Whether the settings name a key, or say that the cluster is open.
    fn has_key_or_is_open(&self) -> bool;

    /// Checks the values, without opening anything.
    ///
    /// # Errors
    /// `Config`
    fn check_values(&self) -> Result<(), StartError>;

    /// Starts the server. Returns once it listens; it runs until `shutdown` is triggered.
    ///
    /// The future is boxed, so that the crate of the role compiles its code, and not each program.
    fn serve(
        self,
        env: Env,
        shutdown: Shutdown,
    ) -> BoxFuture<'static, Result<Running, Self::Error>>;
}

/// Opens the data directory of a role (see `DataDir::open`).
///
/// # Errors
/// See `DataDirError`.
pub async fn open_data_dir<R: Role>(env: &Env, path: &Path) -> Result<DataDir, DataDirError> {
    let path = path.to_owned();
    env.blocking(move || DataDir::open(&path, R::NAME, R::FORMAT))
        .await
}

/// The endpoint of a server that transfers no file data. It uses only TCP.
pub fn tcp_endpoint(env: &Env, protection: Option<Protection>) -> Endpoint {
    endpoint(env, Transports::tcp().protected(protection))
}

/// The endpoint of a server that transfers no file data, and that clients and servers of other
/// hosts can reach with RDMA.
pub fn fast_endpoint(env: &Env, protection: Option<Protection>) -> Endpoint {
    endpoint(env, Transports::for_servers().protected(protection))
}

/// The endpoint of a server that transfers no file data, with these transports.
pub fn endpoint(env: &Env, transports: Transports) -> Endpoint {
    let buffers = BufPool::new(BUFFER_BYTES);
    Endpoint::new(env, transports, buffers, NetConfig::default())
}
