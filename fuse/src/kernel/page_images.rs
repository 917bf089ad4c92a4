//! What the kernel has read into the pages that programs can change through mappings (mmap(2)).
//!
//! The kernel writes back whole pages, although the program may have changed a few bytes. The rest
//! of a page is as old as the read that filled it, and other clients may have written it since. So
//! the mount remembers what it has answered to such reads, compares it with what the kernel writes
//! back, and sends only the difference. Behind the end of the file, a page has zeros, so what
//! others append there is never overwritten.
//!
//! A program usually changes whole numbers, and some of their bytes stay equal. So a few equal
//! bytes between changed ones count as changed too. **Two clients that change neighbouring bytes of
//! one word through mappings can overwrite each other's.**
//!
//! **Pages that a program has written completely with write(2) are not remembered.** If they are
//! also changed through a mapping before the file is opened or locked again, they are sent as a
//! whole.
//!
//! The memory is limited. If it is used up, the kernel has to drop the oldest pages first.

use std::{
    borrow::Cow,
    collections::{BTreeMap, HashMap, VecDeque},
    ops::Range,
};

use common::{
    config::memory::scaled,
    sync::{Idle, Skippable},
};
use types::id::InodeId;

/// The unit in which content is remembered. Pages of the kernel are this long, or a multiple of it.
const PAGE: usize = 4096;
/// The memory for remembered pages.
const BYTES_MAX: usize = 256 << 20;
/// If the kernel does not drop pages, more of them are read than remembered, and those are sent as
/// a whole.
const OVERFULL: usize = BYTES_MAX + BYTES_MAX / 2;
/// What each page needs besides its content. Pages of zeros need nothing else.
const PAGE_OVERHEAD: usize = 64;
/// Reads whose pages were all read again are removed when there are this many, and twice as many as
/// pages.
const READS_MIN: usize = 1024;
/// The length of a number. Fewer equal bytes than this between two changed ones count as changed.
const WORD: usize = 8;

/// What the kernel has read into mapped pages, so that a write-back stores only the changed bytes.
#[derive(Debug, Default)]
pub(crate) struct PageImages(Skippable<Images>);

#[derive(Debug, Default)]
struct Images {
    /// The sum of `FileImages::handles`.
    handles: usize,
    files: HashMap<InodeId, FileImages>,
    /// The reads that filled the remembered pages, oldest first, each with its number.
    reads: VecDeque<(u64, PageRange)>,
    last_read: u64,
    /// The number of remembered pages, and their memory.
    pages: usize,
    bytes: usize,
    /// Whether pages are being dropped.
    is_dropping: bool,
}

/// The remembered pages of a file. While this exists, every page that the kernel reads is
/// remembered.
#[derive(Debug, Default)]
struct FileImages {
    /// Handles through which programs can map the file for writing.
    handles: usize,
    /// Whether the kernel has dropped the pages that it had before.
    is_complete: bool,
    pages: BTreeMap<u64, Image>,
}

#[derive(Debug)]
struct Image {
    /// The number of the read that has filled it.
    read: u64,
    /// `None` for zeros.
    content: Option<Box<[u8]>>,
}

/// Pages of a file that the kernel has to drop.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PageRange {
    pub(crate) inode: InodeId,
    /// The position of the first byte, and of the one behind the last.
    pub(crate) bytes: Range<u64>,
}

impl Image {
    fn bytes(&self) -> usize {
        PAGE_OVERHEAD + self.content.as_ref().map_or(0, |content| content.len())
    }
}

impl PageRange {
    fn pages(&self) -> Range<u64> {
        self.bytes.start / PAGE as u64..self.bytes.end.div_ceil(PAGE as u64)
    }
}

impl Idle for Images {
    fn is_idle(&self) -> bool {
        self.files.is_empty()
    }
}

impl Images {
    /// Remembers a page, or forgets it.
    fn set(&mut self, inode: InodeId, page: u64, image: Option<Image>) {
        let Some(file) = self.files.get_mut(&inode) else {
            return;
        };
        let before = match image {
            Some(image) => {
                self.pages += 1;
                self.bytes += image.bytes();
                file.pages.insert(page, image)
            }
            None => file.pages.remove(&page),
        };
        if let Some(before) = before {
            self.pages -= 1;
            self.bytes -= before.bytes();
        }
    }

    fn forget(&mut self, inode: InodeId) {
        if let Some(file) = self.files.remove(&inode) {
            self.pages -= file.pages.len();
            let bytes: usize = file.pages.values().map(Image::bytes).sum();
            self.bytes -= bytes;
        }
    }

