//! The heartbeats that every node sends to the managers (protocol M3).

use common::{
    env::{Env, Instant},
    shutdown::ShutdownSignal,
};
use types::{rpc::mgmtd::Heartbeat, timeouts::HEARTBEAT_INTERVAL};

/// What differs between the heartbeats of the roles.
pub trait Reporter: Send + 'static {
    /// Updates what the next heartbeat reports. Its number is set already.
    fn report(&mut self, heartbeat: &mut Heartbeat);

    /// Sends the heartbeat and handles the reply. A lease that it grants begins at `sent`.
    fn send(&mut self, heartbeat: &Heartbeat, sent: Instant) -> impl Future<Output = ()> + Send;

    /// Returns when the next heartbeat is to be sent: at `due`, or earlier if there is something new to report.
    fn pause(&mut self, due: Instant) -> impl Future<Output = ()> + Send;
}

/// Sends heartbeats until shutdown.
pub(crate) async fn run(
    env: Env,
    mut heartbeat: Heartbeat,
    mut reporter: impl Reporter,
    mut shutdown: ShutdownSignal,
) {
    loop {
        heartbeat.number.0 += 1;
        // The lease is counted from this time. It must be before the report is made and sent, so that the lease ends
        // here before it ends at the manager.
        let sent = env.now();
        reporter.report(&mut heartbeat);
        let round = async {
            reporter.send(&heartbeat, sent).await;
            reporter.pause(sent + HEARTBEAT_INTERVAL).await;
        };
        tokio::select! {
            () = round => {}
            () = shutdown.wait() => return,
        }
    }
}
