//! Checks the invariants of a store.

use bytes::Bytes;
use kv::{KeyRange, Kv, RangeOptions, ReadMode};
use meta::backup::check::Inodes;

/// All records whose keys start with `prefix`, without the prefix.
pub(crate) async fn scan(kv: &dyn Kv, prefix: &[u8]) -> Vec<(Vec<u8>, Bytes)> {
    let mut txn = kv.begin();
    let mut found = Vec::new();
    let mut left = Some(KeyRange::prefix(prefix));
    while let Some(range) = left {
        let options = RangeOptions::default();
        let page = txn
            .get_range(range.clone(), options, ReadMode::Snapshot)
            .await
            .unwrap();
        left = page.rest(&range, false);
        let items = page.items.into_iter();
        found.extend(items.map(|(key, value)| (key[prefix.len()..].to_vec(), value)));
    }
    found
}

/// Panics when an invariant is violated.
pub(crate) async fn check(kv: &dyn Kv) {
    let found = problems(kv).await;
    assert!(found.is_empty(), "{}", found.join("\n"));
}

/// The invariants that are violated.
pub(crate) async fn problems(kv: &dyn Kv) -> Vec<String> {
    let records = scan(kv, b"").await;
    let mut inodes = Inodes::default();
    for (key, value) in &records {
        inodes.read(key, value);
    }
    let mut names = inodes.into_names();
    for (key, value) in &records {
        names.read(key, value);
    }
    names.finish().problems.described
}
