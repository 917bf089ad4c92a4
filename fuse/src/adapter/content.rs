//! Operations on open files.

use std::{pin::pin, sync::Arc};

use client::{FilesetRequest, Requester};
use files::{Access, FileSystem, HandleId, Needs, ReadParts, Route};
use fuse_session::{Header, Reply, abi};
use rustix::io::Errno;
use types::{
    id::{InodeId, LockOwner},
    status::Status,
};

use super::{Adapter, replies};
use crate::{
    core::{Core, Descriptor},
    errno,
    file_flags::Command,
    flags,
    kernel::length::{Caller, KernelLength, SETTLING},
};

impl Adapter {
    pub(super) fn open(&self, header: Header, flags: i32, reply: Reply) {
        let (identity, inode) = (self.identity(header), self.inode(header.inode));
        let kept = self.core.still_kept(header.thread, inode);
        let answer = move |core: &Core, opened: Result<(HandleId, u32), Status>, reply: Reply| {
            match opened {
                Ok((handle, flags)) => {
                    core.opened_by(handle, header.thread);
                    if !reply.opened(handle.0, flags) {
                        core.close(handle);
                    }
                }
                Err(status) => reply.error(core.failed_use(header.thread, "open", &status)),
            }
        };
        let (_context, origin) = (self.runtime.enter(), self.core.files.origin(header.number));
        let try_open = || self.core.try_open(&identity, inode, flags, origin.clone());
        if let Some(opened) = self.measured("open", try_open) {
            answer(&self.core, opened, reply);
            // In the runtime, which keeps the file a little longer.
            return drop(kept);
        }
        let work = move |core: Arc<Core>| async move {
            let _kept = kept;
            answer(&core, core.open(&identity, inode, flags).await, reply);
        };
        self.run_for(origin, header, Needs::Metadata, "open", work);
    }

    pub(super) fn read_alone(&self, header: Header, arguments: &abi::fuse_read_in, reply: Reply) {
        let file = Descriptor {
            handle: HandleId(arguments.fh),
            inode: self.inode(header.inode),
        };
        let (offset, size) = (arguments.offset, arguments.size);
        let flags = arguments.flags.cast_signed();
        // Only reads that go past the page cache have an owner (fuse_direct_io in Linux).
        let fills_pages = arguments.read_flags & abi::FUSE_READ_LOCKOWNER == 0;
        let user = self.tenant(header);
        let work = move |core: Arc<Core>| async move {
            let bytes = usize::try_from(size).unwrap_or(usize::MAX);
            // If this fails, the time limit of the operation has passed, and the read returns the
            // error.
            let memory = core.files.reserve_read(user, bytes).await;
            let read = pin!(async {
                if fills_pages {
                    core.read_pages(file, offset, size, flags, header.thread)
                        .await
                } else {
                    let read = core.read(file, offset, size, flags).await;
                    read.map(|buf| (buf, None))
                        .map_err(|status| errno::of("read", &status))
                }
            });
            let (buf, shortening) =
                match Requester::unless_left(read).await.unwrap_or(Err(libc::EIO)) {
                    Ok(read) => read,
                    Err(errno) => return reply.error(errno),
                };
            reply.parts(&buf.as_ref().map(ReadParts::slices).unwrap_or_default());
            drop((buf, memory));
            if let Some(shortening) = shortening {
                shortening.until_processed().await;
            }
        };
        let route = self.core.files.route(file.handle, offset, Route::Reads);
        self.run(header, Needs::Storage(route), "read", work);
    }

