//! Runs the server of a role as a process.

use std::{error::Error, io, path::Path, pin::pin, time::Duration};

use common::{
    env::Env,
    panics,
    shutdown::{self, Shutdown, Termination},
};
use futures::future::BoxFuture;

use crate::{reporting, role::Role, running::Running, settings::Settings};

/// How long the other parts of a server may take to end after one has failed. They may wait for
/// that part forever.
const END_LIMIT: Duration = Duration::from_secs(30);

/// Why a server does not start or has ended.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// It did not start.
    #[error("start {description}")]
    Start {
        /// `Role::DESCRIPTION`
        description: &'static str,
        /// The reason.
        source: Box<dyn Error + Send + Sync>,
    },
    /// It is new, and would serve everyone although its settings do not say so.
    #[error(
        "this new server has no `key`. Create a cluster with `penstock mgmtd --data DIR --listen HOST:PORT --bootstrap`, or join one \
         with `penstock admin access invite`. For a cluster in which everyone can do everything, set `open = true`"
    )]
    NoKey,
    /// The system refuses the handlers of signals.
    #[error("listen for SIGTERM and SIGINT")]
    Signal(#[source] io::Error),
    /// A part of the server has failed.
    #[error("{0} stopped because a part of it failed; see the log")]
    Failed(&'static str),
}

/// Serves until the process gets SIGTERM or SIGINT. Only after SIGTERM does the server hand its
/// work over first.
///
/// # Errors
/// See `RunError`.
pub async fn run<R: Role>(env: &Env, config: R, settings: Settings<R>) -> Result<(), RunError> {
    run_with(env, config, settings, R::serve).await
}

/// A function like `Role::serve`.
pub type Serve<R> = fn(R, Env, Shutdown) -> BoxFuture<'static, Result<Running, <R as Role>::Error>>;

pub(crate) async fn run_with<R: Role>(
    env: &Env,
    config: R,
    settings: Settings<R>,
    serve: Serve<R>,
) -> Result<(), RunError> {
    if !config.has_key_or_is_open() && is_new(config.data()) {
        return Err(RunError::NoKey);
    }
    panics::end_process_under_locks();
    let shutdown = Shutdown::new();
    let starting = serve(config, env.clone(), shutdown.clone());
    let mut running = starting.await.map_err(|error| RunError::Start {
        description: R::DESCRIPTION,
        source: Box::new(error),
    })?;
    let (role, address) = (R::NAME, running.address());
    tracing::info!(
        role,
        address,
        pid = std::process::id(),
        wall = env.wall().0,
        "serving"
    );
    if let Some(reports) = running.reports.take() {
        let (reporting, mut end) = (
            reporting::run(reports, env.clone(), settings),
            shutdown.signal(),
        );
        env.spawn_detached("reports", async move {
            tokio::select! {
                () = reporting => {}
                () = end.wait() => {}
            }
        });
    }
    let claim = running.claim.take();
    let may_restart = async {
        match &claim {
            Some(claim) => claim.mark_if_lost(env).await,
            None => true,
        }
    };
    let (mut stopped, mut termination) = (shutdown.signal(), pin!(shutdown::termination_signal()));
    tokio::select! {
        signal = &mut termination => {
            let signal = signal.map_err(RunError::Signal)?;
            tracing::info!(role, "asked to end");
            if signal == Termination::Terminate {
                running.leave().await;
            }
            shutdown.trigger();
            running.join().await;
            may_restart.await;
            Ok(())
        }
        () = stopped.wait() => {
            let (may_restart, error) = tokio::join!(may_restart, end_failed(env, running, R::DESCRIPTION));
            if may_restart {
                return Err(error);
            }
            termination.await.map(drop).map_err(RunError::Signal)
        }
    }
}

/// Whether a server has never started with this data directory (protocol AU26). If the directory
/// cannot be read, the role says why. A mover needs no directory, but it listens only after
/// managers have accepted it.
fn is_new(data: &Path) -> bool {
    !data.as_os_str().is_empty() && matches!(data.join("VERSION").try_exists(), Ok(false))
}

/// Waits for the end of a server that shuts down because a part of it failed. Returns the error of
/// the process.
async fn end_failed(env: &Env, running: Running, description: &'static str) -> RunError {
    if env.timeout(END_LIMIT, running.join()).await.is_err() {
        tracing::error!(
            limit_s = END_LIMIT.as_secs(),
            "some parts did not end in time; the process exits without them"
        );
    }
    RunError::Failed(description)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use common::http::Readiness;

    use super::*;
    use crate::{Addresses, Starting, tcp_endpoint};

    #[tokio::test]
    async fn a_failed_server_that_does_not_end_exits_after_the_limit() {
        let (env, shutdown) = (Env::real(), Shutdown::new());
        let addresses = Addresses {
            managers: &[],
            listen: "127.0.0.1:0",
            advertise: &[],
            admin: "127.0.0.1:0",
            name: "",
            pages: &[],
        };
        let (endpoint, routes) = (tcp_endpoint(&env, None), Arc::new(net::Router::new()));
        let readiness = Readiness::default();
        let starting = Starting::listen(&env, &endpoint, addresses, routes, &readiness, &shutdown);
        let running = starting.await.unwrap().run(std::future::pending());
        shutdown.trigger();
        tokio::time::pause();
        let error = end_failed(&env, running, "the server").await;
        assert!(error.to_string().contains("a part of it failed"));
    }
}
