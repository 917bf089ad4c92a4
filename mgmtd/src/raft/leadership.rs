//! Knows whether it is certain that this member leads.
//!
//! A leader that is cut off from the others does not learn that another one was elected. So it asks
//! a majority for confirmation again and again. It leads only while the *start* of the last
//! confirmed question is more recent than a bound. The bound is at most the margin of leases.
//!
//! Why this is safe: let `q` be the time when a question began that a majority confirmed. No other
//! leader had been elected at `q`, because one of the members that elected it would also be in our
//! majority, and would not have confirmed. This member grants leases only before `q + bound`, so
//! each of them ends before `q + margin + lease`. A new leader begins after `q`, and changes no
//! chain for lease + margin unless all alive nodes have reported to it (protocol M6).
//!
//! This also holds for a successor that the leader has named, although it is elected at once.

use std::{sync::Arc, time::Duration};

use common::{
    env::{Env, Instant},
    shutdown::ShutdownSignal,
    sync::Mutex,
};
use tokio::sync::watch;

use super::{RaftMember, Term};

/// The pause after a question that was not confirmed.
const RETRY_AFTER: Duration = Duration::from_millis(50);
/// A leader that is not confirmed for this long is quiet for as long, and then tries again. Members
/// that still hear it would otherwise never agree to an election (protocol GR8).
const QUIET_AFTER: Duration = Duration::from_secs(2);

/// Cheap to clone. All clones share their state.
#[derive(Clone, Debug)]
pub(crate) struct Leadership {
    bound: Duration,
    confirmed: Arc<Mutex<Option<Confirmed>>>,
    /// The last term that this member has given up. Late confirmations of it do not count.
    resigned: Arc<Mutex<Option<Term>>>,
    /// The term in which this member leads, for subscribers.
    term: watch::Sender<Option<Term>>,
}

#[derive(Clone, Copy, Debug)]
struct Confirmed {
    term: Term,
    /// When the question began.
    asked: Instant,
}

impl Leadership {
    /// A member that does not lead yet.
    pub(crate) fn new(bound: Duration) -> Self {
        Self {
            bound,
            confirmed: Arc::default(),
            resigned: Arc::default(),
            term: watch::Sender::new(None),
        }
    }

    /// Returns the term in which this member certainly leads at `now`.
    pub(crate) fn at(&self, now: Instant) -> Option<Term> {
        let confirmed = (*self.confirmed.lock())?;
        (now < confirmed.asked + self.bound).then_some(confirmed.term)
    }

    /// Subscribes to changes of the term. The term that is seen here may have expired: `at`
    /// decides.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<Term>> {
        self.term.subscribe()
    }

    /// A majority has confirmed, at or after `asked`, that this member leads.
    pub(crate) fn confirm(&self, term: Term, asked: Instant) {
        let resigned = self.resigned.lock();
        if Some(term) > *resigned {
            *self.confirmed.lock() = Some(Confirmed { term, asked });
            self.publish(Some(term));
        }
    }

    /// Gives up the present term for good. Returns whether this member has led.
    pub(crate) fn resign(&self) -> bool {
        let mut resigned = self.resigned.lock();
        let term = self.confirmed.lock().map(|confirmed| confirmed.term);
        *resigned = term.max(*resigned);
        self.lose();
        term.is_some()
    }

    /// This member does not lead any more.
    pub(crate) fn lose(&self) {
        *self.confirmed.lock() = None;
        self.publish(None);
    }

    fn publish(&self, new: Option<Term>) {
        self.term.send_if_modified(|term| {
            let changed = *term != new;
            *term = new;
            changed
        });
    }
}

/// Asks for confirmation while this member believes that it leads, until shutdown.
pub(crate) async fn keep(
    env: Env,
    member: Arc<RaftMember>,
    leadership: Leadership,
    mut shutdown: ShutdownSignal,
) {
    // After a question that fails there is time for another one before the bound is over.
    let pause = leadership.bound * 2 / 5;
    let mut unconfirmed_since = None;
    while !shutdown.is_triggered() {
        let changed = member.role_changes();
        let asked = env.now();
        let answer = if member.believes_to_lead() {
            env.timeout(leadership.bound, member.confirm())
                .await
                .ok()
                .flatten()
        } else {
            None
        };
        let now = env.now();
        match answer {
            Some(term) => {
                if leadership.at(now) != Some(term) {
                    tracing::info!(term = term.0, "this manager leads");
                }
                leadership.confirm(term, asked);
            }
            None if leadership.at(now).is_none() || !member.believes_to_lead() => leadership.lose(),
            None => {}
        }
        let unconfirmed = answer.is_none() && member.believes_to_lead();
        unconfirmed_since = unconfirmed.then(|| unconfirmed_since.unwrap_or(asked));
        let periods =
            (now - unconfirmed_since.unwrap_or(now)).as_millis() / QUIET_AFTER.as_millis();
        member.network.set_quiet(periods % 2 == 1);
        let pause = if unconfirmed { RETRY_AFTER } else { pause };
        tokio::select! {
            () = changed => {}
            () = env.sleep(pause) => {}
            () = shutdown.wait() => {}
        }
    }
    leadership.lose();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn leadership_expires_one_bound_after_the_question_began() {
        let env = Env::seeded(1);
        let margin = Duration::from_millis(500);
        let leadership = Leadership::new(margin);
        let asked = env.now();
        assert_eq!(leadership.at(asked), None);
        leadership.confirm(Term(3), asked);
        assert_eq!(
            leadership.at(asked + margin - Duration::from_millis(1)),
            Some(Term(3))
        );
        assert_eq!(leadership.at(asked + margin), None);
        assert_eq!(*leadership.subscribe().borrow(), Some(Term(3)));
        assert!(leadership.resign());
        leadership.confirm(Term(3), asked);
        assert_eq!(leadership.at(asked), None);
    }
}
