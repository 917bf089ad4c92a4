//! The page that shows the cluster, at `/` of a manager's admin port (protocol OP25).
//!
//! It is made on the server, loads nothing from elsewhere, and changes nothing. Names and tags come
//! from other machines; `maud` escapes every value that it inserts.

mod charts;

use std::collections::BTreeMap;

use common::{env::WallTime, text};
use maud::{DOCTYPE, Markup, PreEscaped, html};
use role::Audience;
use types::{
    health::Severity,
    id::{DiskIndex, NodeId},
    job::{JobProgress, Scope},
    node::{Node, NodeKind, NodeStatus},
    report::FILESETS_MAX,
    rpc::mgmtd::DiskSpace,
    status::Status,
    target::PublicState,
};

use crate::{
    leader::{facts::used_percent, view::View},
    state::{command::Location, placement::rack_of},
};

/// The most chains that are listed.
const CHAINS_MAX: usize = 100;
/// With more storage nodes, each is a small tile.
const DETAILED_MAX: usize = 12;
/// The most checks of one kind that are shown.
const CHECKS_MAX: usize = 5;

/// The whole page. A manager that does not lead says why it cannot show the cluster.
pub(crate) fn page(view: Result<&View, &Status>, now: WallTime, audience: Audience) -> String {
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                link rel="icon" href="data:,";
                title { "Penstock" }
                style { (PreEscaped(include_str!("page/style.css"))) }
            }
            body {
                p #stale hidden { "The manager does not answer. This is what it has shown last." }
                main {
                    @match view {
                        Ok(view) => (cluster(view, now, audience)),
                        Err(status) => {
                            h1 { "Penstock" }
                            p { "Only the leading manager shows the cluster. Open this page on its admin port." }
                            p.quiet { (status.message.split('#').next().unwrap_or_default()) }
                        }
                    }
                }
                @if audience == Audience::Public {
                    form.quiet {
                        "Details need the token that " code { "penstock status" } " prints: "
                        input type="password" name="token" aria-label="token" required;
                        " " button { "Show" }
                    }
                }
                script { (PreEscaped(include_str!("page/refresh.js"))) }
            }
        }
    };
    page.into_string()
}

fn cluster(view: &View, now: WallTime, audience: Audience) -> Markup {
    let (overview, space) = (&view.overview, &view.facts.space);
    let worst = overview.checks.first().map(|check| check.severity);
    let (class, verdict) = match worst {
        Some(Severity::Error) => ("error", "some files are unavailable"),
        Some(Severity::Warning) => ("warning", "needs attention"),
        Some(Severity::Note) | None => ("good", "healthy"),
    };
    // The texts of checks and events name paths and clients.
    let is_operator = audience == Audience::Operator;
    let usable = |bytes: u64| text::bytes(bytes / u64::from(space.replicas.max(1)));
    html! {
        h1 { "Penstock " span.badge.(class) { (verdict) } }
        p.quiet {
            (usable(space.used_bytes)) " of " (usable(space.capacity_bytes)) " used, with " (space.replicas) " replicas. "
            (overview.chains.complete) " of " (overview.chains.total) " chains are complete."
        }
        @for checks in overview.checks.chunk_by(|one, other| one.id == other.id) {
            @if is_operator {
                @for check in checks.iter().take(CHECKS_MAX) {
                    div.check.(check.severity.word()) { (check.text) div.remedy { (check.remedy) } }
                }
                @if checks.len() > CHECKS_MAX { p.quiet { "and " (checks.len() - CHECKS_MAX) " more like these" } }
            } @else {
                div.check.(checks[0].severity.word()) { (checks[0].id) ": " (checks.len()) }
            }
        }
        (jobs(&overview.jobs))
        (charts::charts(&view.traffic, now))
        @if is_operator { (clients(view)) (filesets(view)) }
        (storage(view))
        (servers(view))
        (chains(view))
        @if is_operator && !view.events.is_empty() {
            h2 { "Events" }
            table {
                @for event in &view.events {
                    tr { td.quiet.short { (text::date(event.at_ns)) } td { (event.text) } }
                }
            }
            p.quiet { "Older ones: penstock admin events" }
        }
    }
}

