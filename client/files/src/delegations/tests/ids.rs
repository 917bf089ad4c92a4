//! Which reserved ids the mount uses, and when it asks for more.

use std::collections::BTreeMap;

use common::env::Env;
use types::{
    id::InodeId,
    layout::Layout,
    lease::NEIGHBOURS,
    rpc::meta::{PRIVATE_BYTES_MAX, RUN_LENGTH},
};

use super::{layout, reserved};
use crate::delegations::ids::Ids;

fn with_group(group: u64) -> Ids {
    let mut ids = Ids::default();
    ids.note_asked(None, 1);
    ids.answer(1, Some(&reserved(group)));
    ids
}

fn for_file(ids: &mut Ids) -> Option<u64> {
    let is_usable: &dyn Fn(&Layout) -> bool = &|_| true;
    ids.take(None, Some(is_usable)).map(|(id, _)| id.0)
}

fn close_new(ids: &mut Ids, length: u64) {
    ids.note_open(InodeId(1));
    ids.note_closed(InodeId(1), length);
}

#[tokio::test(start_paused = true)]
async fn the_server_accepts_each_id_with_its_layout_so_none_is_used_twice() {
    let (inherited, mut count) = (layout(0), 0);
    for seed in 0..100 {
        let (env, mut ids) = (Env::seeded(seed), Ids::default());
        // The reservations of the server, each with the layout of the directory that has asked.
        let mut groups = BTreeMap::new();
        for number in 1..1000 {
            let pool = (env.random_below(2) == 0).then_some(&inherited);
            let failed = env.random_below(4);
            let is_usable: &dyn Fn(&Layout) -> bool = &|it| it.seed % 4 != failed;
            let check = (env.random_below(3) > 0).then_some(is_usable);
            match env.random_below(20) {
                0..2 if ids.is_low(pool) => ids.note_asked(pool, number),
                2..4 => {
                    if let Some(group) = ids.asked(pool) {
                        ids.answer(group, Some(&reserved(group)));
                        groups.insert(group, (pool, reserved(group)));
                    }
                }
                4 => {
                    if let Some((group, _)) = groups.pop_first() {
                        ids.remove(group);
                    }
                }
                5..12 => close_new(&mut ids, 0),
                _ => {
                    if let Some((id, layout)) = ids.take(pool, check) {
                        let (asked_for, unused) = groups.get_mut(&(id.0 / NEIGHBOURS)).unwrap();
                        assert_eq!((*asked_for, unused.layout_of(id)), (pool, Some(&layout)));
                        assert!(check.is_none_or(|check| check(&layout)));
                        unused.skip_over(id);
                        count += 1;
                    }
                }
            }
        }
    }
    assert!(count > 1000, "{count}");
}

#[test]
fn a_file_continues_a_run_only_after_a_small_one() {
    let mut ids = with_group(1);
    assert_eq!(for_file(&mut ids), Some(NEIGHBOURS));
    let second = NEIGHBOURS + RUN_LENGTH;
    assert_eq!(for_file(&mut ids), Some(second));
    close_new(&mut ids, 0);
    // A directory has no data, so it always takes the next id.
    assert_eq!(ids.take(None, None).unwrap().0.0, second + 1);
    assert_eq!(for_file(&mut ids), Some(second + 2));
    assert_eq!(for_file(&mut ids), Some(second + RUN_LENGTH));
}

#[test]
fn as_many_files_continue_a_run_as_small_ones_were_open_at_once() {
    let (mut ids, count) = (with_group(1), 3 * RUN_LENGTH + 1);
    (0..count).for_each(|id| ids.note_open(InodeId(id)));
    // A second close of a file, and the close of one that is not new, do not count.
    for id in (0..count).chain(0..2 * count) {
        ids.note_closed(InodeId(id), PRIVATE_BYTES_MAX);
    }
    close_new(&mut ids, PRIVATE_BYTES_MAX + 1);
    for id in NEIGHBOURS..NEIGHBOURS + count {
        assert_eq!(for_file(&mut ids), Some(id));
    }
    assert_eq!(for_file(&mut ids), Some(NEIGHBOURS + 4 * RUN_LENGTH));
}

#[test]
fn small_files_are_forgotten_with_the_last_group() {
    let mut ids = with_group(1);
    close_new(&mut ids, 0);
    close_new(&mut ids, 0);
    ids.remove(1);
    ids.note_asked(None, 2);
    ids.answer(2, Some(&reserved(2)));
    assert_eq!(for_file(&mut ids), Some(2 * NEIGHBOURS));
    assert_eq!(for_file(&mut ids), Some(2 * NEIGHBOURS + RUN_LENGTH));
}

#[test]
fn the_mount_asks_for_the_next_group_before_it_runs_out() {
    let mut ids = with_group(1);
    assert!(ids.is_low(None));
    ids.note_asked(None, 2);
    assert!(!ids.is_low(None) && ids.is_low(Some(&layout(0))));
    ids.answer(2, None);
    assert!(ids.is_low(None) && ids.asked(None).is_none());
    let taken = std::iter::from_fn(|| ids.take(None, None));
    assert!(taken.map(|(id, _)| id.0).eq(NEIGHBOURS..2 * NEIGHBOURS));
}
