//! Layouts: they determine which chain holds which chunk of a file.
//!
//! Chunk `i` is on the chain at table position `(base + p[i mod stripe]) mod table length`. `p` is
//! the permutation of `0..stripe` that the function `permutation` computes from the seed. It is
//! specified in `docs/internals/format/layout.md` with test vectors. Since it is part of the
//! format, it must not be replaced by the shuffle of a library.

use serde::{Deserialize, Serialize};

use crate::{
    chunk::ChunkId,
    code::Coding,
    codec::Versioned,
    extension::Extensions,
    id::{ChainTableId, InodeId},
    rare::{Rare, RareFields},
    version::ChainTableVersion,
};

/// The smallest and the largest chunk.
pub const CHUNK_SIZE_MIN: u32 = 64 << 10;
/// See `CHUNK_SIZE_MIN`.
pub const CHUNK_SIZE_MAX: u32 = 64 << 20;
/// The longest file. It is the limit for u32 chunk indexes with the smallest chunk size, and far
/// below i64::MAX. The last index is that of `ChunkId::marker`.
pub const FILE_LENGTH_MAX: u64 = CHUNK_SIZE_MIN as u64 * u32::MAX as u64;
/// The widest stripe. It limits the size of the permutation that readers compute.
pub const STRIPE_SIZE_MAX: u32 = 4096;

/// Where the chunks of a file are. It does not change after the file was created.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Layout {
    /// The chain table.
    pub table: ChainTableId,
    /// The version of the table. Newer versions do not move the file.
    pub table_version: ChainTableVersion,
    /// Bytes per chunk, a power of two.
    pub chunk_size: u32,
    /// The number of chains that the file is spread over.
    pub stripe_size: u32,
    /// The table position at which the stripe starts.
    pub base: u32,
    /// Seed of the permutation.
    pub seed: u64,
    /// Its rare fields.
    pub rare: Rare<RareLayout>,
}

/// The fields that few layouts have.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RareLayout {
    /// How a frozen layer is coded (protocol EC2). `Layout::coding` also checks the values.
    pub coding: Option<Coding>,
    /// What a client uses this copy of the layout for. It is never sent or stored.
    #[serde(skip)]
    pub layer: Option<LayerUse>,
    /// The fields of later releases.
    pub extensions: Extensions,
}

impl RareFields for RareLayout {
    const NONE: &'static Self = &Self {
        coding: None,
        layer: None,
        extensions: Extensions::NONE,
    };
}

/// The kind of layer that a client reads or writes with a layout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum LayerUse {
    /// The top layer of this file.
    TopOf(InodeId),
    /// A frozen layer. See `Layout::for_frozen`.
    Frozen,
}

impl Versioned for Layout {
    const VERSION: u16 = 2;
}

/// The part of a byte range of a file that is in one chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChunkRange {
    /// Which chunk.
    pub chunk: ChunkId,
    /// The first byte within the chunk.
    pub offset: u32,
    /// The number of bytes.
    pub length: u32,
}

impl Layout {
    /// Whether the values are valid. Layouts from clients must be checked before use.
    pub fn is_valid(&self) -> bool {
        self.chunk_size.is_power_of_two()
            && (CHUNK_SIZE_MIN..=CHUNK_SIZE_MAX).contains(&self.chunk_size)
            && (1..=STRIPE_SIZE_MAX).contains(&self.stripe_size)
            && (!self.is_coded() || self.coding().is_some())
    }

    /// The table position of a chunk's chain. The table has `table_length` chains.
    pub fn chain_position(&self, index: u32, table_length: usize) -> usize {
        let shift = permuted(self.seed, self.stripe_size, index % self.stripe_size) as usize;
        (self.base as usize + shift) % table_length.max(1)
    }

    /// The table positions of all columns of the stripe. Chunk `i` is in column `i mod stripe`.
    pub fn columns(&self, table_length: usize) -> Vec<usize> {
        let order = permutation(self.seed, self.stripe_size);
        let position = |shift: u32| (self.base as usize + shift as usize) % table_length.max(1);
        order.into_iter().map(position).collect()
    }

    /// Splits the range of `length` bytes from `offset` into parts of chunks, in order.
    pub fn split(
        &self,
        inode: InodeId,
        offset: u64,
        length: u64,
    ) -> impl Iterator<Item = ChunkRange> + use<> {
        let size = u64::from(self.chunk_size);
        let end = offset.saturating_add(length);
        let mut at = offset;
        std::iter::from_fn(move || {
            if at >= end {
                return None;
            }
            let index = u32::try_from(at / size).ok()?;
            let inside = at % size;
            let take = (size - inside).min(end - at);
            at += take;
            Some(ChunkRange {
                chunk: ChunkId { inode, index },
                offset: u32::try_from(inside).ok()?,
                length: u32::try_from(take).ok()?,
            })
        })
    }
}

