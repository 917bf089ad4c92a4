//! Requests between the servers of a shared store (protocol MS4, MS5, MS9 and MS10): the answers,
//! and the requests that operations send outside of their transactions.

use std::{collections::BTreeMap, sync::Arc};

use common::env::{Instant, Mistake};
use futures::future::join_all;
use kv::{Kv as _, ReadMode};
use net::Router;
use tokio::sync::oneshot;
use types::{
    id::{ClientId, InodeId, ProcessId},
    lease::Fact,
    limit::Amount,
    rpc::meta::{
        Admit, AdmitRequest, Ask, AskRequest, Done, Ending, Reader, Recall, RecallUnits, Tell,
        TellRequest,
    },
    status::{Status, StatusCode},
    timeouts::{META_ATTEMPT_LIMIT, OPERATION_LIMIT},
};

use super::Namespace;
use crate::{
    error::MetaError,
    leases::shared::{DONE_LIMIT, Peers},
    limiters::{Growth, GrowthPermit},
    operation::executor,
    store::server::{leased, process::State},
};

fn is_live(state: State) -> bool {
    state == State::Live
}

impl Namespace {
    fn shared(&self) -> Result<&Arc<Peers>, Status> {
        let message = "this metadata server shares its store with no other one; all servers of a cluster need the same setting `kv`";
        self.leases
            .peers()
            .ok_or_else(|| Status::new(StatusCode::Unsupported, message))
    }

    /// Tells the clients of this server of a change by another one. They get no leases on it until
    /// that server says `Done`.
    async fn take_tell(
        self: Arc<Self>,
        request: TellRequest,
    ) -> Result<Option<Vec<Reader>>, Status> {
        let mut awaited = self.shared()?.awaited(request.id);
        if self.leases.process() != Some(request.process) {
            return Ok(None);
        }
        let ((reply, answer), env) = (oneshot::channel(), self.env.clone());
        env.spawn_detached("told", async move {
            let open = self.leases.open_elsewhere();
            for fact in &request.facts {
                if let Fact::File(inode) = fact {
                    open.asks(*inode);
                }
            }
            self.leases.note_marks(&request.facts);
            let mut announced = self
                .leases
                .announce(request.changer, request.facts, true)
                .await;
            let readers = open.answers();
            let has_readers = !readers.is_empty();
            let _is_gone = reply.send(readers).is_err();
            if !self.env.makes_mistake(Mistake::GrantBeforeDone) {
                announced.ending = awaited.done(DONE_LIMIT).await.unwrap_or(Ending::Unknown);
            }
            drop(announced);
            if has_readers {
                // Their sessions are stored by a later transaction of the same operation.
                let _is_done = awaited.done(OPERATION_LIMIT).await.is_some();
                executor::end_closed(&*self, &open, self.env.now() + META_ATTEMPT_LIMIT).await;
            }
        });
        let ended = |_| Status::new(StatusCode::Cancelled, "the metadata server ends");
        answer.await.map(Some).map_err(ended)
    }

    /// Lets an operation of another server add to a directory, until that server says `Done`.
    async fn take_admit(&self, request: AdmitRequest, deadline: Instant) -> Result<Amount, Status> {
        let mut awaited = self.shared()?.awaited(request.id);
        let growth = Growth {
            id: request.limit,
            needed: request.needed,
            spare_bytes: request.spare_bytes,
            directory: request.directory,
        };
        let permit = self.admit(growth, deadline).await?;
        let amount = permit.amount;
        self.env.spawn_detached("admitted", async move {
            let _is_done = awaited
                .done(META_ATTEMPT_LIMIT + DONE_LIMIT)
                .await
                .is_some();
            drop(permit);
        });
        Ok(amount)
    }

    /// Waits until an operation can add to a directory. One server decides that for all.
    pub(super) async fn admit_anywhere(
        &self,
        growth: Growth,
        deadline: Instant,
    ) -> Result<GrowthPermit, MetaError> {
        while let Some((peers, owner)) = self.leases.peers().zip(self.other_owner(growth.id.top.0))
        {
            let pending = peers.pending(owner);
            let Growth {
                id: limit,
                needed,
                spare_bytes,
                directory,
            } = growth;
            let request = AdmitRequest {
                id: pending.id,
                limit,
                needed,
                spare_bytes,
                directory,
            };
            if let Some(amount) = peers
                .call::<Admit>(owner, is_live, &request, deadline)
                .await?
            {
                return Ok(GrowthPermit::new(limit, amount, pending));
            }
        }
        self.admit(growth, deadline).await
    }

