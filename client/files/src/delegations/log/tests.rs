//! The log under random calls of programs and of the sender, and its limits.

use std::collections::BTreeMap;

use common::{buf::BufPool, env::Env};
use types::{id::SessionId, inode::Modified, user::Groups};

use super::*;
use crate::delegations::tests::{DIRECTORY, FILE, MILLISECOND, create, layout, unlink};

const SESSION: Option<SessionId> = Some(SessionId(9));

fn data(inode: InodeId, length: usize) -> Arc<Data> {
    Arc::new(Data {
        inode,
        layout: layout(0),
        bytes: BufPool::new(0).allocate_zeroed(length).freeze(),
    })
}

/// Takes the entries that are due and have no data, and returns the next batch.
fn next_batch(log: &mut Log, now: Instant) -> Vec<LogEntry> {
    assert!(log.take(now).is_empty());
    log.ready();
    log.batch(true)
}

/// A log with its programs, its sender and the chains. The id of a file is the number of its
/// create.
struct Model {
    env: Env,
    now: Instant,
    log: Log,
    /// Each entry as it was when the sender took it.
    taken: BTreeMap<u64, LogEntry>,
    /// The numbers and lengths of the creates whose data is on its way to the chains.
    storing: Option<Vec<(u64, usize)>>,
    /// The length of each file on the chains.
    stored: BTreeMap<u64, usize>,
}

impl Model {
    fn new(seed: u64) -> Self {
        let env = Env::seeded(seed);
        Self {
            now: Env::real().now(),
            log: Log::after(seed),
            env,
            taken: BTreeMap::new(),
            storing: None,
            stored: BTreeMap::new(),
        }
    }

    /// Makes a random call of a program.
    fn call(&mut self) {
        let (log, now) = (&mut self.log, self.now);
        let next = log.last() + 1;
        let recent = log.last().saturating_sub(self.env.random_below(4));
        log.take_news();
        let before = log.due();
        match self.env.random_below(9) {
            0 => _ = log.append(create(InodeId(next), SESSION), None, now),
            1 => _ = log.append(create(InodeId(next), None), None, now),
            2 => _ = log.append(unlink(DIRECTORY, FILE), None, now),
            3 => _ = log.append(LogEntry::Reserve(DIRECTORY), None, now),
            4 => log.let_go(InodeId(recent), now),
            5 => log.hurry(recent, now),
            _ => write(log, InodeId(recent)),
        }
        if let Some(due) = log.due() {
            assert!(due <= now + HELD, "each entry is due in time");
            let is_earlier = before.is_none_or(|before| due < before);
            assert!(!is_earlier || log.take_news(), "the sender is woken");
        }
    }

    /// Ends the writes that are under way, or takes the entries that are due.
    fn store(&mut self) {
        if let Some(storing) = self.storing.take() {
            for (number, length) in storing {
                self.log.get_mut(number).unwrap().is_stored = true;
                assert_eq!(self.stored.insert(number, length), None);
            }
            self.log.ready();
        } else if self.log.due().is_some_and(|due| due <= self.now) {
            let writes = self.log.take(self.now).into_iter();
            self.storing = Some(writes.map(|it| (it.number, it.bytes())).collect());
            let before = self.taken.len();
            for entry in self.log.entries().filter(|it| it.stage == Stage::Storing) {
                assert_eq!(self.taken.insert(entry.number, entry.content.clone()), None);
            }
            assert!(self.taken.len() > before, "an entry that is due is taken");
        }
    }

    /// Sends a batch, of which the server commits at most so many entries.
    fn commit(&mut self, most: u64) {
        let (batch, first) = (self.log.batch(true), self.log.committed() + 1);
        for (number, entry) in (first..).zip(&batch) {
            assert_eq!(*entry, self.taken[&number], "a taken entry never changes");
            if let LogEntry::Change(deferred) = entry
                && let DeferredChange::Create(file) = &deferred.change
            {
                assert_eq!(deferred.inode, InodeId(number));
                let stored = self.stored.get(&number).copied().unwrap_or(0);
                assert_eq!(stored, file.steps.len(), "a create follows its data");
            }
        }
        let end = first + most.min(batch.len() as u64);
        let removed = self.log.remove_through(end - 1);
        assert!(removed.iter().map(|it| it.number).eq(first..end));
    }
}

/// Appends one byte to a file if it is private.
fn write(log: &mut Log, inode: InodeId) {
    let Some(file) = log.private(inode).and_then(Entry::file_mut) else {
        return;
    };
    let length = file.steps.len() + 1;
    file.steps.push(FileStep::Written {
        length: length as u64,
        modified: Modified::Now,
        at_ns: 1,
    });
    log.set_data(data(inode, length));
}

