//! Reads and writes files through io_uring.
//!
//! The calling thread submits operations to the kernel. Permits limit their number. One task
//! handles completions (`ring`). Operations run concurrently and do not wait for each other. The
//! ring owns every buffer from submission to completion, so a cancelled caller has no effect.
//!
//! Each I/O thread has another ring for its reads, whose completions it handles itself
//! (protocol BA5). The permits are those of the disk.

mod registered;
mod ring;

use std::{fs::File, io, sync::Arc};

use async_trait::async_trait;
use common::{
    buf::{RegisteredBuf, SharedBuf},
    env::{Env, PerThread, Task, pin_with},
    sync::{Permit, Semaphore},
};
use tokio::sync::oneshot;

use super::{
    Device, DeviceRead, FileId, ReadResult, ReadTarget, check_alignment, check_range, closed,
    files::{Files, OpenFile},
};
use crate::device::uring::ring::{Durable, Operation, ReadResults, Ring};

/// The maximum number of operations in flight: half of the ring's entries.
pub(crate) const DEPTH_MAX: u32 = 1024;

/// The files of one disk, and the ring for their I/O.
#[derive(Debug)]
pub struct UringDevice {
    env: Env,
    files: Arc<Files>,
    permits: Arc<Semaphore>,
    depth: u32,
    /// Reads wait here first. So a write or a sync never waits behind a long queue of them
    /// (protocol BA4).
    reads: Semaphore,
    reads_max: u32,
    shared: Reaped,
    /// `None` if the kernel has refused another ring.
    of_threads: PerThread<Option<Reaped>>,
}

/// A ring with the task that handles its completions.
#[derive(Debug)]
struct Reaped {
    ring: Arc<Ring>,
    reaper: Task<()>,
}

impl Reaped {
    fn new(env: &Env, ring: Ring) -> io::Result<Self> {
        let ring = Arc::new(ring);
        let completions = ring::completions(ring.clone())?;
        let reaper = env.spawn_here("disk-uring", ring::reap(completions));
        Ok(Self { ring, reaper })
    }

    /// Waits for operations in flight.
    fn close(&self) {
        self.ring.close();
        self.reaper.abort();
    }
}

impl UringDevice {
    /// Creates the ring. Must be called within a runtime.
    ///
    /// # Errors
    /// When the kernel lacks io_uring or does not allow it.
    pub(crate) fn new(env: &Env, files: Arc<Files>, depth: u32) -> io::Result<Self> {
        let reads_max = depth - depth / 4;
        Ok(Self {
            env: env.clone(),
            files,
            permits: Arc::new(Semaphore::new(depth)),
            depth,
            reads: Semaphore::new(reads_max),
            reads_max,
            shared: Reaped::new(env, Ring::new(depth)?)?,
            of_threads: PerThread::default(),
        })
    }

    fn rings(&self) -> impl Iterator<Item = &Reaped> {
        self.of_threads.all().flatten().chain([&self.shared])
    }

    fn ring_for_reads(&self) -> &Ring {
        let make = || {
            let made = Ring::new(self.depth)
                .and_then(|ring| Reaped::new(&self.env, ring.without_registrations()));
            made.inspect_err(|error| tracing::warn!(%error, "a thread gets no io_uring of its own"))
                .ok()
        };
        let own = self.of_threads.get(make).and_then(Option::as_ref);
        &own.unwrap_or(&self.shared).ring
    }

