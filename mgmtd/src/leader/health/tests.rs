//! Tests the checks, and that the page, the alert rules and the manual have them.

use common::env::WallTime;
use types::{
    health::Severity,
    job::{Goal, JobChange},
    release::{self, RELEASE},
    report::{Measurements, ServerDetails, ServerReport},
    rpc::mgmtd::{Waits, WriteBackReport},
};

use super::*;
use crate::{
    leader::{
        schedule::{
            schedule,
            tests::{Model, at},
        },
        view::View,
    },
    server::page,
};

fn overview_of(model: &Model) -> Overview {
    overview(
        &model.cluster,
        &model.facts,
        schedule(&model.cluster, &model.facts).jobs,
    )
}

fn view_of(model: &Model) -> View {
    View {
        routing: model.cluster.routing.clone(),
        facts: model.facts.clone(),
        overview: overview_of(model),
        ..View::default()
    }
}

/// The errors and warnings.
fn problems(model: &Model) -> Vec<String> {
    let checks = overview_of(model).checks.into_iter();
    checks
        .filter(|check| check.severity != Severity::Note)
        .map(|check| check.id)
        .collect()
}

fn text_of(model: &Model, kind: Kind) -> String {
    let mut checks = overview_of(model).checks.into_iter();
    checks
        .find(|check| check.id == kind.id())
        .map(|check| check.text + ": " + &check.remedy)
        .unwrap()
}

/// Checks protocol OP23.
#[test]
fn a_warning_says_what_happens_next_and_ends_with_its_cause() {
    let mut model = Model::new(4, 1, 0).with_chains(4, 3);
    assert_eq!(problems(&model), [""; 0]);
    model.age = Duration::from_secs(240);
    model.kill(3);
    assert_eq!(problems(&model), ["chain-incomplete", "node-away"]);
    let text = text_of(&model, Kind::NodeAway);
    assert!(
        text.contains("In 11 min") && text.ends_with("penstock admin node remove 3"),
        "{text}"
    );
    model.start(Goal::Drain(Scope::node(NodeId(3))));
    model.run();
    assert_eq!(problems(&model), [""; 0]);
    assert!(text_of(&model, Kind::Drained).contains("may be switched off"));
}

#[test]
fn no_healing_is_announced_if_no_node_could_take_the_replicas() {
    let mut model = Model::new(3, 1, 0).with_chains(4, 3);
    model.kill(3);
    let text = text_of(&model, Kind::NodeAway);
    assert!(
        text.contains("No other node can take its replicas"),
        "{text}"
    );
}

#[test]
fn a_chain_that_has_a_copy_under_way_is_complete() {
    let mut model = Model::new(4, 1, 0).with_chains(12, 3);
    let job = model.start(Goal::Drain(Scope::node(NodeId(3))));
    model.step();
    assert_eq!(
        (problems(&model).len(), overview_of(&model).chains.complete),
        (0, 12)
    );
    model.change(JobChange::Pause(Some(job)));
    model.run();
    assert_eq!(problems(&model), ["job-waits"]);
}

#[test]
fn the_nodes_that_served_last_are_named() {
    let mut model = Model::new(2, 1, 0).with_chains(1, 2);
    model.kill(1);
    model.kill(2);
    assert!(text_of(&model, Kind::ChainUnavailable).contains("repair their disks: 2."));
    let checks = overview_of(&model).checks.into_iter();
    let away = checks.filter(|check| check.id == Kind::NodeAway.id());
    let may_go = Vec::from_iter(away.map(|check| check.remedy.contains("node remove")));
    assert_eq!(may_go, [true, false]);
}

#[test]
fn a_request_that_panicked_is_a_warning_until_the_server_restarts() {
    let mut model = Model::new(3, 1, 0).with_chains(2, 3);
    for (panic_count, expected) in [(2, &["request-panicked"][..]), (0, &[])] {
        let details = ServerDetails {
            panic_count,
            ..ServerDetails::default()
        };
        model.facts.details.insert(NodeId(1), details.into());
        assert_eq!(problems(&model), expected);
    }
}

