//! Answers requests of clients that have leases, and renews these (protocol LE1 to LE8).

use std::{cell::Cell, sync::Arc, time::Duration};

use common::env::Instant;
use kv::{Kv as _, transact};
use net::{Incoming, Router};
use types::{
    extension::{Extensions, Tag, encode_reply},
    id::{ClientId, InodeId, SessionId},
    inode::Inode,
    lease::{Fact, MARGIN, TERM},
    rpc::{
        Caller,
        meta::{GiveBack, Poll, PollReply, PollRequest, Reclaim, ReclaimRequest},
    },
    status::{Detail, Status, StatusCode},
    user::Identity,
};

use super::{Namespace, Ran, capabilities};
use crate::{
    error::MetaError,
    leases::{LeaseServer, Opened, Ticket},
    ops::Operation,
    store,
};

/// Decides whether a client may keep the response to its request.
pub(super) struct Cacheable<'a> {
    leases: &'a LeaseServer,
    client: ClientId,
    /// `None` if the client has no leases.
    ticket: Option<Ticket>,
}

impl Cacheable<'_> {
    fn grant(&self, seen: &[Fact]) -> bool {
        let granted = self.ticket;
        granted.is_some_and(|ticket| self.leases.grant(self.client, ticket, seen))
    }

    pub(super) fn encode<M: Operation>(
        &self,
        request: &M::Request,
        ran: &Ran<M::Response>,
    ) -> Vec<u8> {
        let is_cacheable = self.is_cacheable::<M>(request, ran);
        encode_reply(&ran.response, &marks(is_cacheable, false))
    }

    fn is_cacheable<M: Operation>(&self, request: &M::Request, ran: &Ran<M::Response>) -> bool {
        ran.is_new && self.ticket.is_some() && self.grant(&M::seen(request, &ran.response))
    }

    /// The same for sessions that have ended together.
    pub(super) fn encode_all(&self, closed: Option<Vec<Inode>>) -> Vec<u8> {
        let seen = closed.iter().flatten();
        let seen: Vec<Fact> = seen.map(|inode| Fact::Inode(inode.id)).collect();
        encode_reply(&closed, &marks(self.grant(&seen), false))
    }
}

fn marks(is_cacheable: bool, has_write_lease: bool) -> Extensions {
    Extensions::marks(match (is_cacheable, has_write_lease) {
        (false, _) => &[],
        (true, false) => &[Tag::CACHEABLE],
        (true, true) => &[Tag::CACHEABLE, Tag::WRITE_LEASE],
    })
}

/// The write lease of a file that an operation may create. The client gets it before others can find the file. It ends when this is
/// dropped, unless the operation has created the file.
pub(super) struct NewWriteLease<'a> {
    leases: &'a LeaseServer,
    client: ClientId,
    leased: Cell<Option<Opened>>,
}

impl<'a> NewWriteLease<'a> {
    pub(super) fn new(
        namespace: &'a Namespace,
        client: ClientId,
        fresh: InodeId,
        session: Option<SessionId>,
    ) -> Self {
        let leases = &*namespace.leases;
        let leased = session.map(|session| Opened {
            inode: fresh,
            session,
        });
        Self {
            leases,
            client,
            leased: Cell::new(
                leased.filter(|leased| leases.grant_write_lease(client, *leased, true)),
            ),
        }
    }

    /// `written` is the file that the operation has opened.
    pub(super) fn keep_if(&self, written: Option<Opened>) {
        if self.leased.get() == written {
            self.leased.set(None);
        }
    }
}

impl Drop for NewWriteLease<'_> {
    fn drop(&mut self) {
        if let Some(leased) = self.leased.get() {
            self.leases.take_back(self.client, leased);
        }
    }
}

impl Namespace {
    /// Answers a request, and tells the client whether it may keep what the response says (protocol LE3).
    pub(super) async fn answer<M: Operation>(
        &self,
        incoming: &Incoming,
        request: &M::Request,
    ) -> Result<Vec<u8>, Status> {
        let (caller, deadline) = (&incoming.caller, incoming.deadline);
        let lease = self.lease(caller);
        match self.run_once::<M>(caller, deadline, request).await {
            Ok(ran) => {
                let is_cacheable = lease.is_cacheable::<M>(request, &ran);
                let has_write_lease = match M::written(request, &ran.response) {
                    Some(opened) if is_cacheable => {
                        self.grant_write_lease(caller, opened, M::MAKES_INODE).await
                    }
                    _ => false,
                };
                let mut extensions = marks(is_cacheable, has_write_lease);
                // An older response may show permissions that have been taken away since.
                if let Some(client) = incoming.limited().filter(|_| ran.is_new) {
                    let files = M::files(&ran.response);
                    capabilities::attach(&mut extensions, client, files, self.env.now());
                }
                Ok(encode_reply(&ran.response, &extensions))
            }
            Err(error) => {
                let missing = M::missing(request, &error);
                let status = Status::from(error);
                match missing.is_some_and(|missing| lease.grant(&[missing])) {
                    true => Err(status.with_detail(Detail::Cacheable)),
                    false => Err(status),
                }
            }
        }
    }

    /// Gives a client the write lease of a file that it has opened, if no other client may know the file or has it open for writing.
    async fn grant_write_lease(&self, caller: &Caller, opened: Opened, may_be_new: bool) -> bool {
        let client = caller.client;
        if may_be_new && self.leases.has_write_lease(client, opened) {
            return true;
        }
        // A client that opens a file for itself does not note the lease, and so it would not give it back when it is idle.
        if caller.identity == Identity::of_client()
            || !self.leases.grant_write_lease(client, opened, false)
        {
            return false;
        }
        // Only now, because no further session is stored while the client has the lease.
        let writer = store::session::only_writer(&mut *self.kv.begin(), opened.inode).await;
        if writer.as_ref().is_ok_and(|writer| *writer != Some(client)) {
            self.leases.take_back(client, opened);
        }
        writer == Ok(Some(client))
    }

