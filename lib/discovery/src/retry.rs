//! Decides for all operations what the client does after a failed attempt: wait and retry, or give
//! up.
//!
//! When a newer map may help, the client waits for one for up to `REFRESH_WAIT` and then repeats
//! the request even without it. A server that cannot be reached is tried again sooner, because it
//! may only be restarting. Pauses between attempts double from `PAUSE_MIN` to `PAUSE_MAX`. The time
//! spent waiting for a map counts as a pause, so a fail-over is followed at once.
//!
//! This module never decides whether an update ran. The reply says this (`types::status::Outcome`).

use std::{sync::Arc, time::Duration};

use common::{
    backoff::Backoff,
    env::{Env, Instant},
    trace::{self, Subject},
};
use types::{
    status::{Detail, Retry, Status, StatusCode},
    timeouts::{OPERATION_LIMIT, SEND_LIMIT, is_unlimited},
    version::RoutingVersion,
};

use crate::{
    metrics,
    mgmtd::LISTED_LIMIT,
    routing_cache::{LongWait, RoutingCache},
};

/// How long a failed attempt waits for a newer map before it is repeated with the old one.
const REFRESH_WAIT: Duration = Duration::from_millis(500);
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(200);
/// An operation that takes longer logs one warning.
const WARN_AFTER: Duration = Duration::from_secs(3);

/// What to do after a failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Next {
    /// The failure is permanent: repeating the request changes nothing.
    GiveUp,
    /// Wait for a newer map, which may help.
    Refresh,
    /// The failure is transient: repeat the request after this pause.
    Pause(Duration),
}

/// What to do after a failure with this code, independent of its outcome.
pub(crate) fn next(code: StatusCode) -> Next {
    match (code, code.retry()) {
        // A server that did not answer may have lost its role: look at the map.
        (StatusCode::DeadlineExceeded, _) => Next::Refresh,
        (_, Retry::Never) => Next::GiveUp,
        (_, Retry::AfterRefresh) => Next::Refresh,
        (_, Retry::After(pause)) => Next::Pause(pause),
    }
}

/// What to do when an update failed and may have run. Only a retry with the same tag shows whether
/// it ran.
///
/// If a disk further down the chain is full, such an attempt fails with `NoSpace`. For this code
/// the client gives up, which is right only if the update was refused.
fn next_when_unknown(code: StatusCode) -> Next {
    match next(code) {
        Next::GiveUp if cause(code) == Cause::Request => Next::Refresh,
        next => next,
    }
}

/// Whether the server did not answer at all.
pub fn is_silence(code: StatusCode) -> bool {
    matches!(
        code,
        StatusCode::DeadlineExceeded | StatusCode::Unreachable | StatusCode::Cancelled
    )
}

/// Whether this is silence or "not now", for which a hard mount waits without a limit (protocol
/// HM2).
pub fn is_outage(code: StatusCode) -> bool {
    use StatusCode as C;
    const NOT_NOW: [C; 14] = [
        C::Overloaded,
        C::NotReady,
        C::NotLeader,
        C::NoQuorum,
        C::ChainVersionMismatch,
        C::WrongRole,
        C::LeaseExpired,
        C::UnknownTarget,
        C::DiskFailed,
        C::ChannelBusy,
        C::Recalling,
        C::InProgress,
        C::TransactionConflict,
        C::StoreFailed,
    ];
    is_silence(code) || NOT_NOW.contains(&code)
}

/// Whether a read that failed with this code may succeed at once at another replica of the chain.
pub fn is_for_another_replica(code: StatusCode) -> bool {
    matches!(cause(code), Cause::Silence | Cause::Replica)
}

/// Why a request to a storage node failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    /// The node did not answer.
    Silence,
    /// The replica itself, or the connection to it.
    Replica,
    /// The chain as the client or the replica knows it: every replica would answer this, or more
    /// than one is needed.
    Chain,
    /// The request itself.
    Request,
    /// A storage node does not answer with this code.
    Other,
}

