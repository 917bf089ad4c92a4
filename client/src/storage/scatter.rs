//! Writes runs of bytes that lie close together with one update (protocol W16). The updates of a
//! chunk run one after the other, so each further one would cost a durable write.

use std::ops::Range;

use common::buf::{Payload, SharedBuf};
use types::{
    checksum::Checksum,
    chunk::{Update, scatter},
    id::InodeId,
    layout::Layout,
    release,
    status::Status,
};

use crate::{
    storage::{StorageClient, WriteRange, write::Writes, write_request::Job},
    stripe,
};

/// Runs share an update up to this distance. The replicas write the bytes between them again.
const GAP_MAX: u64 = 16 << 10;

/// Bytes, with their offset in a file.
type Run = (u64, SharedBuf);

impl StorageClient {
    /// Writes runs of one file that do not overlap, each as `write` does. Only those in the order
    /// of their offsets share updates. Returns the result of each.
    pub async fn write_runs(
        &self,
        inode: InodeId,
        layout: &Layout,
        runs: &[Run],
    ) -> Vec<Result<(), Status>> {
        if let [(offset, data)] = runs {
            return vec![self.write(inode, layout, *offset, data.clone()).await];
        }
        let ranges = runs
            .iter()
            .map(|it| it.0..it.0.saturating_add(it.1.len() as u64));
        let mut groups = groups_of(ranges, layout.chunk_size);
        if groups.len() < runs.len() && !self.shared.routing.has_level(release::SCATTERS).await {
            groups = (0..runs.len()).map(|index| index..index + 1).collect();
        }
        let mut writes = Writes::new(&self.shared, self.deadline());
        for group in &groups {
            match &runs[group.clone()] {
                [(offset, data)] => writes.add_range(WriteRange {
                    inode,
                    layout,
                    offset: *offset,
                    data: data.clone(),
                }),
                several => {
                    let length = several.iter().map(|it| it.1.len()).sum();
                    writes.add(
                        length,
                        self.scatter(inode, layout, several).map(|it| vec![it]),
                    );
                }
            }
        }
        let mut results = vec![Ok(()); runs.len()];
        while let Some(written) = writes.next().await {
            results[groups[written.index].clone()].fill(written.result);
        }
        results
    }

    /// The update for a group of runs.
    fn scatter<'a>(
        &self,
        inode: InodeId,
        layout: &'a Layout,
        runs: &[Run],
    ) -> Result<Job<'a>, Status> {
        let (start, (last, bytes)) = (runs[0].0, &runs[runs.len() - 1]);
        let span = usize::try_from(last - start).unwrap_or(usize::MAX) + bytes.len();
        let range = stripe::one_chunk(inode, layout, start, span).map_err(Status::refused)?;
        let length = scatter::payload_length(runs.iter().map(|it| it.1.len()));
        let mut payload = self.shared.endpoint.buffers().allocate(length);
        let ranges = runs.iter().map(|it| (it.0 - start, &it.1[..]));
        scatter::encode(ranges, &mut payload);
        let (offset, length, checksum) = (range.offset, range.length, Checksum::of(&payload));
        Ok(Job {
            update: Update::Scatter { offset, length },
            ..Job::write_with(layout, range, checksum, Payload::Buffer(payload.freeze()))
        })
    }
}

/// Which ranges share an update, by their positions.
fn groups_of(ranges: impl Iterator<Item = Range<u64>>, chunk_size: u32) -> Vec<Range<usize>> {
    let chunk_of = |byte: u64| byte.checked_div(chunk_size.into());
    let (mut groups, mut span) = (Vec::<Range<usize>>::new(), 0..0);
    for (index, range) in ranges.enumerate() {
        let joins = !span.is_empty()
            && !range.is_empty()
            && range
                .start
                .checked_sub(span.end)
                .is_some_and(|gap| gap <= GAP_MAX)
            && range.end - span.start <= scatter::SPAN_MAX.into()
            && chunk_of(span.start) == chunk_of(range.end - 1);
        match groups.last_mut().filter(|_| joins) {
            Some(group) => (group.end, span.end) = (index + 1, range.end),
            None => {
                groups.push(index..index + 1);
                span = range;
            }
        }
    }
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_near_ranges_of_one_chunk_and_one_span_share_an_update() {
        const MIB: u64 = 1 << 20;
        let lengths = |ranges: &[Range<u64>]| {
            let groups = groups_of(ranges.iter().cloned(), 4 << 20);
            Vec::from_iter(groups.iter().map(Range::len))
        };
        assert_eq!(lengths(&[0..1, 1..2, GAP_MAX + 2..GAP_MAX + 3]), [3]);
        assert_eq!(lengths(&[0..1, GAP_MAX + 2..GAP_MAX + 3]), [1, 1]);
        assert_eq!(lengths(&[0..1, 2..MIB, MIB..MIB + 1]), [2, 1]);
        assert_eq!(
            lengths(&[4 * MIB - 2..4 * MIB, 4 * MIB..4 * MIB + 1]),
            [1, 1]
        );
        assert_eq!(lengths(&[10..20, 0..5, 6..6, 7..8, 9..10]), [1, 1, 1, 2]);
    }
}
