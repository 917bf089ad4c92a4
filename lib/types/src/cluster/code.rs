//! Erasure codes, the groups of chains that store their shards, and the layouts of coded layers
//! (protocol EC1, EC2, EC4).
//!
//! A *stripe* is `data` consecutive shards of a layer and `parity` computed ones. All of them have
//! the same chunk id, whose index is the number of the stripe. Each lies on another member of one
//! group.

use std::{collections::BTreeMap, fmt, ops::Range, str::FromStr};

use serde::{Deserialize, Serialize};

use super::{
    chain::Chain,
    layout::{CHUNK_SIZE_MIN, FILE_LENGTH_MAX, Layout},
    routing::{RoutingInfo, mix},
};
use crate::{
    chunk::ChunkId,
    id::{ChainId, ChainTableId},
};

/// The most data shards of a stripe.
pub const DATA_MAX: u8 = 12;
/// The most parity shards.
pub const PARITY_MAX: u8 = 4;
/// The largest shard. A stripe has to fit into the memory of a server several times.
pub const SHARD_SIZE_MAX: u32 = 4 << 20;
/// The length of a stored shard is a multiple of this.
pub const BLOCK: u32 = 4096;
/// The most members of the groups that one request creates.
pub const CREATED_MEMBERS_MAX: u32 = 12_288;

/// A Reed-Solomon code. As text it is like `8+3`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Code {
    /// The data shards of a stripe. Any so many of its shards give all the others.
    pub data: u8,
    /// Its parity shards.
    pub parity: u8,
}

impl Code {
    /// Whether the numbers are allowed. A code from the network must be checked.
    pub fn is_valid(self) -> bool {
        (2..=DATA_MAX).contains(&self.data) && (1..=PARITY_MAX).contains(&self.parity)
    }

    /// The shards of a stripe, which is also the number of members of a group.
    pub fn width(self) -> usize {
        usize::from(self.data) + usize::from(self.parity)
    }

    /// The space for 100 bytes of a large file.
    pub fn percent(self) -> u64 {
        100 * self.width() as u64 / u64::from(self.data.max(1))
    }

    /// How a layer of this length is coded: with the largest shards that need at most 5 % more
    /// space than the best ones.
    pub fn coding(self, length: u64, chunk_size: u32) -> Coding {
        let sizes = std::iter::successors(Some(CHUNK_SIZE_MIN), |size| Some(2 * size));
        let sizes = sizes.take_while(|size| *size <= chunk_size.min(SHARD_SIZE_MAX));
        let with = |shard_size| Coding {
            code: self,
            shard_size,
            length,
        };
        let best = sizes
            .clone()
            .map(|size| with(size).space())
            .min()
            .unwrap_or(0);
        let good = sizes.filter(|size| with(*size).space() <= best + best / 20);
        with(good.last().unwrap_or(CHUNK_SIZE_MIN))
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}+{}", self.data, self.parity)
    }
}

impl FromStr for Code {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let numbers = text
            .split_once('+')
            .and_then(|(data, parity)| data.parse().ok().zip(parity.parse().ok()));
        let code = numbers.map(|(data, parity)| Self { data, parity });
        code.filter(|code| code.is_valid())
            .ok_or("a code has 2 to 12 data shards and 1 to 4 parity shards, for example 8+3")
    }
}

/// How a frozen layer is coded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Coding {
    /// The code of its table.
    pub code: Code,
    /// The bytes of each data shard, a power of two.
    pub shard_size: u32,
    /// The bytes of the layer. It has no holes.
    pub length: u64,
}

impl Coding {
    /// The data of one stripe, in bytes.
    pub fn stripe_bytes(self) -> u64 {
        u64::from(self.code.data) * u64::from(self.shard_size)
    }

    /// The number of stripes.
    pub fn stripes(self) -> u32 {
        u32::try_from(self.length.div_ceil(self.stripe_bytes())).unwrap_or(u32::MAX)
    }