/// Lists every code, so that a new one does not compile until it has a cause.
fn cause(code: StatusCode) -> Cause {
    use StatusCode as C;
    match code {
        C::DeadlineExceeded | C::Unreachable | C::Cancelled => Cause::Silence,
        // A bug, or a peer of another release. Another replica may not have this problem.
        C::Internal | C::Malformed | C::Unsupported | C::NotListed => Cause::Replica,
        C::Overloaded | C::NotReady | C::LeaseExpired | C::WrongRole | C::UnknownTarget => {
            Cause::Replica
        }
        C::ChecksumMismatch | C::ChunkCorrupt | C::DiskFailed | C::VersionGone => Cause::Replica,
        C::ChainVersionMismatch | C::UnknownEntity | C::NoCapability => Cause::Chain,
        C::ChannelBusy | C::MissingUpdate | C::ReplicaDiverged | C::ChannelStale => Cause::Chain,
        C::InvalidArgument | C::Unauthorized | C::OutOfRange => Cause::Request,
        C::ChunkNotFound | C::NoSpace | C::NotAtEnd | C::ChunkChanged => Cause::Request,
        C::NotLeader | C::Conflict | C::StaleHeartbeat | C::NoQuorum => Cause::Other,
        C::NotFound | C::Exists | C::NotDirectory | C::IsDirectory | C::NotEmpty => Cause::Other,
        C::AccessDenied | C::NotPermitted | C::NameTooLong | C::TooManyLinks => Cause::Other,
        C::LinkLimit
        | C::FileTooLarge
        | C::Stale
        | C::BadSession
        | C::NotSupported
        | C::NoAttribute
        | C::Locked
        | C::LockLimit
        | C::DataLost
        | C::Recalling
        | C::ProgramRuns => Cause::Other,
        C::TruncateVersionMismatch
        | C::NoChains
        | C::ReadOnly
        | C::OtherTree
        | C::QuotaExceeded => Cause::Other,
        C::TransactionConflict | C::StoreFailed | C::TransactionTooLarge => Cause::Other,
        C::BucketRefused | C::BucketUnavailable | C::InProgress | C::ChainAway => Cause::Other,
        C::Sealed | C::LayerGone => Cause::Request,
        C::Abandoned => Cause::Chain,
        C::Evicted => Cause::Other,
    }
}

/// The retries of one operation.
#[derive(Debug)]
pub struct Retries<'a> {
    env: &'a Env,
    routing: &'a RoutingCache,
    state: RetryState,
}

/// What `Retries` remembers, for an operation that is not one future.
#[derive(Debug)]
pub struct RetryState {
    operation: &'static str,
    started: Instant,
    deadline: Instant,
    backoff: Backoff,
    /// The last failure other than a timeout.
    cause: Option<Status>,
    /// Since when the failures have not been those of an outage.
    refused: Option<Instant>,
    /// For how long these are repeated if the operation has no time limit.
    refusal_limit: Duration,
    /// Set after `WARN_AFTER`.
    wait: Option<Arc<LongWait>>,
}

impl<'a> Retries<'a> {
    /// `operation` is the name in logs and metrics.
    pub fn new(
        env: &'a Env,
        routing: &'a RoutingCache,
        operation: &'static str,
        deadline: Instant,
    ) -> Self {
        let state = RetryState {
            operation,
            started: env.now(),
            deadline,
            backoff: Backoff::new(PAUSE_MIN, PAUSE_MAX),
            cause: None,
            refused: None,
            refusal_limit: OPERATION_LIMIT,
            wait: None,
        };
        Self::resume(env, routing, state)
    }

    /// Continues after `suspend`.
    pub fn resume(env: &'a Env, routing: &'a RoutingCache, state: RetryState) -> Self {
        Self {
            env,
            routing,
            state,
        }
    }

    /// For data that its program cannot write again, and that is therefore kept for longer.
    pub fn keep_buffered(&mut self) {
        self.state.refusal_limit = SEND_LIMIT;
    }

    /// What the next retry of the operation needs.
    pub fn suspend(self) -> RetryState {
        self.state
    }

    /// When the next attempt ends at the latest, so that another server is tried when this one
    /// hangs.
    pub fn attempt_deadline(&self, limit: Duration) -> Instant {
        (self.env.now() + limit).min(self.state.deadline)
    }

    /// Waits before the request is repeated. `used` is the map of the failed attempt.
    ///
    /// # Errors
    /// The status, when repeating the request changes nothing or the deadline has passed.
    pub async fn wait(&mut self, status: Status, used: RoutingVersion) -> Result<(), Status> {
        self.wait_for(next(status.code), status, used).await
    }

    /// Waits before the retry of an update that may have run.
    ///
    /// # Errors
    /// The status, when repeating the update cannot show what happened or the deadline has passed.
    pub async fn wait_when_unknown(
        &mut self,
        status: Status,
        used: RoutingVersion,
    ) -> Result<(), Status> {
        self.wait_for(next_when_unknown(status.code), status, used)
            .await
    }