    /// The remembered pages that a read has filled and that were not read again.
    fn pages_of(&self, number: u64, range: &PageRange) -> Vec<u64> {
        let file = self.files.get(&range.inode);
        let pages = file.map(|file| file.pages.range(range.pages()));
        let pages = pages.into_iter().flatten();
        let pages = pages.filter(|(_, image)| image.read == number);
        pages.map(|(page, _)| *page).collect()
    }

    /// Removes reads that have no pages any more, if there are many.
    fn clean(&mut self) {
        if self.reads.len() > READS_MIN.max(2 * self.pages) {
            let mut reads = std::mem::take(&mut self.reads);
            reads.retain(|(number, range)| !self.pages_of(*number, range).is_empty());
            self.reads = reads;
        }
    }
}

impl PageImages {
    /// Notes that a program can map a file for writing. Returns whether all pages that the kernel
    /// may have of it are remembered. Otherwise the kernel has to drop them before open(2) returns.
    pub(crate) fn opened(&self, inode: InodeId) -> bool {
        let mut images = self.0.lock();
        images.handles += 1;
        let file = images.files.entry(inode).or_default();
        file.handles += 1;
        file.is_complete
    }

    /// Notes that the kernel has dropped all pages that it had before such an open.
    pub(crate) fn dropped_all(&self, inode: InodeId) {
        if let Some(file) = self.0.lock().files.get_mut(&inode) {
            file.is_complete = true;
        }
    }

    /// Notes that such a handle was closed. The pages stay remembered until the kernel reads
    /// others.
    pub(crate) fn closed(&self, inode: InodeId) {
        let mut images = self.0.lock();
        images.handles = images.handles.saturating_sub(1);
        if let Some(file) = images.files.get_mut(&inode) {
            file.handles = file.handles.saturating_sub(1);
        }
    }

    /// Whether programs may have mapped any file for writing.
    pub(crate) fn can_any_be_mapped(&self) -> bool {
        self.0.lock().handles > 0
    }

    /// Whether programs may have mapped a file for writing.
    pub(crate) fn can_be_mapped(&self, inode: InodeId) -> bool {
        let images = self.0.lock();
        let file = images.files.get(&inode);
        file.is_some_and(|file| file.handles > 0)
    }

    /// Notes that the kernel has forgotten an inode.
    pub(crate) fn forget(&self, inode: InodeId) {
        self.0.lock().forget(inode);
    }

    /// Notes that the kernel fills pages with `content`, and with zeros up to `length` bytes.
    /// Returns true if there are too many remembered pages: then the caller calls `oldest` and
    /// `dropped` until there are not.
    pub(crate) fn read(
        &self,
        inode: InodeId,
        offset: u64,
        length: usize,
        content: &[&[u8]],
    ) -> bool {
        let Some(mut images) = self.0.lock_unless_idle() else {
            return false;
        };
        let Some(file) = images.files.get(&inode) else {
            return false;
        };
        if file.handles == 0 {
            // From now on the kernel has pages that are not remembered.
            images.forget(inode);
            return false;
        }
        let content = match content {
            [whole] | [whole, []] => Cow::Borrowed(*whole),
            parts => Cow::Owned(parts.concat()),
        };
        images.last_read += 1;
        let number = images.last_read;
        for (page, start) in (offset / PAGE as u64..).zip((0..length).step_by(PAGE)) {
            let end = (start + PAGE).min(content.len());
            let part = content.get(start..end).unwrap_or_default();
            let is_zero = part.iter().all(|byte| *byte == 0);
            if images.bytes >= scaled(OVERFULL) {
                images.set(inode, page, None);
                continue;
            }
            let content = (!is_zero).then(|| {
                let mut page = vec![0; PAGE];
                page[..part.len()].copy_from_slice(part);
                page.into_boxed_slice()
            });
            let read = number;
            images.set(inode, page, Some(Image { read, content }));
        }
        let bytes = offset..offset + length as u64;
        images.reads.push_back((number, PageRange { inode, bytes }));
        images.clean();
        images.bytes > scaled(BYTES_MAX) && !std::mem::replace(&mut images.is_dropping, true)
    }

    /// The pages that the kernel has to drop next. `None` if there are few enough.
    pub(crate) fn oldest(&self) -> Option<(u64, PageRange)> {
        let images = &mut *self.0.lock();
        while images.bytes > scaled(BYTES_MAX)
            && let Some((number, range)) = images.reads.pop_front()
        {
            let Some(file) = images.files.get(&range.inode) else {
                continue;
            };
            if file.handles == 0 {
                // Nothing can change these pages, and they are dropped at the next open.
                images.forget(range.inode);
                continue;
            }
            if !images.pages_of(number, &range).is_empty() {
                return Some((number, range));
            }
        }
        images.is_dropping = false;
        None
    }

