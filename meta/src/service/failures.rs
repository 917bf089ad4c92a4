//! Background work that fails again and again, for the health checks (protocol FD5).

use std::{collections::BTreeMap, time::Duration};

use common::{env::Instant, sync::Mutex};

use crate::error::MetaError;

/// Work that has failed for this long is reported.
const REPORTED_AFTER: Duration = Duration::from_secs(60);
/// Work that was not tried for this long has passed to another server.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(120);
/// Further failures are not remembered. They mostly have the same reason.
const KEPT_MAX: usize = 16;

/// The work whose last attempt has failed, by its description.
#[derive(Debug, Default)]
pub(crate) struct Failures(Mutex<BTreeMap<String, Failure>>);

#[derive(Debug)]
struct Failure {
    first: Instant,
    last: Instant,
    reason: String,
}

impl Failures {
    /// Notes how an attempt has ended.
    pub(crate) fn note(
        &self,
        work: String,
        path: Option<String>,
        error: Option<&MetaError>,
        now: Instant,
    ) {
        let mut all = self.0.lock();
        let first = all.remove(&work).map_or(now, |it| it.first);
        if let Some(error) = error.filter(|_| all.len() < KEPT_MAX) {
            let (last, reason) = (
                now,
                path.map_or(error.to_string(), |path| format!("{path}: {error}")),
            );
            all.insert(
                work,
                Failure {
                    first,
                    last,
                    reason,
                },
            );
        }
    }

    /// The work that has failed for long, with its reasons.
    pub(crate) fn lasting(&self, now: Instant) -> Vec<String> {
        let mut all = self.0.lock();
        all.retain(|_, it| now < it.last + FORGOTTEN_AFTER);
        let lasting = all
            .iter()
            .filter(|(_, it)| it.last >= it.first + REPORTED_AFTER);
        lasting
            .map(|(work, it)| format!("{work}: {}", it.reason))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn work_is_reported_after_a_minute_until_it_succeeds_or_ends() {
        let (failures, start) = (Failures::default(), common::env::Env::seeded(1).now());
        let later = start + REPORTED_AFTER;
        for (now, count) in [(start, 0), (later, 2)] {
            for work in ["a", "b"] {
                failures.note(work.to_owned(), None, Some(&MetaError::NoChains), now);
            }
            assert_eq!(failures.lasting(now).len(), count);
        }
        failures.note("a".to_owned(), None, None, later);
        assert_eq!(
            failures.lasting(later),
            [format!("b: {}", MetaError::NoChains)]
        );
        assert!(failures.lasting(later + FORGOTTEN_AFTER).is_empty());
    }
}
