//! Answers requests of clients that have leases, and renews these (protocol LE1 to LE8).

use std::{cell::Cell, pin::pin, sync::Arc, time::Duration};

use common::env::Instant;
use kv::Kv as _;
use net::{Incoming, Router};
use role::OPERATION_COST;
use types::{
    codec::encode_body,
    envelope::{ReplyFields, ReplyLease, encode_reply},
    id::{InodeId, SessionId},
    inode::Inode,
    lease::Fact,
    rpc::{
        Caller,
        meta::{Follow, FollowReply, FollowRequest, GiveBack, Reclaim, ReclaimRequest},
    },
    status::{Detail, Status, StatusCode},
    user::Identity,
};

use super::{
    Namespace, Ran,
    call::{Call, Plan},
    capabilities,
};
use crate::{
    error::MetaError,
    leases::{Asking, Granted, LeaseServer, Opened},
    ops::Operation,
    store,
};

/// How long a server that ends waits for its store, to say that its clients have no leases.
const LEAVE_LIMIT: Duration = Duration::from_secs(1);

/// Decides whether a client may keep the response to its request.
pub(super) struct Cacheable<'a> {
    leases: &'a LeaseServer,
    /// `None` if the client has no leases.
    asking: Option<Asking>,
}

impl Cacheable<'_> {
    fn grant(&self, seen: impl FnOnce() -> Vec<Fact>) -> Granted {
        let granted = self.asking.map(|asking| {
            let mut seen = seen();
            for fact in &mut seen {
                if let Some(top) = fact.snapshot_top() {
                    *fact = Fact::Inode(top);
                }
            }
            seen.dedup();
            self.leases.grant(asking, &seen)
        });
        granted.unwrap_or_default()
    }

    fn grant_response<T>(&self, ran: &Ran<T>, seen: impl FnOnce() -> Vec<Fact>) -> Granted {
        if ran.is_new {
            self.grant(seen)
        } else {
            Granted::default()
        }
    }

    pub(super) fn encode<M: Operation>(
        &self,
        request: &M::Request,
        ran: &Ran<M::Response>,
    ) -> Vec<u8> {
        let granted = self.grant_response(ran, || M::seen(request, &ran.response));
        encode_reply(&ran.response, Some(&reply_fields(granted, false)))
    }

    /// Encodes the reply to a batch, and grants leases on its files.
    pub(super) fn encode_all(&self, files: Vec<Option<Inode>>) -> Vec<u8> {
        let granted = self.grant(|| files.iter().flatten().map(Fact::attributes).collect());
        encode_reply(&files, Some(&reply_fields(granted, false)))
    }
}

/// What a reply says about the leases that the client has got.
fn reply_fields(granted: Granted, has_write_lease: bool) -> ReplyFields {
    /// A response with more exceptions is not cacheable, so that they cannot make a reply too
    /// large.
    const EXCEPT_BYTES_MAX: usize = 4096;
    let except: Vec<Fact> = granted.except.into_iter().map(Fact::for_client).collect();
    let fits = except.is_empty() || encode_body(&except).len() <= EXCEPT_BYTES_MAX;
    if !granted.is_cacheable || !fits {
        return ReplyFields::default();
    }
    let lease = if has_write_lease {
        ReplyLease::Write
    } else {
        ReplyLease::Cacheable
    };
    ReplyFields {
        lease: Some(lease),
        except,
        ..ReplyFields::default()
    }
}

/// The write lease of a file that an operation may create. The client gets it before others can
/// find the file. It ends when this is dropped, unless the operation has created the file.
pub(super) struct NewWriteLease<'a> {
    leases: &'a LeaseServer,
    asking: Option<Asking>,
    leased: Cell<Option<Opened>>,
}

