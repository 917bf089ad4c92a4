//! The reports of a manager, which go to the leader like those of every server. With each, it also
//! copies and stores the new events.

use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use common::{
    data_dir,
    env::{Env, Instant},
};
use futures::future::BoxFuture;
use net::Endpoint;
use role::Recipient;
use types::{
    report::ServerReport,
    rpc::{
        Caller, Rpc,
        mgmtd::{ListEvents, SendDetails, SendReport},
    },
    setting::SettingValues,
    status::Status,
};

use crate::{leader::events::Events, manager::Manager, raft::RaftMember};

/// The file in the data directory.
const EVENTS_FILE: &str = "EVENTS";

/// Sends the reports of this manager to the leader, and stores the leader's new events.
pub(super) struct ToLeader {
    env: Env,
    manager: Arc<Manager>,
    member: Arc<RaftMember>,
    endpoint: Endpoint,
    caller: Caller,
    dir: PathBuf,
    /// The time of the newest event in the file.
    stored_ns: AtomicU64,
}

impl ToLeader {
    /// Reads the stored events. Blocks.
    pub(super) fn new(
        env: &Env,
        manager: &Arc<Manager>,
        member: &Arc<RaftMember>,
        endpoint: &Endpoint,
        dir: PathBuf,
    ) -> Self {
        let events = Events::from_bytes(&std::fs::read(dir.join(EVENTS_FILE)).unwrap_or_default());
        let stored_ns = AtomicU64::new(events.newest_ns());
        *manager.events.lock() = events;
        Self {
            env: env.clone(),
            manager: manager.clone(),
            member: member.clone(),
            endpoint: endpoint.clone(),
            caller: endpoint.own_caller(),
            dir,
            stored_ns,
        }
    }

    /// `None` if this manager leads, or knows no leader.
    async fn ask<M: Rpc>(
        &self,
        request: &M::Request,
        deadline: Instant,
    ) -> Option<Result<M::Response, Status>> {
        let leader = self.member.leader().filter(|it| *it != self.member.id())?;
        let address = self.manager.address_of(leader)?;
        Some(
            self.endpoint
                .ask::<M>(&address, &self.caller, request, deadline)
                .await,
        )
    }

    async fn keep_events(&self, deadline: Instant) {
        let (events, known) = (&self.manager.events, self.manager.events.lock().newest_ns());
        if let Some(Ok(new)) = self.ask::<ListEvents>(&known, deadline).await {
            new.into_iter().for_each(|event| events.lock().add(event));
        }
        let newest = events.lock().newest_ns();
        if self.stored_ns.swap(newest, Ordering::Relaxed) != newest {
            let (dir, bytes) = (self.dir.clone(), events.lock().to_bytes());
            if let Err(error) = self
                .env
                .blocking(move || data_dir::write_into(&dir, EVENTS_FILE, &bytes))
                .await
            {
                tracing::debug!(%error, "cannot store the events");
            }
        }
    }
}

impl Recipient for ToLeader {
    fn report(
        &self,
        report: ServerReport,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<SettingValues, Status>> {
        Box::pin(async move {
            let answer = self.ask::<SendReport>(&report, deadline).await;
            answer.unwrap_or_else(|| self.manager.report(report))
        })
    }

    fn details(
        &self,
        details: <SendDetails as Rpc>::Request,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Vec<String>, Status>> {
        Box::pin(async move {
            let answer = self.ask::<SendDetails>(&details, deadline).await;
            let answer = answer
                .unwrap_or_else(|| self.manager.take_details(details.0, details.1, details.2));
            self.keep_events(deadline).await;
            answer
        })
    }
}