    /// The bytes of the layer that a stripe has.
    pub fn range_of(self, stripe: u32) -> Range<u64> {
        let start = |stripe: u64| self.length.min(stripe * self.stripe_bytes());
        start(stripe.into())..start(u64::from(stripe) + 1)
    }

    /// The space that all shards take on the disks, whose slots are powers of two.
    pub fn space(self) -> u64 {
        let (size, rest) = (
            u64::from(self.shard_size),
            self.length % self.stripe_bytes(),
        );
        let slot = |bytes: u64| match bytes {
            0 => 0,
            _ => bytes.next_power_of_two().max(CHUNK_SIZE_MIN.into()),
        };
        let whole = self.length / self.stripe_bytes() * self.code.width() as u64 + rest / size;
        whole * size + slot(rest % size) + u64::from(self.code.parity) * slot(rest.min(size))
    }

    /// The lengths that the chunks of a replicated layer with the same bytes have, by their
    /// indices.
    pub fn chunk_lengths(self, chunk_size: u32) -> BTreeMap<u32, u32> {
        let starts = (0..self.length).step_by(chunk_size as usize);
        let length =
            |start| u32::try_from(self.length - start).map_or(chunk_size, |it| it.min(chunk_size));
        (0..).zip(starts.map(length)).collect()
    }
}

/// Chains with consecutive ids and one target each, on different nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Group {
    /// Its first member, which also names the group.
    pub first: ChainId,
    /// The code of its table.
    pub code: Code,
}

impl Group {
    /// Its members.
    pub fn chains(self) -> impl Iterator<Item = ChainId> + Clone {
        (self.first.0..=u32::MAX)
            .take(self.code.width())
            .map(ChainId)
    }

    /// The member that has a shard of a stripe. The numbers of the data shards come first.
    pub fn chain_of(self, stripe: ChunkId, shard: usize) -> ChainId {
        let member = (shard + self.rotation(stripe)) % self.code.width();
        self.chains().nth(member).unwrap_or(self.first)
    }

    /// The number of the shard that a member has.
    pub fn shard_on(self, stripe: ChunkId, chain: ChainId) -> usize {
        let (member, width) = (
            chain.0.saturating_sub(self.first.0) as usize,
            self.code.width(),
        );
        (member + width - self.rotation(stripe)) % width
    }

    /// So all members have data shards, and serve reads.
    fn rotation(self, stripe: ChunkId) -> usize {
        let hash = mix(mix(stripe.inode.0) ^ u64::from(stripe.index));
        usize::try_from(hash % self.code.width() as u64).unwrap_or(0)
    }

    /// The members that the map knows.
    pub fn members(self, map: &RoutingInfo) -> impl Iterator<Item = &Chain> {
        self.chains().filter_map(|id| map.chains.get(&id))
    }

    /// How many more members it can lose. `None` if too few serve.
    pub fn spare(self, map: &RoutingInfo) -> Option<usize> {
        let serving = self.members(map).filter(|chain| chain.head().is_some());
        serving.count().checked_sub(self.code.data.into())
    }

    /// Whether all members serve.
    pub fn is_complete(self, map: &RoutingInfo) -> bool {
        self.spare(map) == Some(self.code.parity.into())
    }
}

impl Chain {
    /// The group that it is a member of. `None` for a chain with replicas.
    pub fn group(&self) -> Option<Group> {
        let group = self.rare.group?;
        let member = self.id.0.checked_sub(group.first.0)? as usize;
        (group.code.is_valid() && member < group.code.width()).then_some(group)
    }
}

impl RoutingInfo {
    /// All groups.
    pub fn groups(&self) -> impl Iterator<Item = Group> {
        let chains = self.chains.values();
        chains.filter_map(|chain| chain.group().filter(|group| group.first == chain.id))
    }

    /// The code of a table. `None` if it has replicas, or does not exist.
    pub fn code_of(&self, table: ChainTableId) -> Option<Code> {
        let first = self.newest_table(table)?.chains.first()?;
        Some(self.chains.get(first)?.group()?.code)
    }
}