impl<'a> NewWriteLease<'a> {
    pub(super) fn new(
        namespace: &'a Namespace,
        asking: Option<Asking>,
        fresh: InodeId,
        session: Option<SessionId>,
    ) -> Self {
        let leases = &*namespace.leases;
        let leased = session
            .filter(|_| fresh != InodeId(0))
            .map(|session| Opened {
                inode: fresh,
                session,
            });
        let is_granted =
            |leased: &Opened| asking.is_some_and(|it| leases.grant_write_lease(it, *leased, true));
        Self {
            leases,
            asking,
            leased: Cell::new(leased.filter(is_granted)),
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
        if let (Some(asking), Some(leased)) = (self.asking, self.leased.get()) {
            self.leases.take_back(asking.client, leased);
        }
    }
}

impl Namespace {
    /// Answers a request when it is the turn of its user (protocol FA1).
    pub(super) async fn answer(
        &self,
        incoming: &Incoming,
        call: &mut dyn Call,
    ) -> Result<Vec<u8>, Status> {
        /// A request that takes longer waits for a recall or a chain, and leaves its place to
        /// others.
        const HELD_MAX: Duration = Duration::from_millis(100);
        let permit = self
            .queue
            .enter(
                &self.env,
                incoming.sharer(),
                incoming.caller.client,
                OPERATION_COST,
            )
            .await;
        let mut answer = pin!(self.answer_now(incoming, call));
        if self.queue.window().is_some()
            && let Ok(answered) = self.env.timeout(HELD_MAX, &mut answer).await
        {
            return answered;
        }
        drop(permit);
        answer.await
    }

    /// Answers a request, and tells the client whether it may keep what the response says
    /// (protocol LE3).
    async fn answer_now(
        &self,
        incoming: &Incoming,
        call: &mut dyn Call,
    ) -> Result<Vec<u8>, Status> {
        let (caller, deadline) = (&incoming.caller, incoming.deadline);
        let Plan {
            recorded_as,
            makes_inode,
            is_read,
            ..
        } = call.plan();
        let mut lease = self.lease(incoming);
        let mut may_wait = is_read;
        let (ran, granted) = loop {
            let ran = self.commit(caller, deadline, call, &mut lease.asking).await;
            let granted = match &ran {
                Ok(ran) => lease.grant_response(ran, || call.seen()),
                Err(error) => call
                    .missing(error)
                    .map(|it| lease.grant(|| vec![it]))
                    .unwrap_or_default(),
            };
            let unmarked = &granted.unmarked;
            if unmarked.is_empty()
                || !std::mem::take(&mut may_wait)
                || !self.leases.until_marked(unmarked).await
            {
                break (ran, granted);
            }
            lease = self.lease(incoming);
        };
        let ran = match ran {
            Ok(ran) => ran,
            Err(error) => {
                let code = error.code();
                let status = Status::from(
                    self.make_final_as(caller, deadline, recorded_as, error)
                        .await,
                );
                return Err(if granted.is_cacheable && status.code == code {
                    status.with_detail(Detail::Cacheable)
                } else {
                    status
                });
            }
        };
        let has_write_lease = match (call.written(), lease.asking) {
            (Some(opened), Some(asking)) if granted.is_cacheable => {
                self.grant_write_lease(caller, asking, opened, makes_inode, ran.is_alone)
                    .await
            }
            _ => false,
        };
        let mut fields = reply_fields(granted, has_write_lease);
        // An older response may show permissions that have been taken away since.
        if let Some(client) = incoming.limited().filter(|_| ran.is_new) {
            let has_session = call.written().is_some();
            let files = call.files();
            capabilities::attach(&mut fields, client, files, has_session, self.env.now());
        }
        Ok(call.encode_reply(&fields))
    }

    /// Gives a client the write lease of a file that it has opened, if no other client may know the
    /// file or has it open for writing.
    async fn grant_write_lease(
        &self,
        caller: &Caller,
        asking: Asking,
        opened: Opened,
        may_be_new: bool,
        is_alone: bool,
    ) -> bool {
        let (client, is_shared) = (caller.client, self.leases.peers().is_some());
        if may_be_new && self.leases.has_write_lease(client, opened) {
            return true;
        }
        // A client that opens a file for itself does not note the lease, and so it would not give
        // it back when it is idle.
        if caller.identity == Identity::of_client()
            || caller.fields.declines_write_lease
            || is_shared && !is_alone
            || !self.leases.grant_write_lease(asking, opened, false)
        {
            return false;
        }
        if is_shared {
            return true;
        }
        // Only now, because no further session is stored while the client has the lease.
        let writer = store::session::only_writer(&mut *self.kv.begin(), opened.inode).await;
        if writer.as_ref().is_ok_and(|writer| *writer != Some(client)) {
            self.leases.take_back(client, opened);
        }
        writer == Ok(Some(client))
    }