    async fn wait_for(
        &mut self,
        next: Next,
        status: Status,
        used: RoutingVersion,
    ) -> Result<(), Status> {
        if next == Next::GiveUp {
            return Err(status);
        }
        let (state, now) = (&mut self.state, self.env.now());
        state.refused = (!is_outage(status.code)).then(|| state.refused.unwrap_or(now));
        let is_hard = is_unlimited(state.deadline.saturating_duration_since(state.started));
        let limit = match (status.code, state.refused.filter(|_| is_hard)) {
            (StatusCode::NotListed, since) => state
                .deadline
                .min(since.unwrap_or(state.started) + LISTED_LIMIT),
            (_, Some(since)) => since + state.refusal_limit,
            (_, None) => state.deadline,
        };
        if now >= limit {
            return Err(self.expired(status));
        }
        metrics::retried(self.state.operation, status.code);
        self.log(&status);
        if status.code != StatusCode::DeadlineExceeded {
            self.state.cause = Some(status.clone());
        }
        let _step = trace::step("pause before a retry", Subject::None);
        let pause = self.state.backoff.next_delay(self.env);
        let earliest = self.env.now() + pause;
        match next {
            Next::Refresh if is_cured_by_newer_map(&status, used) => {
                // A server that cannot be reached may come back at any moment. One that refuses
                // waits for a map itself.
                let longest = match status.code {
                    StatusCode::Unreachable => pause,
                    _ => REFRESH_WAIT,
                };
                let until = (self.env.now() + longest).min(self.state.deadline);
                self.routing.refresh(used, until).await;
                self.env
                    .sleep_until(earliest.min(self.state.deadline))
                    .await;
            }
            Next::Pause(least) => {
                let until = (self.env.now() + least.max(pause)).min(self.state.deadline);
                self.env.sleep_until(until).await;
            }
            Next::Refresh | Next::GiveUp => {
                self.env
                    .sleep_until(earliest.min(self.state.deadline))
                    .await;
            }
        }
        Ok(())
    }

    /// The final status of an operation whose deadline has passed.
    fn expired(&mut self, last: Status) -> Status {
        let waited = self.env.now().saturating_duration_since(self.state.started);
        let last = match self.state.cause.take() {
            Some(cause) if last.code == StatusCode::DeadlineExceeded => cause,
            _ => last,
        };
        let message = format!(
            "{} gave up after {:.1} s: {}",
            self.state.operation,
            waited.as_secs_f64(),
            last.message
        );
        Status { message, ..last }
    }

    fn log(&mut self, status: &Status) {
        let waited = self.env.now().saturating_duration_since(self.state.started);
        if waited >= WARN_AFTER && self.state.wait.is_none() {
            tracing::warn!(operation = self.state.operation, waited_ms = waited.as_millis(), %status, "still trying");
        } else {
            tracing::debug!(operation = self.state.operation, %status, "trying again");
        }
        if waited >= WARN_AFTER {
            let wait = self.state.wait.insert(Arc::new(LongWait {
                operation: self.state.operation,
                since: self.state.started,
                status: status.clone(),
            }));
            // The server works on such a request.
            if status.code != StatusCode::InProgress {
                self.routing.note_wait(wait);
            }
        }
    }
}

/// False when the peer's map is older than the one that the client used. Then the peer has to get a
/// newer map.
fn is_cured_by_newer_map(status: &Status, used: RoutingVersion) -> bool {
    match status.detail {
        Detail::Routing(theirs) => theirs >= used,
        Detail::None
        | Detail::Leader(_)
        | Detail::Cacheable
        | Detail::Evicting
        | Detail::InDataSet
        | Detail::NotSent
        | Detail::NeedsCopy(_) => true,
    }
}

#[cfg(test)]
mod tests {
    use StatusCode as C;

    use super::*;

    const PERMANENT: &[C] = &[
        C::Evicted,
        C::Abandoned,
        C::Internal,
        C::InvalidArgument,
        C::Malformed,
        C::Unsupported,
        C::Unauthorized,
        C::Cancelled,
        C::Conflict,
        C::StaleHeartbeat,
        C::ChunkNotFound,
        C::OutOfRange,
        C::NotAtEnd,
        C::ChunkChanged,
        C::NoSpace,
        C::ChannelStale,
        C::NotFound,
        C::Exists,
        C::NotDirectory,
        C::IsDirectory,
        C::NotEmpty,
        C::AccessDenied,
        C::NotPermitted,
        C::NameTooLong,
        C::TooManyLinks,
        C::LinkLimit,
        C::FileTooLarge,
        C::Stale,
        C::BadSession,
        C::NoAttribute,
        C::Locked,
        C::LockLimit,
        C::DataLost,
        C::ProgramRuns,
        C::NotSupported,
        C::TransactionTooLarge,
        C::BucketRefused,
        C::ReadOnly,
        C::OtherTree,
        C::QuotaExceeded,
        C::Sealed,
        C::LayerGone,
    ];
    const TRANSIENT: &[C] = &[
        C::Overloaded,
        C::NotReady,
        C::NoQuorum,
        C::ChecksumMismatch,
        C::ChunkCorrupt,
        C::ChannelBusy,
        C::MissingUpdate,
        C::VersionGone,
        C::NoChains,
        C::TransactionConflict,
        C::StoreFailed,
        C::BucketUnavailable,
        C::NotListed,
        C::NoCapability,
        C::Recalling,
        C::InProgress,
        C::ChainAway,
    ];
    const REFRESH: &[C] = &[
        C::DeadlineExceeded,
        C::Unreachable,
        C::NotLeader,
        C::UnknownEntity,
        C::ChainVersionMismatch,
        C::WrongRole,
        C::LeaseExpired,
        C::UnknownTarget,
        C::DiskFailed,
        C::ReplicaDiverged,
        C::TruncateVersionMismatch,
    ];