fn clients(view: &View) -> Markup {
    html! {
        @if !view.clients.is_empty() {
            h2 { "Busiest clients" }
            table {
                @for (name, load) in &view.clients {
                    tr {
                        td { (name) }
                        td.short { "reads " (text::bytes(load.read_bytes)) "/s" }
                        td.short { "writes " (text::bytes(load.written_bytes)) "/s" }
                        td.short { (load.operations) " operations/s" }
                    }
                }
            }
        }
    }
}

fn filesets(view: &View) -> Markup {
    let filesets = &view.facts.filesets;
    html! {
        @if !filesets.is_empty() {
            h2 { "Snapshots and trash" }
            table {
                @for fileset in filesets.iter() {
                    tr {
                        td { (fileset.label) @if !fileset.warnings.is_empty() { " " span.badge.warning { "needs attention" } } }
                        td.short { "schedule: " (fileset.schedule) }
                        td.short { "only in snapshots: " (text::bytes(fileset.snapshot_bytes)) }
                        td.short { "trash: " (text::trash(fileset)) }
                        td { @for it in &fileset.transfers { div { "sent " (text::transfer(it)) } } }
                    }
                }
            }
            @if filesets.len() == FILESETS_MAX { p.quiet { "These keep the most data. All filesets: penstock fileset list" } }
        }
    }
}

/// The name of the machine of a server, or its addresses while that is not known.
fn host(view: &View, node: &Node) -> String {
    let details = view.facts.details.get(&node.id);
    details.map_or_else(|| node.hosts(), |it| it.name.clone())
}

fn disks_of(view: &View, node: NodeId) -> impl Iterator<Item = &DiskSpace> {
    let at = |disk| Location {
        node,
        disk: DiskIndex(disk),
    };
    view.facts
        .disks
        .range(at(0)..=at(u8::MAX))
        .map(|(_, disk)| disk)
}

/// The name of a machine without its domain. An address stays as it is.
fn short(host: &str) -> &str {
    let first = host.split('.').next().unwrap_or(host);
    if first.starts_with(|it: char| it.is_ascii_alphabetic()) {
        first
    } else {
        host
    }
}

/// A node of a large cluster: each disk is a bar that shows how full it is.
fn tile(view: &View, node: &Node) -> Markup {
    let is_away = node.status == NodeStatus::Failed;
    html! {
        div.tile.warning[is_away] title=(format!("node {}: {} at {} {}", node.id, host(view, node), node.hosts(), node.tags.join(", "))) {
            div.name { b { (node.id) } span { bdi { (short(&host(view, node))) } } }
            div.bars {
                @if is_away { "away" }
                @for disk in disks_of(view, node.id) {
                    @let (percent, is_slow) = (used_percent(disk).min(100), view.facts.slow.contains_key(&Location { node: node.id, disk: disk.disk }));
                    @let state = disk.failure.as_deref().unwrap_or(if is_slow { "slow" } else { "works" });
                    @let class = if disk.failure.is_some() { "error" } else if is_slow || percent >= 85 { "warning" } else { "good" };
                    i.(class) style=(format!("--full:{percent}%")) title=(format!("disk {}/{}: {percent} % full, {state}", node.id, disk.disk)) {}
                }
            }
        }
    }
}

fn jobs(jobs: &[JobProgress]) -> Markup {
    let active: Vec<_> = jobs.iter().filter(|it| it.job.state.is_active()).collect();
    html! {
        @if !active.is_empty() {
            h2 { "Jobs" }
            table {
                @for progress in active {
                    @let (done, all) = progress.bytes();
                    tr {
                        td.short { "job " (progress.job.id) ": " (progress.job.goal) }
                        td.short { progress value=(done) max=(all.max(1)) {} }
                        td { (text::job_progress(progress)) }
                    }
                }
            }
        }
    }
}

