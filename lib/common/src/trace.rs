//! Finding a slow request: an id travels with each request through all processes, and each process
//! logs the request when it takes longer than a limit (`set_limit`).
//!
//! `watch` runs a request under its id. Code that runs inside it can name what it waits for with
//! `step`, and finds the id with `current`. The context belongs to the task, so no function has to
//! pass it on. `net` sends the id with each request and calls `watch` at the server. A task that is
//! spawned starts without a context.
//!
//! A slow request is logged once while it still runs, so that a process that hangs is found at
//! once, and again with its result when it ends. Steps may overlap, for example when a replica
//! writes to its disk and forwards an update at the same time. So their times can add up to more
//! than the total.
//!
//! A request that is not slow costs a few reads of the clock, and a timer if it has to wait.
//! Nothing is formatted for it.

mod watched;

use std::{
    fmt,
    future::poll_fn,
    pin::{Pin, pin},
    str::FromStr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::{self, Poll},
    time::Duration,
};

use self::watched::{STEP_MIN, Watched};
use crate::env::{Env, Instant};

// It refers to the context during each poll. A value of tokio's `task_local` would be moved twice.
scoped_tls::scoped_thread_local!(static CONTEXT: Context);

/// See `set_limit`.
static LIMIT_MS: AtomicU64 = AtomicU64::new(1000);

/// Requests that take longer than this are logged, from now on and in the whole process. The
/// default is 1 s.
pub fn set_limit(limit: Duration) {
    let ms = u64::try_from(limit.as_millis()).unwrap_or(u64::MAX);
    LIMIT_MS.store(ms, Ordering::Relaxed);
}

/// The id of a request in all processes that it passes. People see it as 16 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TraceId(u64);

impl TraceId {
    /// A new id.
    pub fn new(env: &Env) -> Self {
        Self(env.trace_number().max(1))
    }

    /// The id with this number; `None` for 0, which stands for a request that is not traced.
    pub fn from_number(number: u64) -> Option<Self> {
        (number != 0).then_some(Self(number))
    }

    /// The id as a number, never 0.
    pub fn number(self) -> u64 {
        self.0
    }
}

impl fmt::Display for TraceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Debug for TraceId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The text is not a trace id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a trace id has 16 hexadecimal digits")]
pub struct NoTraceId;

impl FromStr for TraceId {
    type Err = NoTraceId;

    fn from_str(text: &str) -> Result<Self, NoTraceId> {
        let is_hex = text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        let number = u64::from_str_radix(text, 16).ok().filter(|_| is_hex);
        number.and_then(Self::from_number).ok_or(NoTraceId)
    }
}

/// What a step works on or waits for. It is formatted only for a slow request.
#[derive(Clone, Debug, Default)]
pub enum Subject {
    /// Nothing, because the name of the step is sufficient.
    #[default]
    None,
    /// Numbers with their names, such as those of a chunk.
    Numbers(&'static [&'static str], [u64; 3]),
    /// The address of another process.
    Peer(Arc<str>),
    /// Another request.
    Request(TraceId),
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::None => Ok(()),
            Self::Numbers(names, numbers) => {
                for (index, (name, number)) in names.iter().zip(numbers).enumerate() {
                    let comma = if index == 0 { "" } else { ", " };
                    write!(f, "{comma}{name} {number}")?;
                }
                Ok(())
            }
            Self::Peer(address) => f.write_str(address),
            Self::Request(id) => write!(f, "request {id}"),
        }
    }
}

/// A request in this process.
#[derive(Debug)]
pub struct Request {
    /// Its id.
    pub id: TraceId,
    /// The method or the system call.
    pub operation: &'static str,
    /// The address of the process that sent it; `None` when the request began in this process.
    pub from: Option<Arc<str>>,
    /// When it arrived.
    pub started: Instant,
}

impl Request {
    /// A request that begins now, in this process.
    pub fn new(env: &Env, operation: &'static str) -> Self {
        Self {
            id: TraceId::new(env),
            operation,
            from: None,
            started: env.now(),
        }
    }
}

