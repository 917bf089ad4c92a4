//! A disk in memory with latency, so that messages, timers and losses of power can occur during its
//! operations.

use std::{future::pending, io, sync::Arc, time::Duration};

use common::{
    buf::{RegisteredBuf, SharedBuf},
    env::{Env, Instant},
    sync::Mutex,
};
use engine::device::{
    Device, FileId,
    mem::{MemDevice, PowerSwitch},
};
use net::async_trait;

/// A device in memory whose operations take simulated time.
#[derive(Debug)]
pub(crate) struct SlowDevice {
    env: Env,
    inner: MemDevice,
    power: Arc<PowerSwitch>,
    /// The latency before an operation, and again after it.
    latency_max: Duration,
    stall: Arc<Mutex<Option<Stall>>>,
}

/// A pause of a disk, after which its operations take effect.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stall {
    pub(crate) until: Instant,
    /// Whether only the next operation waits.
    pub(crate) is_single: bool,
}

impl SlowDevice {
    /// `power` belongs to `inner`.
    pub(crate) fn new(
        env: &Env,
        inner: MemDevice,
        power: Arc<PowerSwitch>,
        latency_max: Duration,
        stall: Arc<Mutex<Option<Stall>>>,
    ) -> Self {
        Self {
            env: env.clone(),
            inner,
            power,
            latency_max,
            stall,
        }
    }

    async fn slowly<T>(&self, operation: impl Future<Output = io::Result<T>>) -> io::Result<T> {
        self.wait().await;
        let result = operation.await;
        self.wait().await;
        result
    }

    /// Operations that are in progress when the power fails never end.
    async fn wait(&self) {
        let micros = u64::try_from(self.latency_max.as_micros()).unwrap_or(u64::MAX);
        let stall = {
            let mut stall = self.stall.lock();
            stall.take_if(|it| it.is_single).or(*stall)
        };
        let stalled = stall.map_or(Duration::ZERO, |it| {
            it.until.saturating_duration_since(self.env.now())
        });
        let latency = stalled + Duration::from_micros(self.env.random_below(micros));
        if !latency.is_zero() && self.env.timeout(latency, self.power.failed()).await.is_ok() {
            pending::<()>().await;
        }
    }
}

#[async_trait]
impl Device for SlowDevice {
    async fn list(&self) -> io::Result<Vec<(FileId, u64)>> {
        self.slowly(self.inner.list()).await
    }

    async fn create(&self, id: FileId) -> io::Result<()> {
        self.slowly(self.inner.create(id)).await
    }

    async fn reserve(&self, id: FileId, bytes: u64) -> io::Result<()> {
        self.slowly(self.inner.reserve(id, bytes)).await
    }

    async fn truncate(&self, id: FileId, bytes: u64) -> io::Result<()> {
        self.slowly(self.inner.truncate(id, bytes)).await
    }

    async fn remove(&self, id: FileId) -> io::Result<()> {
        self.slowly(self.inner.remove(id)).await
    }

    async fn read(&self, id: FileId, offset: u64, buf: RegisteredBuf) -> io::Result<RegisteredBuf> {
        self.slowly(self.inner.read(id, offset, buf)).await
    }

    async fn write(&self, id: FileId, offset: u64, data: SharedBuf) -> io::Result<()> {
        self.slowly(self.inner.write(id, offset, data)).await
    }

    async fn sync(&self, id: FileId) -> io::Result<()> {
        self.slowly(self.inner.sync(id)).await
    }

    async fn available_bytes(&self) -> io::Result<u64> {
        self.inner.available_bytes().await
    }

    async fn close(&self) {
        self.inner.close().await;
    }
}
