//! Ends the requests of programs that are being killed, and those of a soft mount at their time
//! limit (protocol HM5, HM6).
//!
//! A program cannot end before its request is answered, and the kernel does not report each signal.
//! So the mount looks at the threads that wait, and answers early. The operation then ends as soon
//! as it can. **Until then, later requests wait if it changes something.** Otherwise the write of a
//! killed program could come after that of a later one.
//!
//! Other signals do not end a request, except when it waits for a lock: few programs expect that
//! open(2) or stat(2) fail with EINTR, and many get signals all the time, for example from timers.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use client::Departure;
use files::{PageCache, WorkGuard};
use fuse_session::{Effect, Header, Session, Waiter};
use tokio::runtime::Handle;
use types::id::InodeId;

use super::Adapter;
use crate::{core::Core, kernel::threads};

/// The time between two looks at the requests.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// The same just after an early answer, because a dying process closes its files one by one.
const LOOK_AGAIN: Duration = Duration::from_millis(1);
/// Requests that change nothing end by themselves at their time limit, with a better error.
const OWN_END: Duration = Duration::from_secs(2);
/// Is held back with each change of names. It may replace or remove a file that is being synced.
pub(super) const ANY_NAME: InodeId = InodeId(u64::MAX);

/// The signals that do not end a process by default, as a mask. See signal(7).
const NOT_FATAL: u64 = mask(&[
    libc::SIGCHLD,
    libc::SIGCONT,
    libc::SIGSTOP,
    libc::SIGTSTP,
    libc::SIGTTIN,
    libc::SIGTTOU,
    libc::SIGURG,
    libc::SIGWINCH,
]);

const fn mask(signals: &[i32]) -> u64 {
    let (mut mask, mut next) = (0, 0);
    while next < signals.len() {
        mask |= 1 << (signals[next] - 1);
        next += 1;
    }
    mask
}

/// An operation that goes on after its answer.
struct Abandoned {
    core: Arc<Core>,
    header: Header,
    _held_back: Vec<WorkGuard>,
    _left: Departure,
    runtime: Handle,
}

impl Drop for Abandoned {
    fn drop(&mut self) {
        // The change may have run, and the kernel was told that it has failed.
        if let Effect::Inode(number) = self.header.effect {
            let (core, user, _context) = (self.core.clone(), self.header.uid, self.runtime.enter());
            let invalidate =
                async move { core.cache.invalidate(user, core.top.inode(number)).await };
            drop(self.core.env().spawn("invalidate", invalidate));
        }
    }
}

impl Adapter {
    /// Answers a request, and tells its operation.
    pub(crate) fn abandon(&self, waiter: Waiter, errno: i32) {
        let (header, own) = (waiter.header, self.inode(waiter.header.inode));
        let changed = match header.effect {
            Effect::Background => return,
            Effect::Nothing => vec![],
            Effect::Lock => vec![own],
            Effect::Inode(number) => vec![self.inode(number)],
            Effect::Names(other) => vec![own, self.inode(other), ANY_NAME],
        };
        let abandoned = Abandoned {
            _held_back: changed
                .into_iter()
                .map(|it| self.core.files.hold_back(it))
                .collect(),
            _left: self.departures.leave(header.number),
            core: self.core.clone(),
            runtime: self.runtime.clone(),
            header,
        };
        waiter.answer_early(errno, abandoned);
    }

