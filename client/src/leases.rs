//! What this client may use again without asking the metadata servers (protocol LE1 to LE8).
//!
//! Each answer of a server comes with [`Since`]: when it was asked for. Code that keeps the answer asks [`Leases::left`]
//! before each use for how long it is still valid. A notice of a change makes everything invalid that was asked for before the notice arrived. So the
//! answers themselves can lie in any table, and nothing has to find and remove them.
//!
//! **Servers do not tell a client of its own changes.** It calls [`Leases::changed`] when one has ended, before the program is told.
//!
//! If the servers grant no leases, answers are valid for a fixed time, and changes by other clients are seen after this time.

use std::{
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use common::{
    env::{Env, Instant},
    shutdown::ShutdownSignal,
    sync::Mutex,
    trace,
};
use futures::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use types::{
    lease::{CUT_OFF, Fact, TERM},
    rpc::meta::{Away, Poll, PollReply, PollRequest, StillOpen},
    status::{Status, StatusCode},
    user::Identity,
};

use crate::MetaClient;

/// Facts share this number of slots by their hashes. A change makes all facts of its slot invalid, which only costs requests.
const SLOTS: usize = 1 << 16;
/// The pause after a failed `Poll`.
const PAUSE: Duration = Duration::from_millis(100);
/// How long programs may use what a notice names, before this client gives up its term. By then, the server gives it another one.
const TOLD_LIMIT: Duration = TERM.saturating_add(Duration::from_millis(200));
/// When the servers grant no leases, they are asked again after this time.
const ASK_AGAIN: Duration = Duration::from_secs(60);
/// So many interruptions are remembered. Earlier ones are taken for one.
const CUTS_MAX: usize = 16;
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
    is_kept: bool,
}

impl Since {
    /// The number of the last notice when it was asked for, for `Leases::was_told_since`. 0 if the answer may not be kept: it can be from
    /// before a change of which this client was told already.
    pub fn told(self) -> u64 {
        if self.is_kept { self.notices } else { 0 }
    }
}

/// What the servers say of the answers to one operation.
#[derive(Debug)]
pub struct Answers {
    since: Since,
    /// See `Since::changes`.
    changes: AtomicU64,
    has_any: AtomicBool,
    has_others: AtomicBool,
    is_alone: AtomicBool,
}

impl Answers {
    /// Notes an answer, and whether it may be kept.
    pub fn note(&self, is_kept: bool) {
        let flag = if is_kept {
            &self.has_any
        } else {
            &self.has_others
        };
        flag.store(true, Ordering::Relaxed);
    }

    /// Notes that this client got the write lease of a file that the operation has opened.
    pub fn note_alone(&self) {
        self.is_alone.store(true, Ordering::Relaxed);
    }

    /// Since when this client has the write lease of a file that the operation has opened. `None` if it does not have it.
    pub fn alone_since(&self) -> Option<Since> {
        let since = self.begun();
        (self.is_alone.load(Ordering::Relaxed) && since.is_kept).then_some(since)
    }

    /// The same for an operation whose answers may all be kept, for tests.
    pub fn kept(&self) -> Since {
        self.note(true);
        self.since()
    }

    /// When the operation began, and whether its result may be kept: all answers must allow it. This is for names. Attributes may be
    /// newer: see `since`.
    pub fn begun(&self) -> Since {
        Since {
            changes: self.since.changes,
            ..self.since()
        }
    }

    /// The same for the attributes of the inode that the operation returns. They contain what the operation itself has changed.
    pub fn since(&self) -> Since {
        let is_kept =
            self.has_any.load(Ordering::Relaxed) && !self.has_others.load(Ordering::Relaxed);
        Since {
            is_kept,
            changes: self.changes.load(Ordering::Relaxed),
            ..self.since
        }
    }
}

/// Learns what other clients change.
pub trait Listener: Send + Sync {
    /// Returns when no program uses any more what these notices name. The result are those of the files that programs have open.
    fn told<'a>(&'a self, changes: &'a [Fact]) -> BoxFuture<'a, Vec<StillOpen>>;

