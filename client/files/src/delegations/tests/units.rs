//! When the mount asks for units, avoids them and returns them, and its credit in quotas.

use common::env::{Env, Instant};
use types::{
    id::InodeId,
    lease::Unit,
    limit::Amount,
    rpc::meta::{UNITS_MAX, UnitQuotas},
};

use super::{DIRECTORY, FILE, MILLISECOND};
use crate::delegations::units::{AVOIDED, RECENT, Units};

const UNIT: Unit = Unit::Directory(DIRECTORY);

fn quotas(tops: &[InodeId]) -> UnitQuotas {
    UnitQuotas {
        tops: tops.to_vec(),
        ..UnitQuotas::default()
    }
}

/// Whether a mount that makes many changes at this time asks for a unit.
fn asks(units: &mut Units, unit: Unit, now: Instant) -> bool {
    (0..20).for_each(|_| units.count_change(now));
    units.may_ask(unit, now)
}

#[test]
fn the_mount_asks_after_eight_changes_within_a_second() {
    let (mut units, now) = (Units::default(), Env::real().now());
    for _ in 0..9 {
        assert!(!units.may_ask(UNIT, now));
        units.count_change(now);
    }
    assert!(units.may_ask(UNIT, now));
    units.count_change(now + RECENT);
    assert!(!units.may_ask(UNIT, now + RECENT));
}

#[test]
fn a_refused_unit_is_avoided_for_a_minute_also_in_the_next_epoch() {
    let (mut units, now) = (Units::default(), Env::real().now());
    units.note_asked(UNIT, 1);
    units.answer(UNIT, 1, None, now);
    assert!(units.is_empty());
    units.clear();
    assert!(asks(&mut units, Unit::Group(1), now));
    assert!(!asks(&mut units, UNIT, now + AVOIDED - MILLISECOND));
    assert!(asks(&mut units, UNIT, now + AVOIDED));
}

#[test]
fn only_the_answer_to_the_last_request_for_a_unit_counts() {
    let (mut units, now) = (Units::default(), Env::real().now());
    units.note_asked(UNIT, 1);
    assert!(units.remove(UNIT));
    units.note_asked(UNIT, 3);
    units.answer(UNIT, 1, Some(&quotas(&[])), now);
    assert!(!units.holds(UNIT));
    units.answer(UNIT, 3, Some(&quotas(&[])), now);
    assert!(units.holds(UNIT) && units.asked(UNIT).is_none());
}

#[test]
fn a_file_is_durable_for_a_minute_after_its_last_sync() {
    let (mut units, now) = (Units::default(), Env::real().now());
    units.note_durable(FILE, now);
    units.note_durable(FILE, now + RECENT);
    // This drops what has expired.
    units.note_durable(DIRECTORY, now + AVOIDED);
    assert!(units.is_durable(FILE, now + AVOIDED));
    assert!(!units.is_durable(FILE, now + RECENT + AVOIDED));
}

#[test]
fn all_files_are_durable_if_too_many_were_synced() {
    let (mut units, now) = (Units::default(), Env::real().now());
    for id in (FILE.0..).map(InodeId).take(100_000) {
        units.note_durable(id, now);
        assert!(units.is_durable(id, now));
    }
    assert!(units.is_durable(DIRECTORY, now) && !units.is_durable(DIRECTORY, now + AVOIDED));
}

#[test]
fn the_units_with_the_oldest_changes_are_the_surplus() {
    let (mut units, now) = (Units::default(), Env::real().now());
    units.add(UNIT, quotas(&[]), now);
    for group in 1..UNITS_MAX as u64 {
        assert!(units.surplus().is_empty());
        units.add(Unit::Group(group), quotas(&[]), now);
    }
    units.touch(UNIT, now + MILLISECOND);
    let surplus = units.surplus();
    assert!(!surplus.is_empty() && !surplus.contains(&UNIT));
    assert_eq!(units.idle(now + RECENT).len(), UNITS_MAX - 1);
    assert!(units.directories().eq([DIRECTORY]));
}

#[test]
fn the_credit_of_a_directory_is_the_least_of_its_quotas() {
    let (mut units, now) = (Units::default(), Env::real().now());
    let (outer, inner, amount) = (InodeId(2), InodeId(3), |bytes, files| Amount {
        bytes,
        files,
    });
    units.add(Unit::Directory(outer), quotas(&[outer]), now);
    units.add(UNIT, quotas(&[outer, inner]), now);
    units.set_credits(&[(outer, amount(100, 5))]);
    assert_eq!(units.credit(DIRECTORY), Amount::default());
    units.set_credits(&[(inner, amount(50, 9))]);
    assert_eq!(units.credit(DIRECTORY), amount(50, 5));
    units.change_credit(DIRECTORY, |it| it.minus(amount(10, 1)));
    assert_eq!(units.credit(DIRECTORY), amount(40, 4));
    assert_eq!(units.credit(outer), amount(90, 4));
}

#[test]
fn a_group_has_members_in_only_one_set_of_quotas() {
    let (mut units, now) = (Units::default(), Env::real().now());
    let (other, second) = (InodeId(2), InodeId(FILE.0 ^ 1));
    units.add(UNIT, quotas(&[DIRECTORY]), now);
    units.add(Unit::Directory(other), quotas(&[other]), now);
    units.add(Unit::of_file(FILE), quotas(&[]), now);
    units.add_member(FILE, DIRECTORY);
    units.add_member(second, other);
    assert!(units.shares_quotas(FILE, DIRECTORY) && !units.shares_quotas(FILE, other));
    assert!(!units.shares_quotas(second, DIRECTORY) && !units.shares_quotas(second, other));
    units.remove_member(FILE);
    assert!(!units.shares_quotas(FILE, DIRECTORY));
}

#[test]
fn only_directories_that_the_mount_has_made_in_the_last_minute_count_as_new() {
    let (mut units, now) = (Units::default(), Env::real().now());
    for id in (DIRECTORY.0 + 1..).map(InodeId).take(100_000) {
        units.add_made(id, DIRECTORY, now);
    }
    let first = InodeId(DIRECTORY.0 + 1);
    assert!(units.has_made(first, now) && !units.has_made(DIRECTORY, now));
    assert!(!units.has_made(first, now + AVOIDED));
}