#[tokio::test(start_paused = true)]
async fn entries_are_sent_in_order_after_their_data_and_never_change_once_taken() {
    for seed in 0..200 {
        let mut model = Model::new(seed);
        for _ in 0..400 {
            match model.env.random_below(8) {
                0 => model.store(),
                1 => model.commit(model.env.random_below(8)),
                2 => model.now += Duration::from_millis(model.env.random_below(15)),
                _ => model.call(),
            }
        }
        // Without further calls, the sender empties the log.
        model.now += HELD;
        for _ in 0..400 {
            model.store();
            model.commit(400);
        }
        assert!(model.log.is_empty(), "seed {seed}");
        let numbers = seed + 1..=model.log.committed();
        assert!(model.taken.keys().copied().eq(numbers), "seed {seed}");
    }
}

#[test]
fn entries_are_due_after_a_quiet_moment_or_at_their_age_or_when_a_call_waits() {
    let (mut log, start) = (Log::after(0), Env::real().now());
    assert_eq!(log.due(), None);
    log.append(unlink(DIRECTORY, FILE), None, start);
    assert_eq!(log.due(), Some(start + QUIET));
    log.append(unlink(DIRECTORY, FILE), None, start + AGE - MILLISECOND);
    assert_eq!(log.due(), Some(start + AGE));
    log.hurry(2, start + AGE - MILLISECOND);
    assert_eq!(log.due(), Some(start));
}

#[test]
fn an_open_file_holds_back_later_entries_for_a_limited_time() {
    let (mut log, start) = (Log::after(0), Env::real().now());
    log.append(create(FILE, SESSION), None, start);
    log.append(LogEntry::Reserve(DIRECTORY), None, start);
    assert_eq!(log.due(), Some(start + HELD));
    assert!(next_batch(&mut log, start + AGE).is_empty());
    log.hurry(2, start + AGE);
    let due = start + AGE + HELD_IF_AWAITED;
    assert_eq!(log.due(), Some(due));
    assert!(log.private(FILE).is_some());
    assert_eq!(next_batch(&mut log, due).len(), 2);
    assert!(log.private(FILE).is_none() && log.create_of(FILE).is_some());
}

#[test]
fn files_that_are_closed_one_after_the_other_share_a_batch() {
    let (mut log, start) = (Log::after(0), Env::real().now());
    let files = (0..10).map(|number| InodeId(FILE.0 + number));
    for file in files.clone() {
        log.append(create(file, SESSION), None, start);
    }
    let mut now = start + AGE;
    for file in files {
        log.let_go(file, now);
        assert_eq!(log.due(), Some(now + QUIET));
        now += MILLISECOND;
    }
    assert_eq!(next_batch(&mut log, now + QUIET).len(), 10);
}

#[test]
fn a_late_release_does_not_prolong_the_wait_of_later_entries() {
    let (mut log, start) = (Log::after(0), Env::real().now());
    log.append(create(FILE, SESSION), None, start);
    log.append(unlink(DIRECTORY, FILE), None, start);
    log.let_go(FILE, start + HELD - MILLISECOND);
    assert_eq!(log.due(), Some(start + HELD));
    assert_eq!(next_batch(&mut log, start + HELD).len(), 2);
}

#[test]
fn a_file_that_is_awaited_does_not_expose_the_next_open_one() {
    let (mut log, start, next) = (Log::after(0), Env::real().now(), InodeId(FILE.0 + 1));
    log.append(create(FILE, SESSION), None, start);
    log.append(create(next, SESSION), None, start);
    log.let_go(FILE, start);
    log.hurry(1, start);
    assert_eq!(next_batch(&mut log, start), [create(FILE, SESSION)]);
    assert!(log.private(next).is_some());
    assert_eq!(log.due(), Some(start + HELD));
}

#[test]
#[should_panic(expected = "a create follows its data")]
fn a_create_cannot_become_ready_without_its_data() {
    let (mut log, now) = (Log::after(0), Env::real().now());
    log.append(create(FILE, None), Some(data(FILE, 3)), now);
    assert_eq!(log.take(now).len(), 1);
    log.ready();
}

