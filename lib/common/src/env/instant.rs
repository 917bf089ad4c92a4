//! Monotonic time as one integer.
//!
//! A request adds, subtracts and compares times dozens of times. With the type of the standard
//! library, each difference is a call that takes about as long as a reading of the clock.

use std::{
    num::NonZero,
    ops::{Add, AddAssign, Sub, SubAssign},
    sync::{
        LazyLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use rustix::time::{ClockId, clock_gettime};

use crate::counts::Count;

/// The value at the start of the machine. So times up to 146 years earlier can be expressed.
const BOOT: u64 = 1 << 62;

/// Whether tests may pause the clock of the runtime, which is then the only one that counts.
static CAN_BE_PAUSED: AtomicBool = AtomicBool::new(true);

/// One moment on both clocks. The runtime's is read last, so a timer never ends early.
static ORIGIN: LazyLock<(Instant, tokio::time::Instant)> =
    LazyLock::new(|| (Instant::of_system(), std::time::Instant::now().into()));

/// A point in monotonic time, in nanoseconds. Arithmetic saturates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Instant(NonZero<u64>);

/// From now on, this process reads the clock of the system without asking the runtime.
pub(super) fn never_pause() {
    CAN_BE_PAUSED.store(false, Relaxed);
}

#[inline]
fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

impl Instant {
    #[inline]
    fn from_nanos(nanos: u64) -> Self {
        Self(NonZero::new(nanos).unwrap_or(NonZero::<u64>::MIN))
    }

    #[inline]
    fn of_system() -> Self {
        let time = clock_gettime(ClockId::Monotonic);
        let whole = time.tv_sec.cast_unsigned().wrapping_mul(1_000_000_000);
        Self::from_nanos((BOOT.wrapping_add(whole)).wrapping_add(time.tv_nsec.cast_unsigned()))
    }

    /// The time of the runtime's timers.
    pub(super) fn now() -> Self {
        Count::ClockReadings.add();
        if CAN_BE_PAUSED.load(Relaxed) {
            Self::of_runtime()
        } else {
            Self::of_system()
        }
    }

    #[cold]
    fn of_runtime() -> Self {
        let ((own, origin), now) = (*ORIGIN, tokio::time::Instant::now());
        // A clock that was paused early is before the origin.
        own + now.saturating_duration_since(origin) - origin.saturating_duration_since(now)
    }

    /// The same time for a timer of the runtime.
    pub(super) fn for_timer(self) -> tokio::time::Instant {
        let (own, origin) = *ORIGIN;
        match self.checked_duration_since(own) {
            Some(later) => origin + later,
            None => origin - (own - self),
        }
    }

    /// The time since `earlier`; `None` if that is later.
    #[inline]
    pub fn checked_duration_since(self, earlier: Self) -> Option<Duration> {
        (self.0.get().checked_sub(earlier.0.get())).map(Duration::from_nanos)
    }

    /// The time since `earlier`; zero if that is later.
    #[inline]
    pub fn saturating_duration_since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.get().saturating_sub(earlier.0.get()))
    }

    /// The time since `earlier`; zero if that is later.
    #[inline]
    pub fn duration_since(self, earlier: Self) -> Duration {
        self.saturating_duration_since(earlier)
    }

    /// `None` if the sum cannot be expressed.
    #[inline]
    pub fn checked_add(self, duration: Duration) -> Option<Self> {
        self.0.checked_add(nanos(duration)).map(Self)
    }

    /// `None` if the difference cannot be expressed.
    #[inline]
    pub fn checked_sub(self, duration: Duration) -> Option<Self> {
        NonZero::new(self.0.get().checked_sub(nanos(duration))?).map(Self)
    }
}

impl Add<Duration> for Instant {
    type Output = Self;

    #[inline]
    fn add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(nanos(duration)))
    }
}

impl Sub<Duration> for Instant {
    type Output = Self;

    #[inline]
    fn sub(self, duration: Duration) -> Self {
        Self::from_nanos(self.0.get().saturating_sub(nanos(duration)))
    }
}

impl Sub for Instant {
    type Output = Duration;

    #[inline]
    fn sub(self, earlier: Self) -> Duration {
        self.saturating_duration_since(earlier)
    }
}

impl AddAssign<Duration> for Instant {
    #[inline]
    fn add_assign(&mut self, duration: Duration) {
        *self = *self + duration;
    }
}

impl SubAssign<Duration> for Instant {
    #[inline]
    fn sub_assign(&mut self, duration: Duration) {
        *self = *self - duration;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_paused_clock_advances_exactly_as_its_timers_do() {
        let began = Instant::now();
        for millis in [0, 1, 7000] {
            let due = began + Duration::from_millis(millis);
            tokio::time::sleep_until(due.for_timer()).await;
            assert_eq!(Instant::now(), due);
        }
    }

    #[tokio::test]
    async fn a_timer_does_not_end_before_the_clock_of_the_system_shows_its_time() {
        for micros in (0..3000).step_by(250) {
            let due = Instant::of_system() + Duration::from_micros(micros);
            tokio::time::sleep_until(due.for_timer()).await;
            assert!(Instant::of_system() >= due);
        }
    }

    #[tokio::test]
    async fn the_earliest_and_the_latest_time_can_have_a_timer() {
        let (now, century) = (Instant::now(), Duration::from_hours(100 * 365 * 24));
        assert_eq!(
            (now - century + century, now + century - now),
            (now, century)
        );
        assert_eq!(now - (now + century), Duration::ZERO);
        assert_eq!(now.checked_add(Duration::MAX), None);
        let (first, last) = (now - Duration::MAX, now + Duration::MAX);
        tokio::select! {
            biased;
            () = tokio::time::sleep_until(last.for_timer()) => panic!("it has ended"),
            () = tokio::time::sleep_until(first.for_timer()) => {}
        }
    }
}