    /// Asks the client that manages the locks of a file to store them. It does not hear that if it
    /// has no term.
    pub(super) async fn ask_to_store_locks(
        &self,
        client: ClientId,
        inode: InodeId,
        deadline: Instant,
    ) -> Result<(), MetaError> {
        let home = self.other_homes(&[client]).await?.pop().flatten();
        self.ask(home, AskRequest::Locks(client, inode), deadline)
            .await;
        Ok(())
    }

    /// Does `LeaseServer::ask_for_unused` at the server of each of these clients.
    pub(crate) async fn ask_for_unused(
        &self,
        holders: Vec<(ClientId, InodeId)>,
        deadline: Instant,
    ) -> Result<bool, MetaError> {
        let clients: Vec<ClientId> = holders.iter().map(|(client, _)| *client).collect();
        let mut servers: BTreeMap<Option<ProcessId>, Vec<_>> = BTreeMap::new();
        for (holder, home) in holders.into_iter().zip(self.other_homes(&clients).await?) {
            servers.entry(home).or_default().push(holder);
        }
        // The refusal has to arrive before the deadline of the client, also if another server does
        // not answer.
        let now = self.env.now();
        let until = now + deadline.saturating_duration_since(now) * 3 / 4;
        let asked = servers.into_iter().map(|(home, holders)| {
            self.ask(
                home,
                AskRequest::Unused(holders),
                home.map_or(deadline, |_| until),
            )
        });
        Ok(join_all(asked).await.contains(&true))
    }

    /// For each client, the server with which it has its term, unless that is this one.
    async fn other_homes(&self, clients: &[ClientId]) -> Result<Vec<Option<ProcessId>>, MetaError> {
        if self.leases.peers().is_none() {
            return Ok(vec![None; clients.len()]);
        }
        let homes = leased::load(&mut *self.kv.begin(), clients, ReadMode::Snapshot).await?;
        let (homes, own) = (homes.into_iter(), self.leases.process());
        Ok(homes
            .map(|home| home.map(|it| it.process).filter(|it| Some(*it) != own))
            .collect())
    }

    /// Returns whether a client has answered, or has heard the notice.
    async fn ask(&self, home: Option<ProcessId>, request: AskRequest, deadline: Instant) -> bool {
        match (self.leases.peers().zip(home), request) {
            (Some((peers, home)), request) => {
                peers.call::<Ask>(home, is_live, &request, deadline).await == Ok(Some(true))
            }
            (None, AskRequest::Locks(client, inode)) => {
                self.leases.notify(client, Fact::Locks(inode))
            }
            (None, AskRequest::Unused(holders)) => {
                self.leases.ask_for_unused(holders, deadline).await
            }
        }
    }
}

/// The requests of other servers.
pub(super) fn routes(namespace: &Arc<Namespace>) -> Router<Arc<Namespace>> {
    Router::with_state(namespace)
        .on::<Tell, _>(|namespace, request, _| namespace.take_tell(request))
        .on::<Done, _>(async |namespace, request, _| {
            namespace.shared().map(|peers| peers.done(request))
        })
        .on::<Recall, _>(async |namespace, request, incoming| {
            namespace.shared()?;
            let answered = namespace
                .leases
                .answer_recall(&request, incoming.deadline)
                .await;
            answered.map_err(|error| MetaError::from(error).into())
        })
        .on::<RecallUnits, _>(async |namespace, request, _| {
            namespace.shared()?;
            let silence = namespace.leases.recall_here(&request);
            Ok(silence.map(|it| u64::try_from(it.as_millis()).unwrap_or(u64::MAX)))
        })
        .on::<Ask, _>(async |namespace, request, incoming| {
            Ok(namespace.ask(None, request, incoming.deadline).await)
        })
        .on::<Admit, _>(async |namespace, request, incoming| {
            namespace.take_admit(request, incoming.deadline).await
        })
}