    pub(super) fn write(
        &self,
        header: Header,
        arguments: &abi::fuse_write_in,
        data: &[u8],
        reply: Reply,
    ) {
        let (files, offset) = (&self.core.files, arguments.offset);
        let (handle, inode) = (HandleId(arguments.fh), self.inode(header.inode));
        if arguments.write_flags & abi::FUSE_WRITE_CACHE != 0 {
            return self.write_back(header, Descriptor { handle, inode }, offset, data, reply);
        }
        self.core.writers.writes(files.env(), handle, header.thread);
        let flags = arguments.flags.cast_signed();
        let is_direct = self.core.cache.is_direct(handle);
        let options = flags::write(flags, is_direct);
        if !is_direct {
            if self.may_be_cleared(header, offset, data) {
                return self.refuse_cleared(inode, reply);
            }
            self.core.cache.images.written(inode, offset, data);
        }
        // The answer can be held back, and the next process has to know of the write until then.
        let answer = move |core: &Core, reply: Reply, written: u32, origin: Option<_>| {
            let send = move || {
                reply.written(written);
                drop(origin);
            };
            let end = offset.saturating_add(written.into());
            core.cache.answer_write(inode, end, is_direct, send);
        };
        let is_buffered = flags::is_buffered(flags, options);
        // An append must not be in the file twice if the next process repeats it.
        let origin = options.appends.then(|| files.origin(header.number));
        let begun = origin.as_ref().and_then(Option::as_deref);
        if is_buffered
            && let Some(written) = self.write_behind(handle, offset, data, options, begun)
        {
            return answer(&self.core, reply, written, origin.flatten());
        }
        let cache = &self.core.cache;
        let pending = (!is_direct).then(|| cache.postpone_write(inode, offset, data.len()));
        let origin = origin.unwrap_or_else(|| files.origin(header.number));
        let memory = self.runtime.block_on(files.reserve_memory(data.len()));
        // Copied, because the bytes belong to the thread that read the request.
        let data = files.buffers().copy_from(data);
        let work = move |core: Arc<Core>| async move {
            let files = &core.files;
            let written = if is_buffered {
                let written = files.write_behind(handle, offset, data, options.appends);
                written.await
            } else {
                files.write(handle, offset, data.freeze(), options).await
            };
            drop(pending);
            match written {
                Ok(written) => {
                    let written = u32::try_from(written).unwrap_or(u32::MAX);
                    answer(&core, reply, written, FileSystem::present_origin());
                }
                Err(status) => reply.error(errno::of("write", &status)),
            }
            drop(memory);
        };
        let route = self.core.files.route(handle, offset, Route::Writes);
        self.run_for(origin, header, Needs::Storage(route), "write", work);
    }

    /// Whether the kernel may have replaced bytes of a write through its cache with zeros.
    fn may_be_cleared(&self, header: Header, offset: u64, data: &[u8]) -> bool {
        let check = |length: &mut KernelLength, received| {
            let thread = header.thread;
            length.check_write(offset, data, Caller { thread, received })
        };
        let is_cleared = self.core.cache.with_length(self.inode(header.inode), check);
        is_cleared.unwrap_or_default()
    }

    /// Most programs repeat a write that fails with EINTR. The pause lets the kernel finish first.
    fn refuse_cleared(&self, inode: InodeId, reply: Reply) {
        tracing::info!(%inode, "a write fails with EINTR, because it has crossed a truncate by another machine");
        let env = self.core.env().clone();
        self.spawn("write", async move {
            env.sleep(SETTLING).await;
            reply.error(libc::EINTR);
        });
    }

    pub(super) fn flush(&self, header: Header, handle: HandleId, owner: LockOwner, reply: Reply) {
        let inode = self.inode(header.inode);
        // Not in the operation, because a killed thread may get its answer before that begins.
        let Core { files, writers, .. } = &*self.core;
        let writes = files.access_of(handle).is_some_and(Access::writes);
        if writes && writers.is_killed_at_flush(handle, header.thread) {
            files.note_unfinished(handle);
        }
        let note_closed = move |core: &Core| {
            if writes && let Some(place) = core.cache.inodes.name_in_fileset(inode) {
                core.temporary
                    .closed(header.thread, place, core.env().now());
            }
        };
        if let Some(flushed) = self.at_once("flush", || files.try_flush(handle, owner)) {
            note_closed(&self.core);
            return replies::empty("flush", flushed, reply);
        }
        let work = move |core: Arc<Core>| async move {
            let flushed = core.files.flush(handle, owner).await;
            note_closed(&core);
            flushed
        };
        self.run_empty(header, Needs::Storage(Route::Any), "flush", reply, work);
    }

    pub(super) fn release(&self, handle: HandleId, reply: Reply) {
        let _context = self.runtime.enter();
        self.core.close(handle);
        reply.ok();
    }

    pub(super) fn fsync(&self, header: Header, handle: HandleId, reply: Reply) {
        let work = move |core: Arc<Core>| async move { core.files.sync(handle).await };
        self.run_empty(header, Needs::Storage(Route::Any), "fsync", reply, work);
    }

    /// The kernel has written back mapped pages before it sends this.
    pub(super) fn syncfs(&self, header: Header, reply: Reply) {
        let work = move |core: Arc<Core>| async move { core.files.sync_all().await };
        self.run_empty(header, Needs::Storage(Route::Any), "syncfs", reply, work);
    }

