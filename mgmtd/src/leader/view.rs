//! What the leader shows on its admin port: the cluster as the scheduler has seen it last, and the recent events.

use std::{collections::VecDeque, fmt::Write as _, sync::Arc};

use common::env::WallTime;
use types::{
    health::{Check, Kind, Overview, Severity},
    routing::RoutingInfo,
    rpc::mgmtd::DiskSpace,
};

use super::facts::Facts;
use crate::metrics;

/// The most events that are kept.
const EVENTS_MAX: usize = 500;

/// See the module documentation.
#[derive(Debug, Default)]
pub(crate) struct View {
    pub(crate) routing: Arc<RoutingInfo>,
    pub(crate) facts: Facts,
    pub(crate) overview: Overview,
    /// The checks and jobs that have begun or ended while this manager has led, newest first.
    pub(crate) events: VecDeque<(WallTime, Arc<str>)>,
}

/// The checks of `these` that `those` do not have.
fn only_in<'a>(these: &'a Overview, those: &'a Overview) -> impl Iterator<Item = &'a Check> {
    these.checks.iter().filter(|check| {
        let mut others = those.checks.iter();
        !others.any(|other| (&other.id, &other.subject) == (&check.id, &check.subject))
    })
}

impl View {
    /// The next view. The differences between the two become events.
    pub(crate) fn followed_by(
        &self,
        now: WallTime,
        routing: Arc<RoutingInfo>,
        facts: Facts,
        overview: Overview,
    ) -> Self {
        let mut events = self.events.clone();
        let mut add = |text: String| events.push_front((now, text.into()));
        for check in only_in(&self.overview, &overview) {
            add(format!("ended: {} ({})", check.id, check.subject));
        }
        for check in only_in(&overview, &self.overview).filter(|it| it.severity != Severity::Note) {
            add(check.text.clone());
        }
        for job in overview.jobs.iter().map(|progress| progress.job) {
            let before = self.overview.jobs.iter().find(|it| it.job.id == job.id);
            if before.map_or(job.state.is_active(), |before| {
                before.job.state != job.state
            }) {
                add(format!(
                    "job {} ({}) is {}",
                    job.id,
                    job.goal,
                    job.state.word()
                ));
            }
        }
        events.truncate(EVENTS_MAX);
        Self {
            routing,
            facts,
            overview,
            events,
        }
    }

    /// The metrics of the whole cluster, in the text format of Prometheus (protocol OP26). They are not kept in the recorder
    /// of the process, because they must disappear when this manager stops leading, or a disk is removed.
    pub(crate) fn metrics(&self) -> String {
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
        // The name of a release comes from another machine.
        let plain = |name: &str| name.replace(['"', '\\'], "");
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
        text
    }

    fn add_disk_metrics(&self, text: &mut String) {
        let mut gauge = |name: &str, values| add_gauge(text, name, values);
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
