//! How large this host is, and which of its processors are near its network cards (protocol HS8,
//! BA10). `huge_pages` says which memory of a program gets such pages from it.

mod cards;
pub(crate) mod huge_pages;
mod memory;

use std::{num::NonZero, sync::LazyLock, thread};

use rustix::process::{Resource, getrlimit};

pub(crate) use self::cards::processors_near_cards;
pub use self::memory::{machine_memory_bytes, memory_bytes};

/// The processors of a host of size 1.
const PROCESSORS_OF_SIZE: usize = 16;
/// The memory of such a host. A client takes half of it by default.
const MEMORY_OF_SIZE: u64 = 6 << 30;
const SIZE_MAX: usize = 8;

/// The processors that this process may use. It is read once, because a thread that is bound to a
/// NUMA node sees fewer.
pub fn processors() -> usize {
    static COUNT: LazyLock<usize> =
        LazyLock::new(|| thread::available_parallelism().map_or(1, NonZero::get));
    *COUNT
}

/// The factor from 1 to 8 for the threads, connections and buffers of a client.
pub fn size() -> usize {
    static SIZE: LazyLock<usize> = LazyLock::new(|| {
        let addresses = getrlimit(Resource::As).current.unwrap_or(u64::MAX);
        size_of(processors(), memory_bytes().min(addresses))
    });
    *SIZE
}

/// Threads and connections need memory too, so a small container on a large host has size 1.
fn size_of(processors: usize, memory: u64) -> usize {
    let by_memory = usize::try_from(memory / MEMORY_OF_SIZE).unwrap_or(SIZE_MAX);
    let by_processors = processors / PROCESSORS_OF_SIZE;
    by_processors.min(by_memory).clamp(1, SIZE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_size_follows_the_processors_as_far_as_the_memory_allows() {
        const GIB: u64 = 1 << 30;
        let hosts = [
            (2, 24),
            (31, 512),
            (64, 512),
            (224, 2048),
            (224, 13),
            (224, 1),
        ];
        let sizes = hosts.map(|(processors, gib)| size_of(processors, gib * GIB));
        assert_eq!(sizes, [1, 1, 4, 8, 2, 1]);
    }
}