/// Computes a permutation of `0..count` with the Fisher-Yates shuffle, starting at the last
/// element, and random numbers of SplitMix64.
/// Wide stripes advance by a fixed step instead.
pub fn permutation(seed: u64, count: u32) -> Vec<u32> {
    if count > SHUFFLED_MAX {
        return (0..count).map(|at| permuted(seed, count, at)).collect();
    }
    let mut state = seed;
    let mut order: Vec<u32> = (0..count).collect();
    for last in (1..order.len()).rev() {
        let pick = splitmix64(&mut state) % (last as u64 + 1);
        order.swap(last, usize::try_from(pick).unwrap_or(last));
    }
    order
}

/// One element of `permutation`, without the memory for the others. It follows the swaps backwards,
/// starting with the last one that can have touched the position.
fn permuted(seed: u64, count: u32, position: u32) -> u32 {
    if count > SHUFFLED_MAX {
        let random = splitmix64(&mut { seed });
        let at = (random >> 32) + u64::from(position) * STEPS[(random % 8) as usize];
        return u32::try_from(at % u64::from(count)).unwrap_or(position);
    }
    let mut at = u64::from(position);
    for last in at.max(1)..u64::from(count) {
        let earlier = u64::from(count) - 1 - last;
        let pick = splitmix64(&mut seed.wrapping_add(GAMMA.wrapping_mul(earlier))) % (last + 1);
        if at == last {
            at = pick;
        } else if at == pick {
            at = last;
        }
    }
    u32::try_from(at).unwrap_or(position)
}

/// The widest stripe that is shuffled. Each read follows that many swaps (protocol GW10).
const SHUFFLED_MAX: u32 = 64;
/// Primes above `STRIPE_SIZE_MAX`, so that each reaches all columns of any stripe.
const STEPS: [u64; 8] = [4099, 5003, 6007, 7001, 8009, 9001, 10_007, 11_003];

/// The step of SplitMix64.
const GAMMA: u64 = 0x9e37_79b9_7f4a_7c15;

/// Steele, Lea, Flood: Fast splittable pseudorandom number generators (OOPSLA 2014).
fn splitmix64(state: &mut u64) -> u64 {
    *state = state.wrapping_add(GAMMA);
    let mut z = *state;
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layout(chunk_size: u32) -> Layout {
        Layout {
            table: ChainTableId(1),
            table_version: ChainTableVersion(1),
            chunk_size,
            stripe_size: 4,
            base: 2,
            seed: 7,
            rare: Rare::NONE,
        }
    }

    #[test]
    fn splitmix64_matches_its_published_vector() {
        let mut state = 1_234_567;
        assert_eq!(splitmix64(&mut state), 6_457_827_717_110_365_317);
        assert_eq!(splitmix64(&mut state), 3_203_168_211_198_807_973);
    }

    #[test]
    fn the_permutation_matches_its_specification() {
        // The vectors of docs/internals/format/layout.md.
        for (seed, count) in [0, 7, u64::MAX]
            .into_iter()
            .flat_map(|seed| (1..70).map(move |count| (seed, count)))
        {
            let single: Vec<_> = (0..count).map(|at| permuted(seed, count, at)).collect();
            assert_eq!(single, permutation(seed, count));
        }
        assert_eq!(permutation(0, 1), [0]);
        assert_eq!(permutation(0, 8), VECTOR_0_8);
        assert_eq!(permutation(7, 4), VECTOR_7_4);
    }

    #[test]
    fn a_wide_stripe_has_each_column_once() {
        assert_eq!(permutation(0, 256)[..4], [57, 52, 47, 42]);
        for count in SHUFFLED_MAX..=STRIPE_SIZE_MAX {
            assert!(
                STEPS
                    .iter()
                    .all(|step| (2..=64).chain([count]).all(|it| step % u64::from(it) != 0))
            );
            let mut order = permutation(count.into(), count);
            order.sort_unstable();
            assert!(order.into_iter().eq(0..count));
        }
    }

    const VECTOR_0_8: [u32; 8] = [2, 5, 0, 3, 4, 6, 1, 7];
    const VECTOR_7_4: [u32; 4] = [1, 2, 0, 3];

    #[test]
    fn a_range_is_split_at_chunk_boundaries() {
        let parts: Vec<_> = layout(64 << 10).split(InodeId(9), 65_000, 70_000).collect();
        let flat: Vec<_> = parts
            .iter()
            .map(|p| (p.chunk.index, p.offset, p.length))
            .collect();
        assert_eq!(flat, [(0, 65_000, 536), (1, 0, 65_536), (2, 0, 3_928)]);
    }

    #[test]
    fn a_stripe_visits_each_of_its_chains_once() {
        let layout = layout(1 << 20);
        let mut seen: Vec<_> = (0..4).map(|i| layout.chain_position(i, 6)).collect();
        seen.sort_unstable();
        assert_eq!(seen, [2, 3, 4, 5]);
        assert_eq!(layout.chain_position(5, 6), layout.chain_position(1, 6));
        let columns: Vec<_> = (0..4).map(|i| layout.chain_position(i, 6)).collect();
        assert_eq!(layout.columns(6), columns);
    }
}