    /// The server does not know any more what this client has asked for. It has to be asked again about files that are open, so that
    /// it keeps them if they are removed.
    fn term_began(&self);

    /// The server grants no leases, so it has to manage all locks.
    fn refused(&self);
}

/// How long answers are valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Validity {
    /// They must not be used again.
    None,
    /// The same, but the servers will be asked for leases.
    Expected,
    /// Until this time, unless a notice or a new term has made them invalid.
    Leased(Instant),
    /// For this long after they were asked for.
    Timed(Duration),
}

/// A time during which no server had heard this client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Cut {
    /// When the client came back.
    ended: Instant,
    /// When the cut began, or earlier, on the clock of the server.
    since_ns: u64,
}

/// Whether data may be sent that programs have written some time ago (protocol LE12).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MaySend {
    /// It may.
    Always,
    /// It may until this time. Then ask again.
    Until(Instant),
    /// Only if no other client has changed the file since the client was cut off.
    IfUnchanged {
        /// The number of the last interruption. After another one, the server has to be asked again.
        cut: u64,
        /// When the first interruption began after the data was written, in nanoseconds since 1970 on the clock of the server.
        since_ns: u64,
    },
    /// Not yet: a server has to say first whether this client was cut off.
    Later,
}

#[derive(Debug)]
struct State {
    /// The number of events so far: notices, own changes and new terms.
    number: u64,
    /// The number of the last notice for each slot.
    notices: Vec<u64>,
    /// The same for own changes.
    changes: Vec<u64>,
    /// The number with which the term began.
    term_began: u64,
    validity: Validity,
    /// Interruptions in the order of time.
    cuts: Vec<Cut>,
    /// How many there were so far.
    cut_count: u64,
}

impl State {
    /// Notes how long a server had not heard this client before a request that was sent at `sent`.
    fn note_away(&mut self, away: Away, (sent, now): (Instant, Instant)) {
        let heard = Duration::from_millis(away.ms);
        // If the server was restarted, it does not know the whole time.
        let known = match self.validity {
            Validity::Leased(until) => sent.saturating_duration_since(until) + TERM,
            _ => Duration::ZERO,
        };
        let length = u64::try_from(heard.max(known).as_nanos()).unwrap_or(u64::MAX);
        self.cut_count += 1;
        self.cuts.push(Cut {
            // Until now, programs have written without knowing of the cut.
            ended: now,
            since_ns: away.now_ns.saturating_sub(length),
        });
        if self.cuts.len() > CUTS_MAX {
            let first = self.cuts.remove(0);
            self.cuts[0].since_ns = first.since_ns;
        }
    }

    fn next(&mut self) -> u64 {
        self.number += 1;
        self.number
    }
}

/// See the module documentation. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Leases {
    env: Env,
    state: Arc<Mutex<State>>,
}

fn slot(fact: &Fact) -> usize {
    // Without a random seed, so that a simulated run can be repeated.
    let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(fact);
    usize::try_from(hash % SLOTS as u64).unwrap_or_default()
}

