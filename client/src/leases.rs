//! What this client may use again without asking the metadata servers (protocol LE1 to LE8).
//!
//! Each answer of a server comes with [`Since`]: when it was asked for. Code that keeps the answer
//! asks [`MetaLeases::left`] before each use for how long it is still valid. A notice of a change
//! makes everything invalid that was asked for before the notice arrived. So the answers themselves
//! can lie in any table, and nothing has to find and remove them.
//!
//! **Servers do not tell a client of its own changes.** It calls [`MetaLeases::changed`] when one
//! has ended, before the program is told.

mod cuts;
mod invalidations;

use std::{
    fmt,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering, fence},
    },
    time::Duration,
};

use common::{
    env::{Env, Instant, Mistake},
    shutdown::ShutdownSignal,
    sync::Mutex,
    trace,
};
use crossbeam_utils::atomic::AtomicCell;
use futures::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use handover::{Counter, Handover, monotonic_ns};
use types::{
    id::InodeId,
    lease::{Fact, MARGIN, TERM},
    rpc::meta::{FollowReply, FollowRequest, StillOpen},
    status::Status,
    timeouts::exceeds,
};

pub use self::cuts::MaySend;
use self::{
    cuts::{Cuts, Moment},
    invalidations::{Invalidations, Key},
};
use crate::MetaClient;

/// The pause after a failed `Follow`.
const PAUSE: Duration = Duration::from_millis(100);
/// How long programs may use what a notice names, before this client gives up its term. By then,
/// the server gives it another one.
const NOTICE_LIMIT: Duration = TERM.saturating_add(Duration::from_millis(200));
const _: () = assert!(exceeds(NOTICE_LIMIT, &[TERM, MARGIN]));
/// How long the end of the leases may take. After that, other clients wait until the term is over.
const END_LIMIT: Duration = Duration::from_secs(1);

/// When something was asked for, and whether it may be kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Since {
    /// The time.
    pub asked: Instant,
    /// The number of the last notice at that time.
    notices: u64,
    /// The number of the last own change that it contains.
    changes: u64,
    is_cacheable: bool,
}

impl Since {
    /// The number of the last notice when it was asked for, for `MetaLeases::was_notified_since`. 0
    /// if the answer may not be cached: it can be from before a change of which this client was
    /// notified already.
    pub fn notified(self) -> u64 {
        if self.is_cacheable { self.notices } else { 0 }
    }

    /// For an answer that may lack the own changes which were made after `earlier`.
    #[must_use]
    pub fn not_after(self, earlier: Self) -> Self {
        Self {
            asked: self.asked.min(earlier.asked),
            changes: self.changes.min(earlier.changes),
            ..self
        }
    }

    /// For knowledge that the caller itself keeps up to date with the changes of this client.
    #[must_use]
    pub fn with_own_changes(self) -> Self {
        Self {
            changes: u64::MAX,
            ..self
        }
    }

    /// Whether the server has allowed to cache the answer.
    pub fn is_cacheable(self) -> bool {
        self.is_cacheable
    }

    /// The same time for an answer that the server allows to cache.
    #[must_use]
    pub fn cacheable(self) -> Self {
        Self {
            is_cacheable: true,
            ..self
        }
    }
}

/// What a metadata server has answered, and since when that is known.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply<T> {
    /// The answer.
    pub value: T,
    /// [`MetaLeases::left`] says with it for how long the answer is valid.
    pub since: Since,
}

/// Learns what other clients change.
pub trait Listener: Send + Sync {
    /// Returns when no program uses any more what these notices name. The result are those of the
    /// files that programs have open.
    fn notified<'a>(&'a self, changes: &'a [Fact]) -> BoxFuture<'a, Vec<StillOpen>>;

    /// The server does not know any more what this client has asked for. It has to be asked again
    /// about files that are open, so that it keeps them if they are removed. It may also wait for
    /// `MetaLeases::note_asked` and `note_reported`.
    fn term_began(&self);
}

/// How long answers are valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Validity {
    /// They must not be used again.
    None,
    /// They must not be used again, but the servers will be asked for leases.
    Expected,
    /// Until this time, unless a notice or a new term has made them invalid.
    Leased(Instant),
    /// For this long after they were asked for. A library client keeps the names of directories in
    /// this way.
    Timed(Duration),
}

