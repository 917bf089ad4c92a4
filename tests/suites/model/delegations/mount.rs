//! What a mount does with the calls of its program: it defers a change, or waits for the log and
//! sends an ordinary request. A call that waits has no step.

use super::{Delegations, Mistake::*, Out, Step, invariants, log::*, namespace::*, state::*};
use crate::step;

impl Delegations {
    pub(super) fn mount_steps(&self, s: &State, out: &mut Out, m: usize) {
        self.write_back(s, out, m);
        let (mount, Some(call)) = (&s.mounts[m], self.call(s, m)) else {
            return;
        };
        let name = |what| Step::Call(m, call, what);
        if mount.request == Request::Acquiring {
            let is_acquire = |it: &Entry| matches!(it, Entry::Acquire(_));
            let is_answered = !mount.log.entries().iter().any(is_acquire);
            step!(out, s, name("is answered"), is_answered, {
                s.mounts[m].finish_call()
            });
        }
        if mount.request != Request::None {
            return;
        }
        match call {
            Call::Acquire(units) => step!(out, s, name("begins"), true, {
                acquire(&mut s.mounts[m], units)
            }),
            Call::Return(units) => step!(out, s, name("is logged"), true, {
                s.mounts[m].give_back(units);
                s.mounts[m].finish_call();
            }),
            Call::After(count) => {
                let has_returned = s.mounts[other(m)].position >= count;
                step!(out, s, name("is over"), has_returned, {
                    s.mounts[m].finish_call()
                });
            }
            Call::Lookup(_) | Call::List(_) | Call::Snapshot => {
                step!(out, s, name("is sent"), !mount.log.has_changes(), {
                    s.mounts[m].request = Request::Sent { silent_epoch: None }
                })
            }
            _ if mount.is_fenced => step!(out, s, name("fails with EIO"), true, {
                s.mounts[m].end_program()
            }),
            Call::Do(change) => self.change(s, out, m, change),
            Call::Write(file, version) => step!(out, s, name("is buffered"), true, {
                s.mounts[m].buffers[file].written = version;
                s.mounts[m].finish_call();
            }),
            Call::Close(file) => self.close(s, out, m, file),
            Call::Fsync(_) | Call::FsyncDirectory => self.fsync(s, out, m, call),
        }
    }

    fn change(&self, s: &State, out: &mut Out, m: usize, change: Change) {
        let (mount, name) = (&s.mounts[m], |what| Step::Call(m, Call::Do(change), what));
        if self.can_defer(mount, change) {
            let must_wait = has_removal_of_new_name(mount, change) && !self.has(ReusesRemovedName);
            step!(out, s, name("is deferred"), !must_wait, {
                invariants::on_defer(&mut s, m, change);
                defer(&mut s.mounts[m], change);
            });
        } else if !mount.log.has_changes() || self.has(RequestOvertakesLog) {
            // A rename first waits for the data of its file (CL11).
            let needs_data = match change {
                Change::Rename(from, _) => {
                    let file = s.store.namespace.get(from);
                    file.is_some_and(|it| mount.buffers[it].is_dirty())
                }
                _ => false,
            };
            step!(out, s, name("is sent"), !needs_data, {
                s.mounts[m].request = Request::Sent { silent_epoch: None }
            });
            let is_refused = needs_data && s.is_full;
            step!(out, s, name("fails with ENOSPC"), is_refused, {
                s.mounts[m].end_program()
            });
        }
    }

    /// Whether the mount holds all units of the change, and knows that it succeeds (DG4).
    fn can_defer(&self, mount: &Mount, change: Change) -> bool {
        let mut units = mount.view.units_of_change(change);
        if self.has(DefersWithoutGroup) {
            units &= DIRECTORIES;
        }
        let is_deferrable = match change {
            Change::Open(..) => false,
            Change::Create(name, _) => mount.held & name.directory() != 0,
            // Only a file in the buffer can be saved if its rename fails (DG20).
            Change::Rename(from, to) => {
                mount.view.get(to).is_none()
                    && mount.view.get(from).is_some_and(|file| {
                        let buffer = mount.buffers[file];
                        match mount.log.create_of(file) {
                            Some(Content::Private) => true,
                            Some(Content::Stored(taken)) => taken == buffer.written,
                            Some(Content::Marked(_)) => false,
                            None => self.has(DefersRenameOfCommittedFile) && !buffer.is_dirty(),
                        }
                    })
            }
            Change::Mkdir | Change::Unlink(_) => true,
        };
        is_deferrable
            && (mount.has_term || self.has(DefersWithoutTerm))
            && units & !mount.held == 0
            && (mount.view.allows(change) || self.has(DefersWithoutCheck))
            && !mount.has_refused_data()
    }

