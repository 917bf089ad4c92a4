//! Whether the disk may be used. The first failed write or sync takes it out of service until it is
//! opened again (E10), because only then is it known what the disk contains.

use std::sync::OnceLock;

use crate::error::EngineError;

#[derive(Debug, Default)]
pub(crate) struct Health {
    reason: OnceLock<String>,
}

/// Takes the disk out of service if a panic drops it.
pub(crate) struct FailOnPanic<'a> {
    health: &'a Health,
    reason: &'static str,
}

impl Drop for FailOnPanic<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            // The returned error is meant for callers, and there is none here.
            let _error = self.health.fail(self.reason.to_owned());
        }
    }
}

impl Health {
    /// Guards a task for which no caller may be waiting when it panics.
    pub(crate) fn fail_on_panic(&self, reason: &'static str) -> FailOnPanic<'_> {
        FailOnPanic {
            health: self,
            reason,
        }
    }

    /// Takes the disk out of service. The first reason is kept.
    pub(crate) fn fail(&self, reason: String) -> EngineError {
        if self.reason.get().is_none() {
            tracing::error!(%reason, "a disk is taken out of service");
        }
        EngineError::Failed {
            reason: self.reason.get_or_init(|| reason).clone(),
        }
    }

    /// Ends the use of the disk without a fault.
    pub(crate) fn close(&self) {
        self.reason.get_or_init(|| "the disk was closed".to_owned());
    }

    pub(crate) fn failure(&self) -> Option<String> {
        self.reason.get().cloned()
    }

    pub(crate) fn check(&self) -> Result<(), EngineError> {
        match self.reason.get() {
            None => Ok(()),
            Some(reason) => Err(EngineError::Failed {
                reason: reason.clone(),
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guard_fails_the_disk_only_in_a_panic() {
        let health = Health::default();
        drop(health.fail_on_panic("first"));
        let ended = std::panic::catch_unwind(|| {
            let _guard = health.fail_on_panic("second");
            panic!("a planted bug");
        });
        assert!(ended.is_err());
        assert_eq!(health.failure().as_deref(), Some("second"));
    }
}