#[derive(Debug)]
struct State {
    /// The number of events so far: notices, own changes and new terms. Own changes raise it
    /// without the lock of this state.
    number: Arc<AtomicU64>,
    /// The number with which the term began, or was renewed too late.
    unbroken: u64,
    /// See `MetaLeases::set_delegated`.
    is_delegated: bool,
    /// The number with which the term began.
    term_began: u64,
    cuts: Cuts,
    /// The value of `term_began` for which `MetaLeases::note_reported` was called.
    reported: Option<u64>,
    /// The value of `term_began` for which `MetaLeases::note_asked` was called.
    asked: Option<u64>,
    /// Names the present term in requests.
    term: Option<u64>,
}

impl State {
    fn next(&mut self) -> u64 {
        self.number.fetch_add(1, Ordering::SeqCst) + 1
    }
}

/// What holds for all answers.
#[derive(Clone, Copy, Debug)]
struct Standing {
    validity: Validity,
    /// The number with which all earlier answers became invalid.
    forgotten: u64,
}

/// What each use of an answer reads without a lock. Only the holder of the lock of `State` changes
/// it, except for own changes, which lock their slot.
struct Published {
    /// It changes after `invalid` and is read before it. So a reader that finds a term renewed also
    /// finds the notices that came with the renewal.
    standing: AtomicCell<Standing>,
    invalid: Invalidations,
}

impl fmt::Debug for Published {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.standing.load().fmt(f)
    }
}

/// Says for how long this client may still use an answer of a metadata server. Cheap to clone.
#[derive(Clone, Debug)]
pub struct MetaLeases {
    env: Env,
    state: Arc<Mutex<State>>,
    published: Arc<Published>,
    handover: Handover,
}

impl MetaLeases {
    /// No answer may be used again until [`follow`](Self::follow) has got leases.
    pub fn new(env: &Env) -> Self {
        let number = Arc::<AtomicU64>::default();
        let state = State {
            number: number.clone(),
            unbroken: 0,
            is_delegated: false,
            term_began: 0,
            cuts: Cuts::default(),
            reported: None,
            asked: None,
            term: None,
        };
        Self {
            env: env.clone(),
            state: Arc::new(Mutex::new(state)),
            published: Arc::new(Published {
                standing: AtomicCell::new(Standing {
                    validity: Validity::None,
                    forgotten: 0,
                }),
                invalid: Invalidations::new(number),
            }),
            handover: Handover::default(),
        }
    }

    fn standing(&self) -> Standing {
        // With the fences behind all changes: an open that notes itself and then reads this either
        // finds a notice, or is found by the code that handles the notice.
        fence(Ordering::SeqCst);
        self.published.standing.load()
    }

    /// `_locked` shows that the caller is the only one who changes it.
    fn publish(&self, _locked: &mut State, change: impl FnOnce(&mut Standing)) {
        let mut standing = self.standing();
        change(&mut standing);
        self.published.standing.store(standing);
        fence(Ordering::SeqCst);
    }

    fn set_validity(&self, validity: Validity) {
        self.publish(&mut self.state.lock(), |it| it.validity = validity);
    }

    /// Continues with the silence and the cut of the previous process, which no server knows, and
    /// lets the next process do the same.
    pub(crate) fn kept_in(mut self, handover: &Handover) -> Self {
        self.handover = handover.clone();
        {
            let cuts = &mut self.state.lock().cuts;
            if let Some(polled) = self.kept(Counter::Polled) {
                let silence = Duration::from_nanos(monotonic_ns().saturating_sub(polled));
                cuts.resume(silence, Moment::now(&self.env));
            }
            cuts.heard_ns = self.kept(Counter::Heard);
            if let Some(since_ns) = self.kept(Counter::CutSince) {
                cuts.resume_cut(since_ns, self.env.now());
            }
        }
        self
    }

    /// Leaves a number to the next process. 0 stands for none.
    fn keep(&self, counter: Counter, value: u64) {
        if let Some(counter) = self.handover.counter(counter) {
            counter.store(value, Ordering::Release);
        }
    }

    fn kept(&self, counter: Counter) -> Option<u64> {
        let value = self.handover.counter(counter)?.load(Ordering::Acquire);
        (value > 0).then_some(value)
    }

    /// The time for `may_send` of data that the previous process has left.
    pub fn inherited_at(&self) -> Instant {
        self.state.lock().cuts.inherited_at(self.env.now())
    }

