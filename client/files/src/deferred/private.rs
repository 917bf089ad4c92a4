//! Private files: those whose create the sender has not taken yet (protocol DG7).
//!
//! Programs write such a file into its ordinary buffer. A close, an edit or a new name moves these
//! bytes into the create, which then is committed with them. Whatever stays in the buffer is sent
//! after that commit, like the data of any other file.

use std::sync::Arc;

use common::buf::SharedBuf;
use types::{
    id::InodeId,
    inode::{Inode, Modified},
    limit::Amount,
    rpc::meta::{EDITS_MAX, Edit, EditChange, FileStep, PRIVATE_BYTES_MAX},
};

use super::defer::{Attempt, Declined, Deferring, Tried, User, require};
use crate::{
    cache::inode::InodeState,
    delegations::{log::Data, records},
    tables::{handles::FileHandle, open_file::OpenFile, write_buffer::Batch},
};

impl Deferring {
    /// Does the work of close(2) for a private file. Returns false if the caller has to store it.
    pub(crate) fn flush(&self, file: &OpenFile) -> bool {
        // Also while the log is empty, because the create may be committed already.
        let attempt = file.data_set.is_none().then(|| self.attempt());
        attempt.flatten().is_some_and(|mut attempt| {
            attempt.state.ids.note_closed(file.inode, file.length());
            attempt.absorb(file).is_ok()
        })
    }

    /// Ends the session of a private file, so that the server never stores it. Returns false if the
    /// caller has to end it.
    pub(crate) fn release(&self, handle: &FileHandle) -> bool {
        let file = &handle.file;
        let (Some(mut attempt), Ok(mut open)) =
            (self.attempt_for(file), handle.session.try_write())
        else {
            return false;
        };
        let Some(session) = open.filter(|_| attempt.absorb(file).is_ok()) else {
            return false;
        };
        let entry = attempt
            .state
            .log
            .private(file.inode)
            .expect("the lock is held");
        let new = entry.file_mut().expect("it is a create");
        if new.session.take_if(|it| *it == session).is_none() {
            return false;
        }
        let (parent, spare) = (new.parent, new.reserved.saturating_sub(file.length()));
        records::note_flags(entry);
        attempt.state.log.let_go(file.inode, attempt.now);
        attempt.state.units.change_credit(parent, |it| {
            it.plus(Amount {
                bytes: spare,
                files: 0,
            })
        });
        *open = None;
        file.reservation.ends(session);
        file.state.apply(|it| it.remove_session(session));
        true
    }

    /// Whether a file is private, and can stay so with this length.
    pub(crate) fn stays_private(&self, file: &OpenFile, length: u64) -> bool {
        length <= PRIVATE_BYTES_MAX
            && self
                .attempt_for(file)
                .is_some_and(|mut it| it.state.log.private(file.inode).is_some())
    }

    fn attempt_for(&self, file: &OpenFile) -> Option<Attempt<'_>> {
        // Most files that are closed are not new.
        (!self.ctx.delegations.is_idle() && file.data_set.is_none()).then(|| self.attempt())?
    }
}

