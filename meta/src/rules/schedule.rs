//! The names of the snapshots of a schedule (protocol SN9). All functions are pure.

use std::time::{Duration, UNIX_EPOCH};

use types::fileset::{Schedule, SnapshotInfo};

/// A kind of snapshots of a schedule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Period {
    /// The beginning of all their names.
    pub prefix: &'static str,
    /// The name of the one for the present hour, day or week.
    pub name: String,
    /// How many are kept.
    pub count: usize,
}

/// The periods of which a schedule keeps snapshots.
pub fn periods(schedule: Schedule, now_ns: u64) -> Vec<Period> {
    const DAY: u64 = 24 * 3600;
    let now = now_ns / 1_000_000_000;
    // The first of January 1970 was a Thursday.
    let monday = now.saturating_sub((now / DAY + 3) % 7 * DAY);
    let text = |seconds| {
        humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(seconds)).to_string()
    };
    let all = [
        ("hourly-", format!("{}Z", &text(now)[..13]), schedule.hourly),
        ("daily-", text(now)[..10].to_owned(), schedule.daily),
        ("weekly-", text(monday)[..10].to_owned(), schedule.weekly),
    ];
    let kept = all.into_iter().filter(|(.., count)| *count > 0);
    kept.map(|(prefix, time, count)| Period {
        prefix,
        name: format!("{prefix}{time}"),
        count: count.into(),
    })
    .collect()
}

/// Whether a schedule could need this name, because only its digits differ from such a name.
pub fn is_reserved(name: &[u8]) -> bool {
    let shape = |it: &u8| if it.is_ascii_digit() { b'0' } else { *it };
    let all = periods(
        Schedule {
            hourly: 1,
            daily: 1,
            weekly: 1,
        },
        0,
    );
    all.iter().any(|it| {
        it.name
            .as_bytes()
            .iter()
            .map(shape)
            .eq(name.iter().map(shape))
    })
}

impl Period {
    /// The snapshot that is one too many. Age is told by the numbers, so a wrong clock cannot make
    /// a new one look old.
    pub fn oldest_extra<'a>(&self, all: &'a [SnapshotInfo]) -> Option<&'a SnapshotInfo> {
        let own = all
            .iter()
            .filter(|it| it.is_scheduled && it.name.starts_with(self.prefix.as_bytes()));
        own.clone()
            .min_by_key(|it| it.number)
            .filter(|_| own.count() > self.count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_say_the_hour_the_day_and_the_monday() {
        let schedule = Schedule {
            hourly: 1,
            daily: 1,
            weekly: 1,
        };
        let names = periods(schedule, 1_799_157_600 * 1_000_000_000)
            .into_iter()
            .map(|it| it.name);
        assert_eq!(
            Vec::from_iter(names),
            [
                "hourly-2027-01-05T14Z",
                "daily-2027-01-05",
                "weekly-2027-01-04"
            ]
        );
        assert_eq!(periods(Schedule::default(), 0), []);
    }
}