    /// All data from before this term (`last_term`) is sent or discarded, so the next process need
    /// not know of earlier cuts.
    pub fn note_settled(&self, term: u64) {
        let state = self.state.lock();
        if state.term_began == term {
            self.keep(Counter::CutSince, 0);
        }
    }

    /// Leases that no server can end, for tests.
    pub fn granted(env: &Env) -> Self {
        let leases = Self::new(env);
        leases.grant_all();
        leases
    }

    /// Begins a term without a server, for tests.
    pub fn grant_all(&self) {
        self.notify(Vec::new());
    }

    /// Takes notices without a server, for tests.
    pub fn notify(&self, notices: Vec<Fact>) {
        let reply = FollowReply {
            notices,
            ..FollowReply::default()
        };
        self.take(&reply, 0, Moment::now(&self.env));
    }

    /// The time that counts for them.
    pub fn now(&self) -> Instant {
        self.env.now()
    }

    /// To be called before a request whose result the caller wants to cache.
    pub fn asks(&self) -> Since {
        self.asks_in_term().0
    }

    /// Like `asks`, and also returns the term that the request has to name (protocol UN4).
    pub(crate) fn asks_in_term(&self) -> (Since, Option<u64>) {
        let state = self.state.lock();
        (self.since(state.number.load(Ordering::SeqCst)), state.term)
    }

    /// Takes the facts of a reply on which the server has granted no lease. They count like notices
    /// that have overtaken the reply.
    pub(crate) fn except(&self, facts: &[Fact]) {
        let mut state = self.state.lock();
        let number = state.next();
        for fact in facts {
            self.published.invalid.notice(fact, number);
        }
        fence(Ordering::SeqCst);
    }

    fn since(&self, number: u64) -> Since {
        Since {
            asked: self.env.now(),
            notices: number,
            changes: number,
            is_cacheable: false,
        }
    }

    /// Uses answers again for this long after they were asked for. This is for a client that does
    /// not [`follow`](Self::follow) leases.
    pub fn trust_for(&self, valid: Duration) {
        // A longer time could overflow the clock.
        let valid = valid.min(Duration::from_secs(u32::MAX.into()));
        self.set_validity(Validity::Timed(valid));
    }

    /// How long a fact is still valid that was asked for at `since`.
    pub fn left(&self, fact: &Fact, since: Since) -> Duration {
        let until = self.valid_until(fact, since);
        until.map_or(Duration::ZERO, |it| {
            it.saturating_duration_since(self.env.now())
        })
    }

    /// Whether `left` is more than zero.
    pub fn is_valid(&self, fact: &Fact, since: Since) -> bool {
        let until = self.valid_until(fact, since);
        until.is_some_and(|until| until > self.env.now())
    }

    fn valid_until(&self, fact: &Fact, since: Since) -> Option<Instant> {
        let (standing, invalid, key) = (self.standing(), &self.published.invalid, Key::of(fact));
        if invalid.last_change(key) > since.changes {
            return None;
        }
        match standing.validity {
            Validity::None | Validity::Expected => None,
            Validity::Timed(valid) => Some(since.asked + valid),
            Validity::Leased(until) => {
                let is_deaf =
                    matches!(fact, Fact::Name(..)) && self.env.makes_mistake(Mistake::KeepName);
                let notice = if is_deaf {
                    0
                } else {
                    invalid.last_notice(fact, key)
                };
                let last = if self.env.makes_mistake(Mistake::KeepOtherTerm) {
                    notice
                } else {
                    notice.max(standing.forgotten)
                };
                (since.is_cacheable && last <= since.notices).then_some(until)
            }
        }
    }

    /// Whether a directory still has exactly the names that it had at `since`.
    pub fn has_same_names(&self, directory: InodeId, since: Since) -> bool {
        // Own changes count for the first fact, and notices of single names for the second one.
        let facts = [Fact::Inode, Fact::Directory, Fact::Names];
        facts
            .into_iter()
            .all(|fact| self.is_valid(&fact(directory), since))
    }

    /// Whether what was asked for at `since` can never be valid again. `left` is also zero while a
    /// term waits for its renewal.
    pub fn is_outdated(&self, fact: &Fact, since: Since) -> bool {
        // A notice is noted in two steps.
        let _exact = self.state.lock();
        let (standing, invalid, key) = (self.standing(), &self.published.invalid, Key::of(fact));
        let notice = invalid.last_notice(fact, key).max(standing.forgotten);
        invalid.exact_last_change(key) > since.changes || notice > since.notices
    }

