//! Makes a full disk without data, for `scripts/bench growth`. The slots of its chunks are holes,
//! so they read as the zeros that the records describe.
//!
//! usage: hollow_chunks DISK INODE COUNT. The node must be stopped, and have one empty target.

use std::{error::Error, fs::File, io, path::PathBuf, sync::Arc};

use async_trait::async_trait;
use common::{
    buf::{BufPool, RegisteredBuf, SharedBuf},
    env::Env,
};
use engine::{
    Change, ChunkKey, Engine, EngineConfig, Hashed, UpdateRequest,
    device::{self, Device, FileId},
    meta_store::fjall::FjallStore,
};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use types::{
    chunk::ChunkId,
    id::InodeId,
    version::{ChainVersion, ChunkVersion},
};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const LENGTH: u32 = 64 << 10;

/// Writes only the log.
#[derive(Debug)]
struct Hollow(Arc<dyn Device>, PathBuf);

#[async_trait]
impl Device for Hollow {
    async fn list(&self) -> io::Result<Vec<(FileId, u64)>> {
        self.0.list().await
    }

    async fn create(&self, id: FileId) -> io::Result<()> {
        self.0.create(id).await
    }

    async fn reserve(&self, id: FileId, bytes: u64) -> io::Result<()> {
        let FileId::Group(group) = id else {
            return self.0.reserve(id, bytes).await;
        };
        File::options()
            .write(true)
            .open(self.1.join(format!("groups/{group}.dat")))?
            .set_len(bytes)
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
        match id {
            FileId::Group(_) => Ok(()),
            FileId::Log(_) => self.0.write(id, offset, data).await,
        }
    }

    async fn sync(&self, _id: FileId) -> io::Result<()> {
        Ok(())
    }

    async fn available_bytes(&self) -> io::Result<u64> {
        Ok(1 << 40)
    }

    async fn close(&self) {
        self.0.close().await;
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let [_, dir, inode, count] = &Vec::from_iter(std::env::args())[..] else {
        return Err("usage: hollow_chunks DISK INODE COUNT".into());
    };
    let (env, dir, inode, buffers) = (
        Env::real(),
        PathBuf::from(dir),
        InodeId(inode.parse()?),
        BufPool::new(16 << 20),
    );
    let (_lock, config) = (
        engine::existing_disk_dir(&dir)?,
        EngineConfig {
            small_update_bytes: 0,
            sums_cache_bytes: 0,
            ..EngineConfig::default()
        },
    );
    let (store, zeros) = (
        FjallStore::open(&env, &dir, config.cache_bytes).await?,
        &Hashed::new(buffers.allocate_zeroed(LENGTH as usize).freeze()),
    );
    let hollow = Hollow(device::open(&env, &dir, &config).await?, dir);
    let engine = &Engine::open_on(&env, Arc::new(hollow), Arc::new(store), config, buffers).await?;
    let target = engine
        .targets()
        .pop()
        .filter(|_| engine.space().used_bytes == 0)
        .ok_or("the disk must have an empty target")?;
    let write = |index| async move {
        let (key, update_version, chain_version) = (
            ChunkKey {
                target,
                chunk: ChunkId { inode, index },
            },
            ChunkVersion(1),
            ChainVersion(1),
        );
        let request = UpdateRequest {
            key,
            chunk_size: LENGTH,
            change: Change::Replace { length: LENGTH },
            update_version,
            chain_version,
            tag: None,
            payload: Some(zeros.bytes().clone()),
            payload_checksum: zeros.whole(),
        };
        engine.update_hashed(request, Some(zeros.clone())).await?;
        engine
            .commit(key, update_version, chain_version)
            .await
            .map(drop)
    };
    stream::iter(0..count.parse()?)
        .map(Ok)
        .try_for_each_concurrent(1024, write)
        .await?;
    engine.close().await;
    Ok(())
}
