//! Tests random histories, and the limits of the memory.

use std::sync::Arc;

use common::env::Env;

use super::*;
use crate::state::action::tests::{Fixture, random_step};

/// For random sequences of commands, published one by one or several at once: the changes from any
/// published map lead to exactly any later one. For maps that were not published there are no
/// changes.
#[test]
fn a_delta_leads_from_any_earlier_map_to_the_whole_new_one() {
    let env = Env::seeded(17);
    let (mut deltas, mut wholes) = (0, 0);
    for _ in 0..60 {
        let mut fixture = Fixture::new(3);
        let mut history = History::default();
        let mut published = fixture.routing();
        let mut all = vec![published.clone()];
        for _ in 0..30 {
            random_step(&env, &mut fixture);
            let now = fixture.routing();
            if now.version > all.last().unwrap().version {
                all.push(now.clone());
            }
            if now.version > published.version && env.random_below(3) > 0 {
                history.add(Step::between(&published, &now));
                published = now;
            }
        }
        for (index, known) in all.iter().enumerate() {
            for now in all[index + 1..].iter() {
                match history.since(known.version, now) {
                    Some(delta) => {
                        deltas += 1;
                        assert_eq!(known.after(&delta).as_ref(), Some(&**now));
                        // A subscriber that already has this version does not change its map.
                        assert_eq!(now.after(&delta), None);
                    }
                    None => wholes += 1,
                }
            }
        }
    }
    assert!(deltas > 1000 && wholes > 1000, "{deltas} {wholes}");
}

fn map(version: u64, tables: std::ops::Range<u32>) -> Arc<RoutingInfo> {
    let table = |id| types::chain::ChainTable {
        id: ChainTableId(id),
        version: ChainTableVersion(1),
        chains: Vec::new(),
    };
    Arc::new(RoutingInfo {
        version: RoutingVersion(version),
        tables: tables
            .map(|id| ((ChainTableId(id), ChainTableVersion(1)), table(id)))
            .collect(),
        ..RoutingInfo::default()
    })
}

#[test]
fn old_steps_are_forgotten() {
    let mut history = History::default();
    let mut last = map(1, 0..10);
    // Each step changes all entries.
    let step = u32::try_from(KEYS_MAX / 4).unwrap();
    for version in 2..=9_u32 {
        let next = map(u64::from(version), version * step..version * step + step);
        history.add(Step::between(&last, &next));
        last = next;
        assert!(history.keys <= KEYS_MAX);
    }
    assert!(history.steps.len() < 4);
    assert_eq!(history.since(RoutingVersion(1), &last), None);
}

#[test]
fn a_gap_between_published_maps_clears_the_history() {
    let mut history = History::default();
    history.add(Step::between(&map(1, 0..9), &map(2, 0..10)));
    let now = map(2, 0..10);
    assert!(history.since(RoutingVersion(1), &now).is_some());
    // This member has skipped some versions by a snapshot.
    history.add(Step::between(&map(5, 0..11), &map(6, 0..12)));
    let now = map(6, 0..12);
    assert_eq!(history.since(RoutingVersion(1), &now), None);
    assert_eq!(history.since(RoutingVersion(2), &now), None);
    assert!(history.since(RoutingVersion(5), &now).is_some());
}