    /// Whether another client may have changed this fact since `Since::notified` returned this
    /// number. False if this client has had no term since `began`: then it is not told of changes,
    /// and its reads must not wait for a metadata server that may be away.
    pub fn was_notified_since(&self, fact: &Fact, notified: u64, began: Instant) -> bool {
        let standing = self.standing();
        if !matches!(standing.validity, Validity::Leased(until) if until > began) {
            return false;
        }
        let last = self.published.invalid.last_notice(fact, Key::of(fact));
        last.max(standing.forgotten) > notified
    }

    /// The present term. After another one has begun, the server may have given away what this
    /// client had. `None` without leases.
    pub fn term(&self) -> Option<u64> {
        let state = self.state.lock();
        match self.standing().validity {
            Validity::Leased(until) if until > self.env.now() => Some(state.term_began),
            _ => None,
        }
    }

    /// Like `term`, but the number also changes when the term was renewed after its end.
    pub fn unbroken_term(&self, now: Instant) -> Option<u64> {
        let state = self.state.lock();
        matches!(self.standing().validity, Validity::Leased(until) if until > now)
            .then_some(state.unbroken)
    }

    /// Says whether this client uses answers that only a delegation protects. They do not become
    /// valid again when the term is renewed after its end (protocol DG17).
    pub fn set_delegated(&self, is_delegated: bool) {
        self.state.lock().is_delegated = is_delegated;
    }

    /// Makes all answers so far invalid.
    pub fn forget_all(&self) {
        let mut state = self.state.lock();
        let number = state.next();
        self.publish(&mut state, |it| it.forgotten = number);
    }

    /// Whether this client has changed a fact since then, or may have.
    pub fn was_changed_since(&self, fact: &Fact, since: Since) -> bool {
        self.published.invalid.exact_last_change(Key::of(fact)) > since.changes
    }

    /// Whether the servers tell this client of changes.
    pub fn are_granted(&self) -> bool {
        matches!(self.standing().validity, Validity::Leased(_))
    }

    /// To be called before [`follow`](Self::follow) if data of the previous process has to be sent.
    pub fn expect(&self) {
        self.set_validity(Validity::Expected);
    }

    /// Whether data may be sent that programs have written at this time.
    ///
    /// **Other clients may have written the same bytes since, if this client was cut off.** So old
    /// data waits until a server has answered. New data does not, so that programs can write while
    /// no metadata server runs.
    pub fn may_send(&self, written: Instant) -> MaySend {
        let state = self.state.lock();
        match self.standing().validity {
            Validity::None | Validity::Timed(_) => MaySend::Now,
            Validity::Expected => MaySend::Later,
            Validity::Leased(_) => state.cuts.may_send(written, Moment::now(&self.env)),
        }
    }

    /// The time for `may_send` of changes through a mapping, which programs have made at some time
    /// since `clean`.
    pub fn mapped_at(&self, clean: Instant) -> Instant {
        self.state.lock().cuts.mapped_at(clean, self.env.now())
    }

    /// Whether this client has returned from a cut since this time.
    pub fn was_cut_since(&self, time: Instant) -> bool {
        self.state.lock().cuts.first_since(time).is_some()
    }

    /// The number of the last term, also if it is over.
    pub fn last_term(&self) -> u64 {
        self.state.lock().term_began
    }

    /// Notes that the server knows of everything that was written before `last_term` returned this
    /// number. Below level 2, a server that has just started waits for that before other clients
    /// use the files that only this client has open for writing (protocol CL17).
    pub fn note_reported(&self, term: u64) {
        let reported = &mut self.state.lock().reported;
        *reported = Some(term).max(*reported);
    }

    /// Notes that this client has asked for its open files since `last_term` returned this number.
    /// Until then, a server that has just started removes no files (protocol LE7).
    pub fn note_asked(&self, term: u64) {
        let asked = &mut self.state.lock().asked;
        *asked = Some(term).max(*asked);
    }

    /// Notes that this client has changed something, or may have.
    pub fn changed(&self, fact: &Fact) {
        self.published.invalid.change(Key::of(fact));
    }

