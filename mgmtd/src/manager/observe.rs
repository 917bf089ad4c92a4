//! Answers the requests about what happens in the cluster: the details of servers, the load of
//! clients, and events (protocol OP31, OP32).

use std::{sync::Arc, time::Duration};

use types::{
    fileset::FilesetInfo,
    health::{Event, Overview},
    id::{ClientId, NodeId},
    node::NodeKind,
    report::{Flood, ServerDetails},
    routing::RoutingInfo,
    status::Status,
    usage::{ClientReport, ListedClient, Top, Watched, largest},
};

use super::Manager;
use crate::leader::{facts::Facts, top, view::View};

/// Clients report more often for this long after an operator has asked for the load. That is longer
/// than the time between their reports.
const WATCHED: Duration = Duration::from_secs(12);
/// The most flooded disks of a node that are kept.
const FLOODS_MAX: usize = 64;
/// The numbers of clients and of events on the page.
const SHOWN: (usize, usize) = (10, 50);

impl Manager {
    /// Takes the details of a server. Returns the addresses of the managers.
    pub(crate) fn take_details(
        &self,
        node: NodeId,
        kind: NodeKind,
        details: ServerDetails,
    ) -> Result<Vec<String>, Status> {
        let timers = self.lead(|memory, cluster, _| {
            let is_known = cluster
                .routing
                .nodes
                .get(&node)
                .is_some_and(|it| it.kind == kind);
            is_known.then(|| memory.timers.clone())
        })?;
        if let Some(timers) = timers {
            timers.lock().reports.take_details(node, kind, details);
        }
        Ok(self
            .managers()
            .members
            .into_iter()
            .map(|(_, address)| address)
            .collect())
    }

    /// Takes the filesets that a metadata server reports.
    pub(crate) fn take_filesets(
        &self,
        node: NodeId,
        filesets: Vec<FilesetInfo>,
    ) -> Result<(), Status> {
        let (timers, now) = self.lead(|memory, cluster, now| {
            let is_known = cluster
                .routing
                .nodes
                .get(&node)
                .is_some_and(|it| it.kind == NodeKind::Meta);
            (is_known.then(|| memory.timers.clone()), now)
        })?;
        timers.inspect(|timers| timers.lock().reports.take_filesets(now, filesets));
        Ok(())
    }

    /// Takes the flooded disks of a storage node.
    pub(crate) fn take_floods(&self, node: NodeId, floods: Vec<Flood>) -> Result<(), Status> {
        let floods = floods.into_iter().take(FLOODS_MAX);
        let taken = self.lead(|memory, cluster, now| {
            let named = floods.map(|it| (it, memory.sessions.name_of(now, it.client)));
            let is_known = cluster.routing.nodes.contains_key(&node);
            is_known.then(|| (memory.timers.clone(), now, named.collect()))
        })?;
        if let Some((timers, now, named)) = taken {
            timers.lock().reports.take_floods(now, node, named);
        }
        Ok(())
    }

    pub(crate) fn list_details(&self) -> Result<Vec<(NodeId, ServerDetails)>, Status> {
        let (timers, routing) =
            self.lead(|memory, cluster, _| (memory.timers.clone(), cluster.routing.clone()))?;
        let all = timers.lock().reports.details(&routing).into_iter();
        Ok(all
            .map(|(node, details)| (node, Arc::unwrap_or_clone(details)))
            .collect())
    }

    /// Takes the report of a client.
    pub(crate) fn take_usage(
        &self,
        client: ClientId,
        owner: Option<&str>,
        mut report: ClientReport,
    ) -> Result<Watched, Status> {
        top::tidy(&mut report);
        let watched = self.lead(|memory, _, now| {
            memory.sessions.take_report(now, client, owner, report)?;
            let is_watched = memory.watched_until.is_some_and(|until| now < until);
            Ok::<_, Status>(is_watched.then(|| memory.view.clone()))
        })??;
        Ok(match watched {
            None => Watched::No,
            Some(view) if view.facts.details.values().all(|it| it.quotas.is_empty()) => {
                Watched::Yes
            }
            Some(_) => Watched::WithQuotas,
        })
    }

    pub(crate) fn list_clients(
        &self,
        after: Option<ClientId>,
    ) -> Result<(Vec<ListedClient>, Option<ClientId>), Status> {
        self.lead(|memory, _, now| memory.sessions.page(now, after))
    }

    /// The largest loads.
    pub(crate) fn watch_top(&self) -> Result<Top, Status> {
        let (clients, view) = self.lead(|memory, _, now| {
            memory.watched_until = Some(now + WATCHED);
            (memory.sessions.busy(now), memory.view.clone())
        })?;
        Ok(top::top(&clients, &view.facts.details))
    }

    /// The events after a time.
    pub(crate) fn list_events(&self, after_ns: u64) -> Result<Vec<Event>, Status> {
        self.lead(|_, _, _| ())?;
        Ok(self.events.lock().after(after_ns).cloned().collect())
    }

    /// The view that follows the present one. What is new in it becomes events.
    pub(super) fn next_view(
        &self,
        routing: Arc<RoutingInfo>,
        facts: Facts,
        overview: Overview,
    ) -> Result<View, Status> {
        let (before, clients, now) =
            self.lead(|memory, _, now| (memory.view.clone(), memory.sessions.busy(now), now))?;
        let (wall, mut traffic) = (self.env.wall(), before.traffic.clone());
        let mut events = self.events.lock();
        if traffic.0.is_empty() {
            events.begin_term(now, wall, self.member.id());
        }
        events.note(now, wall, &overview);
        traffic.note(wall, &facts);
        Ok(View {
            routing,
            facts,
            overview,
            events: events.after(0).rev().take(SHOWN.1).cloned().collect(),
            traffic,
            clients: largest(
                clients.into_iter().map(|(name, it)| (name, it.load)),
                SHOWN.0,
            ),
        })
    }
}
