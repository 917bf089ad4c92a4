//! The destinations of a request in the memory of its client.
//!
//! Invariant: after `close` has succeeded, this server no longer writes to the destination, and
//! neither does one of its disks. The client may then use the buffer for something else, so the
//! server tells it only afterwards, with a Reply or Results frame.

use std::{pin::pin, sync::Arc, time::Duration};

use common::{
    buf::{BUF_ALIGN, ForeignBuf, Lender},
    env::Env,
    sync::Mutex,
};
use tokio::sync::Notify;

use crate::{
    buf::RemoteBuf,
    transport::{ClientMemory, MemoryError},
};

/// How long a reply waits for a disk that writes to a destination although no caller waits for it
/// any more.
const LAST_WRITES: Duration = Duration::from_secs(1);

/// Tracks the writes to the client's buffers of one request, so that none happens after their
/// return.
pub(crate) struct Destinations {
    states: Mutex<Vec<State>>,
    /// Notified when a write to a closed destination has ended.
    written: Notify,
}

#[derive(Clone, Copy, Default)]
struct State {
    writes: u32,
    is_closed: bool,
}

/// A write that is under way.
pub(crate) struct Write<'a>(&'a Destinations, usize);

impl Drop for Write<'_> {
    fn drop(&mut self) {
        self.0.returned(self.1);
    }
}

impl Lender for Destinations {
    fn returned(&self, index: usize) {
        let state = &mut self.states.lock()[index];
        state.writes -= 1;
        if state.is_closed {
            self.written.notify_waiters();
        }
    }
}

impl Destinations {
    /// # Errors
    /// When the client has passed no memory, or a buffer is not inside of it.
    pub(crate) fn new(
        memory: Option<&dyn ClientMemory>,
        buffers: &[RemoteBuf],
    ) -> Result<Self, MemoryError> {
        let memory = memory.ok_or(MemoryError::NotPassed)?;
        buffers
            .iter()
            .try_for_each(|buffer| memory.check(*buffer))?;
        Ok(Self {
            states: Mutex::new(vec![State::default(); buffers.len()]),
            written: Notify::new(),
        })
    }

    fn count_write(&self, index: usize) -> Option<()> {
        let state = &mut self.states.lock()[index];
        (!state.is_closed).then(|| state.writes += 1)
    }

    /// Allows a write to a destination. `None` if it belongs to the client again. The caller has
    /// checked the index.
    pub(crate) fn begin_write(&self, index: usize) -> Option<Write<'_>> {
        self.count_write(index).map(|()| Write(self, index))
    }

    /// Allows a disk to write to a part of a destination directly. Such a part must be aligned.
    pub(crate) fn lend(self: &Arc<Self>, index: usize, part: ForeignBuf) -> Option<ForeignBuf> {
        let is_aligned = part.address().addr().get().is_multiple_of(BUF_ALIGN);
        (is_aligned && part.len().is_multiple_of(BUF_ALIGN)).then_some(())?;
        self.count_write(index)?;
        Some(part.lent_by(self.clone(), index))
    }

    /// Gives destinations back to the client: allows no more writes to them, and waits for those
    /// under way.
    ///
    /// # Errors
    /// `InUse` when a disk still writes to one of them. The connection must end then: the client
    /// gives up this memory.
    pub(crate) async fn close(
        &self,
        env: &Env,
        indices: impl Iterator<Item = usize> + Clone,
    ) -> Result<(), MemoryError> {
        let close = || {
            let mut states = self.states.lock();
            indices.clone().fold(true, |are_free, index| {
                states[index].is_closed = true;
                are_free && states[index].writes == 0
            })
        };
        loop {
            let written = pin!(self.written.notified());
            if close() {
                return Ok(());
            }
            let written = env.timeout(LAST_WRITES, written).await;
            written.map_err(|_| MemoryError::InUse)?;
        }
    }

    /// The indices of all destinations.
    pub(crate) fn all(&self) -> std::ops::Range<usize> {
        0..self.states.lock().len()
    }
}