    /// Gives a client the write lease of a file of which it has old data, unless other clients
    /// write the file (protocol DU3).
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
        if self.leases.peers().is_some() && !self.leases.has_term(caller.client) {
            let message =
                "only the metadata server with which a client has its term gives it write leases";
            return Err(Status::new(StatusCode::Recalling, message).into());
        }
        // The first run checks the rights. The second one finds what others have done before the
        // lease kept them out.
        Ok(self.run::<Reclaim>(caller, deadline, request).await?
            && self
                .leases
                .reclaim_write_lease(caller.client, opened, deadline)
                .await?
            && self.run::<Reclaim>(caller, deadline, request).await?)
    }

    /// To be called before a request of this client is run.
    pub(super) fn lease(&self, incoming: &Incoming) -> Cacheable<'_> {
        let caller = &incoming.caller;
        let (leases, term) = (&*self.leases, caller.fields.term);
        let asking = term.map(|term| leases.asking(caller.client, term, incoming.started));
        Cacheable { leases, asking }
    }

    /// Renews the leases of a client, and returns what changes.
    ///
    /// # Errors
    /// `NotReady` when this server may not grant terms; `Conflict` for a late copy of a request;
    /// the error of the store.
    pub async fn follow(
        &self,
        caller: &Caller,
        deadline: Instant,
        request: FollowRequest,
    ) -> Result<FollowReply, MetaError> {
        let (leases, client) = (&self.leases, caller.client);
        leases.note_open_files(client, caller.grant.as_ref(), &request);
        leases.follow(&self.kv, client, request, deadline).await
    }

    /// Takes over from the previous server of a store that has one at a time: its clients may still
    /// have leases.
    ///
    /// # Errors
    /// When the store fails.
    pub async fn take_over(&self, store: &dyn kv::Kv) -> Result<(), MetaError> {
        let records = store::server::leased::all(&mut *store.begin()).await?;
        self.leases.take_over(&records);
        Ok(())
    }

    /// Ends the leases of all clients and says so in the store, so that other servers need not wait
    /// for the terms of this one.
    pub(crate) async fn leave(&self) {
        let (leases, holding) = (&self.leases, self.leases.end_leases().await);
        let deadline = self.env.now() + LEAVE_LIMIT;
        let noted = match leases.peers().zip(leases.process()) {
            Some((peers, own)) => peers.leave(own, holding.is_empty(), deadline).await,
            None if leases.peers().is_some() => Ok(()),
            None => leases.note_ended(&self.kv, &holding, deadline).await,
        };
        if let Err(error) = noted {
            tracing::info!(%error, "other metadata servers will wait until the terms of this one are over");
        }
    }
}

/// The requests about leases.
pub(super) fn routes(namespace: &Arc<Namespace>) -> Router<Arc<Namespace>> {
    Router::with_state(namespace)
        .on_encoded::<Follow, _>(async |namespace, request, incoming| {
            let (caller, deadline) = (&incoming.caller, incoming.deadline);
            let heard_ns = Some(namespace.env.wall().0);
            let polled = namespace.follow(caller, deadline, request).await?;
            let fields = ReplyFields {
                heard_ns,
                ..ReplyFields::default()
            };
            Ok(encode_reply(&polled, Some(&fields)))
        })
        .on::<GiveBack, _>(async |namespace, request, incoming| {
            let returned = Opened {
                inode: request.inode,
                session: request.session,
            };
            namespace.leases.take_back(incoming.caller.client, returned);
            Ok(())
        })
        .on::<Reclaim, _>(async |namespace, request, incoming| {
            let (caller, deadline) = (&incoming.caller, incoming.deadline);
            let reclaimed = namespace.reclaim(caller, deadline, &request).await;
            reclaimed.map_err(Status::from)
        })
}
