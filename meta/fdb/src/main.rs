//! The program `penstock-meta-fdb`: a metadata server on FoundationDB. `penstock meta` starts it.
//! It is a program of its own, because it does not start without FoundationDB's client library, and
//! needs libclang to be built (docs/internals/adr/0011).

use std::process::ExitCode;

use common::{env::Env, shutdown::Shutdown};
use kv::remote::RemoteKv;
use kv_fdb::Fdb;
use meta::{MetaConfig, Running, ServeError};

#[global_allocator]
static ALLOCATOR: common::counts::Counting<mimalloc::MiMalloc> =
    common::counts::Counting(mimalloc::MiMalloc);

fn main() -> ExitCode {
    role::main::<MetaConfig>(|config, env, shutdown| Box::pin(serve(config, env, shutdown)))
}

async fn serve(config: MetaConfig, env: Env, shutdown: Shutdown) -> Result<Running, ServeError> {
    let opened = config.open_foundationdb(Fdb::open)?;
    let (kv, closing) = (RemoteKv::new(&env, opened.clone()), env.clone());
    let close = Box::pin(async move { opened.close(&closing).await });
    meta::serve_remote(config, env, kv, close, shutdown).await
}
