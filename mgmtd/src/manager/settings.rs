//! Answers reports, and the requests about settings and upgrades (protocol OP21, OP24, OP29).

use common::env::Instant;
use types::{
    id::{ClientId, NodeId},
    node::NodeStatus,
    release::{LEVEL, RELEASE},
    report::ServerReport,
    rpc::{Rpc, mgmtd::ChangeSetting},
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
    pub(crate) fn report_unreachable(
        &self,
        client: ClientId,
        owner: Option<&str>,
        nodes: Vec<NodeId>,
    ) -> Result<(), Status> {
        let (timers, description) = self.lead(|memory, _, _| {
            (
                memory.timers.clone(),
                memory.sessions.describe(client, owner),
            )
        })?;
        let reports = &mut timers.lock().reports;
        reports.take_unreachable(self.env.now(), client, description?, nodes);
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

    /// The level of the cluster.
    pub(crate) fn level(&self) -> Result<u16, Status> {
        self.lead(|_, cluster, _| cluster.level)
    }

    /// Raises the level of the cluster, if all servers know it.
    pub(crate) async fn finish_upgrade(
        &self,
        (): (),
        asked: Asked,
        deadline: Instant,
    ) -> Result<(), Status> {
        let (cluster, facts) = self.facts()?;
        if cluster.level >= LEVEL {
            return Ok(());
        }
        let members = self.member.members();
        let managers = members.voters.keys().chain(members.learners.keys());
        let is_ready = |id: &&NodeId| {
            facts
                .reports
                .get(id)
                .is_some_and(|report| report.level >= LEVEL)
        };
        let Some(id) = cluster
            .routing
            .nodes
            .keys()
            .chain(managers)
            .find(|id| !is_ready(id))
        else {
            return self
                .act(Action::RaiseLevel(LEVEL), asked, deadline)
                .await
                .map(drop);
        };
        Err(
            match cluster.routing.nodes.get(id).map(|node| node.status) {
                // A new leader has not got all reports yet, so the caller tries again.
                Some(NodeStatus::Alive) => Status::new(
                    StatusCode::NotReady,
                    format!("node {id} has not reported that it runs release {RELEASE}"),
                ),
                _ => Status::new(
                    StatusCode::Conflict,
                    format!("node {id} is away; start it with release {RELEASE}, or remove it"),
                ),
            },
        )
    }

    /// Refuses an action that managers of the previous release could not read.
    pub(super) fn check_level(&self, action: &Action) -> Result<(), Status> {
        match self.lead(|_, cluster, _| action.level() <= cluster.level)? {
            true => Ok(()),
            false => Err(unfinished_upgrade()),
        }
    }
}

pub(super) fn unfinished_upgrade() -> Status {
    let message =
        "this is not possible until the upgrade is finished; see `penstock admin upgrade --help`";
    Status::new(StatusCode::Conflict, message)
}
