//! Which layers of a file are rewritten as one (protocol RW2). All functions are pure.

use std::{collections::BTreeMap, ops::Range};

use types::{
    code::Code,
    id::ChainTableId,
    layer::{Layer, Stack},
};

/// What is known of a frozen layer.
#[derive(Clone, Debug)]
pub struct Measured {
    /// The layer.
    pub layer: Layer,
    /// The lengths of its chunks, by their indices.
    pub chunks: BTreeMap<u32, u32>,
    /// Another record has it too, so a merge does not free it.
    pub is_shared: bool,
    /// The space for 100 of its bytes.
    pub percent: u64,
}

impl Measured {
    /// In hundredths of bytes.
    pub fn space(&self) -> u64 {
        self.chunks.values().copied().map(u64::from).sum::<u64>() * self.percent
    }
}

/// The chunks that neighbouring layers show together, each with the position of its layer and its
/// length.
pub fn sources(layers: &[Measured]) -> BTreeMap<u32, (usize, u32)> {
    let mut shown = BTreeMap::new();
    for (position, it) in layers.iter().enumerate() {
        for (index, length) in it
            .chunks
            .iter()
            .filter(|(index, _)| it.layer.bytes_of(**index) > 0)
        {
            shown
                .entry(*index)
                .or_insert((position, it.layer.bytes_of(*index).min(*length)));
        }
    }
    shown
}

/// The bytes that neighbouring layers show together.
pub fn shown_bytes(layers: &[Measured]) -> u64 {
    sources(layers)
        .values()
        .map(|(_, length)| u64::from(*length))
        .sum()
}

/// Whether the first of these layers hides all others, so that they can go without a copy.
pub fn is_hidden_by_first(layers: &[Measured]) -> bool {
    layers.len() > 1 && sources(layers).values().all(|(position, _)| *position == 0)
}

/// The neighbouring layers that are to become one. With more than `most` layers, these are the
/// smallest ones. Otherwise a rewrite has to free a tenth more than it writes, so a small change
/// never rewrites a large file.
///
/// The new layer has replicas, and takes `percent` of space for 100 bytes.
pub fn choose(layers: &[Measured], most: usize, percent: u64) -> Option<Range<usize>> {
    let sizes = Vec::from_iter(layers.iter().map(Measured::space));
    if layers.len() > most {
        // More than necessary, so that the next snapshots need no merge.
        let count = layers.len() - most + most / 4 + 1;
        // Writers may wait for this, so it must not need a group (protocol EC7).
        let replicated = layers
            .iter()
            .filter(|it| !it.layer.layout.is_coded())
            .count();
        let start = (0..=replicated.checked_sub(count)?)
            .min_by_key(|start| sizes[*start..start + count].iter().sum::<u64>())?;
        return Some(start..start + count);
    }
    let all =
        (0..layers.len()).flat_map(|start| (start + 1..=layers.len()).map(move |end| start..end));
    let gains = all.filter_map(|range| {
        let run = &layers[range.clone()];
        let (kept, written) = if is_hidden_by_first(run) {
            (1, 0)
        } else {
            (0, shown_bytes(run) * percent)
        };
        let freed = run
            .iter()
            .zip(&sizes[range.clone()])
            .skip(kept)
            .filter(|(it, _)| !it.is_shared);
        let freed: u64 = freed.map(|(_, bytes)| bytes).sum();
        // A hidden layer goes also if it is shared, or its holders would wait for each other.
        (kept == 1 || freed > written + written / 10).then(|| (freed - written, range))
    });
    gains
        .max_by_key(|(gain, range)| (*gain, range.len()))
        .map(|(_, range)| range)
}

/// Another record with some of the layers of a file.
#[derive(Clone, Debug)]
pub struct Sharer {
    /// Its layers.
    pub stack: Stack,
    /// It is in a snapshot or in the trash, or is to be on the same table.
    pub is_willing: bool,
}

impl Sharer {
    /// Whether a coded layer can stand for these layers here too.
    pub fn takes(&self, run: &[Layer]) -> bool {
        let is_lowest = self.stack.frozen.last().map(|it| it.id) == run.last().map(|it| it.id);
        self.is_willing
            && is_lowest
            && run
                .first()
                .is_some_and(|first| swapped(&self.stack, run, first.clone()).is_some())
    }
}

/// The lowest layers that are to become one coded layer on this table (protocol EC4, EC11).
/// Together they have no holes and at least `bytes_min`. The lowest one alone is converted if it is
/// on another table and will be freed. Otherwise `choose` applies.
pub fn choose_coded(
    layers: &[Measured],
    sharers: &[Sharer],
    table: ChainTableId,
    code: Code,
    bytes_min: u64,
) -> Option<Range<usize>> {
    let all = Vec::from_iter(layers.iter().map(|it| it.layer.clone()));
    let gains = (0..layers.len()).filter_map(|start| {
        let (run, limit) = (&layers[start..], all[start].limit);
        let is_freed = |it: &&Measured| {
            sharers
                .iter()
                .all(|other| !other.stack.has(it.layer.id) || other.takes(&all[start..]))
        };
        let freed: u64 = run.iter().filter(is_freed).map(Measured::space).sum();
        let (written, moves) = (
            limit * code.percent(),
            run.len() == 1 && all[start].layout.table != table,
        );
        let is_worth = freed > written + written / 10 || moves && freed > 0;
        (is_worth && limit >= bytes_min && shown_bytes(run) == limit)
            .then(|| (i128::from(freed) - i128::from(written), start))
    });
    gains.max().map(|(_, start)| start..layers.len())
}

