//! Bounds for what the daemon keeps for programs. One user can be a whole machine full
//! of programs, and the bounds are far above what these need.
//!
//! They are for all users together, and a user can never have more than is left for all others. So
//! one user cannot use up what others need, and many users cannot use up what the daemon needs. A
//! user can have many ids, so a part is reserved for root and the user who has mounted the file
//! system.
//!
//! A user counts separately in each container, and has no reserve there (`process::tenant`).

use std::{collections::BTreeMap, sync::Arc};

use common::{env::PerThread, sync::Mutex};
use files::Tenant;
use rustix::{
    io::Errno,
    process::{Resource as Limit, geteuid, getrlimit},
};

/// What is counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Resource {
    /// Connections. Each needs two descriptors.
    Sessions,
    /// Rings. Each needs a descriptor, a mapping and a task. Some programs make one for each
    /// transfer.
    Rings,
    /// Bytes of the memory of rings.
    RingBytes,
    /// Memory for data. Each needs a mapping and a descriptor, or three if it was registered with a
    /// link.
    Memories,
    /// Bytes of this memory.
    MemoryBytes,
    /// Bytes of this memory that stay mapped in the daemon. They count as its memory, and if the
    /// machine has none left, the system ends the process that has most.
    MappedBytes,
    /// Bytes of this memory that the program had not used before its first I/O. The daemon
    /// allocates these pages, so a limit for the memory of the program does not count them.
    UnusedBytes,
    /// Threads that open memory. Some may never return.
    Openings,
    /// Registered files. Each needs about a kilobyte.
    Files,
    /// I/Os under way. Each needs about 20 KB. Each I/O thread counts its own (protocol BA9).
    Ios,
}

const RESOURCES: usize = 10;

/// Root and the user who has mounted can each have one part in so many of a resource, even if
/// others have taken all of it.
const RESERVED_PARTS: u64 = 32;

/// Counts what the daemon keeps for the programs of each user, and refuses what exceeds its bounds.
#[derive(Debug)]
pub(crate) struct Quotas {
    /// The memory of this machine.
    memory_bytes: u64,
    /// The memory that this process may use.
    own_bytes: u64,
    /// How many descriptors this process may have.
    descriptors: u64,
    /// The user who has mounted the file system.
    owner: u32,
    /// The number of I/O threads.
    threads: u64,
    used: Arc<Mutex<Used>>,
    ios_of_threads: PerThread<Arc<Mutex<Used>>>,
}

#[derive(Debug, Default)]
struct Used {
    by_all: [u64; RESOURCES],
    by_user: BTreeMap<Tenant, [u64; RESOURCES]>,
}

/// A part of the quota of a user. Given back when it is dropped.
#[derive(Debug)]
pub(crate) struct Share {
    used: Arc<Mutex<Used>>,
    user: Tenant,
    resource: Resource,
    amount: u64,
}

impl Quotas {
    /// For a mount with so many I/O threads.
    pub(crate) fn new(threads: usize) -> Self {
        Self {
            memory_bytes: common::host::machine_memory_bytes(),
            own_bytes: common::host::memory_bytes(),
            descriptors: getrlimit(Limit::Nofile).current.unwrap_or(u64::MAX),
            owner: geteuid().as_raw(),
            threads: threads as u64,
            used: Arc::default(),
            ios_of_threads: PerThread::default(),
        }
    }

    /// The most that all users together can have. The usual limits of a process are 524,288
    /// descriptors and 65,530 mappings. A session takes two descriptors, a ring one, and memory up
    /// to three. So the mount keeps a fifth of a lower limit for its connections.
    fn max(&self, resource: Resource) -> u64 {
        match resource {
            Resource::Sessions => 8192.min(self.descriptors / 8),
            Resource::Rings | Resource::Memories => 16_384.min(self.descriptors / 8),
            Resource::Ios => 16_384.min((self.own_bytes >> 17) / (1 + self.threads)),
            Resource::RingBytes => (2 << 30).min(self.own_bytes / 8),
            // The first user can register as much as the machine has.
            Resource::MemoryBytes => self.memory_bytes.saturating_mul(2),
            // Only such memory can be registered with an RDMA card.
            Resource::MappedBytes => (2 << 30).max(self.memory_bytes / 2),
            Resource::UnusedBytes => self.own_bytes / 4,
            Resource::Openings => 64,
            Resource::Files => 1 << 20,
        }
    }

    /// The most that one user can have if there are no others.
    #[cfg(test)]
    pub(crate) fn limit_of_one(&self, resource: Resource) -> u64 {
        self.max(resource) / 2
    }

