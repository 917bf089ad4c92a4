//! The signal to shut down a process: all its parts stop accepting work, finish what is under way, and end.

use std::sync::Arc;

use futures::TryFutureExt as _;
use tokio::sync::watch;

/// Requests the shutdown. Clones request the same one.
#[derive(Clone, Debug)]
pub struct Shutdown(Arc<watch::Sender<bool>>);

/// Waits for the shutdown.
#[derive(Clone, Debug)]
pub struct ShutdownSignal(watch::Receiver<bool>);

impl Default for Shutdown {
    fn default() -> Self {
        Self::new()
    }
}

impl Shutdown {
    /// Creates a shutdown that was not requested yet.
    pub fn new() -> Self {
        Self(Arc::new(watch::channel(false).0))
    }

    /// Requests the shutdown. Further calls have no effect.
    pub fn trigger(&self) {
        self.0.send_replace(true);
    }

    /// A signal to wait on.
    pub fn signal(&self) -> ShutdownSignal {
        ShutdownSignal(self.0.subscribe())
    }
}

impl ShutdownSignal {
    /// True after the shutdown was requested.
    pub fn is_triggered(&self) -> bool {
        *self.0.borrow()
    }

    /// Returns when the shutdown was requested, or when all copies of `Shutdown` were dropped.
    pub async fn wait(&mut self) {
        // An error means that the sender was dropped, which counts as a shutdown.
        let _gone = self.0.wait_for(|asked| *asked).await.is_err();
    }
}

/// Completes on SIGINT (Ctrl-C) or SIGTERM. These signals no longer kill the process as soon as this function was
/// called, even before the first poll.
///
/// # Errors
/// When the handlers cannot be installed.
pub fn termination() -> impl Future<Output = std::io::Result<()>> {
    termination_signal().map_ok(drop)
}

/// The signal that asks a process to end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Termination {
    /// SIGINT, which Ctrl-C sends.
    Interrupt,
    /// SIGTERM.
    Terminate,
}

/// Like `termination`, and says which signal has come. If both have, that is SIGINT.
///
/// # Errors
/// When the handlers cannot be installed.
pub fn termination_signal() -> impl Future<Output = std::io::Result<Termination>> {
    use tokio::signal::unix::{SignalKind, signal};
    let handlers = signal(SignalKind::interrupt())
        .and_then(|interrupt| Ok((interrupt, signal(SignalKind::terminate())?)));
    async {
        let (mut interrupt, mut terminate) = handlers?;
        tokio::select! {
            biased;
            _ = interrupt.recv() => Ok(Termination::Interrupt),
            _ = terminate.recv() => Ok(Termination::Terminate),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_late_signal_is_triggered_as_well() {
        let shutdown = Shutdown::new();
        shutdown.trigger();
        let mut signal = shutdown.signal();
        signal.wait().await;
        assert!(signal.is_triggered());
    }
}
