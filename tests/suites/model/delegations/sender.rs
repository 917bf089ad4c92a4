//! The sender of a mount's write-back log: it takes creates, sends one batch at a time, and handles
//! replies and recalls. It never waits for a call of the program.

use super::{Delegations, Mistake::*, Out, Step, invariants, log::*, namespace::*, state::*};
use crate::step;

impl Delegations {
    pub(super) fn sender_steps(&self, s: &State, out: &mut Out, m: usize) {
        let (mount, name) = (&s.mounts[m], |what| Step::Mount(m, what));
        let is_private =
            |it: &Entry| matches!(it, Entry::Change(it) if it.content == Content::Private);
        let entries = mount.log.entries();
        let ready = entries.iter().take_while(|it| !is_private(it)).count();

        let is_blocked = s.is_full && self.has(LogWaitsForChain);
        let can_take = ready < entries.len() && !is_blocked;
        step!(out, s, name("takes a create"), can_take, {
            self.take_create(&mut s, m)
        });
        match mount.attempt {
            Attempt::None => {
                let is_in_call = matches!(mount.request, Request::Sent { .. });
                let has_channel = !(is_in_call && self.has(SenderSharesChannel));
                step!(out, s, name("sends a batch"), ready > 0 && has_channel, {
                    s.mounts[m].attempt = Attempt::Sent(mount.log.prefix(ready))
                });
            }
            Attempt::Answered(epoch, units) => step!(out, s, name("gets the reply"), true, {
                self.handle_reply(&mut s, m, epoch, units)
            }),
            Attempt::Sent(_) | Attempt::Committing(..) => {}
        }
        let is_recalled = s.recalls[m] != 0 && mount.has_term;
        step!(out, s, name("gets a recall"), is_recalled, {
            s.mounts[m].give_back(std::mem::take(&mut s.recalls[m]))
        });
    }

    /// Stores the data of the oldest private file, and fixes what its create carries (DG8, DG15).
    fn take_create(&self, s: &mut State, m: usize) {
        let mount = &mut s.mounts[m];
        let mut changes = mount.log.changes_mut();
        let create = changes.find(|it| it.content == Content::Private).unwrap();
        let file = create.buffered.unwrap();
        let (version, chunk) = (mount.buffers[file].written, &mut s.chunks[file]);
        if version == 0 || !(s.is_full || chunk.is_retired) {
            chunk.version = version;
            create.content = Content::Stored(version);
            if self.has(DropsBufferBeforeCommit) {
                create.buffered = None;
            }
        } else if self.has(CommitsWithoutMark) {
            create.content = Content::Stored(version);
        } else {
            create.content = Content::Marked(version);
        }
    }

    fn handle_reply(&self, s: &mut State, m: usize, epoch: Epoch, delegated: Units) {
        let mount = &mut s.mounts[m];
        mount.attempt = Attempt::None;
        while mount.log.first < epoch.committed && !mount.log.entries().is_empty() {
            match mount.log.pop() {
                Entry::Acquire(units) => {
                    // A recall that has overtaken this reply has ended the claim.
                    let is_careless =
                        self.has(UsesRecalledGrant) && mount.phase == Phase::Deferring;
                    mount.claimed &= !units | delegated;
                    let granted = units
                        & if is_careless {
                            delegated
                        } else {
                            mount.claimed
                        };
                    load_names(mount, &s.store.namespace, granted);
                    mount.held |= granted;
                }
                Entry::Change(Deferred {
                    change: Change::Create(_, file),
                    content: content @ (Content::Stored(version) | Content::Marked(version)),
                    ..
                }) => {
                    mount.buffers[file].reported = version;
                    mount.buffers[file].is_refused = matches!(content, Content::Marked(_));
                }
                _ => {}
            }
        }
        if epoch.state == EpochState::Ended {
            if mount.log.has_changes() {
                self.fence(mount);
                invariants::on_fence(s, m);
            }
            let mount = &mut s.mounts[m];
            (mount.phase, mount.claimed, mount.held) = (Phase::NoEpoch, 0, 0);
            (mount.log, mount.view) = (mount.log.prefix(0), Namespace::default());
            mount.log.first = 0;
        }
    }

    /// The changes in the log have failed. Their files are saved, and no other data that programs
    /// have written since is sent (DG20, DG21).
    fn fence(&self, mount: &mut Mount) {
        mount.is_fenced = !self.has(NoFence);
        for file in mount.log.changes().filter_map(|it| it.buffered) {
            mount.buffers[file].unsaved = mount.buffers[file].written;
        }
        for buffer in &mut mount.buffers {
            if !self.has(FenceKeepsWrites) {
                buffer.written = buffer.reported;
            }
            buffer.is_refused &= !self.has(FenceDropsRefusedData);
        }
    }
}

/// Reads the names of directories that were just granted.
fn load_names(mount: &mut Mount, stored: &Namespace, granted: Units) {
    for name in NAMES {
        if name.directory() & granted != 0 {
            mount.view.set(name, stored.get(name));
            mount.view.has_e |= stored.has_e;
        }
    }
}
