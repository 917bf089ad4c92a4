//! The checks that depend on the reports of servers and clients.

use std::time::Duration;

use common::text;
use types::{
    access::Encryption,
    chunk::MEMORY_PERCENT_MAX,
    node::{NodeKind, NodeStatus, TAG_RDMA},
    release::RELEASE,
    report::QuotaUse,
    setting::Effect,
};

use super::{Judge, Kind, MEMORY_LOW_PERCENT, MEMORY_REMEDY, micros, some_of};
use crate::leader::lease::usual_and_slow;

/// A server that has just started has not sent a report yet, so different releases count only after
/// this time.
const UPGRADE_NOTE: Duration = Duration::from_secs(10);
/// An upgrade that takes this long was probably forgotten.
const UPGRADE_WARNING: Duration = Duration::from_secs(7 * 24 * 3600);
/// A healthy FoundationDB gives a read version within milliseconds.
const THROTTLED_MS: u32 = 250;
/// A quota is nearly full from this percentage on.
const QUOTA_PERCENT: u64 = 90;

impl Judge<'_> {
    pub(super) fn reported(&mut self) {
        self.links();
        self.damage();
        self.refusals();
        self.stores();
        self.settings();
        self.restarts();
        self.panics();
        self.failing_work();
        self.growth();
        self.threads();
        self.rdma();
        self.quotas();
        self.filesets();
        self.releases();
    }

    fn links(&mut self) {
        let facts = self.facts;
        let links = facts.reports.values().flat_map(|report| {
            let trips = report.measured.round_trips.iter();
            trips.map(|(to, time)| (report.node, *to, *time))
        });
        let (usual, limit) = usual_and_slow(links.clone().map(|(.., time)| time).collect());
        let slow: Vec<_> = links.filter(|(.., time)| *time > limit).collect();
        if !slow.is_empty() {
            let named = slow
                .iter()
                .map(|(from, to, time)| format!("{} from node {from} to {to}", micros(*time)));
            let text = format!(
                "a round trip takes {}, and {} on the typical link",
                some_of(named),
                micros(usual)
            );
            self.add(
                Kind::LinkSlow,
                "links",
                text,
                "check the network between these nodes",
            );
        }
    }

    fn damage(&mut self) {
        for report in self.facts.reports.values() {
            let (node, damaged) = (report.node, &report.measured.damaged);
            if !damaged.is_empty() {
                let named = damaged
                    .iter()
                    .map(|chunk| format!("chunk {} of inode {}", chunk.index, chunk.inode.0));
                let text = format!(
                    "node {node} has damaged chunks that no other replica could repair: {}",
                    some_of(named)
                );
                let remedy = "start the nodes of the other replicas. If there are none, `penstock admin check --data` names the file: write it again, or remove it";
                self.add(Kind::DataDamaged, format!("node {node}"), text, remedy);
            }
        }
    }

    fn stores(&mut self) {
        let reports = self.facts.reports.values();
        let states: Vec<_> = reports
            .filter_map(|it| Some((it.node, it.measured.meta.as_ref()?)))
            .collect();
        for (node, state) in &states {
            if let Some(failure) = &state.store_failure {
                let remedy = if state.is_on_foundationdb {
                    "repair FoundationDB, or the connection to it; the metadata servers continue by themselves"
                } else {
                    "see \"The metadata server\" in docs/operate/namespace.md"
                };
                self.add(
                    Kind::MetaStoreFailed,
                    format!("node {node}"),
                    format!("metadata server {node}: {failure}"),
                    remedy,
                );
            }
            let is_apart = state.is_on_foundationdb && state.stands_by;
            if is_apart || state.retirements > 0 {
                let text = if is_apart {
                    format!(
                        "metadata server {node} stands by, because it and another one cannot reach each other"
                    )
                } else {
                    format!(
                        "other metadata servers have retired server {node} {} times in ten minutes, and changes waited each time",
                        state.retirements
                    )
                };
                let remedy = "check that the metadata servers reach each other at their advertised addresses, and that this one is not overloaded";
                self.add(Kind::MetaRetired, format!("node {node}"), text, remedy);
            }
        }
        let has_chains = !self.cluster.routing.tables.is_empty();
        if has_chains
            && !states.is_empty()
            && states
                .iter()
                .all(|(_, state)| state.stands_by && state.store_failure.is_none())
        {
            let text = "no metadata server serves yet, so programs wait".to_owned();
            self.add(
                Kind::MetaUnavailable,
                "meta",
                text,
                "wait: /healthz of a metadata server shows how far it has loaded the namespace",
            );
        }
        let slowest = states.iter().map(|(_, state)| state.throttled_ms).max();
        if let Some(ms) = slowest.filter(|ms| *ms > THROTTLED_MS) {
            let text =
                format!("FoundationDB throttles: transactions wait for {ms} ms before they begin");
            self.add(
                Kind::MetaThrottled,
                "meta",
                text,
                "`fdbcli --exec 'status details'` says what limits it",
            );
        }
    }

    fn refusals(&mut self) {
        for report in self.facts.reports.values() {
            let (node, refusing) = (report.node, &report.measured.refusing);
            if report.kind == NodeKind::Meta && !refusing.is_empty() {
                let text = format!(
                    "no file can be made or changed, because the disk of metadata server {node} has too little space left"
                );
                let remedy = "make space on the file system of its data directory";
                self.add(Kind::DiskRefusing, format!("node {node}"), text, remedy);
            } else if report.kind == NodeKind::Storage && !refusing.is_empty() {
                let named = some_of(
                    refusing
                        .iter()
                        .map(|disk| format!("disk {disk} of node {node}")),
                );
                let text =
                    format!("writes fail, because data was refused for lack of space: {named}");
                let nodes = self.cluster.routing.nodes.values();
                let movers = nodes.filter(|it| it.kind == NodeKind::Mover);
                let has_live_mover = movers.map(|it| it.status == NodeStatus::Alive).max();
                let remedy = match has_live_mover {
                    _ if self.is_short_of_memory(node) => MEMORY_REMEDY,
                    Some(false) => {
                        "start a mover, which evicts the cached chunks of data sets; or remove files"
                    }
                    _ => {
                        "remove files, or what other programs keep on its file system; or add disks and run: penstock admin rebalance"
                    }
                };
                self.add(Kind::DiskRefusing, format!("node {node}"), text, remedy);
            }
            if let Some(reason) = &report.measured.map_failure {
                let text = format!(
                    "node {node} cannot store the map, so it may not notice managers with an old one: {reason}"
                );
                let remedy = "make space in its data directory, or repair or mount that disk";
                self.add(Kind::MapNotStored, format!("node {node}"), text, remedy);
            }
        }
    }

    fn settings(&mut self) {
        for report in self.facts.reports.values() {
            let refused = report
                .settings
                .iter()
                .find_map(|state| match &state.effect {
                    Effect::Refused(reason) => Some((&state.name, reason)),
                    _ => None,
                });
            if let Some((name, reason)) = refused {
                let (node, key) = (report.node, format!("{}.{name}", report.kind.word()));
                let text = format!(
                    "node {node} refuses the setting {key}, and keeps the previous value: {reason}"
                );
                let remedy =
                    format!("set another value, or remove it: penstock admin config unset {key}");
                self.add(Kind::SettingRefused, format!("node {node}"), text, remedy);
            }
        }
    }

    fn restarts(&mut self) {
        for (node, details) in self
            .facts
            .details
            .iter()
            .filter(|(_, it)| !it.awaiting_restart.is_empty())
        {
            let keys = &details.awaiting_restart;
            let named = some_of(keys.iter().map(|key| format!("`{key}`")));
            let text = format!(
                "the file of node {node} has changed, but it still runs with the old values of {named}"
            );
            let mut remedy =
                format!("restart it when this says yes: penstock admin node ok-to-stop {node}");
            if keys.iter().any(|key| key == "disks") {
                remedy += ". A new disk needs no restart, but `penstock admin disk init DIR` on its machine";
            }
            self.add(Kind::RestartNeeded, format!("node {node}"), text, remedy);
        }
    }

    fn panics(&mut self) {
        let details = self.facts.details.iter();
        for (node, details) in details.filter(|(_, it)| it.panic_count > 0) {
            let text = format!(
                "requests to node {node} have failed because of a bug: {} since its start",
                details.panic_count
            );
            let remedy = format!(
                "report the lines with `panicked` in its log. Restart it when this says yes: penstock admin node ok-to-stop {node}"
            );
            self.add(Kind::RequestPanicked, format!("node {node}"), text, remedy);
        }
    }

    fn failing_work(&mut self) {
        let details = self.facts.details.iter();
        for (node, details) in details.filter(|(_, it)| !it.failing_work.is_empty()) {
            let work = some_of(details.failing_work.iter().cloned());
            let text = format!("background work of node {node} keeps failing: {work}");
            let remedy = "it is repeated, so remove the cause: see penstock admin check";
            self.add(Kind::WorkFailing, format!("node {node}"), text, remedy);
        }
    }

    fn growth(&mut self) {
        for (node, details) in self.facts.details.iter() {
            let subject = format!("node {node}");
            if let Some(percent @ MEMORY_LOW_PERCENT..) =
                details.disks.iter().map(|it| it.memory_percent).max()
            {
                let kind = if percent < MEMORY_PERCENT_MAX {
                    Kind::MemoryLow
                } else {
                    Kind::MemoryFull
                };
                let text = format!(
                    "node {node} uses {percent} % of its memory for records, and its disks count as full from {MEMORY_PERCENT_MAX} %"
                );
                self.add(kind, subject.clone(), text, MEMORY_REMEDY);
            }
            if let Some(disk) = details.disks.iter().find(|it| it.is_scrub_late) {
                let text = format!(
                    "no scrub has read all of disk {} of node {node} for twice `scrub_days`",
                    disk.disk
                );
                let remedy = "see its progress at /workers on the admin port of the node, and whether the disk is overloaded";
                self.add(Kind::ScrubLate, subject, text, remedy);
            }
        }
    }

    fn rdma(&mut self) {
        let nodes = self.cluster.routing.nodes.values();
        let has_cards = nodes.flat_map(|it| &it.tags).any(|tag| tag == TAG_RDMA);
        if has_cards && self.cluster.access.policy.encryption == Encryption::All {
            let text = "the RDMA cards of storage nodes are not used, because the cluster encrypts everything".to_owned();
            let remedy = "if the content of files may cross your network in plain text: penstock admin access encrypt names";
            return self.add(Kind::RdmaUnused, String::from("network"), text, remedy);
        }
        let hosts = self
            .facts
            .details
            .values()
            .flat_map(|it| &it.clients_on_tcp);
        let hosts = std::collections::BTreeSet::from_iter(hosts);
        if !hosts.is_empty() {
            let text = format!(
                "these hosts have an RDMA card, but have used TCP in the last minutes: {}",
                some_of(hosts.iter().map(ToString::to_string))
            );
            let remedy =
                "run `penstock doctor` there; its log or that of the storage nodes says why";
            self.add(Kind::RdmaUnused, String::from("network"), text, remedy);
        }
    }

    fn threads(&mut self) {
        let slow = self.facts.details.iter();
        let slow = slow.filter(|(_, it)| it.disks.iter().any(|disk| disk.uses_threads));
        let nodes: Vec<String> = slow.map(|(node, _)| node.to_string()).collect();
        if !nodes.is_empty() {
            let text = format!(
                "the disks of these nodes use threads instead of io_uring, which needs more CPU: {}",
                some_of(nodes.into_iter())
            );
            let remedy = "their logs say why. A container needs the seccomp profile Unconfined, and the sysctl kernel.io_uring_disabled must be 0";
            self.add(
                Kind::DiskThreads,
                String::from("disks"),
                text,
                remedy.to_owned(),
            );
        }
    }

    fn quotas(&mut self) {
        let full = self
            .facts
            .quotas()
            .filter(|it| it.percent() >= QUOTA_PERCENT);
        let full: Vec<String> = full
            .map(|it| {
                let unit = if (QuotaUse {
                    files_max: None,
                    ..it.clone()
                })
                .percent()
                    == it.percent()
                {
                    "bytes"
                } else {
                    "files"
                };
                format!("{} ({} % of its {unit})", it.path, it.percent())
            })
            .collect();
        if !full.is_empty() {
            let text = format!(
                "quotas are nearly used up, and then programs get EDQUOT: {}",
                some_of(full.into_iter())
            );
            let remedy = "see what fills them: penstock admin file usage PATH. Or raise them: penstock fileset set --help";
            self.add(Kind::QuotaNearlyFull, "quotas", text, remedy);
        }
    }

    fn filesets(&mut self) {
        for fileset in self
            .facts
            .filesets
            .iter()
            .filter(|it| !it.warnings.is_empty())
        {
            let subject = format!("fileset {}", fileset.label);
            let text = format!("{subject}: {}", fileset.warnings.join("; "));
            self.add(
                Kind::FilesetFailing,
                subject,
                text,
                "penstock fileset show PATH; all of them: penstock fileset list --warnings",
            );
        }
    }

    fn releases(&mut self) {
        let Some(age) = self.facts.upgrading.filter(|age| *age >= UPGRADE_NOTE) else {
            return;
        };
        let kind = if age >= UPGRADE_WARNING {
            Kind::ReleaseMixed
        } else {
            Kind::Upgrading
        };
        let others: Vec<String> = self
            .facts
            .other_releases(self.cluster)
            .map(|id| id.to_string())
            .collect();
        let (what, remedy) = if others.is_empty() {
            (
                "it is not finished".to_owned(),
                "penstock admin upgrade finish",
            )
        } else {
            (
                format!(
                    "these nodes have another release than the leading manager ({RELEASE}): {}",
                    some_of(others.into_iter())
                ),
                "penstock admin upgrade --help",
            )
        };
        let text = format!(
            "an upgrade has been under way for at least {}: {what}",
            text::duration(age.as_secs())
        );
        self.add(kind, "releases", text, remedy);
    }
}
