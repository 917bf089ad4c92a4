//! Reads the payload of a Push frame into the destinations of its call.

use std::io::IoSliceMut;

use bytes::Bytes;
use common::buf::Destination;
use smallvec::SmallVec;

use super::{
    CloseReason,
    calls::{CallTable, Part},
    reader::FrameReader,
};
use crate::frame::{BulkTable, Header};

impl Part {
    fn new(index: u64, start: u64, length: u64) -> Self {
        let size = |number: u64| usize::try_from(number).unwrap_or(usize::MAX);
        Self {
            index: size(index),
            range: size(start)..size(start.saturating_add(length)),
            into: None,
        }
    }

    fn is_for_buffer(&self) -> bool {
        matches!(self.into, Some(Destination::Buffer(_)))
    }

    fn slice(&mut self) -> Option<IoSliceMut<'_>> {
        match self.into.as_mut()? {
            Destination::Buffer(buf) => Some(IoSliceMut::new(&mut buf[self.range.clone()])),
            Destination::Program(_) => None,
        }
    }
}

/// Reads what follows the header and the table of a Push.
pub(super) async fn read(
    calls: &CallTable,
    reader: &mut FrameReader,
    header: &Header,
    table: Bytes,
) -> Result<(), CloseReason> {
    let mut parts = SmallVec::<_, 1>::new();
    if table.is_empty() {
        let (index, start) = (header.bulk_index.into(), header.bulk_offset.into());
        parts.push(Part::new(index, start, header.payload_length));
    } else {
        let sources = BulkTable::split(header, table)?.1.sources;
        parts.extend(
            sources
                .iter()
                .map(|it| Part::new(it.key(), 0, it.length().into())),
        );
    }
    calls.lend(header.request_id, &mut parts)?;
    reader.note_push(header.payload_length);
    for run in parts.chunk_by_mut(|one, next| one.is_for_buffer() && next.is_for_buffer()) {
        match &run[0].into {
            Some(Destination::Buffer(_)) => {
                let mut slices = SmallVec::<_, 1>::with_capacity(run.len());
                slices.extend(run.iter_mut().filter_map(Part::slice));
                reader.fill_all(&mut slices).await?;
            }
            Some(Destination::Program(into)) => reader.land(into, run[0].range.clone()).await?,
            None => reader.skip(run[0].range.len() as u64).await?,
        }
    }
    calls.give_back(header.request_id, &mut parts);
    Ok(())
}
