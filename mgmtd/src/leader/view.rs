//! What the leader shows on its admin port: the cluster as the scheduler has seen it last, and the
//! recent events.

use std::{collections::BTreeMap, fmt::Write as _, sync::Arc};

use role::Audience;
use types::{
    health::{Event, Kind, Overview},
    report::QuotaUse,
    routing::RoutingInfo,
    rpc::mgmtd::DiskSpace,
    usage::Load,
};

use super::{facts::Facts, traffic::Traffic};
use crate::metrics;

/// The state of the cluster that the leader shows on its admin port.
#[derive(Debug, Default)]
pub(crate) struct View {
    pub(crate) routing: Arc<RoutingInfo>,
    pub(crate) facts: Facts,
    pub(crate) overview: Overview,
    /// The last events, newest first.
    pub(crate) events: Vec<Event>,
    pub(crate) traffic: Traffic,
    /// The clients with the largest loads, the largest first.
    pub(crate) clients: Vec<(String, Load)>,
}

/// A text of another machine as the value of a label.
fn plain(text: &str) -> String {
    text.replace(['"', '\\'], "")
}

impl View {
    /// The metrics of the whole cluster, in the text format of Prometheus (protocol OP26). They are
    /// not kept in the recorder of the process, because they must disappear when this manager stops
    /// leading, or a disk is removed.
    pub(crate) fn metrics(&self, audience: Audience) -> String {
        let (mut text, overview) = (String::new(), &self.overview);
        let mut gauge = |name: &str, values| add_gauge(&mut text, name, values);
        let checks = Kind::of_managers().map(|kind| {
            let count = overview
                .checks
                .iter()
                .filter(|check| check.id == kind.id())
                .count();
            (
                format!(
                    r#"check="{}",severity="{}""#,
                    kind.id(),
                    kind.severity().word()
                ),
                count as f64,
            )
        });
        gauge(metrics::CLUSTER_CHECK, checks.collect());
        let chains = overview.chains;
        let states = [
            ("complete", chains.complete),
            ("degraded", chains.degraded),
            ("unavailable", chains.unavailable),
        ];
        gauge(
            metrics::CLUSTER_CHAINS,
            states
                .map(|(state, count)| (format!(r#"state="{state}""#), count.into()))
                .into(),
        );
        let active = overview.jobs.iter().filter(|it| it.job.state.is_active());
        let left = active.map(|it| (format!(r#"id="{}""#, it.job.id), it.left_bytes as f64));
        gauge(metrics::CLUSTER_JOB_LEFT_BYTES, left.collect());
        let reports = || self.facts.reports.values();
        let releases = reports().map(|it| {
            (
                format!(r#"node="{}",release="{}""#, it.node, plain(&it.release)),
                1.0,
            )
        });
        gauge(metrics::CLUSTER_NODE_RELEASE, releases.collect());
        let age = reports()
            .filter_map(|it| it.measured.backup_age_seconds)
            .min();
        let age = age.map(|age| (String::new(), age as f64));
        gauge(
            metrics::CLUSTER_BACKUP_AGE_SECONDS,
            age.into_iter().collect(),
        );
        self.add_disk_metrics(&mut text);
        self.add_traffic_metrics(&mut text);
        self.add_quota_metrics(&mut text, audience);
        if audience == Audience::Operator {
            self.add_client_metrics(&mut text);
        }
        text
    }

    fn add_traffic_metrics(&self, text: &mut String) {
        let of_nodes = |sums: &mut dyn Iterator<Item = (types::id::NodeId, Vec<[u64; 2]>)>| {
            let values = sums.flat_map(|(node, disks)| {
                [(0, "read"), (1, "write")].map(|(index, direction)| {
                    let sum = disks.iter().fold(0.0, |sum, disk| sum + disk[index] as f64);
                    (format!(r#"node="{node}",direction="{direction}""#), sum)
                })
            });
            values.collect()
        };
        let reports = self
            .facts
            .reports
            .iter()
            .filter(|(_, it)| !it.measured.traffic.is_empty());
        let mut bytes = reports.map(|(node, it)| {
            (
                *node,
                it.measured
                    .traffic
                    .iter()
                    .map(|it| [it.read, it.written])
                    .collect(),
            )
        });
        add_gauge(
            text,
            metrics::CLUSTER_BYTES_PER_SECOND,
            of_nodes(&mut bytes),
        );
        let details = self
            .facts
            .details
            .iter()
            .filter(|(_, it)| !it.disks.is_empty());
        let mut operations = details.map(|(node, it)| {
            (
                *node,
                it.disks.iter().map(|it| [it.reads, it.writes]).collect(),
            )
        });
        add_gauge(
            text,
            metrics::CLUSTER_OPERATIONS_PER_SECOND,
            of_nodes(&mut operations),
        );
    }

    fn add_client_metrics(&self, text: &mut String) {
        let of_clients = |value: fn(&Load) -> u64| {
            let clients = self.clients.iter();
            clients
                .map(|(name, load)| (format!(r#"client="{}""#, plain(name)), value(load) as f64))
                .collect()
        };
        let bytes = of_clients(|it| it.read_bytes.saturating_add(it.written_bytes));
        add_gauge(text, metrics::CLUSTER_CLIENT_BYTES_PER_SECOND, bytes);
        add_gauge(
            text,
            metrics::CLUSTER_CLIENT_OPERATIONS_PER_SECOND,
            of_clients(|it| it.operations),
        );
    }

    fn add_quota_metrics(&self, text: &mut String, audience: Audience) {
        let mut gauge = |name, values: fn(&QuotaUse) -> [Option<u64>; 2]| {
            let values = self.facts.quotas().flat_map(|quota| {
                let units = ["bytes", "files"].into_iter().zip(values(quota));
                units.filter_map(|(unit, value)| {
                    let path = match audience {
                        Audience::Operator => format!(r#"path="{}","#, plain(&quota.path)),
                        Audience::Public => String::new(),
                    };
                    let labels = format!(r#"inode="{}",{path}unit="{unit}""#, quota.top);
                    Some((labels, value? as f64))
                })
            });
            add_gauge(text, name, values.collect());
        };
        gauge(metrics::CLUSTER_QUOTA_USED, |it| {
            [Some(it.used.bytes), Some(it.used.files)]
        });
        gauge(metrics::CLUSTER_QUOTA_LIMIT, |it| {
            [it.bytes_max, it.files_max]
        });
    }

    fn add_disk_metrics(&self, text: &mut String) {
        let mut gauge = |name: &str, values| add_gauge(text, name, values);
        let mut aside = BTreeMap::<String, f64>::new();
        for target in self
            .facts
            .space
            .set_aside
            .iter()
            .filter_map(|id| self.routing.targets.get(id))
        {
            *aside
                .entry(format!(r#"node="{}",disk="{}""#, target.node, target.disk))
                .or_default() += 1.0;
        }
        gauge(metrics::CLUSTER_DISK_SET_ASIDE, aside.into_iter().collect());
        let of_disks = |value: fn(&DiskSpace) -> Option<f64>| {
            let disks = self.facts.disks.values();
            disks
                .filter_map(|disk| {
                    Some((
                        format!(r#"node="{}",disk="{}""#, disk.node, disk.disk),
                        value(disk)?,
                    ))
                })
                .collect()
        };
        gauge(
            metrics::CLUSTER_DISK_USED_BYTES,
            of_disks(|disk| Some(disk.used_bytes as f64)),
        );
        gauge(
            metrics::CLUSTER_DISK_CAPACITY_BYTES,
            of_disks(|disk| Some(disk.capacity_bytes as f64)),
        );
        gauge(
            metrics::CLUSTER_DISK_OPERATION_SECONDS,
            of_disks(|disk| Some(disk.times.median_micros? as f64 / 1e6)),
        );
    }
}

/// Appends a metric with its values, each with its labels.
fn add_gauge(text: &mut String, name: &str, values: Vec<(String, f64)>) {
    // Writing to a string does not fail.
    let _written = writeln!(text, "# TYPE {name} gauge");
    for (labels, value) in values {
        let _written = writeln!(text, "{name}{{{labels}}} {value}");
    }
}