    /// Watches the requests, until this is dropped.
    pub(crate) async fn watch(&self, session: &Session) {
        let env = self.core.env();
        let (mut seen, mut dying) = (BTreeMap::new(), BTreeMap::new());
        loop {
            if seen.is_empty() {
                self.requested.notified().await;
            }
            env.sleep(if dying.is_empty() {
                LOOK_EVERY
            } else {
                LOOK_AGAIN
            })
            .await;
            let (mut waiters, now) = (session.waiters(), env.now());
            dying.retain(|_, answered| now < *answered + LOOK_EVERY);
            // When each request was first seen, and when its thread was last looked at.
            seen = waiters
                .iter()
                .map(|it| {
                    (
                        it.header.number,
                        seen.remove(&it.header.number).unwrap_or((now, now)),
                    )
                })
                .collect();
            waiters.retain(|Waiter { header, .. }| {
                header.effect != Effect::Background
                    && (now >= seen[&header.number].1 + LOOK_EVERY
                        || dying.contains_key(&header.thread))
            });
            if waiters.is_empty() {
                continue;
            }
            let threads = BTreeSet::from_iter(waiters.iter().map(|it| it.header.thread));
            let fates = env
                .blocking(move || {
                    BTreeMap::from_iter(threads.into_iter().map(|it| (it, find_fatal_signal(it))))
                })
                .await;
            for waiter in waiters {
                let Header {
                    number,
                    thread,
                    effect,
                    ..
                } = waiter.header;
                let first = seen[&number].0;
                seen.insert(number, (first, now));
                let limit = self.time_limit(fates[&thread].is_none())
                    + OWN_END * u32::from(effect == Effect::Nothing);
                if fates[&thread] == Some(true) {
                    dying.insert(thread, now);
                    // The program never sees it. If a lookup gets EINTR, older kernels drop the
                    // name.
                    self.abandon(waiter, libc::ENOMEM);
                } else if now >= first + limit && effect != Effect::Lock {
                    tracing::warn!(
                        inode = waiter.header.inode,
                        thread,
                        ?limit,
                        "a request has reached its time limit, and fails"
                    );
                    self.abandon(waiter, libc::EIO);
                }
            }
        }
    }
}

/// Whether a signal ends a thread. `None` if the thread cannot be seen. Blocks.
pub(crate) fn find_fatal_signal(thread: u32) -> Option<bool> {
    let status = threads::status(thread);
    if status.is_empty() {
        return (!threads::is_hidden(thread)).then_some(false);
    }
    Some(is_killed(&status) || threads::has_died_of_signal(thread))
}

/// Whether a thread has a signal that ends it, according to `/proc/<tid>/status`. The kernel turns
/// such a signal into SIGKILL only if it dumps no core, and no other one is pending.
fn is_killed(status: &str) -> bool {
    let mask_of = |name: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(name));
        line.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
            .unwrap_or_default()
    };
    let pending = mask_of("SigPnd:") | mask_of("ShdPnd:");
    let harmless = mask_of("SigBlk:") | mask_of("SigIgn:") | mask_of("SigCgt:");
    // A debugger can discard all others.
    let is_traced = mask_of("TracerPid:") != 0;
    pending & mask(&[libc::SIGKILL]) != 0 || !is_traced && pending & !(NOT_FATAL | harmless) != 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_signals_that_end_a_program_count() {
        let status = |pending: &[i32], shared: &[i32], caught: &[i32]| {
            let (pending, shared, caught) = (mask(pending), mask(shared), mask(caught));
            format!(
                "Name:\tx\nSigPnd:\t{pending:016x}\nShdPnd:\t{shared:016x}\nSigBlk:\t{:016x}\nSigIgn:\t{:016x}\nSigCgt:\t{caught:016x}\n",
                0, 0
            )
        };
        assert!(is_killed(&status(&[libc::SIGKILL], &[], &[])));
        assert!(is_killed(&status(&[], &[libc::SIGQUIT], &[])));
        assert!(!is_killed(&status(&[], &[libc::SIGQUIT], &[libc::SIGQUIT])));
        let timer = [libc::SIGALRM];
        assert!(!is_killed(&status(&timer, &[libc::SIGCHLD], &timer)));
        assert!(is_killed(&status(&timer, &[libc::SIGTERM], &timer)));
        assert!(!is_killed(""));
    }

    #[test]
    fn the_mask_is_that_of_proc() {
        let mine = std::fs::read_to_string("/proc/thread-self/status").unwrap();
        assert!(!is_killed(&mine));
        assert_eq!(mask(&[libc::SIGHUP, libc::SIGKILL]), 0x101);
    }
}
