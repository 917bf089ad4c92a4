//! Appends to the log of the namespace read nothing, and stay in one slot (protocol E11).

use std::sync::Arc;

use common::env::Env;
use engine::{
    Change, ChunkKey, Engine, EngineConfig, EngineError, ReadVersion,
    device::{
        faulty::{Fault, Faults, FaultyDevice},
        mem::PowerSwitch,
    },
};
use types::{
    chunk::Update,
    id::ChainId,
    stored_namespace::{LOG_CHUNK_SIZE, log_id},
    version::RoutingVersion,
};

use crate::support::{
    MemDisk, TARGET, apply, config, key, pattern, put, read_all, request, settled, write_at,
};

/// A chunk of a log, and what it must contain.
struct Chunk {
    env: Env,
    disk: MemDisk,
    device: Arc<FaultyDevice>,
    engine: Engine,
    key: ChunkKey,
    version: u32,
    content: Vec<u8>,
}

/// No test fills half of this log, so nothing is read for folding.
fn large_log() -> EngineConfig {
    EngineConfig {
        log_bytes: 16 << 20,
        ..config()
    }
}

impl Chunk {
    async fn new(config: EngineConfig) -> Self {
        let env = Env::seeded(1);
        let disk = MemDisk::new(&env, PowerSwitch::lasting());
        let device = FaultyDevice::new(Arc::new(disk.device.clone()));
        let engine = disk.open_with(&env, device.clone(), config).await;
        engine.create_target(TARGET, ChainId(1)).await.unwrap();
        let mut key = key(0);
        key.chunk.inode = log_id(RoutingVersion(1));
        Self {
            env,
            disk,
            device,
            engine,
            key,
            version: 0,
            content: Vec::new(),
        }
    }

    fn length(&self) -> u32 {
        self.content.len() as u32
    }

    async fn append(&mut self, length: u32) {
        let bytes = pattern(self.env.random_u64(), length);
        self.version += 1;
        put(&self.engine, self.key, self.version, self.length(), &bytes).await;
        self.content.extend(bytes);
    }

    async fn change(&mut self, change: Change, payload: &[u8]) {
        self.version += 1;
        let applied = apply(&self.engine, self.key, self.version, change, payload);
        applied.await.unwrap();
    }

    async fn verify(&self) {
        assert!(read_all(&self.engine, self.key).await.unwrap() == self.content);
        self.engine.check().unwrap();
    }

    async fn undergo(&mut self, event: Event) {
        let (key, length) = (self.key, self.length());
        let other = pattern(self.env.random_u64(), length);
        match event {
            Event::Truncate => {
                let length = length - 10;
                self.change(Change::Update(Update::Truncate { length }), &[])
                    .await;
                self.content.truncate(length as usize);
            }
            Event::Replace => {
                self.change(Change::Replace { length }, &other).await;
                self.content = other;
            }
            Event::Overwrite => {
                self.change(write_at(length - 9, &other[..5]), &other[..5])
                    .await;
                self.content[length as usize - 9..][..5].copy_from_slice(&other[..5]);
            }
            Event::Recreate => {
                self.engine.drop_chunk(key).await.unwrap();
                settled(&self.env, &self.engine).await;
                // The same version number and length, and the slot is free again.
                put(&self.engine, key, self.version, 0, &other).await;
                self.content = other;
            }
            Event::LeavePending => {
                let append = request(key, self.version + 1, write_at(length, &other), &other);
                self.engine.update(append).await.unwrap();
            }
            Event::Discard => self.engine.discard_pending(key).await.unwrap(),
            Event::FailedWrite => {
                let write = Fault::Error(ENOSPC);
                self.device.set(Faults {
                    write,
                    spare_log: true,
                    ..Faults::default()
                });
                let large = pattern(1, 70_000);
                let append = request(key, self.version + 1, write_at(length, &large), &large);
                self.engine.update(append).await.unwrap_err();
                self.device.set(Faults::default());
            }
            Event::Relocate => {
                self.engine.relocate(key).await.unwrap();
            }
        }
    }
}

const ENOSPC: i32 = 28;

/// What can happen between two appends.
#[derive(Clone, Copy)]
enum Event {
    Truncate,
    Replace,
    Overwrite,
    Recreate,
    LeavePending,
    Discard,
    FailedWrite,
    Relocate,
}

const EVENTS: [Event; 8] = [
    Event::Truncate,
    Event::Replace,
    Event::Overwrite,
    Event::Recreate,
    Event::LeavePending,
    Event::Discard,
    Event::FailedWrite,
    Event::Relocate,
];

