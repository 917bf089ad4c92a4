//! On a full file system, the free slots of one size become space for chunks of another size
//! (protocol E12).

use std::{io, sync::Arc};

use async_trait::async_trait;
use common::{
    buf::{RegisteredBuf, SharedBuf},
    env::Env,
};
use engine::{
    Engine, EngineError,
    device::{
        Device, FileId,
        mem::{MemDevice, PowerSwitch},
    },
};
use types::id::ChainId;

use crate::support::{
    MemDisk, TARGET, apply, key, on_a_runtime, pattern, read_all, slot_config, write_at,
};

const FILE_SYSTEM_BYTES: u64 = 24 << 20;
const OLD_BYTES: u32 = 64 << 10;
const NEW_BYTES: u32 = 96 << 10;
/// The first chunk that has `NEW_BYTES`.
const FIRST_NEW: u32 = 1000;

/// A device on a file system of `FILE_SYSTEM_BYTES`.
#[derive(Debug)]
struct SmallDevice(MemDevice);

#[async_trait]
impl Device for SmallDevice {
    async fn list(&self) -> io::Result<Vec<(FileId, u64)>> {
        self.0.list().await
    }

    async fn create(&self, id: FileId) -> io::Result<()> {
        self.0.create(id).await
    }

    async fn reserve(&self, id: FileId, bytes: u64) -> io::Result<()> {
        self.0.reserve(id, bytes).await
    }

    async fn truncate(&self, id: FileId, bytes: u64) -> io::Result<()> {
        self.0.truncate(id, bytes).await
    }

    async fn remove(&self, id: FileId) -> io::Result<()> {
        self.0.remove(id).await
    }

    async fn read(&self, id: FileId, offset: u64, buf: RegisteredBuf) -> io::Result<RegisteredBuf> {
        self.0.read(id, offset, buf).await
    }

    async fn write(&self, id: FileId, offset: u64, data: SharedBuf) -> io::Result<()> {
        self.0.write(id, offset, data).await
    }

    async fn sync(&self, id: FileId) -> io::Result<()> {
        self.0.sync(id).await
    }

    async fn available_bytes(&self) -> io::Result<u64> {
        let used: u64 = self.list().await?.iter().map(|(_, bytes)| bytes).sum();
        Ok(FILE_SYSTEM_BYTES.saturating_sub(used))
    }

    async fn close(&self) {}
}

async fn open(env: &Env, disk: &MemDisk) -> Engine {
    disk.open_with(
        env,
        Arc::new(SmallDevice(disk.device.clone())),
        slot_config(),
    )
    .await
}

fn content(index: u32) -> Vec<u8> {
    let length = if index < FIRST_NEW {
        OLD_BYTES
    } else {
        NEW_BYTES
    };
    pattern(index.into(), 64).repeat(length as usize / 64)
}

/// Writes chunks from this one on until there is no space, and returns them.
async fn fill(engine: &Engine, first: u32) -> Vec<u32> {
    let mut written = Vec::new();
    loop {
        let index = first + written.len() as u32;
        let bytes = content(index);
        match apply(engine, key(index), 1, write_at(0, &bytes), &bytes).await {
            Ok(_) => written.push(index),
            Err(EngineError::NoSpace { .. }) => return written,
            Err(error) => panic!("{error}"),
        }
    }
}

/// Fills a disk and removes every sixth chunk. Returns the other chunks, and the freed bytes.
async fn with_scattered_space(env: &Env) -> (MemDisk, Engine, Vec<u32>, u32) {
    let disk = MemDisk::new(env, PowerSwitch::lasting());
    let engine = open(env, &disk).await;
    engine.create_target(TARGET, ChainId(1)).await.unwrap();
    let (removed, kept): (Vec<u32>, _) = fill(&engine, 0)
        .await
        .into_iter()
        .partition(|it| it % 6 == 0);
    for &index in &removed {
        engine.drop_chunk(key(index)).await.unwrap();
    }
    engine.sync().await.unwrap();
    (disk, engine, kept, removed.len() as u32 * OLD_BYTES)
}

async fn expect(engine: &Engine, chunks: &[u32]) {
    for &index in chunks {
        assert!(
            read_all(engine, key(index)).await.unwrap() == content(index),
            "{index}"
        );
    }
    engine.check().unwrap();
}

#[test]
fn all_freed_space_takes_chunks_of_another_size_without_a_refusal() {
    on_a_runtime(async {
        let env = Env::seeded(1);
        let (_disk, engine, kept, freed) = with_scattered_space(&env).await;
        let new = fill(&engine, FIRST_NEW).await;
        assert!(
            freed > 3 << 20 && new.len() as u32 + 1 >= freed / NEW_BYTES,
            "{} chunks in {freed} bytes",
            new.len()
        );
        expect(&engine, &[kept, new].concat()).await;
    });
}

#[test]
fn a_loss_of_power_while_files_shrink_loses_no_chunk() {
    on_a_runtime(async {
        let env = Env::seeded(2);
        let (mut disk, engine, kept, freed) = with_scattered_space(&env).await;
        engine.close().await;
        // Each attempt gets a few steps further, until one has filled the disk again.
        for steps in (1..).map(|it| it * 5) {
            let power = PowerSwitch::failing_after(steps);
            disk = disk.crash(&env, power.clone());
            let filled = tokio::select! {
                () = power.failed() => None,
                new = async { fill(&open(&env, &disk).await, FIRST_NEW).await } => Some(new),
            };
            disk = disk.crash(&env, PowerSwitch::lasting());
            let engine = open(&env, &disk).await;
            expect(&engine, &kept).await;
            if let Some(new) = filled {
                assert!(new.len() as u32 + 2 >= freed / NEW_BYTES, "{new:?}");
                return;
            }
            for index in FIRST_NEW..FIRST_NEW + 100 {
                engine.drop_chunk(key(index)).await.unwrap();
            }
            engine.close().await;
        }
    });
}
