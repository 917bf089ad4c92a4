//! Copies and compares the content of regular files.
//!
//! A small file is read completely before its copy is created, and then written with one call. So
//! the copy is open only for a moment, and a mount can defer all of it (protocol DG7). A large file
//! is made durable at checkpoints, from which a later run continues.

use std::{
    ffi::CStr,
    fs::File,
    io::ErrorKind,
    num::NonZeroU64,
    ops::Range,
    os::{
        fd::{AsFd as _, BorrowedFd},
        unix::fs::FileExt as _,
    },
};

use rustix::{
    fs::{self, Advice, FileType, Mode, OFlags, SeekFrom},
    io::Errno,
};

use crate::{
    attributes::{Handle, PRIVATE_MODE, Wanted, Xattrs},
    directory::Destination,
    job::Job,
    problem::{OrProblem as _, Problem, Tried},
    system::{self, FileId, Stat},
    temporary::Temporary,
    volume::{Durability, Permit},
};

/// The length of a read or write: a chunk of the default size, and the most that a mount defers.
const STEP_BYTES: u64 = 1 << 20;
/// No file system has smaller holes.
const HOLE_BYTES_MIN: u64 = 512;

/// A regular file of the source that is open for reading.
#[derive(Debug)]
pub(crate) struct Source<'a> {
    file: File,
    stat: &'a Stat,
}

/// A whole and closed copy with all its attributes.
#[derive(Debug)]
pub(crate) struct Written {
    pub(crate) temporary: Temporary,
    pub(crate) id: FileId,
    /// An extended attribute that the destination did not take.
    pub(crate) refused: Option<Problem>,
}

/// The first `length` bytes of the buffer of a thread.
fn sized(buffer: &mut Vec<u8>, length: u64) -> &mut [u8] {
    let length = usize::try_from(length).expect("it is at most two steps");
    if buffer.len() < length {
        *buffer = vec![0; length.next_power_of_two()];
    }
    &mut buffer[..length]
}

impl<'a> Source<'a> {
    pub(crate) fn open(directory: BorrowedFd<'_>, name: &CStr, stat: &'a Stat) -> Tried<Self> {
        let file = system::open_to_read(directory, name, FileType::RegularFile);
        let file = File::from(file.in_source("read")?);
        let source = Self { file, stat };
        source.check_unchanged()?;
        Ok(source)
    }

    fn check_unchanged(&self) -> Tried<()> {
        let is_current = self.stat.is_current(self.file.as_fd()).in_source("read")?;
        is_current
            .then_some(())
            .ok_or_else(Problem::source_has_changed)
    }

    fn read(&self, buffer: &mut [u8], offset: u64) -> Tried<()> {
        match self.file.read_exact_at(buffer, offset) {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => {
                Err(Problem::source_has_changed())
            }
            other => other.in_source("read"),
        }
    }

    /// Whether a search for holes is worth its calls. A large file can hide them behind space that
    /// is allocated beyond its end.
    fn may_have_holes(&self) -> bool {
        let Stat {
            length, used_bytes, ..
        } = *self.stat;
        length > STEP_BYTES || length >= used_bytes.saturating_add(HOLE_BYTES_MIN)
    }

    /// Writes a copy under a temporary name. `None` if the run was stopped.
    pub(crate) fn copy(
        &self,
        job: &Job<'_>,
        destination: &Destination,
        name: &CStr,
        buffer: &mut Vec<u8>,
    ) -> Tried<Option<Written>> {
        let wanted = job
            .user
            .wanted(self.stat, Handle::Open(self.file.as_fd()))?;
        let temporary = job.temporary(name, self.stat);
        if self.may_have_holes() {
            let mut copy = match Unfinished::resume(job, destination, temporary) {
                Some(copy) => copy,
                None => Unfinished::create(destination, temporary, PRIVATE_MODE)?,
            };
            if !self.copy_extents(job, &mut copy, buffer)? {
                copy.is_kept = copy.temporary.offset > 0;
                return Ok(None);
            }
            self.check_unchanged()?;
            return copy.finish(job, &wanted, None).map(Some);
        }
        let content = sized(buffer, self.stat.length);
        self.read(content, 0)?;
        self.check_unchanged()?;
        let mode = if destination.may_pass_acl {
            PRIVATE_MODE
        } else {
            wanted.first_mode()
        };
        let permit = destination.volume.admit_small_file();
        let copy = Unfinished::create(destination, temporary, mode)?;
        copy.write(job, content, 0)?;
        copy.finish(job, &wanted, permit).map(Some)
    }