    /// Notes that this client has changed something, and that the reply has the new state. `since`
    /// is from before the change. Returns since when the new state is known.
    pub fn changed_to(&self, fact: &Fact, since: Since) -> Since {
        let (before, number) = self.published.invalid.change(Key::of(fact));
        // Otherwise another own change was under way at the same time, and the reply may lack it.
        let is_complete = before <= since.changes;
        Since {
            changes: if is_complete { number } else { since.changes },
            ..since
        }
    }

    /// Keeps the leases until `shutdown`. `listener` is told what changes.
    pub async fn follow(
        &self,
        meta: MetaClient,
        mut shutdown: ShutdownSignal,
        listener: &dyn Listener,
    ) {
        let _following = meta.following();
        let (mut last, mut open) = (FollowReply::default(), Vec::new());
        // Notices that take longer than a term.
        let mut late = FuturesUnordered::new();
        loop {
            let (sent, request) = (Moment::now(&self.env), self.request(&last, open.clone()));
            let polled = {
                let mut polled = pin!(poll(&meta, request, sent.at + TERM));
                loop {
                    tokio::select! {
                        biased;
                        () = shutdown.wait() => break None,
                        polled = &mut polled => break Some(polled),
                        Some(_files) = late.next() => {}
                    }
                }
            };
            let pause = match polled {
                None => break,
                Some(Ok((reply, heard_ns))) => {
                    self.take(&reply, last.term, sent);
                    self.note_heard(heard_ns);
                    open.clear();
                    let is_new = reply.term != last.term;
                    let before = std::mem::replace(&mut last, reply);
                    if !last.notices.is_empty() {
                        let notices = last.notices.clone();
                        let mut notified =
                            Box::pin(async move { listener.notified(&notices).await });
                        tokio::select! {
                            biased;
                            () = shutdown.wait() => break,
                            files = &mut notified => open = files,
                            () = self.env.sleep(NOTICE_LIMIT) => {
                                // The kernel may wait until programs can write, and they may wait
                                // for the next term. So this client does not confirm the notices,
                                // and gets another term.
                                tracing::debug!("notices of changes take long");
                                late.push(notified);
                                last.last = before.last;
                            }
                        }
                    }
                    if is_new {
                        listener.term_began();
                    }
                    continue;
                }
                Some(Err(status)) => {
                    tracing::debug!(%status, "the leases were not renewed");
                    PAUSE
                }
            };
            tokio::select! {
                biased;
                () = shutdown.wait() => break,
                () = self.env.sleep(pause) => {}
            }
        }
        self.end(&meta, &last).await;
    }

    /// Ends the leases. Otherwise other clients would wait until they are over.
    async fn end(&self, meta: &MetaClient, last: &FollowReply) {
        {
            let mut state = self.state.lock();
            state.term = None;
            self.publish(&mut state, |it| it.validity = Validity::None);
        }
        if last.term != 0 {
            let request = FollowRequest {
                ends: true,
                ..self.request(last, Vec::new())
            };
            let _ended = poll(meta, request, self.env.now() + END_LIMIT)
                .await
                .is_ok();
        }
    }

    /// The `Follow` that follows this reply.
    fn request(&self, last: &FollowReply, open: Vec<StillOpen>) -> FollowRequest {
        let state = self.state.lock();
        FollowRequest {
            term: last.term,
            confirmed: last.last,
            open,
            ends: false,
            has_reported: state.reported == Some(state.term_began),
            has_asked: state.asked == Some(state.term_began),
            moves: 0,
        }
    }

    /// Notes when the last `Follow` has arrived, on the clock of its server.
    fn note_heard(&self, heard_ns: Option<u64>) {
        self.state.lock().cuts.heard_ns = heard_ns;
        self.keep(Counter::Heard, heard_ns.unwrap_or(0));
    }

