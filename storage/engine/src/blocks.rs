//! The blocks of a chunk's content: their checksums, and which of them lie in the log instead of
//! the slot. Pure.
//!
//! One function, `patched`, derives the blocks of a new version from those of the committed
//! version. It is generic over how the location of a block is expressed, so that an update in
//! memory and its replay after a crash use the same code and cannot differ.

pub(crate) mod checksums;

use types::checksum::Checksum;

/// Where the blocks of a patch lie.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Locations<P> {
    /// Where they were before.
    Kept,
    /// In the slot.
    Slot,
    /// In the log, with one location for each block.
    Log(Vec<P>),
}

/// Consecutive blocks that change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Patch<P> {
    /// The index of the first block.
    pub(crate) first: u32,
    /// The new checksum of each block.
    pub(crate) sums: Vec<Checksum>,
    pub(crate) locations: Locations<P>,
}

/// See the description of this module.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Blocks<P> {
    /// One checksum for each block. The last block may be shorter than the others.
    pub(crate) sums: Box<[Checksum]>,
    /// The blocks that lie in the log, in order. The bytes of the slot at these blocks are never
    /// read.
    pub(crate) overlay: Vec<(u32, P)>,
}

impl<P: Clone> Blocks<P> {
    /// Blocks that all lie in the slot.
    pub(crate) fn in_slot(sums: impl Into<Box<[Checksum]>>) -> Self {
        Self {
            sums: sums.into(),
            overlay: Vec::new(),
        }
    }

    /// Keeps the first `keep` blocks and applies the patches. A patch may add blocks, but must not
    /// leave a gap.
    ///
    /// # Errors
    /// Describes what is wrong when a patch that was read from a disk does not fit.
    pub(crate) fn patched(&self, keep: u32, patches: &[Patch<P>]) -> Result<Self, &'static str> {
        let keep = keep as usize;
        if keep > self.sums.len() {
            return Err("keeps blocks that do not exist");
        }
        let mut sums = self.sums[..keep].to_vec();
        let kept = self
            .overlay
            .partition_point(|(block, _)| (*block as usize) < keep);
        let added = patches.iter().map(|patch| match &patch.locations {
            Locations::Log(locations) => locations.len(),
            Locations::Kept | Locations::Slot => 0,
        });
        let mut overlay = Vec::with_capacity(kept + added.sum::<usize>());
        overlay.extend_from_slice(&self.overlay[..kept]);
        for patch in patches {
            let first = patch.first as usize;
            if first > sums.len() || patch.sums.is_empty() {
                return Err("a patch leaves a gap");
            }
            let end = first + patch.sums.len();
            if end > sums.len() {
                sums.resize(end, Checksum::default());
            }
            sums[first..end].copy_from_slice(&patch.sums);
            let covered = |block: u32| (first..end).contains(&(block as usize));
            match &patch.locations {
                Locations::Kept => {}
                Locations::Slot => overlay.retain(|(block, _)| !covered(*block)),
                Locations::Log(locations) => {
                    if locations.len() != patch.sums.len() {
                        return Err("a patch needs one location for each block");
                    }
                    let from = overlay.partition_point(|(block, _)| (*block as usize) < first);
                    let to = overlay.partition_point(|(block, _)| (*block as usize) < end);
                    overlay.splice(from..to, (patch.first..).zip(locations.iter().cloned()));
                }
            }
        }
        Ok(Self {
            sums: sums.into(),
            overlay,
        })
    }

    /// The same blocks with each location in the log converted.
    pub(crate) fn map<Q, E>(
        &self,
        mut location: impl FnMut(&P) -> Result<Q, E>,
    ) -> Result<Blocks<Q>, E> {
        let overlay = self.overlay.iter();
        Ok(Blocks {
            sums: self.sums.clone(),
            overlay: overlay
                .map(|(block, old)| Ok((*block, location(old)?)))
                .collect::<Result<_, E>>()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sums(values: &[u32]) -> Vec<Checksum> {
        values.iter().copied().map(Checksum).collect()
    }

    fn patch(first: u32, values: &[u32], locations: Locations<char>) -> Patch<char> {
        Patch {
            first,
            sums: sums(values),
            locations,
        }
    }

    #[test]
    fn patches_replace_and_add_blocks() {
        let base = Blocks::<char>::in_slot(sums(&[1, 2, 3, 4]));
        let logged = base
            .patched(4, &[patch(1, &[20, 30], Locations::Log(vec!['a', 'b']))])
            .unwrap();
        assert_eq!(logged.sums[..], sums(&[1, 20, 30, 4]));
        assert_eq!(logged.overlay, [(1, 'a'), (2, 'b')]);
        let again = logged
            .patched(
                4,
                &[
                    patch(2, &[31], Locations::Log(vec!['c'])),
                    patch(4, &[50, 60], Locations::Slot),
                ],
            )
            .unwrap();
        assert_eq!(again.sums[..], sums(&[1, 20, 31, 4, 50, 60]));
        assert_eq!(again.overlay, [(1, 'a'), (2, 'c')]);
        let cut = again
            .patched(2, &[patch(1, &[21], Locations::Kept)])
            .unwrap();
        assert_eq!(cut.sums[..], sums(&[1, 21]));
        assert_eq!(cut.overlay, [(1, 'a')]);
        let in_slot = again
            .patched(6, &[patch(0, &[7, 8], Locations::Slot)])
            .unwrap();
        assert_eq!(in_slot.overlay, [(2, 'c')]);
    }

    #[test]
    fn invalid_patches_are_refused() {
        let base = Blocks::<char>::in_slot(sums(&[1, 2]));
        assert!(base.patched(3, &[]).is_err());
        assert!(base.patched(2, &[patch(3, &[1], Locations::Slot)]).is_err());
        assert!(base.patched(2, &[patch(0, &[], Locations::Slot)]).is_err());
        let short = patch(0, &[1, 2], Locations::Log(vec!['a']));
        assert!(base.patched(2, &[short]).is_err());
    }
}
