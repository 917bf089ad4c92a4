//! The leader's memory of what servers and clients report besides heartbeats (protocol OP24). It
//! only informs operators.
//!
//! Reports are cut to a fixed size and expire, so that no sender fills the memory.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use common::env::Instant;
use types::{
    fileset::FilesetInfo,
    id::{ClientId, NodeId},
    node::{NodeKind, NodeStatus},
    report::{FILESETS_MAX, Flood, Measurements, QUOTAS_MAX, ServerDetails, ServerReport},
    routing::RoutingInfo,
    rpc::mgmtd::{Probe, Waits, WriteBackReport},
    setting::Effect,
    timeouts::{REPORT_INTERVAL, exceeds},
};

/// A report of a server or client counts for this long.
const EXPIRY: Duration = Duration::from_secs(7);
const _: () = assert!(exceeds(EXPIRY, &[REPORT_INTERVAL, REPORT_INTERVAL]));

/// A report about the filesets counts for this long. A metadata server sends one at least once a
/// minute.
const FILESETS_EXPIRY: Duration = Duration::from_secs(180);
/// The most entries of each list in the report of a server.
const ENTRIES_MAX: usize = 256;
/// The most clients whose reports are kept, and the most servers in each.
const CLIENTS_MAX: usize = 64;
/// The longest text, in characters.
const TEXT_MAX: usize = 512;

/// The last report of each server.
pub(crate) type ServerReports = BTreeMap<NodeId, Arc<ServerReport>>;

/// The last details of each server.
pub(crate) type AllDetails = BTreeMap<NodeId, Arc<ServerDetails>>;

/// The latest reports of servers and clients, each until it expires.
#[derive(Debug, Default)]
pub(crate) struct Reports {
    details: BTreeMap<NodeId, Arc<ServerDetails>>,
    servers: BTreeMap<NodeId, (Instant, Arc<ServerReport>)>,
    /// All metadata servers find the same ones, so only the last report counts.
    filesets: Option<(Instant, Arc<[FilesetInfo]>)>,
    /// The description of each client, and what it waits for.
    clients: BTreeMap<ClientId, (Instant, String, Waits)>,
    /// The mounts that are fenced or have refused data, each with its name.
    write_backs: BTreeMap<ClientId, (Instant, String, WriteBackReport)>,
    floods: BTreeMap<NodeId, (Instant, Vec<NamedFlood>)>,
}

/// A flood, and the name of its client if that has a session.
pub(crate) type NamedFlood = (Flood, Option<String>);

/// Makes a text of another machine fit for a terminal.
pub(super) fn clean(text: &mut String) {
    *text = text
        .chars()
        .filter(|letter| !letter.is_control())
        .take(TEXT_MAX)
        .collect();
}

pub(super) fn cut<T>(list: &mut Vec<T>, length: usize) {
    list.truncate(length);
    list.shrink_to_fit();
}

impl Reports {
    /// Takes the report of a server that is in the map.
    pub(crate) fn take(&mut self, now: Instant, mut report: ServerReport) {
        // A stolen server of another role must not hide an old backup or a slow link.
        let backup_age_seconds = report
            .measured
            .backup_age_seconds
            .take()
            .filter(|_| report.kind == NodeKind::Meta);
        if report.kind != NodeKind::Storage {
            report.measured = Measurements {
                backup_age_seconds,
                refusing: std::mem::take(&mut report.measured.refusing),
                meta: report
                    .measured
                    .meta
                    .take()
                    .filter(|_| report.kind == NodeKind::Meta),
                ..Measurements::default()
            };
        }
        clean(&mut report.release);
        cut(&mut report.settings, ENTRIES_MAX);
        cut(&mut report.measured.round_trips, ENTRIES_MAX);
        cut(&mut report.measured.damaged, ENTRIES_MAX);
        cut(&mut report.measured.traffic, ENTRIES_MAX);
        cut(&mut report.measured.refusing, ENTRIES_MAX);
        report.measured.map_failure.iter_mut().for_each(clean);
        let meta = report.measured.meta.iter_mut();
        meta.flat_map(|it| &mut it.store_failure).for_each(clean);
        for state in &mut report.settings {
            clean(&mut state.name);
            state.value.iter_mut().for_each(clean);
            if let Effect::Refused(reason) = &mut state.effect {
                clean(reason);
            }
        }
        self.servers.insert(report.node, (now, Arc::new(report)));
    }

    /// Takes the details of a server that is in the map.
    pub(crate) fn take_details(
        &mut self,
        node: NodeId,
        kind: NodeKind,
        mut details: ServerDetails,
    ) {
        cut(&mut details.awaiting_restart, ENTRIES_MAX);
        cut(&mut details.failing_work, ENTRIES_MAX);
        cut(
            &mut details.disks,
            if kind == NodeKind::Storage {
                ENTRIES_MAX
            } else {
                0
            },
        );
        cut(
            &mut details.quotas,
            if kind == NodeKind::Meta {
                QUOTAS_MAX
            } else {
                0
            },
        );
        let texts = [&mut details.name, &mut details.admin_address]
            .into_iter()
            .chain(&mut details.awaiting_restart)
            .chain(&mut details.failing_work);
        let paths = details
            .disks
            .iter_mut()
            .map(|it| &mut it.path)
            .chain(details.quotas.iter_mut().map(|it| &mut it.path));
        texts.chain(paths).for_each(clean);
        cut(&mut details.failed_paths, Probe::COUNT_MAX);
        self.details.insert(node, Arc::new(details));
    }