/// The first neighbouring layers that are not on this table, which has replicas.
pub fn choose_moved(layers: &[Measured], table: ChainTableId) -> Option<Range<usize>> {
    let is_elsewhere = |it: &Measured| it.layer.layout.table != table;
    let start = layers.iter().position(is_elsewhere)?;
    Some(
        start
            ..start
                + layers[start..]
                    .iter()
                    .take_while(|it| is_elsewhere(it))
                    .count(),
    )
}

/// The stack in which `new` stands for the layers `old`. `None` unless it still has them, with
/// limits that are equal or were cut since.
pub fn swapped(stack: &Stack, old: &[Layer], new: Layer) -> Option<Stack> {
    let start = stack
        .frozen
        .iter()
        .position(|it| Some(it.id) == old.first().map(|it| it.id))?;
    // The seal is what tells its last readers that it is frozen.
    let now = stack
        .frozen
        .get(start..start + old.len())
        .filter(|_| start > 0 || !stack.lacks_seal)?;
    let limit = now[0].limit;
    if !now
        .iter()
        .zip(old)
        .all(|(now, old)| now.id == old.id && now.limit == old.limit.min(limit))
    {
        return None;
    }
    let mut stack = stack.clone();
    stack.frozen.splice(
        start..start + old.len(),
        [Layer {
            limit,
            is_cut: new.is_cut || limit < new.limit,
            ..new
        }],
    );
    Some(stack)
}

/// A file with more frozen layers is queued for a merge (protocol RW1).
pub const LAYERS_WANTED: usize = 8;

#[cfg(test)]
mod tests {
    use types::{
        id::{ChainTableId, InodeId},
        layout::Layout,
        rare::Rare,
        version::ChainTableVersion,
    };

    use super::*;

    const SIZE: u32 = 1 << 20;

    fn layer(id: u64, chunks: Range<u32>, limit: u32, is_shared: bool) -> Measured {
        let layout = Layout {
            table: ChainTableId(1),
            table_version: ChainTableVersion(1),
            chunk_size: SIZE,
            stripe_size: 1,
            base: 0,
            seed: 0,
            rare: Rare::NONE,
        };
        let layer = Layer {
            id: InodeId(id),
            limit: u64::from(limit * SIZE),
            is_cut: false,
            layout,
        };
        Measured {
            layer,
            chunks: chunks.map(|index| (index, SIZE)).collect(),
            is_shared,
            percent: 300,
        }
    }

    #[test]
    fn a_rewrite_has_to_free_more_than_it_writes() {
        let below = |is_shared| layer(1, 0..100, 100, is_shared);
        assert_eq!(
            choose(&[layer(2, 0..1, 100, false), below(false)], 8, 300),
            None
        );
        assert_eq!(
            choose(&[layer(2, 0..20, 100, false), below(false)], 8, 300),
            Some(0..2)
        );
        assert_eq!(
            choose(&[layer(2, 0..20, 100, false), below(true)], 8, 300),
            None
        );
        assert_eq!(choose(&[layer(1, 0..100, 50, false)], 8, 300), Some(0..1));
        assert_eq!(choose(&[below(false)], 8, 300), None);
        let hiding = [layer(2, 0..100, 100, true), below(false)];
        assert!(choose(&hiding, 8, 300) == Some(0..2) && is_hidden_by_first(&hiding));
    }

    #[test]
    fn with_too_many_layers_the_smallest_neighbours_are_merged() {
        let sizes = [50, 1, 1, 2, 1, 30, 1, 1, 100];
        let layers = Vec::from_iter(
            (1..)
                .zip(sizes)
                .map(|(id, size)| layer(id, 0..size, 100, true)),
        );
        assert_eq!(choose(&layers, 8, 300), Some(1..5));
    }

    #[test]
    fn a_swap_follows_a_cut_and_fails_for_other_layers() {
        let old = [
            layer(2, 0..1, 9, false).layer,
            layer(1, 0..1, 4, false).layer,
        ];
        let mut stack = Stack {
            frozen: old.to_vec(),
            ..Stack::default()
        };
        stack.cut(u64::from(SIZE));
        let new = || layer(3, 0..1, 9, false).layer;
        let after = swapped(&stack, &old, new()).unwrap().frozen;
        assert_eq!(
            after,
            [Layer {
                is_cut: true,
                ..layer(3, 0..1, 1, false).layer
            }]
        );
        stack.frozen.pop();
        assert_eq!(swapped(&stack, &old, new()), None);
    }
}