#[test]
fn the_fullest_disk_counts() {
    let mut model = Model::new(3, 2, 0).with_chains(4, 3);
    for (percent, expected) in [
        (84, &[][..]),
        (85, &["disk-nearly-full"]),
        (95, &["disk-full"]),
    ] {
        model.disk(2, 1).used_bytes = percent * 100;
        assert_eq!(problems(&model), expected);
    }
    model.disk(2, 1).failure = Some("write error".to_owned());
    model.facts.slow.insert(at(1, 0), (80_000, 900));
    assert_eq!(problems(&model), ["disk-failed", "disk-slow"]);
    assert!(text_of(&model, Kind::DiskSlow).contains("80.0ms"));
}

/// Checks protocol OP24.
#[test]
fn reports_of_servers_and_clients_become_checks() {
    let mut model = Model::new(3, 1, 0).with_chains(2, 3);
    let mut report = ServerReport {
        node: NodeId(1),
        kind: NodeKind::Storage,
        release: RELEASE.to_owned(),
        level: release::level(),
        settings: Vec::new(),
        measured: Measurements::default(),
    };
    for (micros, expected) in [
        ([100, 19_000], &[][..]),
        ([30_000, 90_000], &[]),
        ([100, 21_000], &["link-slow"]),
    ] {
        report.measured.round_trips = [NodeId(2), NodeId(3)].into_iter().zip(micros).collect();
        model
            .facts
            .reports
            .insert(report.node, report.clone().into());
        assert_eq!(problems(&model), expected);
    }
    let waits = Waits {
        failed_paths: vec![(NodeId(1), 200)],
        unreachable: vec![NodeId(3)],
        stuck: Some("a read".to_owned()),
    };
    model.facts.waits.push(("host7".to_owned(), waits));
    assert!(text_of(&model, Kind::LinkCut).contains("`host7` cannot reach storage node 3"));
    assert!(text_of(&model, Kind::RequestsStuck).contains("`host7` has repeated a read"));
    for (days, kind) in [(6, Kind::Upgrading), (7, Kind::ReleaseMixed)] {
        model.facts.upgrading = Some(Duration::from_secs(days * 24 * 3600));
        assert!(text_of(&model, kind).contains("): 2, 3"));
    }
}

/// Checks protocol DG15 and DG21.
#[tokio::test(start_paused = true)]
async fn a_fence_and_refused_data_are_named_in_bounded_texts_until_they_end() {
    let mut model = Model::new(3, 1, 0).with_chains(2, 3);
    let mut reports = crate::leader::reports::Reports::default();
    let (now, client) = (common::env::Env::seeded(1).now(), types::id::ClientId(7));
    let report = WriteBackReport {
        fence: Some("a\nconflict".to_owned()),
        saved_in: vec!["penstock-recovery-1 in /jobs".to_owned()],
        refused_count: 100,
        refused: vec!["x".repeat(10_000); 100],
    };
    reports.take_write_back(now, client, "host7".to_owned(), report);
    model.facts.write_backs = reports.write_backs(now);
    let text = text_of(&model, Kind::MountFenced);
    for words in ["`host7`", "(aconflict)", "recovery-1 in /jobs", "--replace"] {
        assert!(text.contains(words), "{text}");
    }
    let text = text_of(&model, Kind::DataRefused);
    assert!(
        text.contains("x and 92 more") && text.len() < 5000,
        "{text}"
    );
    reports.take_write_back(now, client, String::new(), WriteBackReport::default());
    model.facts.write_backs = reports.write_backs(now);
    assert_eq!(problems(&model), [""; 0]);
}

