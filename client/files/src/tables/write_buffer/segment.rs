//! How bytes enter and leave one segment of a buffer.

use std::sync::Arc;

use common::buf::SharedBuf;
use handover::HandoverRecord;

use super::{Memory, Position, Run, Segment, Source, index};

impl Segment {
    /// Takes bytes that end at `border` at the latest. Returns how much more memory is used.
    pub(super) fn put(
        &mut self,
        memory: Memory<'_>,
        offset: u64,
        source: Source<'_>,
        border: u64,
    ) -> usize {
        let position = |offset| Position {
            offset,
            appends: false,
        };
        let bytes = source.bytes();
        let end = offset + bytes.len() as u64;
        let overlapped = self.waiting.range(..end).next_back();
        if overlapped.is_none_or(|(at, run)| at + (run.length as u64) < offset) {
            let run = Run::new(memory, position(offset), source);
            let used = run.memory();
            self.waiting.insert(offset, run);
            return used;
        }
        let (mut at, mut used) = (offset, 0);
        while at < end {
            let rest = &bytes[index(at - offset)..];
            let next = self.waiting.range(at + 1..end).next();
            let gap_end = next.map_or(end, |(next, _)| *next);
            let before = self.waiting.range_mut(..=at).next_back();
            let before = before.filter(|(start, run)| **start + run.length as u64 >= at);
            let Some((start, run)) = before else {
                let part = Source::Borrowed(&rest[..index(gap_end - at)]);
                let run = Run::new(memory, position(at), part);
                used += run.memory();
                self.waiting.insert(at, run);
                at = gap_end;
                continue;
            };
            run.note_seen(memory.seen_ns);
            // Overwrites what the run has, and then extends it up to the next one.
            let inside = index(at - *start);
            let known = (run.length - inside).min(rest.len());
            run.buf[inside..inside + known].copy_from_slice(&rest[..known]);
            at += known as u64;
            if at < gap_end {
                let more = &rest[known..known + index(gap_end - at)];
                let before = run.memory();
                run.extend(memory, position(*start), more, index(border - *start));
                used += run.memory() - before;
                at = gap_end;
            }
        }
        used
    }

    /// Takes all waiting bytes with their records, and returns how much memory they use. Adjacent
    /// runs are joined, so that they are sent as one update.
    pub(super) fn take(
        &mut self,
        memory: Memory<'_>,
        appends: bool,
        segment_bytes: u64,
    ) -> (Vec<(u64, SharedBuf)>, Vec<Arc<HandoverRecord>>, usize) {
        let mut joined: Vec<(u64, Run)> = Vec::new();
        for (at, run) in std::mem::take(&mut self.waiting) {
            match joined.last_mut() {
                Some((start, last)) if *start + last.length as u64 == at => {
                    let position = Position {
                        offset: *start,
                        appends,
                    };
                    let bytes = &run.buf[..run.length];
                    last.note_seen(run.seen_ns);
                    last.extend(memory, position, bytes, index(segment_bytes));
                }
                _ => joined.push((at, run)),
            }
        }
        let used = joined.iter().map(|(_, run)| run.memory()).sum();
        let (mut runs, mut records) = (Vec::new(), Vec::new());
        for (at, run) in joined {
            let (bytes, record) = run.freeze();
            runs.push((at, bytes));
            records.push(record);
        }
        (runs, records, used)
    }

    pub(super) fn waiting_bytes(&self) -> usize {
        self.waiting.values().map(|run| run.length).sum()
    }

    pub(super) fn waiting_memory(&self) -> usize {
        self.waiting.values().map(Run::memory).sum()
    }

    pub(super) fn end(&self) -> u64 {
        let waiting = self.waiting.last_key_value();
        let waiting = waiting.map_or(0, |(at, run)| at + run.length as u64);
        let sending = self.sending.iter().flat_map(|sending| &sending.runs);
        let sending = sending.map(|(at, bytes)| at + bytes.len() as u64);
        sending.max().unwrap_or(0).max(waiting)
    }
}