    /// # Errors
    /// `MFILE` when the user has too much already.
    pub(crate) fn take(
        &self,
        user: impl Into<Tenant>,
        resource: Resource,
        amount: u64,
    ) -> Result<Share, Errno> {
        let user = user.into();
        let own = (resource == Resource::Ios).then(|| self.ios_of_threads.get(Arc::default));
        let counts = own.flatten().unwrap_or(&self.used);
        let mut used = counts.lock();
        let by_all = used.by_all[resource as usize].saturating_add(amount);
        let known = used.by_user.get(&user);
        let by_user = known.map_or(0, |used| used[resource as usize]);
        let by_user = by_user.saturating_add(amount);
        let max = self.max(resource);
        let is_reserved =
            [0, self.owner].map(Tenant::from).contains(&user) && by_user <= max / RESERVED_PARTS;
        if by_user > max.saturating_sub(by_all) && !is_reserved {
            return Err(Errno::MFILE);
        }
        used.by_all[resource as usize] = by_all;
        used.by_user.entry(user).or_default()[resource as usize] = by_user;
        Ok(Share {
            used: counts.clone(),
            user,
            resource,
            amount,
        })
    }
}

impl Share {
    /// Moves up to `amount` of this share into one of its own.
    pub(crate) fn split(&mut self, amount: u64) -> Self {
        let amount = amount.min(self.amount);
        self.amount -= amount;
        Self {
            used: self.used.clone(),
            amount,
            ..*self
        }
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let mut used = self.used.lock();
        used.by_all[self.resource as usize] -= self.amount;
        if let Some(by_user) = used.by_user.get_mut(&self.user) {
            by_user[self.resource as usize] -= self.amount;
            if by_user.iter().all(|used| *used == 0) {
                used.by_user.remove(&self.user);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_leaves_as_much_as_it_has() {
        let quotas = Arc::new(Quotas::new(0));
        let take = |user: u32, resource, amount| quotas.take(user, resource, amount);
        let half = quotas.max(Resource::Rings) / 2;
        let first = take(1, Resource::Rings, half).unwrap();
        assert_eq!(take(1, Resource::Rings, 1).err(), Some(Errno::MFILE));
        assert!(take(1, Resource::Files, 1).is_ok());
        let second = take(2, Resource::Rings, half / 2).unwrap();
        assert_eq!(take(2, Resource::Rings, 1).err(), Some(Errno::MFILE));
        assert!(take(3, Resource::Rings, 1).is_ok());
        for amount in [half + 1, u64::MAX] {
            let refused = take(3, Resource::Rings, amount);
            assert_eq!(refused.err(), Some(Errno::MFILE));
        }
        drop(first);
        assert!(take(2, Resource::Rings, 1).is_ok());
        drop(second);
        let used = quotas.used.lock();
        assert!(used.by_user.is_empty() && used.by_all == [0; RESOURCES]);
    }

    /// Takes what a user gets.
    fn take_all(quotas: &Arc<Quotas>, user: u32, resource: Resource) -> Vec<Share> {
        std::iter::from_fn(|| quotas.take(user, resource, 1).ok()).collect()
    }

    #[test]
    fn many_users_leave_something_for_root_and_the_owner_of_the_mount() {
        let quotas = Arc::new(Quotas {
            owner: 1000,
            ..Quotas::new(0)
        });
        let take = |user| take_all(&quotas, user, Resource::Sessions);
        let others: Vec<_> = (1..100).map(take).collect();
        assert!(others[98].is_empty());
        assert!([1000, 0].map(take).iter().all(|taken| !taken.is_empty()));
    }

    #[test]
    fn root_in_a_container_leaves_something_for_other_containers_and_has_no_reserve() {
        let quotas = Arc::new(Quotas::new(0));
        let take = |namespace| {
            let scope = files::Scope::Container(namespace);
            let one = || quotas.take(Tenant { user: 0, scope }, Resource::Sessions, 1);
            Vec::from_iter(std::iter::from_fn(|| one().ok()))
        };
        let containers: Vec<_> = (1..100).map(take).collect();
        assert!(!containers[1].is_empty() && containers[98].is_empty());
        assert!(!take_all(&quotas, 0, Resource::Sessions).is_empty());
    }

    #[test]
    fn programs_leave_descriptors_for_the_mount() {
        let limit = getrlimit(Limit::Nofile).current;
        assert_eq!(Quotas::new(0).descriptors, limit.unwrap_or(u64::MAX));
        for descriptors in [1024, 20_000] {
            let quotas = Arc::new(Quotas {
                descriptors,
                ..Quotas::new(0)
            });
            let each = [
                (Resource::Sessions, 2),
                (Resource::Rings, 1),
                (Resource::Memories, 3),
            ];
            let used = each.map(|(resource, each)| {
                let all: Vec<_> = (0..20)
                    .flat_map(|user| take_all(&quotas, user, resource))
                    .collect();
                all.len() as u64 * each
            });
            assert!(used.iter().sum::<u64>() <= descriptors * 4 / 5, "{used:?}");
        }
    }

    #[test]
    fn the_memory_of_the_machine_is_known() {
        let quotas = Arc::new(Quotas::new(0));
        let all = quotas.take(1, Resource::MemoryBytes, quotas.memory_bytes);
        assert!(all.is_ok());
    }
}
