//! A version of a store that can be read for longer than a transaction lives.

use bytes::Bytes;
use kv::{Frozen, KeyRange, Kv, mem::MemKv};

use crate::support;

const KEYS: u32 = 3000;

fn key(number: u32) -> Vec<u8> {
    format!("{number:05}").into_bytes()
}

async fn all(frozen: &dyn Frozen) -> Vec<(Bytes, Bytes)> {
    let (mut items, mut left) = (Vec::new(), Some(KeyRange::all()));
    while let Some(range) = left {
        let page = frozen.page(&range).await.unwrap();
        left = page.rest(&range, false);
        items.extend(page.items);
    }
    items
}

/// Overwrites all keys several times, so that the store would normally drop the old values, and
/// then removes them.
async fn outlives_changes(kv: &dyn Kv) {
    let write = async |value: Option<&[u8]>| {
        for first in (0..KEYS).step_by(500) {
            let mut txn = kv.begin();
            for number in first..first + 500 {
                match value {
                    Some(value) => txn.set(&key(number), value),
                    None => txn.clear(&key(number)),
                }
            }
            txn.commit().await.unwrap();
        }
    };
    write(Some(&[1; 1000])).await;
    let frozen = kv.freeze().unwrap().expect("this store keeps versions");
    for round in 2..12 {
        write(Some(&[round; 1000])).await;
    }
    write(None).await;
    assert!(all(&*kv.freeze().unwrap().unwrap()).await.is_empty());
    let found = all(&*frozen).await;
    let expected = (0..KEYS).map(|number| (key(number).into(), vec![1; 1000].into()));
    assert!(
        found == expected.collect::<Vec<_>>(),
        "{} keys",
        found.len()
    );
}

#[tokio::test]
async fn a_frozen_version_outlives_every_change() {
    outlives_changes(&*MemKv::new()).await;
    let dir = tempfile::tempdir().unwrap();
    let kv = support::open(dir.path()).await;
    outlives_changes(&*kv).await;
    support::close(kv).await;
}