/// Checks protocol FA1.
#[tokio::test(start_paused = true)]
async fn a_flood_is_named_with_its_user_and_client_until_its_reports_end() {
    let mut model = Model::new(3, 1, 0).with_chains(2, 3);
    let mut reports = crate::leader::reports::Reports::default();
    let now = common::env::Env::seeded(1).now();
    let flood = types::report::Flood {
        disk: types::id::DiskIndex(0),
        user: types::user::Sharer::User { tree: 0, uid: 1000 },
        client: types::id::ClientId(7),
    };
    for node in [NodeId(1), NodeId(2)] {
        reports.take_floods(now, node, vec![(flood, Some("host\n7".to_owned()))]);
    }
    model.facts.floods = reports.floods(now);
    let text = text_of(&model, Kind::DiskFlooded);
    assert!(
        text.contains("user 1000 on `host7` floods the disks 1"),
        "{text}"
    );
    assert_eq!(reports.floods(now + Duration::from_secs(7)), []);
}

/// Checks protocol OP25.
#[test]
fn the_page_shows_texts_of_other_machines_as_text() {
    const HOSTILE: &str = "\"><script>alert(1)</script>";
    let mut model = Model::new(3, 1, 0).with_chains(2, 3);
    model.join(3, 1, Some(format!("rack={HOSTILE}")));
    model.disk(2, 0).failure = Some(HOSTILE.to_owned());
    let fileset = types::fileset::FilesetInfo {
        open_snapshots: 0,
        transfers: Vec::new(),
        id: types::fileset::FilesetId(1),
        top: types::id::ROOT_INODE,
        label: HOSTILE.to_owned(),
        schedule: types::fileset::Schedule::default(),
        trash_seconds: 0,
        trash_bytes: 0,
        snapshot_bytes: 0,
        measured_ns: 0,
        is_complete: true,
        warnings: vec!["a snapshot is missing".to_owned()],
    };
    model.facts.filesets = [fileset].into();
    assert!(text_of(&model, Kind::FilesetFailing).contains(": a snapshot is missing"));
    let mut view = view_of(&model);
    view.clients
        .push((HOSTILE.to_owned(), types::usage::Load::OPERATION));
    view.events.push(types::health::Event {
        at_ns: 0,
        kind: String::new(),
        subject: String::new(),
        is_end: false,
        text: HOSTILE.to_owned(),
    });
    let page = page::page(Ok(&view), WallTime(0), role::Audience::Operator);
    assert_eq!(page.matches("<script>").count(), 1, "{page}");
    assert_eq!(page.matches("&lt;script&gt;").count(), 7, "{page}");
}

#[test]
fn cards_that_stay_unused_because_of_encryption_are_noted() {
    let mut model = Model::new(1, 1, 0);
    let nodes = model.cluster.routing_mut().nodes.values_mut();
    nodes.for_each(|node| node.tags.push(types::node::TAG_RDMA.to_owned()));
    model.cluster.access.policy.encryption = types::access::Encryption::All;
    assert!(text_of(&model, Kind::RdmaUnused).contains("encrypts everything"));
}

/// Checks protocol OP26.
#[test]
fn the_alert_rules_and_the_dashboard_agree_with_the_code() {
    let rules = include_str!("../../../../deploy/prometheus/penstock.rules.yml");
    let dashboard = include_str!("../../../../deploy/grafana/penstock.json");
    for kind in Kind::of_managers() {
        let has_alert = rules.contains(&format!("check=\"{}\"", kind.id()));
        assert_eq!(has_alert, kind.severity() != Severity::Note, "{kind:?}");
    }
    let metrics = view_of(&Model::new(1, 1, 0)).metrics(role::Audience::Operator);
    let is_letter = |letter: char| letter.is_ascii_lowercase() || letter == '_';
    let words = [rules, dashboard]
        .into_iter()
        .flat_map(|text| text.split(|letter| !is_letter(letter)));
    for name in words.filter(|word| word.starts_with("penstock_")) {
        assert!(metrics.contains(&format!("# TYPE {name} ")), "{name}");
    }
}