impl Attempt<'_> {
    /// Checks that another step may become part of a create. It must not pass a later entry of its
    /// file.
    fn check_open_ended(&mut self, inode: InodeId) -> Tried<()> {
        let last = self.state.log.last_change_of(inode);
        let entry = self.state.log.private(inode).ok_or(Declined::Ordinary)?;
        require(
            last == Some(entry.number) && entry.file().is_some_and(|it| it.steps.len() < EDITS_MAX),
        )
    }

    /// Adds a step to a create, and stores the attributes afterwards.
    fn add_step(&mut self, step: FileStep, mut inode: Inode) -> Inode {
        step.apply(self.ctx.client.id, &mut inode);
        let entry = self.state.log.private(inode.id).expect("the lock is held");
        entry.file_mut().expect("it is a create").steps.push(step);
        self.ctx.delegations.records.keep(entry, 0);
        self.ctx
            .cache
            .changed_to(&inode, self.ctx.leases().asks().cacheable());
        inode
    }

    /// Moves the buffered bytes of a private file into its create.
    fn absorb(&mut self, file: &OpenFile) -> Tried<()> {
        let entry = self
            .state
            .log
            .private(file.inode)
            .ok_or(Declined::Ordinary)?;
        let (old, mut buffer) = (entry.data.clone(), file.buffer.lock());
        require(!file.has_unreported() && self.ctx.errors.unseen(file.inode).is_none())?;
        if buffer.is_empty() {
            return Ok(());
        }
        self.check_open_ended(file.inode)?;
        let old_bytes = old.as_ref().map_or(&[][..], |it| &it.bytes);
        let length = buffer
            .dense_end(old_bytes.len() as u64)
            .ok_or(Declined::Ordinary)?;
        let memory = buffer.memory();
        buffer.rush();
        let batch = buffer
            .next(self.writes.memory_for(file.inode, 0))
            .expect("one segment waits");
        let bytes = self.merged(old_bytes, &batch, length, buffer.memory());
        // The record names the old bytes until it is replaced.
        let _old = self.state.log.set_data(Arc::new(Data {
            inode: file.inode,
            layout: file.layout.clone(),
            bytes,
        }));
        let step = FileStep::Written {
            length,
            modified: file.state.get(InodeState::modified),
            at_ns: self.ctx.env().wall().0,
        };
        self.add_step(step, file.known());
        file.state.apply(|it| it.set_modified(Modified::Before));
        buffer.sent(batch.segment_id);
        self.writes.count_buffered(memory, buffer.memory());
        file.progress.notify_waiters();
        Ok(())
    }

    /// The whole content after a batch of writes, whose buffers use this much memory.
    fn merged(&self, old: &[u8], batch: &Batch, length: u64, memory: usize) -> SharedBuf {
        let index = |offset: u64| usize::try_from(offset).expect("a segment fits into memory");
        if let [(0, bytes)] = &batch.runs[..]
            && bytes.len() == index(length)
            && memory <= 2 * bytes.len().max(common::buf::BUF_ALIGN)
        {
            return bytes.clone();
        }
        let mut whole = self.ctx.buffers().allocate(index(length));
        whole[..old.len()].copy_from_slice(old);
        for (offset, bytes) in &batch.runs {
            whole[index(*offset)..][..bytes.len()].copy_from_slice(bytes);
        }
        whole.freeze()
    }

    /// Makes an edit part of the create of a private file. No other host can have used the rights
    /// that it takes.
    pub(super) fn edit_private(
        &mut self,
        user: User<'_>,
        id: InodeId,
        change: &EditChange,
    ) -> Tried<Inode> {
        let entry = self.state.log.private(id).ok_or(Declined::Ordinary)?;
        require(entry.change().is_some_and(|it| it.identity == *user.named))?;
        if let Some(file) = self.ctx.files.get(id) {
            self.absorb(&file)?;
        }
        self.check_open_ended(id)?;
        let inode = self.known(id)?;
        let edit = Edit::new(&inode, change.clone(), self.now_ns());
        require(edit.is_allowed(user.acting, &inode))?;
        Ok(self.add_step(FileStep::Edit(edit), inode))
    }

    /// Makes sure that the create of a file is in the log and carries all of its data. Returns the
    /// data.
    pub(super) fn carry_all(&mut self, id: InodeId) -> Tried<Option<Arc<Data>>> {
        let entry = self.state.log.create_of(id).ok_or(Declined::Ordinary)?;
        if entry.file().is_some_and(|it| it.session.is_some()) {
            self.absorb(&*self.ctx.files.get(id).ok_or(Declined::Ordinary)?)?;
        }
        let entry = self.state.log.create_of(id).expect("the lock is held");
        Ok(entry.data.clone())
    }
}
