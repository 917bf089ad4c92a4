//! The result of a campaign.

use std::{fmt, time::Duration};

use crate::{damage::Damage, stalls::Stall};

/// The longest time for which a client may have to wait for the cluster.
const STALL_LIMIT: Duration = Duration::from_secs(5);
/// The number of stalls that are shown.
const WORST: usize = 5;
/// Stalls of several clients that begin within this time count as the same stall.
const SAME: Duration = Duration::from_secs(1);

/// What a campaign has done and found.
#[derive(Debug, Default)]
pub(crate) struct Report {
    pub(crate) seed: u64,
    pub(crate) elapsed: Duration,
    pub(crate) scenes: u32,
    pub(crate) faults: u32,
    /// The number of operations on chunks, and of the successful ones.
    pub(crate) operations: (usize, usize),
    pub(crate) chunks: u32,
    pub(crate) undecided: u32,
    /// The number of successful operations of all clients, and of errors because of full disks.
    pub(crate) counts: (u64, u64),
    pub(crate) files: usize,
    pub(crate) replicas: usize,
    /// The longest time from the end of a scene until everything worked.
    pub(crate) repair: Duration,
    pub(crate) reopened: u32,
    pub(crate) stalls: Vec<Stall>,
    pub(crate) damage: Damage,
}

impl Report {
    /// Whether nothing was lost, wrong, or too slow.
    pub(crate) fn is_good(&self) -> bool {
        self.damage == Damage::default() && self.undecided == 0 && self.longest() <= STALL_LIMIT
    }

    fn longest(&self) -> Duration {
        self.worst()
            .first()
            .map_or(Duration::ZERO, |stall| stall.length)
    }

    /// The longest stalls, without duplicates.
    fn worst(&self) -> Vec<&Stall> {
        let mut worst: Vec<&Stall> = Vec::new();
        let mut all: Vec<&Stall> = self.stalls.iter().collect();
        all.sort_by_key(|stall| std::cmp::Reverse(stall.length));
        for stall in all {
            let same = |other: &&Stall| {
                let apart = other.from.max(stall.from) - other.from.min(stall.from);
                apart < SAME
            };
            if !worst.iter().any(same) {
                worst.push(stall);
            }
        }
        worst.truncate(WORST);
        worst
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "campaign with seed {}: {} s, {} faults in {} scenes",
            self.seed,
            self.elapsed.as_secs(),
            self.faults,
            self.scenes
        )?;
        writeln!(
            f,
            "  chunks    {} operations, {} successful; {} histories, {} took too long to check",
            self.operations.0, self.operations.1, self.chunks, self.undecided
        )?;
        writeln!(
            f,
            "  users     {} successes, {} refusals by full disks, {} files at the end",
            self.counts.0, self.counts.1, self.files
        )?;
        writeln!(
            f,
            "  replicas  {} compared on stopped disks; {} full disks had to be reopened",
            self.replicas, self.reopened
        )?;
        writeln!(
            f,
            "  repair    at most {:.1} s from the last repair until every target served",
            self.repair.as_secs_f64()
        )?;
        writeln!(f, "  longest stalls")?;
        for stall in self.worst() {
            let (seconds, from) = (stall.length.as_secs_f64(), stall.from.as_secs_f64());
            let (user, asked, what) = (stall.user, &stall.asked, &stall.what);
            writeln!(
                f,
                "    {seconds:5.2} s  {user} at {from:.1} s: {what}; it waited for {asked}"
            )?;
        }
        for wrong in &self.damage.found {
            writeln!(f, "WRONG: {wrong}")?;
        }
        write!(
            f,
            "{} faults, {} operations, lost bytes {}, wrong bytes {}, longest stall {:.2} s (limit {} s): {}",
            self.faults,
            self.counts.0 + self.counts.1,
            self.damage.lost,
            self.damage.wrong,
            self.longest().as_secs_f64(),
            STALL_LIMIT.as_secs(),
            if self.is_good() { "good" } else { "FAILED" }
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::Host;

    fn stall(from: u64, length_ms: u64) -> Stall {
        Stall {
            user: Host::Client(1),
            asked: "a read".to_owned(),
            from: Duration::from_secs(from),
            length: Duration::from_millis(length_ms),
            what: format!("trouble at {from}"),
        }
    }

    #[test]
    fn the_longest_stall_decides() {
        let mut report = Report {
            stalls: vec![stall(10, 3000), stall(10, 3100), stall(30, 400)],
            ..Report::default()
        };
        assert!(report.is_good());
        let text = report.to_string();
        assert!(text.contains("longest stall 3.10 s"), "{text}");
        assert_eq!(text.matches("trouble at 10").count(), 1, "{text}");
        report.stalls.push(stall(50, 5001));
        assert!(!report.is_good());
    }

    #[test]
    fn one_wrong_thing_is_a_failure() {
        let report = Report {
            damage: Damage {
                found: vec!["a byte".to_owned()],
                ..Damage::default()
            },
            ..Report::default()
        };
        assert!(!report.is_good() && report.to_string().contains("WRONG: a byte"));
    }
}