#[test]
fn a_create_whose_data_is_refused_does_not_stop_the_log() {
    let (mut log, now) = (Log::after(0), Env::real().now());
    log.append(create(FILE, None), Some(data(FILE, 3)), now);
    assert_eq!(log.take(now).len(), 1);
    assert!(log.batch(true).is_empty());
    log.create_of(FILE).unwrap().file_mut().unwrap().is_refused = true;
    log.ready();
    assert_eq!(log.batch(true).len(), 1);
}

#[test]
fn a_batch_has_the_limits_of_the_server_and_can_leave_out_the_end() {
    let now = Env::real().now();
    for (entry, most) in [
        (unlink(DIRECTORY, FILE), LOG_BATCH_MAX),
        (LogEntry::Reserve(DIRECTORY), RESERVES_MAX),
    ] {
        let mut log = Log::after(0);
        for _ in 0..=most {
            log.append(entry.clone(), None, now);
        }
        log.append(LogEntry::End, None, now);
        assert_eq!(next_batch(&mut log, now).len(), most);
        log.remove_through(most as u64);
        assert_eq!(log.batch(false).len(), 1);
        assert_eq!(log.batch(true), [entry, LogEntry::End]);
    }
}

#[test]
fn new_changes_wait_while_the_log_is_full_or_stuck() {
    let (mut log, now) = (Log::after(7), Env::real().now());
    assert_eq!(log.overflow(now + AGE_MAX), None);
    for _ in 0..ENTRIES_MAX {
        assert_eq!(log.overflow(now), None);
        log.append(unlink(DIRECTORY, FILE), None, now);
    }
    assert_eq!(log.overflow(now), Some(8));
    log.remove_through(8);
    assert_eq!(log.overflow(now), None);
    assert_eq!(log.overflow(now + AGE_MAX), Some(9));
}

#[test]
fn a_removal_is_pending_until_the_last_one_of_its_name_is_committed() {
    let (mut log, now) = (Log::after(0), Env::real().now());
    let (removal, other) = (Pending::removal(DIRECTORY, b"a"), InodeId(FILE.0 + 1));
    log.append(unlink(DIRECTORY, FILE), None, now);
    log.append(unlink(DIRECTORY, other), None, now);
    log.append(LogEntry::Reserve(DIRECTORY), None, now);
    assert_eq!(log.pending(Pending::removal(DIRECTORY, b"b")), None);
    log.remove_through(1);
    assert_eq!(
        (log.pending(removal), log.last_change()),
        (Some(2), Some(2))
    );
    let awaited = [FILE, other, DIRECTORY].map(|it| log.last_change_of(it));
    assert_eq!(awaited, [None, Some(2), Some(2)]);
    log.remove_through(2);
    assert_eq!((log.pending(removal), log.last_change()), (None, None));
}

#[test]
fn an_inode_that_is_forgotten_counts_as_changed_for_older_replies() {
    let (mut log, now) = (Log::after(0), Env::real().now());
    let count = 2 * REMEMBERED as u64;
    for number in 1..=count {
        log.append(unlink(DIRECTORY, InodeId(FILE.0 + number)), None, now);
        log.remove_through(number);
        assert!(log.changed.len() <= REMEMBERED);
    }
    for number in 1..=count {
        let inode = InodeId(FILE.0 + number);
        assert!(log.has_changed_after(inode, number - 1));
        assert!(!log.has_changed_after(inode, count));
    }
}

#[test]
fn the_batches_of_a_user_with_the_most_groups_fit_into_requests() {
    let (mut log, now) = (Log::after(0), Env::seeded(1).now());
    for id in 0..100 {
        let mut entry = unlink(DIRECTORY, InodeId(id));
        if let LogEntry::Change(deferred) = &mut entry {
            deferred.identity.groups = Groups::Known(vec![u32::MAX; 65_536]);
        }
        log.append(entry, None, now);
    }
    while !log.is_empty() {
        let batch = next_batch(&mut log, now);
        assert!(!batch.is_empty() && types::codec::encode_body(&batch).len() <= BATCH_BYTES_MAX);
        log.remove_through(log.committed() + batch.len() as u64);
    }
}

#[test]
fn the_newest_files_of_a_busy_program_stay_private_unless_something_waits() {
    for is_awaited in [false, true] {
        let (mut log, now) = (Log::after(0), Env::real().now());
        log.append(create(InodeId(1), None), None, now);
        log.append(create(InodeId(2), None), None, now + AGE - MILLISECOND);
        if is_awaited {
            log.hurry(2, now + AGE);
        }
        next_batch(&mut log, now + AGE);
        assert!(log.private(InodeId(1)).is_none());
        assert_eq!(log.private(InodeId(2)).is_none(), is_awaited);
    }
}