    /// Copies all but the holes. Returns false if the run was stopped.
    fn copy_extents(
        &self,
        job: &Job<'_>,
        copy: &mut Unfinished<'_>,
        buffer: &mut Vec<u8>,
    ) -> Tried<bool> {
        let length = self.stat.length;
        let (mut offset, mut unsynced) = (copy.temporary.offset, 0);
        while let Some(extent) = next_extent(&self.file, offset..length).in_source("read")? {
            offset = extent.start;
            while offset < extent.end {
                if unsynced >= job.limits.checkpoint_bytes {
                    copy.checkpoint(offset)?;
                    unsynced = 0;
                }
                if job.reporter.is_stopped() {
                    return Ok(false);
                }
                let step = (STEP_BYTES - offset % STEP_BYTES).min(extent.end - offset);
                let content = sized(buffer, step);
                self.read(content, offset)?;
                copy.write(job, content, offset)?;
                if step == STEP_BYTES && copy.destination.volume.durability == Durability::Batched {
                    // The disk then works during the next reads, and not only at the checkpoint.
                    drop_cache(copy.file(), offset, step);
                }
                (offset, unsynced) = (offset + step, unsynced + step);
            }
        }
        if offset < length {
            copy.file().set_len(length).in_destination("write")?;
        }
        Ok(true)
    }

    /// Whether a file of the same length has the same bytes. It is read from its storage, as far as
    /// the kernel can be made to do that.
    pub(crate) fn matches(&self, job: &Job<'_>, copy: &File, buffer: &mut Vec<u8>) -> Tried<bool> {
        let length = self.stat.length;
        drop_cache(copy, 0, length);
        let mut offset = 0;
        while offset < length && !job.reporter.is_stopped() {
            let mut end = length;
            if self.may_have_holes() {
                // Only a hole in both files can be skipped.
                let ours = next_extent(&self.file, offset..length).in_source("read")?;
                let theirs = next_extent(copy, offset..length).in_destination("read")?;
                let Some(first) = ours.into_iter().chain(theirs).min_by_key(|it| it.start) else {
                    break;
                };
                (offset, end) = (first.start, first.end);
            }
            while offset < end && !job.reporter.is_stopped() {
                let step = STEP_BYTES.min(end - offset);
                let both = sized(buffer, 2 * step);
                let (ours, theirs) = both.split_at_mut(both.len() / 2);
                self.read(ours, offset)?;
                // A copy that cannot be read needs the same repair as one with other bytes.
                if copy.read_exact_at(theirs, offset).is_err() || ours != theirs {
                    return self.check_unchanged().map(|()| false);
                }
                job.reporter.count(|it| it.verified_bytes += step);
                offset += step;
            }
        }
        Ok(true)
    }
}

/// The first range within `range` that is no hole.
fn next_extent(file: &File, range: Range<u64>) -> rustix::io::Result<Option<Range<u64>>> {
    if range.is_empty() {
        return Ok(None);
    }
    let start = match fs::seek(file, SeekFrom::Data(range.start)) {
        Err(Errno::NXIO) => return Ok(None),
        // The file system does not know holes.
        Err(Errno::INVAL | Errno::OPNOTSUPP) => return Ok(Some(range)),
        other => other?.max(range.start),
    };
    if start >= range.end {
        return Ok(None);
    }
    let end = fs::seek(file, SeekFrom::Hole(start))?;
    Ok(Some(start..end.clamp(start + 1, range.end)))
}

/// Starts to write the changed pages of a range, and drops the others from the page cache.
fn drop_cache(file: &File, offset: u64, length: u64) {
    // It is only advice.
    let _is_ignored = fs::fadvise(file, offset, NonZeroU64::new(length), Advice::DontNeed).is_err();
}