impl Leases {
    /// No answer may be used again until [`follow`](Self::follow) has got leases.
    pub fn new(env: &Env) -> Self {
        let state = State {
            number: 0,
            notices: vec![0; SLOTS],
            changes: vec![0; SLOTS],
            term_began: 0,
            validity: Validity::None,
            cuts: Vec::new(),
            cut_count: 0,
        };
        Self {
            env: env.clone(),
            state: Arc::new(Mutex::new(state)),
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
        self.tell(Vec::new());
    }

    /// Takes notices without a server, for tests.
    pub fn tell(&self, notices: Vec<Fact>) {
        let reply = PollReply {
            notices,
            ..PollReply::default()
        };
        self.take(&reply, 0, self.env.now());
    }

    /// The time that counts for them.
    pub fn now(&self) -> Instant {
        self.env.now()
    }

    /// To be called before an operation whose result the caller wants to keep.
    pub fn asks(&self) -> Arc<Answers> {
        let number = self.state.lock().number;
        Arc::new(Answers {
            since: Since {
                asked: self.env.now(),
                notices: number,
                changes: number,
                is_kept: false,
            },
            changes: AtomicU64::new(number),
            has_any: AtomicBool::new(false),
            has_others: AtomicBool::new(false),
            is_alone: AtomicBool::new(false),
        })
    }

    /// How long a fact is still valid that was asked for at `since`.
    pub fn left(&self, fact: &Fact, since: Since) -> Duration {
        let (state, now) = (self.state.lock(), self.env.now());
        let (own, lease) = (slot(fact), slot(&fact.lease()));
        if state.changes[own] > since.changes {
            return Duration::ZERO;
        }
        match state.validity {
            Validity::None | Validity::Expected => Duration::ZERO,
            Validity::Timed(valid) => {
                valid.saturating_sub(now.saturating_duration_since(since.asked))
            }
            Validity::Leased(until) => {
                let last = state.notices[own]
                    .max(state.notices[lease])
                    .max(state.term_began);
                match since.is_kept && last <= since.notices {
                    true => until.saturating_duration_since(now),
                    false => Duration::ZERO,
                }
            }
        }
    }

    /// Whether another client may have changed this fact since `Since::told` returned this number. False if this client has had no term since
    /// `began`: then it is not told of changes, and its reads must not wait for a metadata server that may be away.
    pub fn was_told_since(&self, fact: &Fact, told: u64, began: Instant) -> bool {
        let state = self.state.lock();
        if !matches!(state.validity, Validity::Leased(until) if until > began) {
            return false;
        }
        let last = state.notices[slot(fact)].max(state.notices[slot(&fact.lease())]);
        last.max(state.term_began) > told
    }

    /// How long the kernel may use a name without asking. With leases it always asks: it cannot be told of changes while a program
    /// changes the same directory.
    pub fn name_validity(&self) -> Duration {
        match self.state.lock().validity {
            Validity::None | Validity::Expected | Validity::Leased(_) => Duration::ZERO,
            Validity::Timed(valid) => valid,
        }
    }

    /// The present term. After another one has begun, the server may have given away what this client had. `None` without leases.
    pub fn term(&self) -> Option<u64> {
        let state = self.state.lock();
        match state.validity {
            Validity::Leased(until) if until > self.env.now() => Some(state.term_began),
            _ => None,
        }
    }

    /// Whether the servers tell this client of changes.
    pub fn are_granted(&self) -> bool {
        matches!(self.state.lock().validity, Validity::Leased(_))
    }

    /// To be called before [`follow`](Self::follow) if data of a predecessor has to be sent.
    pub fn expect(&self) {
        self.state.lock().validity = Validity::Expected;
    }

    /// Whether data may be sent that programs have written at this time.
    ///
    /// **Other clients may have written the same bytes since, if this client was cut off.** So old data waits until a server has answered.
    /// New data does not, so that programs can write while no metadata server runs.
    pub fn may_send(&self, written: Instant) -> MaySend {
        let (state, now) = (self.state.lock(), self.env.now());
        let until = match state.validity {
            Validity::None | Validity::Timed(_) => return MaySend::Always,
            Validity::Expected => return MaySend::Later,
            Validity::Leased(until) => until,
        };
        let is_old = written + CUT_OFF <= now;
        // What was written shortly before the client came back is as new as if it had only been delayed.
        match state.cuts.iter().find(|cut| cut.ended >= written + CUT_OFF) {
            _ if until <= now && is_old => MaySend::Later,
            Some(cut) => MaySend::IfUnchanged {
                cut: state.cut_count,
                since_ns: cut.since_ns,
            },
            None => MaySend::Until(until.max(written + CUT_OFF)),
        }
    }

    /// Notes that this client has changed something, or may have.
    pub fn changed(&self, fact: &Fact) {
        let mut state = self.state.lock();
        let number = state.next();
        state.changes[slot(fact)] = number;
    }

    /// Notes that this client has changed something, and that the reply has the new state. `since` is from before the change.
    /// Returns since when the new state is known.
    pub fn changed_to(&self, fact: &Fact, since: Since) -> Since {
        let mut state = self.state.lock();
        let number = state.next();
        let before = std::mem::replace(&mut state.changes[slot(fact)], number);
        // Otherwise another own change was under way at the same time, and the reply may lack it.
        let is_complete = before <= since.changes;
        Since {
            changes: if is_complete { number } else { since.changes },
            ..since
        }
    }

    /// Does the same for an operation that returns the new state.
    pub fn changed_by(&self, fact: &Fact, answers: &Answers) {
        let changed = self.changed_to(fact, answers.since());
        answers.changes.store(changed.changes, Ordering::Relaxed);
    }

    /// Keeps the leases until `shutdown`. Without leases, answers are valid for the time `valid`. If this is zero, no leases are used.
    /// `listener` is told what changes.
    pub async fn follow(
        &self,
        meta: MetaClient,
        valid: Duration,
        mut shutdown: ShutdownSignal,
        listener: &dyn Listener,
    ) {
        if valid.is_zero() {
            return shutdown.wait().await;
        }
        let (mut last, mut open) = (PollReply::default(), Vec::new());
        // Notices that take longer than a term.
        let mut late = FuturesUnordered::new();
        loop {
            let sent = self.env.now();
            let polled = {
                let mut polled = pin!(poll(&meta, (&last, open.clone()), false, sent + TERM));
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
                Some(Ok(reply)) => {
                    self.take(&reply, last.term, sent);
                    open.clear();
                    let is_new = reply.term != last.term;
                    let before = std::mem::replace(&mut last, reply);
                    if !last.notices.is_empty() {
                        let notices = last.notices.clone();
                        let mut told = Box::pin(async move { listener.told(&notices).await });
                        tokio::select! {
                            biased;
                            () = shutdown.wait() => break,
                            files = &mut told => open = files,
                            () = self.env.sleep(TOLD_LIMIT) => {
                                // The kernel may wait until programs can write, and they may wait for the next term. So this client does
                                // not confirm the notices, and gets another term.
                                tracing::debug!("notices of changes take long");
                                late.push(told);
                                last.last = before.last;
                            }
                        }
                    }
                    if is_new {
                        listener.term_began();
                    }
                    continue;
                }
                Some(Err(status)) if status.code == StatusCode::Unsupported => {
                    self.state.lock().validity = Validity::Timed(valid);
                    listener.refused();
                    ASK_AGAIN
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
        self.state.lock().validity = Validity::None;
        if last.term != 0 {
            // Otherwise other clients would wait until the term is over.
            let _ended = poll(&meta, (&last, Vec::new()), true, self.env.now() + END_LIMIT)
                .await
                .is_ok();
        }
    }

    /// Takes the answer to a `Poll` that was sent at `sent`.
    fn take(&self, reply: &PollReply, last_term: u64, sent: Instant) {
        let mut state = self.state.lock();
        let number = state.next();
        if reply.term != last_term || !matches!(state.validity, Validity::Leased(_)) {
            state.term_began = number;
        }
        if let Some(away) = reply.away {
            state.note_away(away, (sent, self.env.now()));
        }
        for fact in &reply.notices {
            state.notices[slot(fact)] = number;
            if let Fact::File(inode) = fact {
                // The author of a removal gets no other notice, and its programs must not open the file without asking.
                state.notices[slot(&Fact::Inode(*inode))] = number;
            }
        }
        state.validity = Validity::Leased(sent + TERM);
    }
}

async fn poll(
    meta: &MetaClient,
    (last, open): (&PollReply, Vec<StillOpen>),
    ends: bool,
    deadline: Instant,
) -> Result<PollReply, Status> {
    let request = PollRequest {
        term: last.term,
        confirmed: last.last,
        open,
        ends,
    };
    let own = Identity::of_client();
    let asked = meta.call_until::<Poll>(&own, &request, deadline);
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

    fn known(leases: &Leases) -> Since {
        leases.asks().kept()
    }

    fn reply(term: u64, notices: &[Fact]) -> PollReply {
        PollReply {
            term,
            notices: notices.to_vec(),
            ..PollReply::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn notices_make_invalid_what_was_asked_for_before() {
        let env = Env::seeded(1);
        let leases = Leases::new(&env);
        let left = |fact: &Fact, since| leases.left(fact, since);
        assert_eq!(left(&name("a"), known(&leases)), Duration::ZERO);
        leases.take(&reply(7, &[]), 0, env.now());
        let since = known(&leases);
        assert_eq!(left(&name("a"), since), TERM);
        leases.take(&reply(7, &[name("a")]), 7, env.now());
        assert_eq!(
            (left(&name("a"), since), left(&name("b"), since)),
            (Duration::ZERO, TERM)
        );
        assert_eq!(left(&name("a"), known(&leases)), TERM);
        leases.take(&reply(7, &[Fact::Names(DIRECTORY)]), 7, env.now());
        assert_eq!(left(&name("b"), since), Duration::ZERO);
        // A new term, and the end of one.
        let since = known(&leases);
        leases.take(&reply(8, &[]), 7, env.now());
        assert_eq!(left(&name("b"), since), Duration::ZERO);
        let since = known(&leases);
        env.sleep(TERM).await;
        assert_eq!(left(&name("b"), since), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn old_data_is_sent_only_if_no_one_else_has_written_during_a_cut() {
        let env = Env::seeded(1);
        let leases = Leases::new(&env);
        let written = env.now();
        assert_eq!(leases.may_send(written), MaySend::Always);
        leases.expect();
        assert_eq!(leases.may_send(written), MaySend::Later);
        leases.take(&reply(7, &[]), 0, env.now());
        assert_eq!(leases.may_send(written), MaySend::Until(written + CUT_OFF));
        env.sleep(CUT_OFF).await;
        // New data may be sent although no server answers.
        assert_eq!(leases.may_send(written), MaySend::Later);
        let new = env.now();
        assert_eq!(leases.may_send(new), MaySend::Until(new + CUT_OFF));
        let back = |ms: Option<u64>| PollReply {
            away: ms.map(|ms| Away {
                ms,
                now_ns: 60 << 30,
            }),
            ..reply(8, &[])
        };
        // No client was heard.
        leases.take(&back(None), 7, env.now());
        assert_eq!(leases.may_send(written), MaySend::Until(env.now() + TERM));
        env.sleep(CUT_OFF * 2).await;
        leases.take(&back(Some(25_000)), 8, env.now());
        let since = (60 << 30) - (CUT_OFF * 2).as_nanos();
        let expected = MaySend::IfUnchanged {
            cut: 1,
            since_ns: u64::try_from(since).unwrap(),
        };
        assert_eq!(
            (leases.may_send(written), leases.may_send(new)),
            (expected, expected)
        );
        let new = env.now();
        assert_eq!(leases.may_send(new), MaySend::Until(new + CUT_OFF));
    }

    #[tokio::test(start_paused = true)]
    async fn an_answer_counts_only_if_all_may_be_kept() {
        let env = Env::seeded(1);
        let leases = Leases::new(&env);
        leases.take(&reply(7, &[]), 0, env.now());
        for (notes, expected) in [(&[][..], false), (&[true], true), (&[true, false], false)] {
            let answers = leases.asks();
            notes.iter().for_each(|kept| answers.note(*kept));
            let left = leases.left(&name("a"), answers.since());
            assert_eq!(!left.is_zero(), expected, "{notes:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_reply_to_a_change_counts_unless_another_change_ended_meanwhile() {
        let env = Env::seeded(1);
        let leases = Leases::new(&env);
        leases.take(&reply(7, &[]), 0, env.now());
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
        leases.take(&reply(7, std::slice::from_ref(&fact)), 7, env.now());
        let after = leases.changed_to(&fact, since);
        assert_eq!(leases.left(&fact, after), Duration::ZERO);
    }
}
