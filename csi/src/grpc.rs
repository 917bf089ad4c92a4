//! Serves gRPC on a Unix socket.

use std::{
    convert::Infallible,
    fs::{self, Permissions},
    io::ErrorKind,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    pin::pin,
    time::Duration,
};

use anyhow::Context as _;
use common::{env::Env, shutdown};
use hyper::{Request, Response, body::Incoming, server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::UnixListener;
use tonic::{
    Status,
    body::Body,
    codegen::{BoxFuture, Service},
    server::NamedService,
};

/// How long a call may take (protocol KU6). The sidecars wait longer, so they get the reason.
pub(crate) const CALL_LIMIT: Duration = Duration::from_secs(10);
/// The pause after a connection could not be accepted.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The result of a call.
pub(crate) type Reply<T> = Result<tonic::Response<T>, Status>;

/// A service that tonic has generated.
pub(crate) trait Generated:
    Service<
        Request<Incoming>,
        Response = Response<Body>,
        Error = Infallible,
        Future = BoxFuture<Response<Body>, Infallible>,
    > + NamedService
    + Clone
    + Send
    + 'static
{
}

impl<T> Generated for T where
    T: Service<
            Request<Incoming>,
            Response = Response<Body>,
            Error = Infallible,
            Future = BoxFuture<Response<Body>, Infallible>,
        > + NamedService
        + Clone
        + Send
        + 'static
{
}

pub(crate) fn parse_endpoint(text: &str) -> Result<PathBuf, &'static str> {
    let path = text
        .strip_prefix("unix://")
        .filter(|path| path.starts_with('/'));
    path.map(PathBuf::from)
        .ok_or("write it like unix:///csi/csi.sock")
}

/// Serves until SIGTERM or Ctrl-C. `other` answers UNIMPLEMENTED to all that is not its own.
pub(crate) async fn serve<I: Generated>(
    env: &Env,
    path: &Path,
    identity: I,
    other: impl Generated,
) -> anyhow::Result<()> {
    let mut asked = pin!(shutdown::termination());
    let listener = listen(path).with_context(|| format!("cannot listen at {}", path.display()))?;
    tracing::info!(socket = %path.display(), "listening");
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            asked = &mut asked => break asked.context("listen for SIGTERM and SIGINT")?,
        };
        let Ok((connection, _)) = accepted else {
            env.sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let (identity, other) = (identity.clone(), other.clone());
        let route = service_fn(move |request: Request<Incoming>| {
            if request.uri().path().split('/').nth(1) == Some(I::NAME) {
                identity.clone().call(request)
            } else {
                other.clone().call(request)
            }
        });
        drop(env.spawn("grpc", async move {
            if let Err(error) = http2::Builder::new(TokioExecutor::new())
                .serve_connection(TokioIo::new(connection), route)
                .await
            {
                tracing::debug!(%error, "a connection has failed");
            }
        }));
    }
    // Otherwise the next process removes it.
    let _removed = fs::remove_file(path).is_ok();
    Ok(())
}

fn listen(path: &Path) -> std::io::Result<UnixListener> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let listener = UnixListener::bind(path)?;
    fs::set_permissions(path, Permissions::from_mode(0o600))?;
    Ok(listener)
}