    /// Only the `close` of a private file returns before the file is stored (DG7).
    fn close(&self, s: &State, out: &mut Out, m: usize, file: File) {
        let (mount, name) = (&s.mounts[m], |what| Step::Call(m, Call::Close(file), what));
        let (create, is_dirty) = (mount.log.create_of(file), mount.buffers[file].is_dirty());
        let returns = match create {
            Some(Content::Private) => mount.phase == Phase::Deferring,
            Some(_) => self.has(ClosesTakenFileEarly),
            None => !is_dirty,
        };
        step!(out, s, name("returns"), returns, {
            s.history.closed[m][file] = mount.buffers[file].written;
            s.mounts[m].finish_call();
        });
        let is_refused = create.is_none() && is_dirty && s.is_full;
        step!(out, s, name("fails with ENOSPC"), is_refused, {
            s.mounts[m].end_program()
        });
    }

    /// Each `fsync` waits for all earlier changes, and for the data that they carry (DG10).
    fn fsync(&self, s: &State, out: &mut Out, m: usize, call: Call) {
        let (mount, name) = (&s.mounts[m], |what| Step::Call(m, call, what));
        if mount.log.has_changes() && !self.has(FsyncOvertakesLog) {
            return;
        }
        let needs_data = matches!(call, Call::Fsync(file) if mount.buffers[file].is_dirty())
            || mount.has_refused_data() && !self.has(FsyncIgnoresRefusedData);
        step!(out, s, name("returns"), !needs_data, {
            invariants::on_fsync(&mut s, m, call);
            if let (Call::Fsync(file), false) = (call, self.has(FsyncKeepsGroup)) {
                s.mounts[m].give_back(file.group());
            }
            s.mounts[m].finish_call();
        });
        let is_refused = needs_data && s.is_full;
        step!(out, s, name("fails with ENOSPC"), is_refused, {
            s.mounts[m].end_program()
        });
    }

    /// Stores the data that no create carries, in the background.
    fn write_back(&self, s: &State, out: &mut Out, m: usize) {
        if s.is_full {
            return;
        }
        let (mount, name) = (&s.mounts[m], |what| Step::Mount(m, what));
        let may_write = !mount.log.has_changes() || self.has(WriteOvertakesLog);
        for file in FILES {
            let buffer = mount.buffers[file];
            let is_due = buffer.written > buffer.reported
                && !buffer.is_refused
                && mount.log.create_of(file).is_none();
            step!(out, s, name("stores written data"), is_due && may_write, {
                invariants::on_effect(&mut s, m);
                store_and_report(&mut s, file, buffer.written);
                s.mounts[m].buffers[file].reported = buffer.written;
            });
            step!(out, s, name("stores refused data"), buffer.is_refused, {
                store_and_report(&mut s, file, buffer.reported);
                s.mounts[m].buffers[file].is_refused = false;
            });
            let is_unsaved = buffer.unsaved > 0;
            step!(out, s, name("saves a discarded file"), is_unsaved, {
                s.store.recovered[file] = buffer.unsaved;
                s.mounts[m].buffers[file].unsaved = 0;
            });
        }
    }
}

/// The request for a delegation is an entry of the log. The first one begins an epoch (DG1).
fn acquire(mount: &mut Mount, units: Units) {
    if !mount.has_term || mount.is_fenced || mount.phase == Phase::Draining {
        return mount.finish_call();
    }
    if mount.phase == Phase::NoEpoch {
        (mount.log.epoch, mount.log.first) = (mount.log.epoch + 1, 0);
        mount.phase = Phase::Deferring;
    }
    mount.log.push(Entry::Acquire(units));
    mount.claimed |= units;
    mount.request = Request::Acquiring;
}

fn defer(mount: &mut Mount, change: Change) {
    let (content, file) = match change {
        Change::Create(_, file) => (Content::Private, Some(file)),
        Change::Rename(from, _) => {
            let is_buffered = |file: &File| mount.log.create_of(*file).is_some();
            (Content::Stored(0), mount.view.get(from).filter(is_buffered))
        }
        _ => (Content::Stored(0), None),
    };
    mount.log.push(Entry::Change(Deferred {
        change,
        content,
        buffered: file,
        position: mount.position,
    }));
    if change == Change::Mkdir {
        (mount.claimed, mount.held) = (mount.claimed | DIR_E, mount.held | DIR_E);
    }
    mount.view.apply(change);
    mount.finish_call();
}

/// Whether the change gives a name that the store may still have for another file (DG4).
fn has_removal_of_new_name(mount: &Mount, change: Change) -> bool {
    let (Change::Create(new, _) | Change::Rename(_, new)) = change else {
        return false;
    };
    let mut changes = mount.log.changes();
    changes
        .any(|it| matches!(it.change, Change::Unlink(old) | Change::Rename(old, _) if old == new))
}

fn store_and_report(s: &mut State, file: File, version: Version) {
    let inode = &mut s.store.inodes[file];
    if inode.id == IdState::Linked {
        s.chunks[file].version = s.chunks[file].version.max(version);
        (inode.length, inode.is_marked) = (inode.length.max(version), false);
    }
}