    /// The kernel has dropped these pages. It may have read some of them again.
    pub(crate) fn dropped(&self, number: u64, range: &PageRange) {
        let images = &mut *self.0.lock();
        for page in images.pages_of(number, range) {
            images.set(range.inode, page, None);
        }
    }

    /// Notes that the chains will have `data` where cached pages have it too: a program writes it
    /// with write(2), or the kernel has written it back.
    pub(crate) fn written(&self, inode: InodeId, offset: u64, data: &[u8]) {
        let end = offset + data.len() as u64;
        self.change(inode, offset..end, |place, range| {
            let source = &data[index(range.start - offset)..index(range.end - offset)];
            place.copy_from_slice(source);
        });
    }

    /// Notes that it is unknown what the chains have in a range.
    pub(crate) fn lost(&self, inode: InodeId, bytes: Range<u64>) {
        let images = &mut *self.0.lock();
        for page in (PageRange { inode, bytes }).pages() {
            images.set(inode, page, None);
        }
    }

    /// Notes that a range becomes zeros, in the pages of the kernel too: the file is cut there, or
    /// a hole is made.
    pub(crate) fn zeroed(&self, inode: InodeId, range: Range<u64>) {
        self.change(inode, range, |place, _| place.fill(0));
    }

    /// Calls `change` for the part of a range in each remembered page, with its place in the file.
    fn change(&self, inode: InodeId, range: Range<u64>, change: impl Fn(&mut [u8], Range<u64>)) {
        let images = &mut *self.0.lock();
        let Some(file) = images.files.get_mut(&inode) else {
            return;
        };
        let mut more = 0;
        let pages = range.start / PAGE as u64..range.end.div_ceil(PAGE as u64);
        for (page, image) in file.pages.range_mut(pages) {
            let start = page * PAGE as u64;
            let part = range.start.max(start)..range.end.min(start + PAGE as u64);
            let content = image.content.get_or_insert_with(|| {
                more += PAGE;
                vec![0; PAGE].into_boxed_slice()
            });
            let place = &mut content[index(part.start - start)..index(part.end - start)];
            change(place, part);
        }
        images.bytes += more;
    }

    /// The parts of `data` that a program has changed through a mapping, in order. The kernel
    /// writes `data` back from pages that start at `offset`, and keeps the pages. The caller calls
    /// `written` for each part that it could write.
    pub(crate) fn changes(&self, inode: InodeId, offset: u64, data: &[u8]) -> Vec<Range<usize>> {
        let images = self.0.lock();
        let (mut parts, file) = (Vec::new(), images.files.get(&inode));
        for start in (0..data.len()).step_by(PAGE) {
            let new = &data[start..(start + PAGE).min(data.len())];
            let page = (offset + start as u64) / PAGE as u64;
            let image = file.and_then(|file| file.pages.get(&page));
            let Some(image) = image.filter(|_| offset.is_multiple_of(PAGE as u64)) else {
                add(&mut parts, start..start + new.len());
                continue;
            };
            let content = image.content.as_deref().unwrap_or(&[0; PAGE]);
            if new == &content[..new.len()] {
                continue;
            }
            let words = new.chunks(WORD).zip(content.chunks(WORD)).enumerate();
            for (number, (new, old)) in words {
                let differs = |(new, old): (&u8, &u8)| new != old;
                let first = new.iter().zip(old).position(differs);
                let last = new.iter().zip(old).rposition(differs);
                if let (Some(first), Some(last)) = (first, last) {
                    let at = start + number * WORD;
                    add(&mut parts, at + first..at + last + 1);
                }
            }
        }
        parts
    }
}

/// Adds a part, and joins it with the last one if there is less than a word between them.
fn add(parts: &mut Vec<Range<usize>>, part: Range<usize>) {
    match parts.last_mut() {
        Some(last) if part.start - last.end < WORD => last.end = part.end,
        _ => parts.push(part),
    }
}

/// A distance within a buffer.
fn index(distance: u64) -> usize {
    usize::try_from(distance).expect("a buffer fits into memory")
}

#[cfg(test)]
#[expect(
    clippy::single_range_in_vec_init,
    reason = "the results are lists of ranges, some with only one"
)]
mod tests {
    use super::*;

    const FILE: InodeId = InodeId(5);

    fn mapped() -> PageImages {
        let images = PageImages::default();
        assert!(!images.opened(FILE));
        images
    }