    /// Takes the answer to a `Follow` that was sent at `sent`.
    fn take(&self, reply: &FollowReply, last_term: u64, sent: Moment) {
        let mut state = self.state.lock();
        let (number, mut standing) = (state.next(), self.standing());
        if reply.term != last_term || !matches!(standing.validity, Validity::Leased(_)) {
            (state.term_began, standing.forgotten, state.unbroken) = (number, number, number);
            state.term = Some(reply.term);
        } else if matches!(standing.validity, Validity::Leased(until) if until <= self.env.now()) {
            state.unbroken = number;
            if state.is_delegated {
                standing.forgotten = number;
            }
        }
        // A new client has no old data.
        let away = reply.away.filter(|_| standing.validity != Validity::None);
        let cut = state.cuts.answered(sent, away, Moment::now(&self.env));
        // In this order. If the process dies in between, the next one still counts the silence, and
        // notices the cut again.
        if let Some(since_ns) = cut.filter(|_| self.kept(Counter::CutSince).is_none()) {
            self.keep(Counter::CutSince, since_ns.max(1));
        }
        if self.handover.is_kept() {
            let age = self.env.now().saturating_duration_since(sent.at);
            let age = u64::try_from(age.as_nanos()).unwrap_or(u64::MAX);
            self.keep(Counter::Polled, monotonic_ns().saturating_sub(age));
        }
        for fact in &reply.notices {
            self.published.invalid.notice(fact, number);
        }
        standing.validity = Validity::Leased(sent.at + TERM);
        self.publish(&mut state, |it| *it = standing);
    }
}

async fn poll(
    meta: &MetaClient,
    request: FollowRequest,
    deadline: Instant,
) -> Result<(FollowReply, Option<u64>), Status> {
    let asked = meta.follow(request, deadline);
    // It usually waits, and so it would be reported as slow.
    trace::untraced(pin!(asked)).await
}

#[cfg(test)]
mod tests {
    use types::id::InodeId;

    use super::*;

    const DIRECTORY: InodeId = InodeId(1);

    fn name(text: &str) -> Fact {
        Fact::Name(DIRECTORY, text.into())
    }

    /// Protocol LE12. A review has killed a mount just after a suspension, and its old data
    /// replaced what others had synced.
    #[test]
    fn the_next_process_checks_data_from_before_a_cut_of_the_previous_one() {
        let (env, handover) = (Env::real(), Handover::create().unwrap());
        let process = || {
            let leases = MetaLeases::new(&env).kept_in(&handover);
            leases.set_validity(Validity::Expected);
            leases
        };
        let away = types::rpc::meta::Away {
            ms: 30_000,
            now_ns: 100_000_000_000,
        };
        let reply = FollowReply {
            away: Some(away),
            ..FollowReply::default()
        };
        process().take(&reply, 0, Moment::now(&env));
        let (next, since_ns) = (process(), 70_000_000_000);
        next.grant_all();
        assert_eq!(
            next.may_send(next.inherited_at()),
            MaySend::IfUnchanged { cut: 1, since_ns }
        );
        assert_eq!(next.may_send(env.now()), MaySend::Now);
        next.note_settled(next.last_term());
        let later = process();
        later.grant_all();
        assert_eq!(later.may_send(later.inherited_at()), MaySend::Now);
    }

    /// A server that has no record of a client names the time since its own start.
    #[test]
    fn the_next_process_that_moves_to_another_server_knows_when_it_was_last_heard() {
        let (env, handover) = (Env::real(), Handover::create().unwrap());
        let first = MetaLeases::new(&env).kept_in(&handover);
        first.note_heard(Some(999_000_000_000));
        let next = MetaLeases::new(&env).kept_in(&handover);
        next.set_validity(Validity::Expected);
        let away = types::rpc::meta::Away {
            ms: 500_000,
            now_ns: 1_000_000_000_000,
        };
        let reply = FollowReply {
            away: Some(away),
            ..FollowReply::default()
        };
        let written = next.inherited_at();
        next.take(&reply, 0, Moment::now(&env));
        next.grant_all();
        // The least that it assumes, instead of the 500 s.
        let silence = u64::try_from(types::lease::SILENCE_LIMIT.as_nanos()).unwrap();
        let since_ns = away.now_ns - silence;
        assert_eq!(
            next.may_send(written),
            MaySend::IfUnchanged { cut: 1, since_ns }
        );
    }

    fn known(leases: &MetaLeases) -> Since {
        leases.asks().cacheable()
    }