/// The work of a request. The caller pins it, with `pin!`. If these functions took it by value,
/// each of them would hold several copies of a large future, and the stack of a thread could
/// overflow.
pub type Work<'a, T> = Pin<&'a mut (dyn Future<Output = T> + Send + 'a)>;

/// The context of a task.
struct Context {
    id: Option<TraceId>,
    watched: Option<Watched>,
}

impl Context {
    fn poll<F: Future + ?Sized>(
        &self,
        work: Pin<&mut F>,
        task: &mut task::Context<'_>,
    ) -> Poll<F::Output> {
        CONTEXT.set(self, || work.poll(task))
    }

    /// Runs work that is not watched.
    async fn run<T>(id: Option<TraceId>, mut work: Work<'_, T>) -> T {
        poll_fn(|task| Self { id, watched: None }.poll(work.as_mut(), task)).await
    }

    /// `None` outside of a request.
    fn with<T>(look: impl FnOnce(&Self) -> T) -> Option<T> {
        CONTEXT.is_set().then(|| CONTEXT.with(look))
    }
}

/// Runs a request and logs it when it is slow.
pub async fn watch<T>(env: &Env, request: Request, mut work: Work<'_, T>) -> T {
    let limit = Duration::from_millis(LIMIT_MS.load(Ordering::Relaxed));
    let slow_at = request.started + limit;
    let mut context = Context {
        id: Some(request.id),
        watched: Some(Watched::new(env, request, slow_at)),
    };
    let mut watched = pin!(async move {
        let done = match env.timeout_at(slow_at, &mut work).await {
            Ok(done) => done,
            Err(_) => {
                in_watched(Watched::log_running);
                work.await
            }
        };
        in_watched(Watched::end);
        done
    });
    // A shared reference could not be sent to another thread.
    let context = &mut context;
    poll_fn(move |task| context.poll(watched.as_mut(), task)).await
}

/// Runs `work` as part of the current request. If there is none, `work` counts as a request of its
/// own.
pub async fn enter<T>(env: &Env, operation: &'static str, work: Work<'_, T>) -> T {
    match current() {
        Current::None => watch(env, Request::new(env, operation), work).await,
        Current::Untraced | Current::Request(_) => work.await,
    }
}

/// Runs work that belongs to a request of another task, which logs it when it is slow.
pub async fn carry<T>(id: TraceId, work: Work<'_, T>) -> T {
    Context::run(Some(id), work).await
}

/// Runs a call that waits intentionally, such as a long poll. It has no id and is not logged.
pub async fn untraced<T>(work: Work<'_, T>) -> T {
    Context::run(None, work).await
}

/// Runs one request that carries parts of others, with one element of `ids` for each part. When all
/// parts belong to the same request, it has the id of that one. Otherwise it gets an id of its own,
/// and its line in the log names the others.
pub async fn carry_all<T>(
    env: &Env,
    operation: &'static str,
    ids: &mut [TraceId],
    work: Work<'_, T>,
) -> T {
    ids.sort_unstable();
    if let Some(only) = ids.first().filter(|first| ids.last() == Some(first)) {
        return carry(*only, work).await;
    }
    let work = async move {
        also_for(ids.chunk_by(TraceId::eq).map(|same| same[0]));
        work.await
    };
    watch(env, Request::new(env, operation), pin!(work)).await
}

/// The request that the current task works on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Current {
    /// None: a request that begins here gets an id of its own.
    None,
    /// A call that is not traced.
    Untraced,
    /// A request with this id.
    Request(TraceId),
}

/// Which request the current task works on.
#[inline]
pub fn current() -> Current {
    match Context::with(|context| context.id) {
        None => Current::None,
        Some(None) => Current::Untraced,
        Some(Some(id)) => Current::Request(id),
    }
}

/// The id of the request that the current task works on.
#[inline]
pub fn current_id() -> Option<TraceId> {
    match current() {
        Current::Request(id) => Some(id),
        Current::None | Current::Untraced => None,
    }
}

/// A step of the current request. It ends when this is dropped, which must happen in the same task.
#[derive(Debug)]
#[must_use = "the step ends when this is dropped"]
pub struct StepGuard(Option<usize>);

/// Begins a step of the current request, such as waiting for a lock. When steps of one name
/// overlap, the time counts once, and the log shows the subject of the first of them.
pub fn step(name: &'static str, subject: Subject) -> StepGuard {
    let begun = Context::with(|context| {
        let watched = context.watched.as_ref()?;
        watched.begin_step(name, subject, watched.now())
    });
    StepGuard(begun.flatten())
}

/// Runs `work` as a step that begins when it first has to wait. Work that does not wait costs no
/// reading of the clock.
pub async fn waiting<T>(name: &'static str, work: Work<'_, T>) -> T {
    waiting_for(name, || Subject::None, work).await
}

/// Like `waiting`, for a step with a subject.
pub async fn waiting_for<T>(
    name: &'static str,
    subject: impl Fn() -> Subject + Send,
    mut work: Work<'_, T>,
) -> T {
    let mut begun = None;
    poll_fn(move |cx| {
        let polled = work.as_mut().poll(cx);
        if polled.is_pending() && begun.is_none() {
            begun = Some(step(name, subject()));
        }
        polled
    })
    .await
}

/// Says that the current request ends now, unless another step begins. That saves a reading of the
/// clock.
pub fn ends_at(now: Instant) {
    in_watched(|watched| watched.end_at(now));
}

/// Adds a step that has ended.
#[inline]
pub fn add_step(name: &'static str, since: Instant, until: Instant) {
    if until >= since + STEP_MIN {
        in_watched(|watched| {
            if let Some(index) = watched.begin_step(name, Subject::None, since) {
                watched.end_step(index, until);
            }
        });
    }
}

impl Drop for StepGuard {
    fn drop(&mut self) {
        if let Some(index) = self.0 {
            in_watched(|watched| watched.end_step(index, watched.now()));
        }
    }
}

/// Records that the last operation of the current request succeeded.
pub fn succeeded() {
    in_watched(Watched::succeed);
}

/// Records an error of the current request. It is logged as the result, unless the request
/// continues and succeeds. Does nothing for a request that is not slow.
pub fn failed(reason: &dyn fmt::Display) {
    in_watched(|watched| {
        if watched.is_slow() {
            watched.fail(reason.to_string());
        }
    });
}

/// Records that the current request waits for a program, such as the owner of a lock. It is not
/// logged as slow.
pub fn waits_for_program() {
    in_watched(Watched::leave_out);
}

/// Records that the current request also carries parts of these others, which wait for it.
pub fn also_for(ids: impl Iterator<Item = TraceId>) {
    in_watched(|watched| watched.carry(ids));
}

fn in_watched(act: impl FnOnce(&Watched)) {
    // Outside of a request there is nothing to record.
    Context::with(|context| context.watched.as_ref().map(act));
}

#[cfg(test)]
mod tests;