    #[test]
    fn only_changed_bytes_are_sent_and_only_once() {
        let images = mapped();
        let old = vec![1; 2 * PAGE];
        images.read(FILE, 0, 2 * PAGE, &[&old[..100], &old[100..]]);
        let mut new = old.clone();
        (new[3], new[100], new[107], new[PAGE - 1], new[PAGE]) = (2, 2, 2, 2, 2);
        let parts = [3..4, 100..108, PAGE - 1..PAGE + 1];
        // The first attempt to write them fails.
        for _ in 0..2 {
            assert_eq!(images.changes(FILE, 0, &new), parts);
        }
        for part in parts {
            images.written(FILE, part.start as u64, &new[part]);
        }
        assert_eq!(images.changes(FILE, 0, &new), []);
        // The rows of another host, of which this page knows nothing, are not in the difference.
        new[200] = 3;
        assert_eq!(images.changes(FILE, 0, &new), [200..201]);
    }

    #[test]
    fn zeros_behind_the_end_of_the_file_are_not_sent() {
        let images = mapped();
        images.read(FILE, 0, PAGE, &[b"short"]);
        // The file has grown since, so the kernel writes back more.
        let mut new = vec![0; 300];
        new[..5].copy_from_slice(b"Short");
        assert_eq!(images.changes(FILE, 0, &new), [0..1]);
        images.read(FILE, PAGE as u64, PAGE, &[b""]);
        assert_eq!(images.changes(FILE, PAGE as u64, &new[8..]), []);
    }

    #[test]
    fn what_was_written_with_write_is_not_sent_again() {
        let images = mapped();
        images.read(FILE, 0, 2 * PAGE, &[&[1; 2 * PAGE]]);
        images.written(FILE, PAGE as u64 - 2, &[7; 4]);
        let mut new = vec![1; 2 * PAGE];
        new[PAGE - 2..PAGE + 2].fill(7);
        assert_eq!(images.changes(FILE, 0, &new), []);
        // This page was never read, so it is unknown what has changed.
        assert_eq!(images.changes(FILE, 2 * PAGE as u64, &new[..10]), [0..10]);
    }

    #[test]
    fn bytes_that_became_zeros_and_have_their_old_value_again_are_sent() {
        let images = mapped();
        images.read(FILE, 0, PAGE, &[&[1; PAGE]]);
        images.zeroed(FILE, 10..20);
        images.zeroed(FILE, 4000..u64::MAX);
        assert_eq!(images.changes(FILE, 0, &[1; PAGE]), [10..20, 4000..PAGE]);
    }

    #[test]
    fn pages_are_kept_at_an_open_only_if_all_are_remembered() {
        let images = mapped();
        // The kernel may not have dropped the old pages yet.
        assert!(!images.opened(FILE));
        images.closed(FILE);
        images.dropped_all(FILE);
        images.read(FILE, 0, PAGE, &[&[1; PAGE]]);
        assert!(images.opened(FILE) && images.can_be_mapped(FILE));
        images.closed(FILE);
        images.closed(FILE);
        assert!(!images.can_be_mapped(FILE));
        assert!(images.opened(FILE));
        images.closed(FILE);
        // A program that only reads the file fills this page.
        images.read(FILE, PAGE as u64, PAGE, &[&[1; PAGE]]);
        assert!(!images.opened(FILE));
        assert_eq!(images.0.lock().bytes, 0);
        images.forget(FILE);
        assert!(!images.opened(FILE));
    }

    #[test]
    fn a_page_that_is_read_again_and_again_needs_no_more_memory() {
        let images = mapped();
        for _ in 0..3 * READS_MIN {
            images.read(FILE, 0, PAGE, &[&[1; PAGE]]);
        }
        let images = images.0.lock();
        assert!(images.reads.len() <= READS_MIN && images.pages == 1);
        assert_eq!(images.bytes, PAGE + PAGE_OVERHEAD);
    }

    #[test]
    fn the_oldest_pages_are_dropped_when_the_memory_is_used_up() {
        let images = mapped();
        let piece = vec![1; 1 << 20];
        let length = piece.len() as u64;
        let mut number = 0;
        while !images.read(FILE, number * length, piece.len(), &[&piece]) {
            number += 1;
        }
        assert!(number * length > BYTES_MAX as u64 / 10 * 9);
        let (number, range) = images.oldest().unwrap();
        let expected = PageRange {
            inode: FILE,
            bytes: 0..length,
        };
        assert_eq!(range, expected);
        // The kernel reads the first page again meanwhile.
        images.read(FILE, 0, PAGE, &[&piece[..PAGE]]);
        images.dropped(number, &range);
        assert_eq!(images.oldest(), None);
        assert_eq!(
            images.changes(FILE, 0, &piece[..2 * PAGE]),
            [PAGE..2 * PAGE]
        );
    }
}