impl Layout {
    /// Whether this is the layout of a coded layer. Its `base` and `stripe_size` then count groups.
    pub fn is_coded(&self) -> bool {
        self.rare.coding.is_some()
    }

    /// How it is coded. `None` also if that is not valid.
    pub fn coding(&self) -> Option<Coding> {
        let coding = self.rare.coding?;
        let is_valid = coding.code.is_valid()
            && coding.shard_size.is_power_of_two()
            && (CHUNK_SIZE_MIN..=self.chunk_size.min(SHARD_SIZE_MAX)).contains(&coding.shard_size)
            && (1..=FILE_LENGTH_MAX).contains(&coding.length);
        is_valid.then_some(coding)
    }

    /// The group of a stripe. `None` unless the map has its table, with the same code.
    pub fn group_of(&self, map: &RoutingInfo, stripe: u32) -> Option<Group> {
        let (code, table) = (
            self.coding()?.code,
            map.tables.get(&(self.table, self.table_version))?,
        );
        let position = self.chain_position(stripe, table.chains.len() / code.width());
        let first = table.chains.get(position * code.width())?;
        map.chains
            .get(first)?
            .group()
            .filter(|group| group.code == code)
    }

    /// The chains of the columns in their order, or the members of the groups. Empty when the map
    /// does not know the table.
    pub fn chains(&self, routing: &RoutingInfo) -> Vec<ChainId> {
        if self.is_coded() {
            return self.groups(routing).flat_map(Group::chains).collect();
        }
        let table = routing.tables.get(&(self.table, self.table_version));
        let chains = table.map_or(&[][..], |table| &table.chains);
        let columns = self.columns(chains.len()).into_iter();
        columns
            .filter_map(|position| chains.get(position).copied())
            .collect()
    }

    /// The groups of its columns. Stripe `s` is in column `s mod stripe_size`.
    pub fn groups(&self, map: &RoutingInfo) -> impl Iterator<Item = Group> {
        (0..self.stripe_size).map_while(|column| self.group_of(map, column))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::InodeId;

    #[test]
    fn only_valid_codes_are_read() {
        assert_eq!("8+3".parse(), Ok(Code { data: 8, parity: 3 }));
        for text in [
            "8", "0+2", "1+1", "40+9", "8+0", "8+3+1", "+", "-2+1", "300+1",
        ] {
            assert!(text.parse::<Code>().is_err(), "{text}");
        }
    }

    /// The vector of docs/internals/format/layout.md.
    #[test]
    fn each_member_has_one_shard_of_a_stripe() {
        let group = Group {
            first: ChainId(10),
            code: Code { data: 4, parity: 2 },
        };
        let stripe = |index| ChunkId {
            inode: InodeId(1000),
            index,
        };
        let firsts = [0, 1, 2, 3, 4, 5].map(|index| group.chain_of(stripe(index), 0).0);
        assert_eq!(firsts, [15, 13, 15, 11, 10, 10]);
        for (index, chain) in (0..20).flat_map(|index| group.chains().map(move |it| (index, it))) {
            assert_eq!(
                group.chain_of(stripe(index), group.shard_on(stripe(index), chain)),
                chain
            );
        }
    }

    /// The table of docs/use/erasure-coding.md: files of evenly spread lengths, in hundredths.
    #[test]
    fn the_space_for_each_byte_is_the_documented_one() {
        let factor = |code: &str, kib: Range<u64>| {
            let lengths =
                (0..3000).map(|it| (kib.start << 10) + it * ((kib.end - kib.start) << 10) / 3000);
            let code: Code = code.parse().unwrap();
            let space: u64 = lengths
                .clone()
                .map(|it| code.coding(it, 1 << 20).space())
                .sum();
            (200 * space / lengths.sum::<u64>()).div_ceil(2)
        };
        let table = [256..1024, 1024..4096, 65_536..1_048_576]
            .map(|kib| ["4+2", "8+3", "8+2"].map(|code| factor(code, kib.clone())));
        assert_eq!(table, [[166, 155, 138], [157, 144, 131], [150, 138, 125]]);
    }
}
