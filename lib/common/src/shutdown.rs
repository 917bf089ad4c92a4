//! The signal to shut down a process: all its parts stop accepting work, finish what is under way,
//! and end.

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
    /// Whether `wait` returns at once.
    pub fn is_triggered(&self) -> bool {
        *self.0.borrow() || self.0.has_changed().is_err()
    }

    /// Returns when the shutdown was requested, or when all copies of `Shutdown` were dropped.
    pub async fn wait(&mut self) {
        // An error means that the sender was dropped, which counts as a shutdown.
        let _gone = self.0.wait_for(|asked| *asked).await.is_err();
    }
}

/// Completes on SIGINT (Ctrl-C), SIGHUP (a closed terminal) or SIGTERM. These signals no longer
/// kill the process as soon as this function was called, even before the first poll. Under
/// nohup(1), SIGHUP stays ignored.
///
/// # Errors
/// When the handlers cannot be installed.
pub fn termination() -> impl Future<Output = std::io::Result<()>> {
    termination_signal().map_ok(drop)
}

/// The signal that asks a process to end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Termination {
    /// SIGINT, which Ctrl-C sends, or SIGHUP.
    Interrupt,
    /// SIGTERM.
    Terminate,
}

/// Like `termination`, and says which signal has come. If both kinds have, that is `Interrupt`.
///
/// # Errors
/// When the handlers cannot be installed.
pub fn termination_signal() -> impl Future<Output = std::io::Result<Termination>> {
    use tokio::signal::unix::{SignalKind, signal};
    let hangup = if is_ignored(SignalKind::hangup().as_raw_value()) {
        SignalKind::interrupt()
    } else {
        SignalKind::hangup()
    };
    let [interrupt, hangup, terminate] =
        [SignalKind::interrupt(), hangup, SignalKind::terminate()].map(signal);
    async {
        let (mut interrupt, mut hangup, mut terminate) = (interrupt?, hangup?, terminate?);
        tokio::select! {
            biased;
            _ = interrupt.recv() => Ok(Termination::Interrupt),
            _ = hangup.recv() => Ok(Termination::Interrupt),
            _ = terminate.recv() => Ok(Termination::Terminate),
        }
    }
}

/// Whether this process ignores a signal, according to proc_pid_status(5).
fn is_ignored(signal: i32) -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    mask.is_some_and(|mask| mask >> (signal - 1) & 1 == 1)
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

    /// Otherwise a loop that waits for the signal and then looks at it would spin.
    #[test]
    fn a_dropped_shutdown_counts_as_triggered() {
        let signal = Shutdown::new().signal();
        assert!(signal.is_triggered());
    }
}
