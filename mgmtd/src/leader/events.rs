//! The recent events of the cluster (protocol OP32). The leader makes them from its checks and
//! jobs, and the other managers copy them.
//!
//! They are not in the log of the group: an overloaded or stopped cluster has the most events, and
//! they must not add to its work.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use common::env::{Instant, WallTime};
use types::{
    checksum::Checksum,
    codec,
    health::{Event, Kind, Overview, Severity},
    id::NodeId,
};

use super::reports::clean;

/// The most events that are kept.
const EVENTS_MAX: usize = 2000;
/// A check ends when its cause has been absent for this long. So one that comes and goes is one
/// event.
const QUIET: Duration = Duration::from_secs(60);
/// These checks also appear for a moment when a node joins or dies, or after the manager was
/// suspended. They begin when they have lasted this long.
const FLEETING: ([Kind; 2], Duration) =
    ([Kind::NodeLate, Kind::LinkCut], Duration::from_millis(900));
const JOB: &str = "job";

/// The recent events of the cluster, and the checks whose end will be another one.
#[derive(Debug, Default)]
pub(crate) struct Events {
    /// Oldest first.
    all: VecDeque<Event>,
    /// The setting `events_kept`.
    pub(crate) kept: Option<usize>,
    /// The checks that have not ended, by kind and subject, and when this leader has seen them
    /// last.
    open: BTreeMap<(String, String), Instant>,
    /// The fleeting checks at the last look, and since when they have been there.
    fleeting: BTreeMap<(String, String), Instant>,
}

impl Events {
    /// The events in the bytes of `to_bytes`; none if these are damaged.
    pub(crate) fn from_bytes(bytes: &[u8]) -> Self {
        let whole = bytes
            .split_last_chunk()
            .filter(|(body, sum)| Checksum::of(body).0 == u32::from_le_bytes(**sum));
        let all = whole.and_then(|(body, _)| codec::decode_body(body).ok());
        Self {
            all: all.unwrap_or_default(),
            ..Self::default()
        }
    }

    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = codec::encode_body(&self.all);
        bytes.extend(Checksum::of(&bytes).0.to_le_bytes());
        bytes
    }

    /// The time of the newest event; 0 if there is none.
    pub(crate) fn newest_ns(&self) -> u64 {
        self.all.back().map_or(0, |event| event.at_ns)
    }

    /// The events after a time, oldest first.
    pub(crate) fn after(&self, ns: u64) -> impl DoubleEndedIterator<Item = &Event> {
        self.all
            .range(self.all.partition_point(|event| event.at_ns <= ns)..)
    }

    /// Adds an event, as the newest one.
    pub(crate) fn add(&mut self, mut event: Event) {
        event.at_ns = event.at_ns.max(self.newest_ns().saturating_add(1));
        [&mut event.kind, &mut event.subject, &mut event.text]
            .into_iter()
            .for_each(clean);
        self.all.push_back(event);
        while self.all.len() > self.kept.unwrap_or(EVENTS_MAX).clamp(1, EVENTS_MAX) {
            self.all.pop_front();
        }
    }

    /// Begins the term of a leader. The checks that were open under the one before continue.
    pub(crate) fn begin_term(&mut self, now: Instant, wall: WallTime, leader: NodeId) {
        self.open.clear();
        for event in self
            .all
            .iter()
            .filter(|it| it.kind != JOB && it.kind != "leader")
        {
            let key = (event.kind.clone(), event.subject.clone());
            if event.is_end {
                self.open.remove(&key)
            } else {
                self.open.insert(key, now)
            };
        }
        let text = format!("manager {leader} leads");
        self.add(event(wall, "leader", format!("node {leader}"), false, text));
    }

    /// Adds the events that follow from the present checks and jobs.
    pub(crate) fn note(&mut self, now: Instant, wall: WallTime, overview: &Overview) {
        let before = std::mem::take(&mut self.fleeting);
        for check in overview
            .checks
            .iter()
            .filter(|it| it.severity != Severity::Note)
        {
            let key = (check.id.clone(), check.subject.clone());
            if FLEETING.0.map(Kind::id).contains(&&*check.id) && !self.open.contains_key(&key) {
                let since = before.get(&key).copied().unwrap_or(now);
                self.fleeting.insert(key.clone(), since);
                if now < since + FLEETING.1 {
                    continue;
                }
            }
            if self.open.insert(key, now).is_none() {
                self.add(event(
                    wall,
                    &check.id,
                    check.subject.clone(),
                    false,
                    check.text.clone(),
                ));
            }
        }
        let ended: BTreeMap<_, _>;
        (self.open, ended) = std::mem::take(&mut self.open)
            .into_iter()
            .partition(|(_, seen)| now < *seen + QUIET);
        for (kind, subject) in ended.into_keys() {
            let text = format!("ended a minute ago: {kind} ({subject})");
            self.add(event(wall, &kind, subject, true, text));
        }
        for job in overview.jobs.iter().map(|progress| progress.job) {
            let (subject, is_end) = (format!("job {}", job.id), !job.state.is_active());
            let text = format!("{subject} ({}) is {}", job.goal, job.state.word());
            let last = self
                .all
                .iter()
                .rfind(|it| it.kind == JOB && it.subject == subject);
            if last.map_or(!is_end, |last| last.text != text) {
                self.add(event(wall, JOB, subject, is_end, text));
            }
        }
    }
}

fn event(at: WallTime, kind: &str, subject: String, is_end: bool, text: String) -> Event {
    Event {
        at_ns: at.0,
        kind: kind.to_owned(),
        subject,
        is_end,
        text,
    }
}

#[cfg(test)]
mod tests {
    use common::env::Env;
    use types::health::Check;

    use super::*;

    /// Checks protocol OP32.
    #[tokio::test]
    async fn a_check_that_comes_and_goes_is_one_event_also_under_a_new_leader() {
        let start = Env::real().now();
        let (at, wall) = (|seconds| start + Duration::from_secs(seconds), WallTime(5));
        let late = Overview {
            checks: vec![Check {
                id: "node-away".to_owned(),
                severity: Severity::Warning,
                subject: "node 3".to_owned(),
                text: "late".to_owned(),
                remedy: String::new(),
            }],
            ..Overview::default()
        };
        let (mut first, well) = (Events::default(), Overview::default());
        for (second, overview) in [(0, &late), (1, &well), (59, &well), (60, &late)] {
            first.note(at(second), wall, overview);
        }
        let mut bytes = first.to_bytes();
        let mut second = Events::from_bytes(&bytes);
        second.begin_term(at(70), wall, NodeId(2));
        second.note(at(71), wall, &late);
        second.note(at(130), wall, &well);
        assert_eq!(second.after(0).count(), 2);
        second.note(at(131), wall, &well);
        let times: Vec<_> = second.after(5).map(|it| (it.at_ns, it.is_end)).collect();
        assert_eq!(times, [(6, false), (7, true)]);
        bytes[1] ^= 1;
        assert_eq!(Events::from_bytes(&bytes).newest_ns(), 0);
        // A leader that had no time to copy the event makes it again.
        let mut third = Events::default();
        third.begin_term(at(1), wall, NodeId(3));
        third.note(at(1), wall, &late);
        assert_eq!(third.after(5).next().unwrap().text, "late");
    }
}