#[tokio::test(start_paused = true)]
async fn appends_fill_a_chunk_without_a_read_or_a_second_slot() {
    for first in [30, 4096, 70_000] {
        let mut chunk = Chunk::new(large_log()).await;
        let reads = chunk.device.read_count();
        chunk.append(first).await;
        let slot = chunk.engine.positions(chunk.key);
        let mut lengths = [1, 300, 4096, 5000, 70_000, 700].into_iter().cycle();
        while chunk.length() < LOG_CHUNK_SIZE {
            let left = LOG_CHUNK_SIZE - chunk.length();
            chunk.append(left.min(lengths.next().unwrap())).await;
        }
        assert_eq!(chunk.device.read_count(), reads);
        assert_eq!(chunk.engine.positions(chunk.key), slot);
        chunk.verify().await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_append_continues_the_committed_bytes_after_any_two_events() {
    let mut chunk = Chunk::new(config()).await;
    chunk.append(1000).await;
    for first in EVENTS {
        for second in EVENTS {
            chunk.undergo(first).await;
            chunk.undergo(second).await;
            chunk.append(100).await;
            chunk.verify().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_short_chunk_keeps_its_large_slot_after_a_crash() {
    let mut chunk = Chunk::new(config()).await;
    chunk.append(100).await;
    chunk.engine.sync().await.unwrap();
    let disk = chunk.disk.crash(&chunk.env, PowerSwitch::lasting());
    chunk.engine = disk.open(&chunk.env, config()).await;
    assert_eq!(chunk.engine.space().used_bytes, u64::from(LOG_CHUNK_SIZE));
    chunk.append(100).await;
    chunk.verify().await;
}

#[tokio::test(start_paused = true)]
async fn scrubs_and_reads_find_damage_of_a_block_that_is_also_in_memory() {
    let mut chunk = Chunk::new(config()).await;
    chunk.append(100).await;
    chunk.device.set(Faults {
        read: Fault::FlipBit,
        ..Faults::default()
    });
    chunk.append(100).await;
    let damage = chunk.engine.scrub_chunk(chunk.key).await.unwrap();
    assert!(matches!(damage, Some(EngineError::ChunkCorrupt { .. })));
    let read = chunk.engine.read(chunk.key, ReadVersion::Committed, 0, 1);
    assert!(matches!(read.await, Err(EngineError::ChunkCorrupt { .. })));
}

/// E8 and NL7: the free slots of another size class are of no use to the log.
#[tokio::test(start_paused = true)]
async fn the_log_gets_space_that_files_do_not_and_the_disk_is_then_reported_as_full() {
    const RESERVE: u64 = 4 << 20;
    let config = EngineConfig {
        reserve_bytes: RESERVE,
        preallocate_bytes: 64 << 20,
        ..config()
    };
    let mut chunk = Chunk::new(config).await;
    let (engine, device) = (chunk.engine.clone(), chunk.device.clone());
    let leave = async |bytes| {
        device.set(Faults {
            available_bytes: Some(bytes),
            ..Faults::default()
        });
        engine.measure_space().await;
    };
    // This group has 32 MiB, of which one slot is used.
    put(&engine, key(1), 1, 0, &pattern(1, 100_000)).await;
    leave(RESERVE).await;
    assert!(!engine.space().is_low());
    chunk.append(100).await;
    chunk.verify().await;
    engine.measure_space().await;
    assert_eq!(engine.space().capacity_bytes, engine.space().used_bytes);
    leave(100 * RESERVE).await;
    assert!(!engine.space().is_low());
    leave(RESERVE + (512 << 10)).await;
    let refused = apply(&engine, key(2), 1, write_at(0, b"x"), b"x").await;
    assert!(matches!(refused, Err(EngineError::NoSpace { .. })));
}

/// The header of the batch lies in the padding of the block (protocol CC6).
#[tokio::test(start_paused = true)]
async fn most_small_appends_write_one_block() {
    let mut chunk = Chunk::new(large_log()).await;
    chunk.append(1).await;
    chunk.device.take_writes();
    for _ in 0..100 {
        chunk.append(300).await;
    }
    let writes = chunk.device.take_writes();
    let compact = writes.iter().filter(|(.., bytes)| *bytes == 4096).count();
    assert!(compact >= 80 && writes.len() == 100, "{writes:?}");
    chunk.verify().await;
}

/// The log wraps around many times, so compact batches are also folded, moved and left over.
#[tokio::test(start_paused = true)]
async fn small_appends_survive_a_loss_of_power_at_any_step() {
    let mut chunk = Chunk::new(config()).await;
    chunk.append(1).await;
    for steps in 0..150 {
        let (env, key) = (chunk.env.clone(), chunk.key);
        chunk.engine.sync().await.unwrap();
        let (power, mut sent) = (PowerSwitch::failing_after(steps), chunk.content.clone());
        chunk.disk = chunk.disk.crash(&env, power.clone());
        let appends = async {
            chunk.engine = chunk.disk.open(&env, config()).await;
            for version in chunk.version + 1..=u32::MAX {
                let bytes = pattern(version.into(), 1 + version % 97);
                sent.extend(&bytes);
                put(
                    &chunk.engine,
                    key,
                    version,
                    chunk.content.len() as u32,
                    &bytes,
                )
                .await;
                chunk.content.extend(bytes);
            }
        };
        tokio::select! { () = appends => {} () = power.failed() => {} }
        chunk.disk = chunk.disk.crash(&env, PowerSwitch::lasting());
        chunk.engine = chunk.disk.open(&env, config()).await;
        if let Some(pending) = chunk.engine.get(key).unwrap().unwrap().pending {
            chunk
                .engine
                .commit(key, pending.update_version, types::version::ChainVersion(1))
                .await
                .unwrap();
        }
        let found = read_all(&chunk.engine, key).await.unwrap();
        assert!(found == chunk.content || found == sent, "{steps}");
        (chunk.content, chunk.version) = (
            found,
            chunk.engine.get(key).unwrap().unwrap().commit_version.0,
        );
    }
    assert!(chunk.version > 1000, "{}", chunk.version);
}
