//! The heartbeats that every node sends to the managers (protocol M3).

use common::{
    env::{Env, Instant},
    http::Readiness,
    shutdown::ShutdownSignal,
};
use types::{
    rpc::mgmtd::Heartbeat,
    status::{Status, StatusCode},
    timeouts::HEARTBEAT_INTERVAL,
};

/// What differs between the heartbeats of the roles.
pub trait Reporter: Send + 'static {
    /// Updates what the next heartbeat reports. Its number is set already.
    fn report(&mut self, heartbeat: &mut Heartbeat);

    /// Sends the heartbeat and handles the reply. A lease that it grants begins at `sent`.
    ///
    /// # Errors
    /// The leader has not answered, or has refused it.
    fn send(
        &mut self,
        heartbeat: &Heartbeat,
        sent: Instant,
    ) -> impl Future<Output = Result<(), Status>> + Send;

    /// Returns when the next heartbeat is to be sent: at `due`, or earlier if there is something new to report.
    fn pause(&mut self, due: Instant) -> impl Future<Output = ()> + Send;
}

/// Sends heartbeats until shutdown, or until another process has replaced this one.
pub(crate) async fn run(
    env: Env,
    mut heartbeat: Heartbeat,
    mut reporter: impl Reporter,
    readiness: Readiness,
    mut shutdown: ShutdownSignal,
) {
    loop {
        heartbeat.number.0 += 1;
        // The lease is counted from this time. It must be before the report is made and sent, so that the lease ends
        // here before it ends at the manager.
        let sent = env.now();
        reporter.report(&mut heartbeat);
        let round = async {
            let answer = reporter.send(&heartbeat, sent).await;
            if answer.is_err_and(|status| status.code == StatusCode::StaleHeartbeat) {
                let reason = format!(
                    "another process has the id of node {} now, so the data of this one may be old; stop this process, and give each server a `node_id` and a data directory of its own",
                    heartbeat.node
                );
                tracing::error!("{reason}");
                readiness.not_ready("node_id", reason);
                // A new leader would not know that. An exit would not help: after a restart, this process would replace the other one.
                std::future::pending::<()>().await;
            }
            reporter.pause(sent + HEARTBEAT_INTERVAL).await;
        };
        tokio::select! {
            () = round => {}
            () = shutdown.wait() => return,
        }
    }
}
