//! What the passes of the sweeper remove, and what they keep.

use kv::{Kv, mem::MemKv};
use types::{lease::Unit, rpc::meta::ReservedIds};

use super::*;
use crate::store::server::delegation::{Epoch, Holder, Holdings};

/// Stores the epoch 5 of a client, which has the group with the number of that client.
fn store_epoch(txn: &mut dyn Transaction, client: u64, state: EpochState, heard_ns: u64) {
    let holder = Holder {
        client: ClientId(client.into()),
        epoch: 5,
    };
    let epoch = Epoch {
        id: holder.epoch,
        committed: 6,
        state,
        unit_count: 1,
        reserved: vec![(6, client)],
        has_exceeded: false,
        heard_ns,
    };
    EPOCHS.store(txn, holder.client.0, &epoch);
    let mut holdings = Holdings::default();
    holdings.add(holder, Unit::Group(client));
    holdings.of(holder).reserved = Some(ReservedIds {
        group: client,
        next: NEIGHBOURS,
        layouts: Vec::new(),
    });
    delegation::store(txn, client, &holdings);
}

/// Runs one pass. Returns the clients that have an epoch, and the groups that have holdings.
async fn sweep(txn: &mut dyn Transaction, now_ns: u64) -> (Vec<u128>, Vec<u64>) {
    let (mut client, mut group, mode) = (None, None, ReadMode::Snapshot);
    while let Some(last) = sweep_epochs(txn, client, now_ns).await.unwrap() {
        client = Some(last);
    }
    while let Some(last) = sweep_groups(txn, group).await.unwrap() {
        group = Some(last);
    }
    let epochs = EPOCHS.all(txn, EPOCHS.after(None), mode).await.unwrap();
    let groups = GROUPS.all(txn, GROUPS.after(None), mode).await.unwrap();
    let mut groups = Vec::from_iter(groups.iter().map(|it| it.0.0 / NEIGHBOURS));
    groups.sort_unstable();
    (epochs.iter().map(|it| it.0).collect(), groups)
}

#[tokio::test]
async fn ended_epochs_lose_their_units_and_silent_ones_are_removed_after_a_week() {
    let kv = MemKv::new();
    let mut txn = kv.begin();
    store_epoch(&mut *txn, 1, EpochState::Live, 10);
    store_epoch(&mut *txn, 2, EpochState::Expired, 10);
    store_epoch(&mut *txn, 3, EpochState::Ended, 10);
    store_epoch(&mut *txn, 4, EpochState::Expired, 20);
    let left = sweep(&mut *txn, KEPT_NS + 10).await;
    assert_eq!(left, (vec![1, 2, 3, 4], vec![1, 2, 4]));
    assert_eq!(sweep(&mut *txn, KEPT_NS + 11).await, (vec![4], vec![4]));
}

#[tokio::test]
async fn a_pass_reaches_all_pages_and_removes_the_units_of_earlier_epochs() {
    let kv = MemKv::new();
    let mut txn = kv.begin();
    let count = 3 * PAGE as u64;
    for client in 1..=count {
        store_epoch(&mut *txn, client, EpochState::Live, 0);
        let stored = EPOCHS.load(&mut *txn, client.into(), ReadMode::Snapshot);
        let mut epoch = stored.await.unwrap().unwrap();
        epoch.id += client % 2;
        EPOCHS.store(&mut *txn, client.into(), &epoch);
    }
    let (_, groups) = sweep(&mut *txn, 0).await;
    assert!(groups.into_iter().eq((2..=count).step_by(2)));
    let (epochs, groups) = sweep(&mut *txn, KEPT_NS + 1).await;
    assert!(epochs.is_empty() && groups.is_empty());
}
