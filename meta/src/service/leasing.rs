//! Answers requests of clients that have leases, and renews these (protocol LE1 to LE8).

use std::{pin::pin, sync::Arc, time::Duration};

use common::env::Instant;
use net::{Incoming, Router};
use role::OPERATION_COST;
use types::{
    codec::encode_body,
    envelope::{ReplyFields, ReplyLease, encode_reply},
    lease::Fact,
    rpc::{
        Caller,
        meta::{Batch, ENTRIES_MAX, Follow, FollowReply, FollowRequest, GiveBack},
    },
    status::{Detail, Status},
};

use super::{
    Namespace, Ran,
    call::{Call, Plan},
    capabilities,
};
use crate::{
    error::MetaError,
    leases::{Asking, Granted, LeaseServer, Opened},
    operation::Operation,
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
        encode_reply(&ran.response, Some(&reply_fields(granted)))
    }
}

/// What a reply says about the leases that the client has got.
fn reply_fields(granted: Granted) -> ReplyFields {
    /// A response with more exceptions is not cacheable, so that they cannot make a reply too
    /// large.
    const EXCEPT_BYTES_MAX: usize = 4096;
    let except: Vec<Fact> = granted.except.into_iter().map(Fact::for_client).collect();
    let fits = except.is_empty() || encode_body(&except).len() <= EXCEPT_BYTES_MAX;
    if !granted.is_cacheable || !fits {
        return ReplyFields::default();
    }
    ReplyFields {
        lease: Some(ReplyLease::Cacheable),
        except,
        ..ReplyFields::default()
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
            opens_for_writing,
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
        let mut fields = reply_fields(granted);
        // An older response may show permissions that have been taken away since.
        if let Some(client) = incoming.limited().filter(|_| ran.is_new) {
            let files = call.files();
            capabilities::attach(
                &mut fields,
                client,
                files,
                opens_for_writing,
                self.env.now(),
            );
        }
        Ok(call.encode_reply(&fields))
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
        // A mount of 0.3.0 sends each entry that has not run as a request of its own.
        .on::<Batch, _>(async |_, entries, _| Ok(vec![None; entries.len().min(ENTRIES_MAX)]))
}
