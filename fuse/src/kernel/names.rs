//! The names of directories that the kernel uses without asking (protocol LE6).

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use common::{env::Instant, sync::Mutex};
use files::Cache;
use types::{dentry::Name, id::InodeId, lease::Fact};

/// How long the kernel may use the name of a directory without asking. A change of the name by
/// another client waits for this time, because the kernel cannot be told: it would wait until no
/// program changes the parent directory.
const DIRECTORY_NAMED: Duration = Duration::from_millis(100);
/// The kernel counts this time from when the thread that has asked processes the answer, which may
/// have to wait for a processor.
const ON_THE_WAY: Duration = Duration::from_millis(100);
/// With more such names, those that the kernel does not use any more are forgotten.
const ALLOWED_MAX: usize = 4096;

/// A name in a directory.
type Position = (InodeId, Box<[u8]>);

/// Tracks which names of directories the kernel may use without asking.
#[derive(Debug)]
pub(crate) struct KernelNames {
    cache: Arc<Cache>,
    /// The names of directories that the kernel uses without asking, and until when.
    allowed: Mutex<BTreeMap<Position, Instant>>,
    /// The previous process may have allowed names until then.
    allowed_before: Instant,
}

impl KernelNames {
    pub(crate) fn new(cache: &Arc<Cache>) -> Self {
        Self {
            cache: cache.clone(),
            allowed: Mutex::default(),
            allowed_before: cache.leases().now() + DIRECTORY_NAMED + ON_THE_WAY,
        }
    }

    /// How long the kernel may use the name of a directory without asking. Most names in a path are
    /// names of directories, which rarely change.
    pub(crate) fn allow(&self, Name { directory, name }: Name<'_>, inode: InodeId) -> Duration {
        if !self.cache.leases().are_granted() {
            return Duration::ZERO;
        }
        let now = self.cache.leases().now();
        {
            let mut allowed = self.allowed.lock();
            if allowed.len() >= ALLOWED_MAX {
                allowed.retain(|_, until| *until > now);
            }
            let until = now + DIRECTORY_NAMED + ON_THE_WAY;
            allowed.insert((directory, name.into()), until);
        }
        // Checked last: if a notice arrives now, either this finds it, or `used_until` finds the
        // name.
        match self.cache.names.find_for(directory, name) {
            Some((Some(found), left)) if found == inode => left.min(DIRECTORY_NAMED),
            _ => Duration::ZERO,
        }
    }

    /// Notes that a program of this host has renamed something. If it is a directory that the
    /// kernel uses without asking, the kernel uses the new name for as long as the old one.
    pub(crate) fn moved(&self, from: Name<'_>, to: Name<'_>) {
        let mut allowed = self.allowed.lock();
        if let Some(until) = allowed.get(&(from.directory, from.name.into())).copied() {
            let new = allowed
                .entry((to.directory, to.name.into()))
                .or_insert(until);
            *new = until.max(*new);
        }
    }

    /// Until when the kernel may use names that these notices are about. To be called when the
    /// leases know of the notices.
    pub(crate) fn used_until(&self, changed: &[Fact]) -> Option<Instant> {
        let allowed = self.allowed.lock();
        let until = changed.iter().filter_map(|fact| match fact {
            Fact::Name(directory, name) => {
                let until = allowed.get(&(*directory, name.as_slice().into()));
                Some(until.copied().unwrap_or(self.allowed_before))
            }
            Fact::Names(directory) => {
                let first = (*directory, Box::default());
                let names = allowed.range(first..);
                let names = names.take_while(|((parent, _), _)| parent == directory);
                let last = names.map(|(_, until)| *until).max();
                Some(last.unwrap_or(self.allowed_before))
            }
            _ => None,
        });
        until
            .max()
            .filter(|until| *until > self.cache.leases().now())
    }
}

#[cfg(test)]
mod tests {
    use client::MetaLeases;
    use common::env::Env;

    use super::*;

    const DIRECTORY: InodeId = InodeId(5);

    #[tokio::test(start_paused = true)]
    async fn a_change_waits_while_the_kernel_may_use_the_name_of_a_directory() {
        let env = Env::seeded(1);
        let leases = MetaLeases::granted(&env);
        let cache = Cache::new(&leases);
        let names = KernelNames::new(&cache);
        let (inode, place) = (InodeId(6), Name::new(DIRECTORY, b"a"));
        let [name, other] = [b"a", b"b"].map(|name| [Fact::Name(DIRECTORY, name.to_vec())]);
        // The previous process may have sent it.
        assert!(names.used_until(&name).is_some());
        env.sleep(DIRECTORY_NAMED + ON_THE_WAY).await;
        assert_eq!(names.used_until(&name), None);
        assert_eq!(names.allow(place, inode), Duration::ZERO);
        cache
            .names
            .knows(place, Some(inode), leases.asks().cacheable());
        assert_eq!(names.allow(place, InodeId(7)), Duration::ZERO);
        assert_eq!(names.allow(place, inode), DIRECTORY_NAMED);
        let until = Some(env.now() + DIRECTORY_NAMED + ON_THE_WAY);
        assert_eq!(names.used_until(&name), until);
        assert_eq!(names.used_until(&[Fact::Names(DIRECTORY)]), until);
        assert_eq!(names.used_until(&other), None);
        assert_eq!(names.used_until(&[Fact::Names(InodeId(4))]), None);
        // After a change, the server is asked again.
        leases.changed(&name[0]);
        assert_eq!(names.allow(place, inode), Duration::ZERO);
        names.moved(Name::new(DIRECTORY, b"file"), Name::new(DIRECTORY, b"b"));
        assert_eq!(names.used_until(&other), None);
        names.moved(place, Name::new(DIRECTORY, b"b"));
        assert_eq!(names.used_until(&other), until);
    }
}
