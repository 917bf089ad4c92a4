//! What a chunk costs on a full disk (protocol GW3, GW4, GW6, SP1).

use std::time::Duration;

use engine::{
    Change, EngineConfig, EngineError,
    device::{Device as _, FileId, mem::PowerSwitch},
};
use types::chunk::Update;

use crate::support::{
    MemDisk, TARGET, apply, config, engine_with, key, pattern, put, read_all, settled, write_at,
};

async fn groups(disk: &MemDisk) -> Vec<u64> {
    disk.device
        .list()
        .await
        .unwrap()
        .into_iter()
        .filter(|it| matches!(it.0, FileId::Group(_)))
        .map(|it| it.1)
        .collect()
}

#[tokio::test(start_paused = true)]
async fn a_chunk_takes_about_its_size() {
    for count in [10, 100] {
        for (length, step, percent) in [
            (1000, 0, 410),
            (20_000, 0, 125),
            (80_000, 60_000 / count, 115),
        ] {
            let (_, disk, engine) = engine_with(EngineConfig {
                capacity_bytes: 100 << 20,
                ..config()
            })
            .await;
            let mut bytes = 0;
            for index in 0..count {
                let data = pattern(1, length + index * step);
                put(&engine, key(index), 1, 0, &data).await;
                bytes += data.len() as u64;
            }
            assert!(100 * engine.used_by(TARGET) <= percent * bytes, "{length}");
            assert!(groups(&disk).await.iter().sum::<u64>() <= engine.used_by(TARGET) + (1 << 20));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn appends_move_a_chunk_once_for_each_doubling() {
    let ((_, _, engine), mut positions) = (engine_with(config()).await, Vec::new());
    for number in 0..256 {
        put(&engine, key(0), number + 1, number * 1000, &[7; 1000]).await;
        positions.push(engine.positions(key(0)));
    }
    positions.dedup();
    assert_eq!(positions.len(), 7);
}

#[tokio::test(start_paused = true)]
async fn a_disk_without_memory_refuses_only_new_chunks_and_starts_with_less() {
    let with = |record_bytes| EngineConfig {
        record_bytes,
        ..config()
    };
    let (env, disk, engine) = engine_with(with(5000)).await;
    for index in 0..90 {
        put(&engine, key(index), 1, 0, b"data").await;
    }
    assert!(engine.space().is_low());
    engine.sync().await.unwrap();
    let engine = disk
        .crash(&env, PowerSwitch::lasting())
        .open(&env, with(2000))
        .await;
    assert_eq!(
        apply(&engine, key(90), 1, write_at(0, b"new"), b"new").await,
        Err(EngineError::NoMemory)
    );
    put(&engine, key(0), 2, 4, b" stays").await;
    for index in 1..100 {
        apply(&engine, key(index), 2, Change::Update(Update::Remove), b"")
            .await
            .unwrap();
    }
    assert_eq!(engine.floors(), 99);
    assert_eq!(
        engine
            .drop_removed(TARGET, key(0).chunk.inode)
            .await
            .unwrap()
            .len(),
        99
    );
    assert_eq!(engine.floors(), 0);
    put(&engine, key(90), 1, 0, b"new").await;
    assert_eq!(read_all(&engine, key(0)).await.unwrap(), b"data stays");
}

#[tokio::test(start_paused = true)]
async fn a_large_group_and_its_whole_chunks_are_used_after_a_start_with_smaller_groups() {
    for count in [100, 1000] {
        let (env, disk, engine) = engine_with(EngineConfig {
            group_bytes_max: 1 << 30,
            small_update_bytes: 0,
            ..config()
        })
        .await;
        for index in 0..count {
            put(&engine, key(index), 1, 0, &pattern(index.into(), 5000)).await;
        }
        engine.close().await;
        let engine = disk
            .crash(&env, PowerSwitch::lasting())
            .open(&env, config())
            .await;
        for index in 0..count {
            assert_eq!(
                read_all(&engine, key(index)).await.unwrap(),
                pattern(index.into(), 5000)
            );
            // The checksums of its blocks were not loaded for that.
            assert_eq!(
                [5000, 4096].map(|it| engine.plan_read(key(index), 0, it).unwrap().operations()),
                [1, 2]
            );
        }
        assert_eq!(settled(&env, &engine).await.groups, 1);
        let reads = (0..20)
            .map(|it| engine.plan_read(key(it), 100, 200).unwrap())
            .collect();
        let mut found = Vec::new();
        engine
            .read_planned(reads, engine::Verify::All, |it| {
                found.push(it.unwrap().unwrap().data.unwrap().to_vec())
            })
            .await;
        assert!(
            (0..20)
                .map(|it| pattern(it, 5000)[100..300].to_vec())
                .eq(found)
        );
    }
}

/// Checks protocol BA4.
#[tokio::test(start_paused = true)]
async fn a_read_is_planned_if_its_blocks_lie_together_in_the_slot_or_in_the_log() {
    let ((_, _, engine), mut content) = (engine_with(config()).await, pattern(1, 200_000));
    put(&engine, key(0), 1, 0, &content).await;
    content[8192..20_480].copy_from_slice(&pattern(2, 12_288));
    put(&engine, key(0), 2, 8192, &content[8192..20_480]).await;
    assert!(engine.plan_read(key(0), 4096, 8192).is_none());
    for (offset, length) in [(0, 8192), (8192, 12_288), (12_300, 5000), (20_480, 100)] {
        for verify in [engine::Verify::All, engine::Verify::PartialBlocks] {
            let (read, mut found) = (engine.plan_read(key(0), offset, length).unwrap(), None);
            engine
                .read_planned(vec![read], verify, |it| found = it)
                .await;
            let (found, expected) = (
                found.unwrap().unwrap(),
                &content[offset as usize..][..length as usize],
            );
            assert_eq!(found.checksum, types::checksum::Checksum::of(expected));
            assert_eq!(found.data.as_deref(), Some(expected));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn empty_groups_stay_for_a_minute() {
    let (env, disk, engine) = engine_with(EngineConfig {
        keep_empty_seconds: 60,
        small_update_bytes: 0,
        ..config()
    })
    .await;
    for index in 0..700 {
        put(&engine, key(index), 1, 0, b"data").await;
    }
    engine.remove_target(TARGET).await.unwrap();
    for (seconds, count) in [(55, 3), (70, 1)] {
        env.sleep(Duration::from_secs(seconds)).await;
        assert_eq!(groups(&disk).await.len(), count);
    }
}

#[tokio::test(start_paused = true)]
async fn a_resync_may_use_the_last_tenth_of_the_memory() {
    let (_, _, engine) = engine_with(EngineConfig {
        record_bytes: 5000,
        ..config()
    })
    .await;
    for index in 0..=100 {
        let copied = apply(
            &engine,
            key(index),
            1,
            Change::Replace { length: 4 },
            b"data",
        )
        .await;
        assert_eq!(
            copied.err(),
            (index == 100).then_some(EngineError::NoMemory)
        );
    }
}
