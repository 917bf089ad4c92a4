//! Keeps a backlog a little below the speed of a device while light readers suffer from it
//! (protocol FA1.5).
//!
//! Many devices, such as the volumes of clouds, grant a budget for each period. A backlog uses that
//! up at once, however few of its requests are under way, and each other read then waits for the
//! next period. A short queue cannot help there, but a steady pace does.

use std::{collections::BTreeMap, time::Duration};

use common::env::Instant;
use types::{id::ClientId, user::Sharer};

/// The part of the speed that the backlog gets.
const PACED_PART: f64 = 7.0 / 8.0;
/// The pace lasts for this long after a late read of a light client. A client is light if none of
/// its requests has waited for as long.
const PACED_FOR: Duration = Duration::from_secs(5);
/// The speed is measured over about this much busy time, which has to span many periods.
const MEASURED_SECONDS: f64 = 3.0;
/// With less busy time, the speed is not known.
const MEASURED_SECONDS_MIN: f64 = 1.5;
/// With so many clients in `waited`, the light ones are forgotten.
const CLIENTS_MAX: usize = 4096;

/// The speed of a device.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Speed {
    /// The cost that was lately completed.
    pub(super) cost: f64,
    /// The time that this has taken.
    pub(super) seconds: f64,
}

impl Speed {
    /// Adds busy time, and lets older work count less, so that it covers about `span` seconds.
    pub(super) fn busy_for(&mut self, seconds: f64, span: f64) {
        let kept = span / (span + seconds);
        (self.cost, self.seconds) = (self.cost * kept, (self.seconds + seconds) * kept);
    }
}

/// When requests that have waited may begin.
#[derive(Debug, Default)]
pub(super) struct Pace {
    /// It stands still during a pace, which would lower it.
    speed: Speed,
    /// Until when the pace lasts, and when its next request begins.
    paced: Option<(Instant, Instant)>,
    /// When a request of each client has last had to wait.
    waited: BTreeMap<(Sharer, ClientId), Instant>,
}

impl Pace {
    /// The device has had a backlog for so long, until `now`.
    pub(super) fn busy_for(&mut self, seconds: f64, now: Instant) {
        self.paced.take_if(|(until, _)| *until <= now);
        if self.paced.is_none() {
            self.speed.busy_for(seconds, MEASURED_SECONDS);
        }
    }

    pub(super) fn completed(&mut self, cost: u64) {
        if self.paced.is_none() {
            self.speed.cost += cost as f64;
        }
    }

    pub(super) fn note_wait(&mut self, user: Sharer, client: ClientId, now: Instant) {
        if self.waited.len() >= CLIENTS_MAX {
            self.waited.retain(|_, at| now < *at + PACED_FOR);
            // A client can name any user.
            if self.waited.len() >= CLIENTS_MAX / 2 {
                self.waited.clear();
            }
        }
        self.waited.insert((user, client), now);
    }

    /// A read that has begun at once was late, while the requests of others were waiting.
    pub(super) fn note_late_read(&mut self, user: Sharer, client: ClientId, now: Instant) {
        let is_light = self
            .waited
            .get(&(user, client))
            .is_none_or(|at| *at + PACED_FOR <= now);
        if is_light && self.speed.seconds >= MEASURED_SECONDS_MIN {
            self.paced = Some((now + PACED_FOR, self.paced.map_or(now, |(_, next)| next)));
        }
    }

    /// When a request of the backlog may begin. `None` stands for now.
    pub(super) fn start_of(&mut self, cost: u64, now: Instant) -> Option<Instant> {
        let (until, next) = self.paced.as_mut()?;
        let seconds = cost as f64 * self.speed.seconds / (PACED_PART * self.speed.cost);
        let takes = Duration::try_from_secs_f64(seconds).unwrap_or_default();
        let start = now.max(*next).min(*until);
        *next = start + takes.min(PACED_FOR);
        (start > now).then_some(start)
    }
}