    /// Gives a client the write lease of a file of which it has old data, unless other clients write the file (protocol DU3).
    ///
    /// # Errors
    /// `Stale` when the file was removed; the error of the store.
    pub async fn reclaim(
        &self,
        caller: &Caller,
        deadline: Instant,
        request: &ReclaimRequest,
    ) -> Result<bool, MetaError> {
        let opened = Opened {
            inode: request.inode,
            session: request.session,
        };
        // The first run checks the rights. The second one finds what others have done before the lease kept them out.
        Ok(self.run::<Reclaim>(caller, deadline, request).await?
            && self.leases.regrant_write_lease(caller.client, opened)
            && self.run::<Reclaim>(caller, deadline, request).await?)
    }

    /// To be called before a request of this client is run.
    pub(super) fn lease(&self, caller: &Caller) -> Cacheable<'_> {
        let (client, leases) = (caller.client, &*self.leases);
        Cacheable {
            leases,
            client,
            ticket: leases.has_term(client).then(|| leases.ticket()),
        }
    }

    /// Renews the leases of a client, and returns what changes.
    ///
    /// # Errors
    /// `Unsupported` when the configuration does not allow leases; `NotReady` when another server may take over; the error of the store.
    pub async fn poll(
        &self,
        caller: &Caller,
        deadline: Instant,
        request: PollRequest,
    ) -> Result<PollReply, MetaError> {
        if !self.leases.are_granted() {
            let message = "this cluster has no leases: the metadata servers have the setting `leases = false`";
            return Err(Status::new(StatusCode::Unsupported, message).into());
        }
        let serving = self.leases.serving();
        if serving.is_some_and(|serving| !serving.may_grant()) {
            let message = "this metadata server cannot renew its record in the store, and another one may take over";
            return Err(Status::new(StatusCode::NotReady, message).into());
        }
        let client = caller.client;
        self.leases
            .note_open_files(client, caller.grant.as_ref(), &request);
        if self.leases.is_noted(client) == request.ends {
            let _noting = self.leases.noting.read().await;
            // Before the client gets leases, and after they have ended, so that the next server knows of them.
            let ends = request.ends;
            let reply = match ends {
                true => self.leases.poll(client, request.clone()).await,
                false => PollReply::default(),
            };
            transact(&self.env, &self.kv, deadline, |txn| {
                Box::pin(async move {
                    match ends {
                        true => store::server::leased::clear(txn, client),
                        false => store::server::leased::note(txn, client),
                    }
                    Ok::<_, MetaError>(())
                })
            })
            .await?;
            self.leases.set_noted(client, !ends);
            if ends {
                return Ok(reply);
            }
        }
        Ok(self.leases.poll(client, request).await)
    }

    /// Takes over from the previous server of the same store: its clients may still have leases. Returns these clients.
    ///
    /// # Errors
    /// When the store fails.
    pub async fn follow(&self) -> Result<Vec<ClientId>, MetaError> {
        let mut txn = self.kv.begin();
        let clients = store::server::leased::all(&mut *txn).await?;
        self.leases.follow(clients.clone());
        Ok(clients)
    }

    /// Grants no leases, because the configuration says so. If clients have some from the previous server, this returns when these are over.
    pub async fn refuse_leases(&self, clients_have_some: bool) {
        if clients_have_some {
            self.env.sleep(TERM + MARGIN).await;
        }
        self.leases.refuse();
    }

    /// Forgets those of these clients that have not come back. To be called when their leases are over.
    ///
    /// # Errors
    /// When the store fails.
    pub async fn forget_leased(&self, clients: &[ClientId]) -> Result<(), MetaError> {
        let _noting = self.leases.noting.write().await;
        let deadline = self.env.now() + Duration::from_secs(10);
        transact(&self.env, &self.kv, deadline, |txn| {
            Box::pin(async move {
                for client in clients {
                    if !self.leases.is_noted(*client) {
                        // Conflicts if the client comes back at this moment.
                        store::server::leased::clear_old(txn, *client).await?;
                    }
                }
                Ok::<_, MetaError>(())
            })
        })
        .await
    }
}

/// The requests about leases.
pub(super) fn routes(namespace: &Arc<Namespace>) -> Router {
    let (polls, returns, reclaims) = (namespace.clone(), namespace.clone(), namespace.clone());
    Router::new()
        .on::<Poll, _, _>(move |request, incoming| {
            let namespace = polls.clone();
            async move {
                let (caller, deadline) = (&incoming.caller, incoming.deadline);
                let polled = namespace.poll(caller, deadline, request).await;
                polled.map_err(Status::from)
            }
        })
        .on::<GiveBack, _, _>(move |request, incoming| {
            let returned = Opened {
                inode: request.inode,
                session: request.session,
            };
            returns.leases.take_back(incoming.caller.client, returned);
            std::future::ready(Ok(()))
        })
        .on::<Reclaim, _, _>(move |request, incoming| {
            let namespace = reclaims.clone();
            async move {
                let (caller, deadline) = (&incoming.caller, incoming.deadline);
                let reclaimed = namespace.reclaim(caller, deadline, &request).await;
                reclaimed.map_err(Status::from)
            }
        })
}
