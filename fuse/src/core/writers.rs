//! Which processes have opened or written each handle, so that the mount knows whose death leaves a
//! file unfinished (protocol DS30). Descriptors are inherited: a shell or a worker can close one
//! after the writer was killed, and an idle child can be killed after the writer has finished.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use common::{
    env::{Env, Instant},
    sync::{Mutex, Sharded},
};
use files::HandleId;
use rustc_hash::FxHashMap;

use crate::kernel::threads;

/// How long the process of a thread is remembered. The number of a thread can be used again.
const VALIDITY: Duration = Duration::from_secs(1);
/// The most threads whose processes are remembered.
const THREADS_MAX: usize = 1024;

/// The writers of one handle.
#[derive(Debug)]
struct Processes {
    /// Usually it is the only one.
    opener: Option<u32>,
    others: BTreeSet<u32>,
    /// The last thread that was added. Its further writes need no other look.
    last_thread: u32,
}

impl Processes {
    /// Returns whether the process was a writer.
    fn remove(&mut self, process: u32) -> bool {
        self.opener.take_if(|it| *it == process).is_some() || self.others.remove(&process)
    }
}

/// The writers of the handles that this process has opened for writing.
#[derive(Debug, Default)]
pub(crate) struct Writers {
    handles: Sharded<Mutex<FxHashMap<HandleId, Processes>>>,
    processes: Mutex<BTreeMap<u32, (Instant, u32)>>,
}

impl Writers {
    /// A thread has opened a handle for writing.
    pub(crate) fn opened(&self, env: &Env, handle: HandleId, thread: u32) {
        let writers = Processes {
            opener: self.process_of(env, thread),
            others: BTreeSet::new(),
            last_thread: thread,
        };
        self.handles.of(handle.0).lock().insert(handle, writers);
    }

    /// A thread writes through a handle.
    pub(crate) fn writes(&self, env: &Env, handle: HandleId, thread: u32) {
        let is_new = |it: &Processes| it.last_thread != thread;
        if !self
            .handles
            .of(handle.0)
            .lock()
            .get(&handle)
            .is_some_and(is_new)
        {
            return;
        }
        let process = self.process_of(env, thread);
        if let Some(writers) = self.handles.of(handle.0).lock().get_mut(&handle) {
            writers.last_thread = thread;
            let other = process.filter(|_| process != writers.opener);
            writers.others.extend(other);
        }
    }

    /// A thread closes a descriptor of a handle. Returns whether a signal ends a writer. Of a
    /// handle that the previous process has opened, each process counts as a writer.
    pub(crate) fn is_killed_at_flush(&self, handle: HandleId, thread: u32) -> bool {
        if !threads::exits(thread) {
            return false;
        }
        let Some(process) = threads::process_in(&threads::status(thread)) else {
            return false;
        };
        let was_writer =
            (self.handles.of(handle.0).lock().get_mut(&handle)).is_none_or(|it| it.remove(process));
        was_writer && threads::has_died_of_signal(thread)
    }

    pub(crate) fn released(&self, handle: HandleId) {
        self.handles.of(handle.0).lock().remove(&handle);
    }

    fn process_of(&self, env: &Env, thread: u32) -> Option<u32> {
        let now = env.now();
        if let Some((read, process)) = self.processes.lock().get(&thread)
            && now.saturating_duration_since(*read) < VALIDITY
        {
            return Some(*process);
        }
        let process = threads::process_in(&threads::status(thread))?;
        let mut known = self.processes.lock();
        if known.len() >= THREADS_MAX {
            known.clear();
        }
        known.insert(thread, (now, process));
        Some(process)
    }
}
