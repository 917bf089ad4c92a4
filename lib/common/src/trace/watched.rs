//! The steps of a running request, and the lines that are logged about it.

use std::{
    cell::{Cell, RefCell},
    fmt,
    time::Duration,
};

use smallvec::SmallVec;

use super::{Request, Subject, TraceId};
use crate::env::{Env, Instant, LineDecision};

/// The maximum number of different steps of one request. Further ones are not recorded.
const STEPS_MAX: usize = 16;
/// Shorter steps are not logged.
pub(super) const STEP_MIN: Duration = Duration::from_millis(1);

/// A request that is logged when it is slow.
pub(super) struct Watched {
    env: Env,
    request: Request,
    slow_at: Instant,
    /// Most requests have one or two.
    steps: RefCell<SmallVec<Step, 2>>,
    /// Other requests for which this one works.
    carries: RefCell<Vec<TraceId>>,
    failure: RefCell<Option<String>>,
    has_ended: Cell<bool>,
    /// See `trace::ends_at`.
    ends_at: Cell<Option<Instant>>,
    is_left_out: Cell<bool>,
}

/// All steps of one name.
struct Step {
    name: &'static str,
    /// How many of them run.
    running: u32,
    /// Since when at least one runs.
    since: Instant,
    subject: Subject,
    /// The time during which at least one ran.
    total: Duration,
    /// The longest of these times without a break, and its subject.
    longest: Duration,
    longest_subject: Subject,
}

impl Watched {
    #[inline]
    pub(super) fn new(env: &Env, request: Request, slow_at: Instant) -> Self {
        Self {
            env: env.clone(),
            request,
            slow_at,
            steps: RefCell::default(),
            carries: RefCell::default(),
            failure: RefCell::default(),
            has_ended: Cell::new(false),
            ends_at: Cell::new(None),
            is_left_out: Cell::new(false),
        }
    }

    pub(super) fn now(&self) -> Instant {
        self.env.now()
    }

    pub(super) fn is_slow(&self) -> bool {
        self.ends_at.get().unwrap_or_else(|| self.now()) >= self.slow_at && !self.is_left_out.get()
    }

    pub(super) fn end_at(&self, now: Instant) {
        self.ends_at.set(Some(now));
    }

    pub(super) fn leave_out(&self) {
        self.is_left_out.set(true);
    }

    pub(super) fn fail(&self, reason: String) {
        *self.failure.borrow_mut() = Some(reason);
    }

    pub(super) fn succeed(&self) {
        self.failure.take();
    }

    pub(super) fn carry(&self, ids: impl Iterator<Item = TraceId>) {
        self.carries.borrow_mut().extend(ids);
    }

    /// Begins a step. Returns its index; `None` when there are too many.
    pub(super) fn begin_step(
        &self,
        name: &'static str,
        subject: Subject,
        now: Instant,
    ) -> Option<usize> {
        self.ends_at.take();
        let mut steps = self.steps.borrow_mut();
        let index = steps.iter().position(|step| step.name == name);
        let index = index.unwrap_or(steps.len());
        if index == STEPS_MAX {
            return None;
        }
        if index == steps.len() {
            steps.push(Step {
                name,
                running: 0,
                since: now,
                subject: Subject::None,
                total: Duration::ZERO,
                longest: Duration::ZERO,
                longest_subject: Subject::None,
            });
        }
        let step = &mut steps[index];
        if step.running == 0 {
            (step.since, step.subject) = (now, subject);
        }
        step.running += 1;
        Some(index)
    }

    pub(super) fn end_step(&self, index: usize, now: Instant) {
        let mut steps = self.steps.borrow_mut();
        let Some(step) = steps.get_mut(index) else {
            return;
        };
        step.running = step.running.saturating_sub(1);
        if step.running == 0 {
            let took = now.saturating_duration_since(step.since);
            step.total += took;
            if took > step.longest {
                step.longest = took;
                step.longest_subject = std::mem::take(&mut step.subject);
            }
        }
    }

    /// Logs a slow request that has not ended.
    pub(super) fn log_running(&self) {
        if self.is_slow() && self.log("slow request, still running", None) == LEFT_OUT_FIRST {
            log_left_out_later(&self.env);
        }
    }

    /// Records that the request has ended, and logs it if it was slow.
    pub(super) fn end(&self) {
        self.has_ended.set(true);
        if self.is_slow() {
            let failure = self.failure.borrow();
            let result = failure.as_deref().unwrap_or("ok");
            if self.log("slow request has ended", Some(result)) == LEFT_OUT_FIRST {
                log_left_out_later(&self.env);
            }
        }
    }

    /// Logs the request, unless there are too many lines already.
    fn log(&self, message: &'static str, result: Option<&str>) -> LineDecision {
        let now = self.env.now();
        let admission = self.env.slow_requests().admit(now);
        let LineDecision::Log { left_out } = admission else {
            return admission;
        };
        let left_out = (left_out > 0).then_some(left_out);
        let request = &self.request;
        let carries = self.carries.borrow();
        let took = now.saturating_duration_since(request.started);
        tracing::warn!(
            trace = %request.id,
            operation = request.operation,
            from = request.from.as_deref(),
            took_ms = millis(took),
            result,
            left_out,
            carries = (!carries.is_empty()).then(|| tracing::field::debug(&*carries)),
            // This field is the last one because it contains spaces, and `penstock admin trace`
            // parses these lines.
            steps = %Steps(&self.steps.borrow(), now),
            "{message}"
        );
        admission
    }
}

impl Drop for Watched {
    fn drop(&mut self) {
        if !self.has_ended.get() && self.is_slow() {
            // This can run outside of the runtime, so it cannot start the task that reports omitted
            // lines. The next line that is logged contains their number.
            self.log("slow request has ended", Some("given up"));
        }
    }
}

/// The first line of a period that is left out.
const LEFT_OUT_FIRST: LineDecision = LineDecision::LeaveOut { is_first: true };

/// Logs at the end of the period how many lines were left out, unless a line that was logged
/// meanwhile has said so.
fn log_left_out_later(env: &Env) {
    let timer = env.clone();
    drop(env.spawn("slow-requests-left-out", async move {
        timer.sleep(crate::env::SLOW_REQUESTS_PERIOD).await;
        let left_out = timer.slow_requests().take_left_out();
        if left_out > 0 {
            tracing::warn!(left_out, "there were more slow requests than are logged");
        }
    }));
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// The steps of a request for its line in the log.
struct Steps<'a>(&'a [Step], Instant);

impl fmt::Display for Steps<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut separator = "";
        for step in self.0 {
            let running = match step.running {
                0 => Duration::ZERO,
                _ => self.1.saturating_duration_since(step.since),
            };
            let total = step.total + running;
            if total < STEP_MIN {
                continue;
            }
            write!(f, "{separator}{} {} ms", step.name, millis(total))?;
            separator = "; ";
            if step.running > 0 {
                f.write_str(" so far")?;
            }
            let subject = if running > step.longest {
                &step.subject
            } else {
                &step.longest_subject
            };
            if !matches!(subject, Subject::None) {
                write!(f, " ({subject})")?;
            }
        }
        Ok(())
    }
}