    #[test]
    fn every_code_is_permanent_transient_or_cured_by_a_newer_map() {
        let count = PERMANENT.len() + TRANSIENT.len() + REFRESH.len();
        assert_eq!(count, StatusCode::ALL.len());
        for code in StatusCode::ALL {
            let is_in = [PERMANENT, TRANSIENT, REFRESH].map(|list| list.contains(code));
            let expected = match next(*code) {
                Next::GiveUp => [true, false, false],
                Next::Pause(_) => [false, true, false],
                Next::Refresh => [false, false, true],
            };
            assert_eq!(is_in, expected, "{code:?}");
        }
        assert_eq!(next(C::ChannelBusy), Next::Pause(Duration::from_millis(20)));
    }

    #[test]
    fn a_failure_of_one_replica_leads_to_another() {
        let asked = StatusCode::ALL
            .iter()
            .filter(|code| is_for_another_replica(**code));
        let expected = [
            C::Internal,
            C::Malformed,
            C::Unsupported,
            C::DeadlineExceeded,
            C::Unreachable,
            C::Overloaded,
            C::NotReady,
            C::Cancelled,
            C::NotListed,
            C::WrongRole,
            C::LeaseExpired,
            C::UnknownTarget,
            C::ChecksumMismatch,
            C::ChunkCorrupt,
            C::DiskFailed,
            C::VersionGone,
        ];
        assert!(asked.eq(&expected), "{expected:?}");
    }

    /// A part of the update was refused with such a code, for example by a full disk; the rest may
    /// have run.
    #[test]
    fn an_update_that_may_have_run_is_repeated_whatever_refused_a_part_of_it() {
        let repeated = StatusCode::ALL.iter().filter(|code| {
            next(**code) == Next::GiveUp && next_when_unknown(**code) != Next::GiveUp
        });
        let refusals = [
            C::InvalidArgument,
            C::Unauthorized,
            C::ChunkNotFound,
            C::OutOfRange,
            C::NoSpace,
            C::NotAtEnd,
            C::ChunkChanged,
            C::Sealed,
            C::LayerGone,
        ];
        assert!(repeated.eq(&refusals), "{refusals:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn the_deadline_ends_retries_with_the_last_reason() {
        let env = Env::seeded(1);
        let routing = RoutingCache::detached(&env);
        let deadline = env.now() + Duration::from_secs(2);
        let mut retries = Retries::new(&env, &routing, "test", deadline);
        let status = Status::new(StatusCode::Unreachable, "no server there");
        let mut attempts = 0;
        let last = loop {
            attempts += 1;
            if let Err(last) = retries.wait(status.clone(), RoutingVersion(0)).await {
                break last;
            }
        };
        assert_eq!(last.code, StatusCode::Unreachable);
        assert!(last.message.contains("no server there"), "{last}");
        assert!(env.now() >= deadline && env.now() < deadline + Duration::from_secs(1));
        assert!((8..100).contains(&attempts), "{attempts} attempts");
    }

    #[tokio::test(start_paused = true)]
    async fn a_newer_map_ends_the_wait() {
        let env = Env::seeded(1);
        let routing = RoutingCache::detached(&env);
        let mut retries = Retries::new(&env, &routing, "test", env.now() + Duration::from_secs(60));
        let feeder = routing.clone();
        let timer = env.clone();
        let task = env.spawn("feed", async move {
            timer.sleep(Duration::from_millis(100)).await;
            feeder.offer(types::routing::RoutingInfo {
                version: RoutingVersion(1),
                ..Default::default()
            });
        });
        let started = env.now();
        let status = Status::new(StatusCode::WrongRole, "not head");
        retries.wait(status, RoutingVersion(0)).await.unwrap();
        let waited = env.now() - started;
        assert!(waited < Duration::from_millis(150), "{waited:?}");
        task.join().await.unwrap();
    }
}
