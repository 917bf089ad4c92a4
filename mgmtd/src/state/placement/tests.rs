//! Judges placements by the bounds that no placement can beat.

use types::job::{Goal, Scope};

use super::*;
use crate::leader::schedule::tests::{Model, at};

/// The figures of a placement. Ranges are the least and the most.
#[derive(Debug)]
struct Figures {
    disks: (u64, u64),
    heads: (u64, u64),
    /// By how much the highest count of a pair, and of a source, is above the best possible one.
    pairs_above: u64,
    sources_above: u64,
    crowded: usize,
}

fn judge(model: &Model) -> Figures {
    let usable = model.facts.usable(&model.cluster);
    let layout = Placement::new(
        Form::Chains,
        &model.cluster.routing,
        &usable,
        &BTreeSet::new(),
    );
    let range = |counts: Vec<u64>| (*counts.iter().min().unwrap(), *counts.iter().max().unwrap());
    let heads_of = |node: &NodeId| {
        layout
            .chains
            .values()
            .filter(|chain| chain[0].node == *node)
            .count() as u64
    };
    let mut sources = BTreeMap::<_, u64>::new();
    for chain in layout.chains.values() {
        for member in chain {
            let source = chain.iter().rfind(|other| *other != member).unwrap();
            *sources.entry((member.node, source.node)).or_default() += 1;
        }
    }
    let replicas = layout.chains.values().next().unwrap().len() as u64;
    let seats = layout
        .nodes
        .values()
        .map(|load| load.targets)
        .max()
        .unwrap();
    let peers_of = |node| {
        layout
            .nodes
            .keys()
            .filter(|other| layout.racks[other] != layout.racks[node])
            .count() as u64
    };
    let peers = layout.nodes.keys().map(peers_of).min().unwrap();
    Figures {
        disks: range(
            layout
                .disks
                .values()
                .map(|(load, _)| load.targets)
                .collect(),
        ),
        heads: range(layout.nodes.keys().map(heads_of).collect()),
        pairs_above: layout
            .pairs
            .values()
            .max()
            .unwrap()
            .saturating_sub((seats * (replicas - 1)).div_ceil(peers)),
        sources_above: sources
            .values()
            .max()
            .unwrap()
            .saturating_sub(seats.div_ceil(peers)),
        crowded: layout.crowded().count(),
    }
}

/// Checks protocol OP12 and OP13.
#[test]
fn new_chains_are_even_in_every_shape() {
    let plain = [3, 4, 5, 6, 7, 9, 16, 30].map(|nodes| (nodes, 0));
    for (nodes, racks) in plain.into_iter().chain([(6, 3), (12, 4), (30, 5)]) {
        for (disks, replicas) in [(1, 2), (1, 3), (2, 3), (3, 2), (4, 3)] {
            let count = nodes * u32::from(disks) * 6 / replicas;
            let figures = judge(&Model::new(nodes, disks, racks).with_chains(count, replicas));
            let Figures {
                disks: load,
                heads,
                pairs_above,
                sources_above,
                crowded,
            } = figures;
            let is_even =
                load == (6, 6) && heads.1 - heads.0 <= 2 && pairs_above <= 1 && sources_above <= 1;
            assert!(
                is_even && crowded == 0,
                "{nodes} x {disks} in {racks} racks, {replicas} replicas: {figures:?}"
            );
        }
    }
}

/// Checks protocol OP14.
#[test]
fn a_node_that_joins_or_leaves_moves_only_what_it_must() {
    for nodes in [4, 5, 6, 9, 16] {
        let seats = nodes * 24;
        let mut model = Model::new(nodes, 4, 0).with_chains(seats / 3, 3);
        model.join(99, 4, None);
        let job = model.start(Goal::Rebalance);
        model.run();
        let (figures, moved) = (judge(&model), model.job(job).job.moved);
        assert!(moved <= seats.div_ceil(nodes + 1), "{nodes}: {moved}");
        assert!(
            figures.disks.1 - figures.disks.0 <= 1 && figures.pairs_above <= 2,
            "{nodes}: {figures:?}"
        );
        let mut model = Model::new(nodes, 4, 0).with_chains(seats / 3, 3);
        let job = model.start(Goal::Drain(Scope::node(NodeId(2))));
        model.run();
        let figures = judge(&model);
        assert_eq!(model.job(job).job.moved, 24);
        assert!(
            figures.disks.1 - figures.disks.0 <= 2 && figures.pairs_above <= 2,
            "{nodes}: {figures:?}"
        );
    }
}

#[test]
fn disks_get_targets_by_their_size() {
    let mut model = Model::new(6, 2, 0);
    for node in 1..=6 {
        model.disk(node, 1).capacity_bytes *= 3;
    }
    let model = model.with_chains(24, 3);
    let on = |place| {
        model
            .cluster
            .routing
            .targets
            .values()
            .filter(|it| Location::of(it) == place)
            .count()
    };
    assert_eq!((on(at(1, 0)), on(at(1, 1))), (3, 9));
}

#[test]
fn a_rebalance_separates_replicas_when_nodes_get_racks() {
    let mut model = Model::new(6, 2, 0).with_chains(24, 3);
    for node in 1..=6 {
        model.join(node, 2, Some(format!("rack={}", node % 3)));
    }
    assert!(judge(&model).crowded > 0);
    model.start(Goal::Rebalance);
    model.run();
    let figures = judge(&model);
    // Two disks of one node can differ by two, because no target moves within a node.
    assert!(
        figures.crowded == 0 && figures.disks.1 - figures.disks.0 <= 2,
        "{figures:?}"
    );
}

#[test]
fn too_few_nodes_are_named() {
    let model = Model::new(2, 1, 0);
    let usable = model.facts.usable(&model.cluster);
    let place = |count| {
        Placement::new(
            Form::Chains,
            &model.cluster.routing,
            &usable,
            &BTreeSet::new(),
        )
        .place(count, 3)
    };
    let status = place(4).unwrap_err();
    assert_eq!(status.code, StatusCode::Conflict);
    assert!(
        status.message.contains("there are 2 (node 1, 2)"),
        "{status}"
    );
    assert_eq!(place(0).unwrap_err().code, StatusCode::InvalidArgument);
}
