//! The successors that a target cannot reach. `crate::serve::reach` finds them.

use std::{collections::BTreeMap, time::Duration};

use common::env::Instant;
use types::id::TargetId;

/// The shortest and longest time before a target that was cut off is asked again, so that it cannot
/// block the chain again at once.
const PAUSE_MIN: Duration = Duration::from_secs(5);
const PAUSE_MAX: Duration = Duration::from_secs(40);

/// The successors that a target cannot reach, and those that it could not reach since it resynced
/// them.
#[derive(Debug, Default)]
pub(crate) struct Reach {
    /// The targets that are cut off, and when each is asked again. There may be several, because
    /// another one is resynced meanwhile.
    lost: BTreeMap<TargetId, Instant>,
    /// The last pause of each target that was cut off since its last complete resync.
    pauses: BTreeMap<TargetId, Duration>,
}

impl Reach {
    /// The targets that are cut off.
    pub(crate) fn lost(&self) -> Vec<TargetId> {
        self.lost.keys().copied().collect()
    }

    /// `target` does not answer. Returns true when it was not cut off before.
    pub(crate) fn lose(&mut self, target: TargetId, now: Instant) -> bool {
        if self.lost.contains_key(&target) {
            return false;
        }
        let before = self.pauses.get(&target);
        let pause = before.map_or(PAUSE_MIN, |before| (*before * 2).min(PAUSE_MAX));
        self.pauses.insert(target, pause);
        self.lost.insert(target, now + pause);
        true
    }

    /// The targets whose pause has ended.
    pub(crate) fn due(&self, now: Instant) -> Vec<TargetId> {
        let due = self.lost.iter().filter(|(_, until)| now >= **until);
        due.map(|(target, _)| *target).collect()
    }

    pub(crate) fn found(&mut self, target: TargetId) {
        self.lost.remove(&target);
    }

    /// `target` does not matter to this one any more.
    pub(crate) fn forget(&mut self, target: TargetId) {
        self.found(target);
        self.filled(target);
    }

    /// `target` was resynced to the end.
    pub(crate) fn filled(&mut self, target: TargetId) {
        self.pauses.remove(&target);
    }
}

#[cfg(test)]
mod tests {
    use common::env::Env;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_target_that_is_lost_again_and_again_is_asked_less_and_less_until_it_was_filled() {
        let now = Env::seeded(1).now();
        let mut reach = Reach::default();
        let lose = |reach: &mut Reach, target| {
            assert!(reach.lose(target, now) && !reach.lose(target, now));
            let pauses = [5, 10, 20, 40].map(Duration::from_secs);
            let is_due = |reach: &Reach, at| reach.due(at).contains(&target);
            let pause = pauses.into_iter().find(|pause| is_due(reach, now + *pause));
            let pause = pause.unwrap();
            assert!(!is_due(reach, now + pause - Duration::from_millis(1)));
            assert_eq!(reach.lost(), [target]);
            reach.found(target);
            pause.as_secs()
        };
        let (one, other) = (TargetId(3), TargetId(4));
        assert_eq!([5, 10, 20, 40, 40], [(); 5].map(|()| lose(&mut reach, one)));
        reach.filled(other);
        assert_eq!(lose(&mut reach, one), 40);
        reach.filled(one);
        assert_eq!(lose(&mut reach, one), 5);
        assert_eq!(lose(&mut reach, other), 5);
    }

    #[tokio::test(start_paused = true)]
    async fn one_that_is_lost_stays_so_while_another_is() {
        let now = Env::seeded(1).now();
        let mut reach = Reach::default();
        let (one, other) = (TargetId(3), TargetId(4));
        assert!(reach.lose(one, now) && reach.lose(other, now));
        assert_eq!(reach.lost(), [one, other]);
        reach.found(other);
        assert_eq!(reach.lost(), [one]);
        assert!(!reach.lose(one, now));
    }
}
