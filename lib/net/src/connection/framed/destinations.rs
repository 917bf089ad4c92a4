//! The destinations of a request in the memory of its client.
//!
//! Invariant: after `close` has succeeded, this server no longer writes to the destination, and neither does one of its
//! disks. The client may then use the buffer for something else, so the server tells it only afterwards, with a Reply
//! or Results frame.

use std::{sync::Arc, time::Duration};

use common::{
    buf::{BUF_ALIGN, ForeignBuf, SharedBuf},
    env::Env,
};
use tokio::sync::{Semaphore, TryAcquireError};

use crate::{
    buf::RemoteBuf,
    transport::{ClientBuf, ClientMemory, MemoryError, PushPermit},
};

/// The most writes to one destination at the same time.
const WRITES_MAX: u32 = 1024;

/// How long a reply waits for a disk that writes to a destination although no caller waits for it any more.
const LAST_WRITES: Duration = Duration::from_secs(1);

/// See the module documentation.
pub(crate) struct Destinations(Vec<Destination>);

struct Destination {
    buffer: Box<dyn ClientBuf>,
    /// A permit for each write. Closed when the destination belongs to the client again.
    writes: Arc<Semaphore>,
}

impl Destinations {
    /// # Errors
    /// When the client has passed no memory, or a buffer is not inside of it.
    pub(crate) fn new(
        memory: Option<&dyn ClientMemory>,
        buffers: &[RemoteBuf],
    ) -> Result<Self, MemoryError> {
        let memory = memory.ok_or(MemoryError::NotPassed)?;
        let destination = |buffer: &RemoteBuf| {
            Ok(Destination {
                buffer: memory.buffer(*buffer)?,
                writes: Arc::new(Semaphore::new(WRITES_MAX as usize)),
            })
        };
        let all = buffers.iter().map(destination);
        Ok(Self(all.collect::<Result<_, MemoryError>>()?))
    }

    /// Writes to a destination. Returns `None` if it belongs to the client again. The caller has checked index and
    /// range.
    pub(crate) async fn write(
        &self,
        index: usize,
        offset: usize,
        data: SharedBuf,
        push_permit: PushPermit,
    ) -> Option<Result<(), MemoryError>> {
        let Destination { buffer, writes } = &self.0[index];
        let _permit = writes.acquire().await.ok()?;
        Some(buffer.write(offset, data, push_permit).await)
    }

    /// A part of a destination, for a disk that writes to it directly. Such a part must be aligned. The caller has
    /// checked index and range. `close` waits for a moment until it was dropped.
    pub(crate) fn lend(&self, index: usize, offset: usize, length: usize) -> Option<ForeignBuf> {
        let Destination { buffer, writes } = &self.0[index];
        let part = buffer.part(offset..offset + length)?;
        let is_aligned = part.address().addr().get().is_multiple_of(BUF_ALIGN);
        if !is_aligned || !length.is_multiple_of(BUF_ALIGN) {
            return None;
        }
        let permit = writes.clone().try_acquire_owned().ok()?;
        Some(part.guarded(permit))
    }

    /// Waits for writes to a destination, and allows no more.
    ///
    /// # Errors
    /// `InUse` when a disk does not finish.
    async fn close(&self, env: &Env, index: usize) -> Result<(), MemoryError> {
        let writes = &self.0[index].writes;
        let all = match writes.try_acquire_many(WRITES_MAX) {
            Ok(all) => Ok(all),
            Err(TryAcquireError::Closed) => return Ok(()),
            Err(TryAcquireError::NoPermits) => {
                let all = env.timeout(LAST_WRITES, writes.acquire_many(WRITES_MAX));
                all.await.map_err(|_| MemoryError::InUse)?
            }
        };
        // An error means that it was closed meanwhile.
        if all.is_ok() {
            writes.close();
        }
        Ok(())
    }

    /// Gives destinations back to the client.
    ///
    /// # Errors
    /// `InUse` when a disk still writes to one of them. The connection must end then: the client gives up this memory.
    pub(crate) async fn close_some(
        &self,
        env: &Env,
        indices: impl IntoIterator<Item = usize>,
    ) -> Result<(), MemoryError> {
        for index in indices {
            self.close(env, index).await?;
        }
        Ok(())
    }

    /// Gives all destinations back to the client, as `close_some` does.
    pub(crate) async fn close_all(&self, env: &Env) -> Result<(), MemoryError> {
        self.close_some(env, 0..self.0.len()).await
    }
}