    /// Keeps a file open, and thereby locked, until the kernel has completed all submitted
    /// operations, even if this process is killed.
    pub(crate) fn hold_until_written(&self, file: &File) -> io::Result<()> {
        self.shared
            .ring
            .hold_until_written(file)
            .inspect_err(|_| self.shared.close())
    }

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Files) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let files = self.files.clone();
        self.env.blocking(move || work(&files)).await
    }

    async fn file(&self, id: FileId) -> io::Result<Arc<OpenFile>> {
        match self.files.get_open(id) {
            Some(file) => Ok(file),
            None => pin_with(|| self.blocking(move |files| files.get(id))).await,
        }
    }

    async fn permits(&self, count: u32) -> io::Result<Permit> {
        let permits = Permit::take(self.permits.clone(), count).await;
        permits.ok_or_else(closed)
    }

    /// Submits the reads with one system call, unless there are more than the ring takes.
    async fn read_together(&self, mut reads: Vec<DeviceRead>) -> io::Result<Vec<ReadResult>> {
        let (mut reads, mut all) = (reads.drain(..), Vec::new());
        while reads.len() > 0 {
            let count =
                u32::try_from(reads.len()).map_or(self.reads_max, |it| it.min(self.reads_max));
            let _admitted = Permit::take(&self.reads, count).await.ok_or_else(closed)?;
            let (results, receiver) = ReadResults::new(self.permits(count).await?);
            let mut operations = Vec::with_capacity(count as usize);
            let mut last: Option<(FileId, Arc<OpenFile>)> = None;
            for (index, mut read) in reads.by_ref().take(count as usize).enumerate() {
                let aligned = {
                    let (address, length) = read.into.memory();
                    check_range(read.offset, address.addr(), length)
                };
                let file = match (aligned, &last) {
                    (Err(error), _) => Err(error),
                    (_, Some((id, file))) if *id == read.file => Ok(file.clone()),
                    _ => self.file(read.file).await,
                };
                match file {
                    Ok(file) => {
                        last = Some((read.file, file.clone()));
                        operations.push(Operation::read(file, read, results.clone(), index));
                    }
                    Err(error) => results.set(index, Err(error)),
                }
            }
            self.ring_for_reads().push(operations)?;
            // The last use of a removed file has to be that of an operation.
            drop((results, last));
            let results = receiver.await.map_err(|_| closed())?;
            if all.is_empty() {
                all = results;
            } else {
                all.extend(results);
            }
        }
        Ok(all)
    }

    async fn write_as(
        &self,
        id: FileId,
        offset: u64,
        data: SharedBuf,
        durable: Durable,
    ) -> io::Result<()> {
        check_alignment(offset, &data)?;
        let (file, permit) = (self.file(id).await?, self.permits(1).await?);
        let (done, receiver) = oneshot::channel();
        let operation = Operation::write(file, offset, data, durable, done, permit);
        self.run(operation, receiver).await
    }

    async fn run<T>(
        &self,
        operation: Operation,
        done: oneshot::Receiver<io::Result<T>>,
    ) -> io::Result<T> {
        self.shared.ring.push([operation])?;
        done.await.map_err(|_| closed())?
    }
}

/// Finds out whether disks can use io_uring in this process.
///
/// # Errors
/// Why they would use threads.
pub fn try_io_uring() -> io::Result<()> {
    Ring::new(1)?.hold_until_written(&File::open("/")?)
}

#[async_trait]
impl Device for UringDevice {
    async fn list(&self) -> io::Result<Vec<(FileId, u64)>> {
        self.blocking(Files::list).await
    }

    async fn create(&self, id: FileId) -> io::Result<()> {
        self.blocking(move |files| files.create(id)).await
    }

    async fn reserve(&self, id: FileId, bytes: u64) -> io::Result<()> {
        self.blocking(move |files| files.reserve(id, bytes)).await
    }

    async fn truncate(&self, id: FileId, bytes: u64) -> io::Result<()> {
        self.blocking(move |files| files.truncate(id, bytes)).await
    }

    async fn remove(&self, id: FileId) -> io::Result<()> {
        let removed = self.blocking(move |files| files.remove(id)).await;
        // The space of a removed file is freed only after the ring has released the file.
        self.shared.ring.release_files();
        removed
    }

    async fn read(&self, id: FileId, offset: u64, buf: RegisteredBuf) -> io::Result<RegisteredBuf> {
        let read = DeviceRead {
            file: id,
            offset,
            into: ReadTarget::Own(buf),
        };
        let result = self.read_together(vec![read]).await?.pop();
        result.transpose()?.flatten().ok_or_else(closed)
    }

    async fn read_all(&self, reads: Vec<DeviceRead>) -> io::Result<Vec<ReadResult>> {
        self.read_together(reads).await
    }

    async fn write(&self, id: FileId, offset: u64, data: SharedBuf) -> io::Result<()> {
        self.write_as(id, offset, data, Durable::No).await
    }

    /// A single write with RWF_DSYNC (pwritev2(2)) instead of a write and a sync. It is durable
    /// when it completes.
    async fn write_durably(&self, id: FileId, offset: u64, data: SharedBuf) -> io::Result<()> {
        self.write_as(id, offset, data, Durable::Yes).await
    }

    async fn sync(&self, id: FileId) -> io::Result<()> {
        let (file, permit) = (self.file(id).await?, self.permits(1).await?);
        let (done, receiver) = oneshot::channel();
        let operation = Operation::sync(file, done, permit);
        self.run(operation, receiver).await
    }

    fn hold(&self) {
        self.shared.ring.hold();
    }

    fn release(&self) {
        self.shared.ring.release();
    }

    async fn available_bytes(&self) -> io::Result<u64> {
        self.files.available_bytes()
    }

    async fn close(&self) {
        // No operation is running when all permits are available.
        let all = self.permits(self.depth).await;
        self.permits.close();
        drop(all);
        self.rings().for_each(Reaped::close);
    }
}

impl Drop for UringDevice {
    fn drop(&mut self) {
        // Waits for operations in flight. After this, no write of this process can change the
        // files.
        self.rings().for_each(Reaped::close);
    }
}