fn storage(view: &View) -> Markup {
    let mut racks: BTreeMap<Option<&str>, Vec<&Node>> = BTreeMap::new();
    for node in view
        .routing
        .nodes
        .values()
        .filter(|node| node.kind == NodeKind::Storage)
    {
        racks.entry(rack_of(node)).or_default().push(node);
    }
    let mut targets: BTreeMap<(NodeId, DiskIndex), usize> = BTreeMap::new();
    for target in view.routing.targets.values() {
        *targets.entry((target.node, target.disk)).or_default() += 1;
    }
    html! {
        h2 { "Storage" }
        @let is_large = racks.values().map(Vec::len).sum::<usize>() > DETAILED_MAX;
        @for (rack, nodes) in racks {
            @if let Some(rack) = rack { h3 { "Rack " (rack) } }
            div.tiles { @for node in nodes.iter().filter(|_| is_large) { (tile(view, node)) } }
            div.grid {
                @for node in nodes.iter().filter(|_| !is_large) {
                    div.node.warning[node.status == NodeStatus::Failed] {
                        b { "node " (node.id) } " " span.quiet title=(node.hosts()) { (host(view, node)) }
                        @if node.status == NodeStatus::Failed { div { "away" } }
                        @for report in disks_of(view, node.id) {
                            (disk(view, report, targets.get(&(node.id, report.disk)).copied().unwrap_or(0)))
                        }
                        div.quiet { (node.tags.join(", ")) }
                    }
                }
            }
        }
    }
}

fn disk(view: &View, disk: &DiskSpace, targets: usize) -> Markup {
    let (node, scope) = (
        format!("node {}", disk.node),
        Scope::disk(disk.node, disk.disk),
    );
    let subject = format!("disk {scope}");
    let checks = || view.overview.checks.iter();
    let is_drained =
        checks().any(|it| it.id == "drained" && (it.subject == subject || it.subject == node));
    let problem = checks().find(|it| it.subject == subject && it.severity != Severity::Note);
    let report = view.facts.reports.get(&disk.node);
    let traffic = report.and_then(|report| {
        report
            .measured
            .traffic
            .iter()
            .find(|it| it.disk == disk.disk)
    });
    html! {
        div.disk.warning[problem.is_some()] {
            (subject) ": " (targets) " targets"
            @if let Some(problem) = problem { ", " b { (problem.id.trim_start_matches("disk-")) } }
            @if is_drained { ", " b { "drained" } }
            @if disk.failure.is_none() {
                meter value=(used_percent(disk)) max="100" low="85" high="95" optimum="0" {}
                span.quiet {
                    (text::bytes(disk.used_bytes)) " of " (text::bytes(disk.capacity_bytes))
                    @if let Some(micros) = disk.times.median_micros { (format!(", {:.1} ms per operation", micros as f64 / 1000.0)) }
                }
                @if let Some(traffic) = traffic {
                    div.quiet { "reads " (text::bytes(traffic.read)) "/s, writes " (text::bytes(traffic.written)) "/s" }
                }
            }
        }
    }
}

fn servers(view: &View) -> Markup {
    html! {
        h2 { "Other servers" }
        div.grid {
            @for node in view.routing.nodes.values().filter(|node| node.kind != NodeKind::Storage) {
                div.node.warning[node.status == NodeStatus::Failed] {
                    b { (node.kind.word()) " " (node.id) } " " span.quiet title=(node.hosts()) { (host(view, node)) }
                    @if node.status == NodeStatus::Failed { div { "away" } }
                }
            }
        }
    }
}

fn chains(view: &View) -> Markup {
    let routing = &view.routing;
    let changing = routing
        .chains
        .values()
        .filter(|chain| chain.serving().count() < chain.targets.len());
    let changing: Vec<_> = changing.collect();
    html! {
        @if !changing.is_empty() {
            h2 { "Chains in which a target does not serve" }
            table {
                @for chain in changing.iter().take(CHAINS_MAX) {
                    tr {
                        td.short { "chain " (chain.id) }
                        td {
                            @for member in &chain.targets {
                                @let node = routing.node_of(member.id).map(|node| node.id).unwrap_or_default();
                                span.badge.(if member.state == PublicState::Serving { "good" } else { "warning" }) {
                                    "node " (node) ": " (member.state.word())
                                }
                                " "
                            }
                        }
                    }
                }
            }
            @if changing.len() > CHAINS_MAX { p.quiet { "and " (changing.len() - CHAINS_MAX) " more" } }
        }
    }
}
