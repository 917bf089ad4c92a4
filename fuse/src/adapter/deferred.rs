//! Errors of lookups that a program gets with its next request (protocol F6).
//!
//! The lookup of a name that the kernel has is answered with the last known inode, which is valid
//! for no time. So the kernel asks for its attributes before the program can use it, and this
//! request gets the error at once. Without that, the program would wait for the servers a second
//! time, and could reach an inode that has lost this name.

use std::time::Duration;

use common::{
    env::{Env, Instant},
    sync::Skippable,
};
use fuse_session::Header;
use rustc_hash::FxHashMap;
use types::{id::InodeId, status::Status};

/// How long an error is kept. Some system calls need nothing but the lookup, for example open(2)
/// with O_PATH.
const KEPT: Duration = Duration::from_secs(5);

/// A thread, its user, and the inode that it has looked up.
type Key = (u32, u32, InodeId);

/// The errors of lookups that wait for the next request of their program.
pub(super) struct DeferredErrors {
    env: Env,
    errors: Skippable<FxHashMap<Key, (Instant, Status)>>,
}

impl DeferredErrors {
    pub(super) fn new(env: &Env) -> Self {
        Self {
            env: env.clone(),
            errors: Skippable::default(),
        }
    }

    pub(super) fn add(&self, header: Header, inode: InodeId, status: Status) {
        let (mut errors, now) = (self.errors.lock(), self.env.now());
        errors.retain(|_, (until, _)| *until > now);
        errors.insert((header.thread, header.uid, inode), (now + KEPT, status));
    }

    /// The error for a request about an inode, if the thread has reached it by a lookup that has
    /// failed.
    pub(super) fn take(&self, header: Header, inode: InodeId) -> Option<Status> {
        let (mut errors, key) = (
            self.errors.lock_unless_idle()?,
            (header.thread, header.uid, inode),
        );
        let (until, status) = match header.thread {
            // All threads that this process does not see have this number, and several of them may
            // have failed.
            0 => errors.get(&key)?.clone(),
            _ => errors.remove(&key)?,
        };
        (until > self.env.now()).then_some(status)
    }

    /// The thread has looked the inode up successfully.
    pub(super) fn found(&self, header: Header, inode: InodeId) {
        let key = (header.thread, header.uid, inode);
        if let Some(mut errors) = self.errors.lock_unless_idle() {
            errors.remove(&key);
        }
    }
}

#[cfg(test)]
mod tests {
    use types::status::StatusCode;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_the_next_request_of_the_same_thread_gets_the_error() {
        let env = Env::seeded(1);
        let (errors, inode) = (DeferredErrors::new(&env), InodeId(5));
        let status = Status::new(StatusCode::Unreachable, "away");
        let [unseen, one, other] = [0, 1, 2].map(|thread| Header {
            effect: fuse_session::Effect::Nothing,
            number: 1,
            inode: 1,
            uid: 7,
            gid: 7,
            thread,
        });
        errors.add(one, inode, status.clone());
        assert_eq!(errors.take(other, inode), None);
        assert_eq!(errors.take(one, InodeId(6)), None);
        assert_eq!(errors.take(one, inode), Some(status.clone()));
        assert_eq!(errors.take(one, inode), None);
        errors.add(unseen, inode, status.clone());
        assert!(errors.take(unseen, inode).is_some() && errors.take(unseen, inode).is_some());
        errors.found(unseen, inode);
        assert_eq!(errors.take(unseen, inode), None);
        errors.add(one, inode, status);
        env.sleep(KEPT).await;
        assert_eq!(errors.take(one, inode), None);
    }
}