    fn reply(term: u64, notices: &[Fact]) -> FollowReply {
        FollowReply {
            term,
            notices: notices.to_vec(),
            ..FollowReply::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn notices_make_invalid_what_was_asked_for_before() {
        let env = Env::seeded(1);
        let leases = MetaLeases::new(&env);
        let left = |fact: &Fact, since| leases.left(fact, since);
        assert_eq!(left(&name("a"), known(&leases)), Duration::ZERO);
        leases.take(&reply(7, &[]), 0, Moment::now(&env));
        let since = known(&leases);
        assert_eq!(left(&name("a"), since), TERM);
        leases.take(&reply(7, &[name("a")]), 7, Moment::now(&env));
        assert_eq!(
            (left(&name("a"), since), left(&name("b"), since)),
            (Duration::ZERO, TERM)
        );
        assert_eq!(left(&name("a"), known(&leases)), TERM);
        leases.take(&reply(7, &[Fact::Names(DIRECTORY)]), 7, Moment::now(&env));
        assert_eq!(left(&name("b"), since), Duration::ZERO);
        // A new term, and the end of one.
        let since = known(&leases);
        leases.take(&reply(8, &[]), 7, Moment::now(&env));
        assert_eq!(left(&name("b"), since), Duration::ZERO);
        let since = known(&leases);
        env.sleep(TERM).await;
        assert_eq!(left(&name("b"), since), Duration::ZERO);
    }

    /// A long read once ended while its client had no term, and used a length from before a
    /// truncate of which it had been notified.
    #[tokio::test(start_paused = true)]
    async fn a_read_that_outlasts_its_term_heeds_the_notices_that_came_before() {
        let env = Env::seeded(1);
        let leases = MetaLeases::granted(&env);
        let (cut, other) = (Fact::Inode(InodeId(8)), Fact::Inode(InodeId(9)));
        let (notified, began) = (known(&leases).notified(), env.now());
        leases.notify(vec![cut.clone()]);
        env.sleep(TERM).await;
        assert_eq!(leases.term(), None);
        assert!(leases.was_notified_since(&cut, notified, began));
        assert!(!leases.was_notified_since(&other, notified, began));
        // A read that begins without a term does not wait for a metadata server.
        assert!(!leases.was_notified_since(&cut, notified, env.now()));
    }

    #[tokio::test(start_paused = true)]
    async fn the_data_of_the_previous_process_waits_for_a_server() {
        let env = Env::seeded(1);
        let leases = MetaLeases::new(&env);
        assert_eq!(leases.may_send(env.now()), MaySend::Now);
        leases.expect();
        assert_eq!(leases.may_send(env.now()), MaySend::Later);
        leases.take(&reply(7, &[]), 0, Moment::now(&env));
        assert_eq!(leases.may_send(env.now()), MaySend::Now);
    }

    #[tokio::test(start_paused = true)]
    async fn a_report_counts_only_for_its_term() {
        let env = Env::seeded(1);
        let leases = MetaLeases::new(&env);
        let says_so = || leases.request(&reply(7, &[]), Vec::new()).has_reported;
        leases.take(&reply(7, &[]), 0, Moment::now(&env));
        let first = leases.last_term();
        leases.take(&reply(8, &[]), 7, Moment::now(&env));
        leases.note_reported(first);
        assert!(!says_so());
        leases.note_reported(leases.last_term());
        leases.note_reported(first);
        assert!(says_so());
    }

    #[tokio::test(start_paused = true)]
    async fn an_answer_counts_only_if_it_may_be_cached() {
        let leases = MetaLeases::granted(&Env::seeded(1));
        assert!(leases.left(&name("a"), leases.asks()).is_zero());
        assert!(!leases.left(&name("a"), known(&leases)).is_zero());
    }

    #[tokio::test(start_paused = true)]
    async fn the_reply_to_a_change_counts_unless_another_change_ended_meanwhile() {
        let env = Env::seeded(1);
        let leases = MetaLeases::new(&env);
        leases.take(&reply(7, &[]), 0, Moment::now(&env));
        let (fact, before) = (name("a"), known(&leases));
        let after = leases.changed_to(&fact, before);
        assert_eq!(leases.left(&fact, before), Duration::ZERO);
        assert_eq!(leases.left(&fact, after), TERM);
        // Two at the same time.
        let (one, other) = (known(&leases), known(&leases));
        let first = leases.changed_to(&fact, one);
        let second = leases.changed_to(&fact, other);
        for since in [first, second] {
            assert_eq!(leases.left(&fact, since), Duration::ZERO);
        }
        // A notice that arrived before the reply.
        let since = known(&leases);
        leases.take(&reply(7, std::slice::from_ref(&fact)), 7, Moment::now(&env));
        let after = leases.changed_to(&fact, since);
        assert_eq!(leases.left(&fact, after), Duration::ZERO);
    }
}