    /// The details of the servers in the map. Of one that is away, only its name and the paths of
    /// its disks remain.
    pub(crate) fn details(&mut self, routing: &RoutingInfo) -> AllDetails {
        self.details.retain(|id, _| routing.nodes.contains_key(id));
        for (_, details) in self
            .details
            .iter_mut()
            .filter(|(id, _)| !is_alive(routing, **id))
        {
            let details = Arc::make_mut(details);
            details.awaiting_restart.clear();
            details.quotas.clear();
            details.failing_work.clear();
            for disk in &mut details.disks {
                (disk.memory_percent, disk.is_scrub_late) = (0, false);
            }
            details.failed_paths.clear();
            (details.panic_count, details.retransmitted) = (0, 0);
            details
                .disks
                .iter_mut()
                .for_each(|it| (it.reads, it.writes) = (0, 0));
        }
        self.details.clone()
    }

    /// Takes the filesets of a metadata server that is in the map.
    pub(crate) fn take_filesets(&mut self, now: Instant, mut filesets: Vec<FilesetInfo>) {
        filesets.truncate(FILESETS_MAX);
        for fileset in &mut filesets {
            cut(&mut fileset.warnings, FILESETS_MAX);
            cut(&mut fileset.transfers, FILESETS_MAX);
            fileset
                .transfers
                .iter_mut()
                .for_each(|it| clean(&mut it.name));
            fileset
                .warnings
                .iter_mut()
                .chain([&mut fileset.label])
                .for_each(clean);
        }
        self.filesets = Some((now, filesets.into()));
    }

    /// The filesets that were reported last.
    pub(crate) fn filesets(&mut self, now: Instant) -> Arc<[FilesetInfo]> {
        self.filesets
            .take_if(|(at, _)| now >= *at + FILESETS_EXPIRY);
        self.filesets
            .clone()
            .map(|(_, filesets)| filesets)
            .unwrap_or_default()
    }

    /// Takes what a client waits for.
    pub(crate) fn take_waits(
        &mut self,
        now: Instant,
        client: ClientId,
        mut description: String,
        mut waits: Waits,
    ) {
        self.clients.remove(&client);
        if waits != Waits::default() && self.clients.len() < CLIENTS_MAX {
            waits
                .stuck
                .iter_mut()
                .chain([&mut description])
                .for_each(clean);
            cut(&mut waits.unreachable, CLIENTS_MAX);
            cut(&mut waits.failed_paths, Probe::COUNT_MAX);
            self.clients.insert(client, (now, description, waits));
        }
    }

    /// Takes the fence and the refused data of a mount.
    pub(crate) fn take_write_back(
        &mut self,
        now: Instant,
        client: ClientId,
        mut name: String,
        mut report: WriteBackReport,
    ) {
        self.write_backs.remove(&client);
        if report != WriteBackReport::default() && self.write_backs.len() < CLIENTS_MAX {
            cut(&mut report.saved_in, WriteBackReport::NAMED_MAX);
            cut(&mut report.refused, WriteBackReport::NAMED_MAX);
            let paths = report.saved_in.iter_mut().chain(&mut report.refused);
            paths
                .chain(&mut report.fence)
                .chain([&mut name])
                .for_each(clean);
            self.write_backs.insert(client, (now, name, report));
        }
    }

    /// The mounts that are fenced or have refused data, each with its name.
    pub(crate) fn write_backs(&mut self, now: Instant) -> Vec<(String, WriteBackReport)> {
        self.write_backs.retain(|_, (at, ..)| now < *at + EXPIRY);
        self.write_backs
            .values()
            .map(|(_, name, report)| (name.clone(), report.clone()))
            .collect()
    }

    /// Takes the flooded disks of a storage node that is in the map.
    pub(crate) fn take_floods(&mut self, now: Instant, node: NodeId, mut floods: Vec<NamedFlood>) {
        floods.iter_mut().flat_map(|it| &mut it.1).for_each(clean);
        self.floods.insert(node, (now, floods));
    }

    /// The flooded disks, each with its node.
    pub(crate) fn floods(&mut self, now: Instant) -> Vec<(NodeId, NamedFlood)> {
        self.floods.retain(|_, (at, _)| now < *at + EXPIRY);
        let all = self.floods.iter();
        all.flat_map(|(node, (_, floods))| floods.iter().map(|it| (*node, it.clone())))
            .collect()
    }

    /// The reports of the servers that are alive.
    pub(crate) fn servers(&mut self, now: Instant, routing: &RoutingInfo) -> ServerReports {
        self.servers
            .retain(|id, (at, _)| now < *at + EXPIRY && routing.nodes.contains_key(id));
        let alive = self
            .servers
            .iter()
            .filter(|(id, _)| is_alive(routing, **id));
        alive
            .map(|(id, (_, report))| (*id, report.clone()))
            .collect()
    }

    /// The descriptions of clients, each with what it waits for.
    pub(crate) fn waits(&mut self, now: Instant) -> Vec<(String, Waits)> {
        self.clients.retain(|_, (at, ..)| now < *at + EXPIRY);
        self.clients
            .values()
            .map(|(_, client, waits)| (client.clone(), waits.clone()))
            .collect()
    }
}

fn is_alive(routing: &RoutingInfo, id: NodeId) -> bool {
    routing
        .nodes
        .get(&id)
        .is_some_and(|node| node.status == NodeStatus::Alive)
}
