//! The heartbeats that every node sends to the managers (protocol M3).

use common::{
    env::{Env, Instant},
    shutdown::ShutdownSignal,
};
use types::{rpc::mgmtd::Heartbeat, status::Status, timeouts::HEARTBEAT_INTERVAL};

use crate::claim::NodeClaim;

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

    /// Returns when the next heartbeat is to be sent: at `due`, or earlier if there is something
    /// new to report.
    fn pause(&mut self, due: Instant) -> impl Future<Output = ()> + Send;
}

/// Sends heartbeats until shutdown. A manager has no `claim`.
pub(crate) async fn run(
    env: Env,
    mut heartbeat: Heartbeat,
    mut reporter: impl Reporter,
    claim: Option<NodeClaim>,
    mut shutdown: ShutdownSignal,
) {
    if let Some(claim) = &claim
        && !claim.acquire().await
    {
        return;
    }
    loop {
        heartbeat.number.0 += 1;
        // The lease is counted from this time. It must be before the report is made and sent, so
        // that the lease ends here before it ends at the manager.
        let sent = env.now();
        reporter.report(&mut heartbeat);
        let round = async {
            let answer = reporter.send(&heartbeat, sent).await;
            if let Some(claim) = &claim {
                claim.note_heartbeat(&answer);
            }
            reporter.pause(sent + HEARTBEAT_INTERVAL).await;
        };
        tokio::select! {
            () = round => {}
            () = shutdown.wait() => return,
        }
    }
}