/// A copy under its temporary name. Dropping it removes the name, unless it is kept.
struct Unfinished<'a> {
    destination: &'a Destination,
    temporary: Temporary,
    /// It is missing only after the close.
    file: Option<File>,
    /// The attributes before the first write. After it, they would cost a mount a request.
    stat: Stat,
    is_kept: bool,
}

impl<'a> Unfinished<'a> {
    fn create(destination: &'a Destination, temporary: Temporary, mode: u32) -> Tried<Self> {
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let (name, mode) = (temporary.name(), Mode::from_raw_mode(mode));
        let file = destination.change(|it| fs::openat(it, &name, flags, mode));
        let file = File::from(file.in_destination("create")?);
        let stat = Stat::of(&file).inspect_err(|_| destination.discard(&name));
        Ok(Self {
            destination,
            temporary,
            stat: stat.in_destination("create")?,
            file: Some(file),
            is_kept: false,
        })
    }

    /// Takes over what an earlier run has stored of this version of the file.
    fn resume(
        job: &Job<'_>,
        destination: &'a Destination,
        mut temporary: Temporary,
    ) -> Option<Self> {
        let partial = destination.take_partial(temporary.key)?;
        temporary.offset = partial.offset;
        let flags = OFlags::WRONLY | OFlags::NONBLOCK | OFlags::NOCTTY;
        let opened = system::open(destination.descriptor(), &partial.name(), flags).ok();
        // Another user may have put a file with such a name into a shared directory.
        let is_own = |it: &Stat| {
            (it.kind, it.uid, it.link_count) == (FileType::RegularFile, job.user.uid, 1)
                && it.length > 0
        };
        if let Some(file) = opened
            && let Some(stat) = Stat::of(&file).ok().filter(is_own)
            && destination
                .rename(&partial.name(), &temporary.name())
                .is_ok()
        {
            return Some(Self {
                destination,
                temporary,
                file: Some(file.into()),
                stat,
                is_kept: false,
            });
        }
        destination.discard(&partial.name());
        None
    }

    fn file(&self) -> &File {
        self.file.as_ref().expect("only `finish` closes it")
    }

    fn write(&self, job: &Job<'_>, content: &[u8], offset: u64) -> Tried<()> {
        self.file()
            .write_all_at(content, offset)
            .in_destination("write")?;
        job.reporter
            .count(|it| it.copied_bytes += content.len() as u64);
        Ok(())
    }

    /// Makes the content before `offset` durable, and then says so in the name.
    fn checkpoint(&mut self, offset: u64) -> Tried<()> {
        self.file().sync_data().in_destination("write")?;
        let next = self.temporary.at(offset);
        let renamed = self
            .destination
            .rename(&self.temporary.name(), &next.name());
        renamed.in_destination("write")?;
        self.temporary = next;
        Ok(())
    }

    /// Sets the attributes and closes the file. In this order, they share one request of a mount
    /// (protocol CL14).
    fn finish(
        mut self,
        job: &Job<'_>,
        wanted: &Wanted,
        permit: Option<Permit<'a>>,
    ) -> Tried<Written> {
        let file = self.file.take().expect("only `finish` closes it");
        let inode = Handle::Open(file.as_fd());
        // A file that is continued can have attributes from the earlier run.
        let xattrs = if self.destination.may_pass_acl || self.stat.length > 0 {
            job.user.load_xattrs(inode).in_destination("create")?
        } else {
            Xattrs::new()
        };
        let refused = wanted.apply(inode, &self.stat, xattrs)?;
        // Where the mount defers nothing, the close and the rename take most of the time.
        drop(permit);
        if self.destination.volume.durability == Durability::EachFile {
            file.sync_all().in_destination("write")?;
        }
        system::close(file).in_destination("write")?;
        self.is_kept = true;
        Ok(Written {
            temporary: self.temporary,
            id: self.stat.id,
            refused,
        })
    }
}

impl Drop for Unfinished<'_> {
    fn drop(&mut self) {
        // NFS would rename a file that is removed while it is open.
        self.file = None;
        if !self.is_kept {
            self.destination.discard(&self.temporary.name());
        }
    }
}
