//! Answers reports, and the requests about settings and upgrades (protocol OP21, OP24, OP29).

use common::env::Instant;
use types::{
    id::{ClientId, NodeId},
    node::NodeStatus,
    release::{self, RELEASE},
    report::ServerReport,
    rpc::{
        Rpc,
        mgmtd::{ChangeSetting, Waits, WriteBackReport},
    },
    setting::{Setting, SettingValues},
    status::{Status, StatusCode},
};

use super::Manager;
use crate::{
    leader::{facts::JobSettings, settings},
    state::command::{Action, Asked},
};

impl Manager {
    /// Takes the report of a server. Returns its settings.
    pub(crate) fn report(&self, report: ServerReport) -> Result<SettingValues, Status> {
        let (timers, values) = self.lead(|memory, cluster, _| {
            let (node, kind) = (report.node, report.kind);
            if cluster
                .routing
                .nodes
                .get(&node)
                .is_none_or(|known| known.kind != kind)
            {
                let message = format!("{} node {node} has sent no heartbeat yet", kind.word());
                return Err(Status::new(StatusCode::UnknownEntity, message));
            }
            Ok((
                memory.timers.clone(),
                settings::values_for(cluster, node, kind),
            ))
        })??;
        timers.lock().reports.take(self.env.now(), report);
        Ok(values)
    }

    /// Takes the servers that a client cannot reach.
    pub(crate) fn report_waits(
        &self,
        client: ClientId,
        owner: Option<&str>,
        waits: Waits,
    ) -> Result<(), Status> {
        let (timers, description) = self.lead(|memory, _, _| {
            (
                memory.timers.clone(),
                memory.sessions.describe(client, owner),
            )
        })?;
        let reports = &mut timers.lock().reports;
        reports.take_waits(self.env.now(), client, description?, waits);
        Ok(())
    }

    /// Takes the fence and the refused data of a mount.
    pub(crate) fn report_write_back(
        &self,
        client: ClientId,
        owner: Option<&str>,
        report: WriteBackReport,
    ) -> Result<(), Status> {
        let now = self.env.now();
        let (timers, name) = self.lead(|memory, _, _| {
            (
                memory.timers.clone(),
                memory.sessions.name(now, client, owner),
            )
        })?;
        let reports = &mut timers.lock().reports;
        reports.take_write_back(now, client, name?, report);
        Ok(())
    }

    /// Replaces the settings of the scheduler.
    pub(crate) fn set_job_settings(&self, settings: JobSettings) {
        *self.job_settings.lock() = settings;
    }

    /// Sets or removes a setting of servers.
    pub(crate) async fn change_setting(
        &self,
        request: <ChangeSetting as Rpc>::Request,
        asked: Asked,
        deadline: Instant,
    ) -> Result<(), Status> {
        let (key, value) = request;
        self.act(Action::Configure(key, value), asked, deadline)
            .await
            .map(drop)
    }

    /// The settings, and what the servers do with them.
    pub(crate) fn list_settings(&self) -> Result<Vec<Setting>, Status> {
        let (cluster, facts) = self.facts()?;
        Ok(settings::list(&cluster, &facts.reports))
    }

    /// Raises the level of the cluster, if all servers know it.
    pub(crate) async fn finish_upgrade(
        &self,
        (): (),
        asked: Asked,
        deadline: Instant,
    ) -> Result<(), Status> {
        let (cluster, facts) = self.facts()?;
        let level = release::level();
        if cluster.level >= level {
            return Ok(());
        }
        let members = self.member.members();
        let managers = members.voters.keys().chain(members.learners.keys());
        let is_ready = |id: &&NodeId| {
            facts
                .reports
                .get(id)
                .is_some_and(|report| report.level >= level)
        };
        let Some(id) = cluster
            .routing
            .nodes
            .keys()
            .chain(managers)
            .find(|id| !is_ready(id))
        else {
            return self
                .act(Action::RaiseLevel(level), asked, deadline)
                .await
                .map(drop);
        };
        Err(
            match cluster.routing.nodes.get(id).map(|node| node.status) {
                // A new leader has not got all reports yet, so the caller tries again.
                Some(NodeStatus::Alive) => Status::new(
                    StatusCode::NotReady,
                    format!("node {id} has not reported level {level} of release {RELEASE}"),
                ),
                _ => Status::new(
                    StatusCode::Conflict,
                    format!("node {id} is away; start it with release {RELEASE}, or remove it"),
                ),
            },
        )
    }
}