    pub(super) fn fallocate(
        &self,
        header: Header,
        arguments: &abi::fuse_fallocate_in,
        reply: Reply,
    ) {
        let (identity, inode) = (self.identity(header), self.inode(header.inode));
        let (handle, mode) = (HandleId(arguments.fh), arguments.mode.cast_signed());
        let range = arguments.offset..arguments.offset.saturating_add(arguments.length);
        let work = move |core: Arc<Core>| async move {
            let allocation = flags::allocation(mode)?;
            if allocation.zeroes {
                core.cache.images.zeroed(inode, range.clone());
            }
            let end = match mode & libc::FALLOC_FL_KEEP_SIZE {
                0 => range.end,
                _ => 0,
            };
            let allocated = core.files.allocate(&identity, handle, range, allocation);
            allocated.await?;
            core.cache
                .with_length(inode, |it, now| it.written(end, false, now));
            Ok(())
        };
        self.run_empty(header, Needs::Storage(Route::Any), "fallocate", reply, work);
    }

    /// After EOPNOTSUPP, the kernel copies the bytes itself.
    pub(super) fn copy_range(
        &self,
        header: Header,
        arguments: &abi::fuse_copy_file_range_in,
        reply: Reply,
    ) {
        let (source, destination) = (HandleId(arguments.fh_in), HandleId(arguments.fh_out));
        let (inode, offset) = (self.inode(arguments.nodeid_out), arguments.off_out);
        // The reply has 32 bits.
        let range = offset..offset.saturating_add(arguments.len.min(u32::MAX.into()));
        if arguments.off_in != offset {
            return reply.error(libc::EOPNOTSUPP);
        }
        let work = move |core: Arc<Core>| async move {
            match core.files.share_range(source, destination, range).await {
                Ok(Some(bytes)) => {
                    core.cache
                        .with_length(inode, |it, now| it.written(offset + bytes, false, now));
                    reply.written(u32::try_from(bytes).unwrap_or(u32::MAX));
                }
                Ok(None) => reply.error(libc::EOPNOTSUPP),
                Err(status) => reply.error(errno::of("copy_file_range", &status)),
            }
        };
        self.run(header, Needs::Storage(Route::Any), "copy_file_range", work);
    }

    pub(super) fn lseek(&self, header: Header, arguments: &abi::fuse_lseek_in, reply: Reply) {
        let (identity, inode) = (self.identity(header), self.inode(header.inode));
        let Some(target) = flags::seek(arguments.whence.cast_signed()) else {
            return reply.error(Errno::INVAL.raw_os_error());
        };
        // The kernel sends a negative position as a large number.
        let offset = arguments.offset;
        if i64::try_from(offset).is_err() {
            return reply.error(Errno::NXIO.raw_os_error());
        }
        let origin = self.core.files.origin(header.number);
        self.start(origin, header, "lseek", move |core| async move {
            let found = core.files.seek(&identity, inode, offset, target).await;
            replies::offset(found, reply);
        });
    }

    /// Reads or changes the flags of an inode. `size` is that of the result.
    fn file_flags(&self, header: Header, command: Command, data: &[u8], size: u32, reply: Reply) {
        let (identity, inode) = (self.identity(header), self.inode(header.inode));
        let data = data.to_vec();
        let work = move |core: Arc<Core>| async move {
            let result = async {
                let flags = core.stat(&identity, inode).await?.0.flags.protecting();
                let wanted = match command {
                    Command::Get(encoding) => return Ok(encoding.encode(flags, size)),
                    Command::Set(encoding) => encoding.decode(&data)?,
                };
                if wanted != flags {
                    core.set_flags(&identity, inode, wanted).await?;
                }
                Ok(Vec::new())
            };
            match result.await {
                Ok(result) => reply.ioctl(0, &result),
                Err(status) => reply.error(errno::of("ioctl", &status)),
            }
        };
        self.run(header, Needs::Metadata, "ioctl", work);
    }

    pub(super) fn ioctl(
        &self,
        header: Header,
        arguments: &abi::fuse_ioctl_in,
        data: &[u8],
        reply: Reply,
    ) {
        if let Some(command) = Command::of(arguments.cmd) {
            return self.file_flags(header, command, data, arguments.out_size, reply);
        }
        if let [_, _, kind, number] = arguments.cmd.to_be_bytes()
            && (kind, number) == FilesetRequest::IOCTL
        {
            return self.fileset_request(header, arguments, data, reply);
        }
        let _context = self.runtime.enter();
        let (handle, command) = (HandleId(arguments.fh), arguments.cmd);
        let rings = self.core.rings.as_ref();
        match rings.and_then(|rings| rings.control(handle, command, data)) {
            Some(Ok(answer)) => reply.ioctl(0, &answer),
            Some(Err(errno)) => reply.error(errno.raw_os_error()),
            // The program gets ENOTTY.
            None => reply.error(Errno::NOSYS.raw_os_error()),
        }
    }
}
