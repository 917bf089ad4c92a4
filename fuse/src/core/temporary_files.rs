//! Recognises the files that programs remove as part of their work, such as journals and lock
//! files. The trash must not bring them back with their directory (protocol HI2).
//!
//! A program knows the name of its own file. It closes the file and removes it. In contrast,
//! `rm -r` and its like first list the directory.

use std::{collections::BTreeMap, time::Duration};

use common::{env::Instant, sync::Mutex};
use files::HandleId;
use types::{dentry::Name, id::InodeId};

/// For how long after its close any thread can remove a file as a temporary one.
const ANY_THREAD: Duration = Duration::from_secs(2);
/// For how long the closing thread can do so. Its lookup of the name may wait for a failover.
const SAME_THREAD: Duration = Duration::from_secs(60);

/// A directory and a name in it.
type Location = (InodeId, Box<[u8]>);

/// The thread that has closed each file of a directory, and when.
type ByName = BTreeMap<Box<[u8]>, (u32, Instant)>;

/// The files in filesets that were lately written and closed.
#[derive(Debug, Default)]
pub(crate) struct TemporaryFiles(Mutex<Closed>);

#[derive(Debug, Default)]
struct Closed {
    /// Those whose directory was not opened since.
    by_directory: BTreeMap<InodeId, ByName>,
    /// The last one of each thread that has opened no directory since. So a listing by another
    /// program does not turn a journal into an ordinary file.
    by_thread: BTreeMap<u32, (Location, Instant)>,
    /// The thread of each open directory. `rm -r` keeps it open, and must not count as the owner of
    /// a file that a job has closed after the listing.
    listers: BTreeMap<(InodeId, u64), u32>,
    pruned: Option<Instant>,
}

impl TemporaryFiles {
    /// Notes that a writable descriptor was closed. `thread` is 0 if the mount cannot see it.
    pub(crate) fn closed(&self, thread: u32, location: Location, now: Instant) {
        let closed = &mut *self.0.lock();
        if closed.pruned.is_none_or(|at| now >= at + ANY_THREAD) {
            closed.pruned = Some(now);
            closed
                .by_thread
                .retain(|_, (_, at)| now < *at + SAME_THREAD);
            closed.by_directory.retain(|_, names| {
                names.retain(|_, (_, at)| now < *at + ANY_THREAD);
                !names.is_empty()
            });
        }
        if thread != 0 {
            closed.by_thread.insert(thread, (location.clone(), now));
        }
        closed
            .by_directory
            .entry(location.0)
            .or_default()
            .insert(location.1, (thread, now));
    }

    /// Notes that a directory was opened.
    pub(crate) fn listed(&self, thread: u32, directory: InodeId, handle: HandleId) {
        let mut closed = self.0.lock();
        closed.by_directory.remove(&directory);
        closed.by_thread.remove(&thread);
        if thread != 0 {
            closed.listers.insert((directory, handle.0), thread);
        }
    }

    /// Notes that a directory was closed.
    pub(crate) fn released(&self, directory: InodeId, handle: HandleId) {
        self.0.lock().listers.remove(&(directory, handle.0));
    }

    /// Whether a name that this thread removes now is that of a temporary file.
    pub(crate) fn has(&self, thread: u32, name: Name<'_>, now: Instant) -> bool {
        let closed = self.0.lock();
        let by_any = closed
            .by_directory
            .get(&name.directory)
            .and_then(|it| it.get(name.name));
        let own = closed
            .by_thread
            .get(&thread)
            .filter(|(it, _)| Name::new(it.0, &it.1) == name);
        let mut listers = closed
            .listers
            .range((name.directory, 0)..=(name.directory, u64::MAX));
        let is_listing = listers.any(|(_, it)| *it == thread);
        by_any.is_some_and(|(closer, at)| {
            now < *at + ANY_THREAD && (*closer == thread || !is_listing)
        }) || own.is_some_and(|(_, at)| now < *at + SAME_THREAD)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_its_own_listing_or_a_long_time_makes_the_file_of_a_thread_ordinary() {
        let (files, now) = (TemporaryFiles::default(), common::env::Env::seeded(1).now());
        let name = Name::new(InodeId(5), b"journal");
        let marks = |time| [7, 8].map(|thread| files.has(thread, name, now + time));
        files.closed(7, (name.directory, name.name.into()), now);
        assert_eq!(
            [Duration::ZERO, ANY_THREAD, SAME_THREAD].map(marks),
            [[true, true], [true, false], [false, false]]
        );
        files.listed(8, name.directory, HandleId(1));
        assert_eq!(marks(Duration::ZERO), [true, false]);
        files.closed(7, (name.directory, name.name.into()), now);
        assert_eq!(marks(Duration::ZERO), [true, false]);
        files.listed(7, name.directory, HandleId(2));
        assert_eq!(marks(Duration::ZERO), [false, false]);
    }
}
