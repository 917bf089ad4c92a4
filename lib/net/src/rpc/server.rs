//! The server side of a request: from its arrival to its reply.
//!
//! A handler runs to its end, as a task of its own. It is not dropped between two awaits, neither
//! at its deadline nor when the caller or the connection is gone. A request that arrives after its
//! deadline is not run. A reply that is late is dropped, because no caller waits for it; a
//! transport may tell the client that its buffers are free. When a handler panics, the caller gets
//! Internal. The server keeps running, unless the handler held a lock (`common::panics`).

use std::{fmt, panic::AssertUnwindSafe, pin::pin, sync::Arc};

use async_trait::async_trait;
use bytes::{Buf as _, Bytes};
use common::{
    buf::{ForeignBuf, SharedBuf},
    env::{Env, Instant, Mistake},
    panics, trace,
};
use futures::FutureExt;
use types::{
    access::{Principal, Roles},
    capability::{Capability, Right},
    codec,
    envelope::encode_reply,
    id::{ClientId, InodeId},
    rpc::{BulkIndex, Caller, Method, Rpc, Service},
    status::{Detail, Status, StatusCode},
    user::Sharer,
};

use crate::{
    buf::{Next, Push},
    capabilities::Limited,
    connection::{Accept, Arrived, BulkAccess},
    fence::Fence,
    metrics,
    protection::{Identified, Protection},
    rpc::METHOD_VERSION,
    transport::PushPermit,
};

/// Part of the message that a caller gets when the handler panicked.
pub const HANDLER_PANICKED: &str = "failed with a bug";

/// Answers requests. Most servers use `Router`, which has a handler for each method.
#[async_trait]
pub trait Handler: Send + Sync + 'static {
    /// Runs one request to its end; returns the body of the reply (`envelope::encode_reply`).
    async fn handle(&self, request: Incoming) -> Result<Vec<u8>, Status>;

    /// The name of a method in metrics; `None` for a method that is not served here.
    fn method_name(&self, _service: Service, _method: u16) -> Option<&'static str> {
        None
    }

    /// The roles that may call a method if the server is protected; `None` for a method that is not
    /// served here.
    fn callers(&self, _service: Service, _method: u16) -> Option<Roles> {
        Some(Roles::NONE)
    }
}

/// A request at its server.
pub struct Incoming {
    /// The service that the method belongs to.
    pub service: Service,
    /// The method's number in the service.
    pub method: u16,
    /// The client process, the request's id, and the user on whose behalf it asks.
    pub caller: Caller,
    /// When the server began to handle it.
    pub started: Instant,
    /// When the caller stops waiting.
    pub deadline: Instant,
    /// The address of the peer, for logs.
    pub peer: Arc<str>,
    /// Who has sent the request. `None` if this server is not protected.
    pub identified: Option<Arc<Identified>>,
    /// The encoded request.
    pub body: Bytes,
    bulk: Box<dyn BulkAccess>,
    in_parts: bool,
    fence: Option<Arc<Fence>>,
    _admission: Box<dyn Send + Sync>,
}

impl fmt::Debug for Incoming {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Incoming")
            .field("service", &self.service)
            .field("method", &self.method)
            .field("caller", &self.caller)
            .field("peer", &self.peer)
            .finish_non_exhaustive()
    }
}

impl Incoming {
    /// Makes this the request of another client, for which the sender has passed it on. Checks it
    /// like one that comes from that client directly (protocol GR13).
    ///
    /// # Errors
    /// `Unauthorized`
    pub fn on_behalf_of(
        self,
        client: Option<Identified>,
        method: &Method,
        body: Bytes,
    ) -> Result<Self, Status> {
        check_caller(client.as_ref(), Some(method.callers), method.name)?;
        Ok(Self {
            service: method.service,
            method: method.number,
            caller: limit(client.as_ref(), self.caller)?,
            identified: client.map(Arc::new),
            body,
            ..self
        })
    }

    /// Whether this server refuses these clients, and no request of them runs any more.
    pub fn has_evicted(&self, clients: &[ClientId]) -> bool {
        self.fence
            .as_ref()
            .is_some_and(|it| it.has_stopped(clients))
    }

    /// For whose share of a server the request counts (protocol FA1).
    pub fn sharer(&self) -> Sharer {
        if self
            .identified
            .as_ref()
            .is_some_and(|it| it.principal.node.is_some())
        {
            return Sharer::Background;
        }
        let tree = self.caller.grant.as_ref().and_then(|it| it.tree.as_ref());
        Sharer::User {
            tree: tree.map_or(0, |it| it.top.0),
            uid: self.caller.identity.uid,
        }
    }

    /// The limits of the client, if it has a grant.
    pub fn limited(&self) -> Option<&Limited> {
        self.identified.as_ref()?.limited.as_ref()
    }

    /// Checks that the client has a right to the chunks of a file. Only a client with a grant has
    /// to show a capability.
    ///
    /// # Errors
    /// `NoCapability`
    pub fn check_capability(
        &self,
        shown: Option<&Capability>,
        inode: InodeId,
        right: Right,
    ) -> Result<(), Status> {
        let limited = self.limited();
        limited.map_or(Ok(()), |limited| limited.check(shown, inode, right))
    }

    /// Checks that the sender may use the id of a client.
    ///
    /// # Errors
    /// `Unauthorized`
    pub fn check_client(&self, client: ClientId) -> Result<(), Status> {
        let sender = self.identified.as_ref();
        sender.map_or(Ok(()), |sender| sender.check_client(client))
    }

    /// Bytes of a source; `None` when the request has no such source.
    pub fn source_length(&self, source: BulkIndex) -> Option<usize> {
        Some(self.bulk.source(usize::from(source.0))?.len())
    }

    /// Bytes of a destination; `None` when the request has no such destination.
    pub fn destination_length(&self, destination: BulkIndex) -> Option<usize> {
        self.bulk.destination_length(usize::from(destination.0))
    }

    /// The payload of a source. It has arrived with the request and is not copied.
    ///
    /// # Errors
    /// InvalidArgument when there is no such source.
    pub fn pull(&self, source: BulkIndex) -> Result<SharedBuf, Status> {
        let Some(data) = self.bulk.source(usize::from(source.0)) else {
            return Err(invalid(format!("the request has no source {}", source.0)));
        };
        metrics::pulled(data.len());
        Ok(data.clone())
    }

    /// Waits for permission to send this many bytes to the caller. A handler that gets the
    /// permission before it reads the bytes holds no memory for a caller that does not read its
    /// replies.
    ///
    /// # Errors
    /// DeadlineExceeded when the caller reads its replies too slowly; Unreachable when the
    /// connection broke.
    pub async fn permit_push(&self, bytes: usize) -> Result<PushPermit, Status> {
        self.bulk.permit_push(bytes).await
    }

    /// Writes bytes into the caller's destination, from `offset` on. Pushes may run concurrently.
    /// The caller gets the reply after all of them.
    ///
    /// # Errors
    /// InvalidArgument when the bytes do not fit into the destination; Unreachable when the
    /// connection broke; Cancelled when the caller no longer waits and the transport knows it.
    pub async fn push(
        &self,
        destination: BulkIndex,
        offset: usize,
        data: SharedBuf,
    ) -> Result<(), Status> {
        let push_permit = self.permit_push(data.len()).await?;
        let push = Push {
            destination,
            offset,
            data,
        };
        self.push_all(push_permit, vec![push], Next::Unknown).await
    }

    /// Like `push`, for several pushes at once, with a permission from `permit_push` for all of
    /// them.
    ///
    /// # Errors
    /// See `push`. Any of them may have arrived.
    pub async fn push_all(
        &self,
        push_permit: PushPermit,
        mut pushes: Vec<Push>,
        next: Next,
    ) -> Result<(), Status> {
        for push in &pushes {
            self.check_range(push.destination, push.offset, push.data.len())?;
        }
        pushes.retain(|push| !push.data.is_empty());
        if pushes.is_empty() {
            return Ok(());
        }
        metrics::pushed(pushes.iter().map(|push| push.data.len()).sum());
        self.bulk.push(pushes, push_permit, next).await
    }

    /// False if `lend` returns `None` for all destinations.
    pub fn may_lend(&self) -> bool {
        self.bulk.may_lend()
    }

    /// A part of a destination into which a device of this host can write directly, without a copy.
    /// `None` when the transport cannot do that, or when address or length are no multiples of
    /// `BUF_ALIGN`: then use `push`.
    ///
    /// The caller gets the reply only after the returned buffer was dropped. It can change the
    /// bytes at any time, so a server cannot check them.
    ///
    /// # Errors
    /// InvalidArgument when the range is not inside the destination.
    pub fn lend(
        &self,
        destination: BulkIndex,
        offset: usize,
        length: usize,
    ) -> Result<Option<ForeignBuf>, Status> {
        self.check_range(destination, offset, length)?;
        let lent = self.bulk.lend(usize::from(destination.0), offset, length);
        Ok(lent.inspect(|_| metrics::pushed(length)))
    }

    /// Checks that bytes fit into a destination.
    ///
    /// # Errors
    /// InvalidArgument
    pub fn check_range(
        &self,
        destination: BulkIndex,
        offset: usize,
        length: usize,
    ) -> Result<(), Status> {
        let Some(whole) = self.destination_length(destination) else {
            let message = format!("the request has no destination {}", destination.0);
            return Err(invalid(message));
        };
        if offset.checked_add(length).is_none_or(|end| end > whole) {
            return Err(invalid(format!(
                "{length} bytes at {offset} do not fit into destination {} of {whole} bytes",
                destination.0
            )));
        }
        Ok(())
    }

    /// Whether the caller takes results of some parts while other parts still run.
    pub fn is_in_parts(&self) -> bool {
        self.in_parts
    }

    /// Sends the results of some parts of the request while other parts still run. Only for a
    /// request that `is_in_parts`. The caller adds these results to those of the reply. The
    /// destinations belong to the caller again: nothing can be pushed into them any more.
    ///
    /// # Errors
    /// InvalidArgument when there is no such destination; Unreachable when the connection broke;
    /// Cancelled when the caller no longer waits and the transport knows it.
    pub async fn tell<M: Rpc>(
        &self,
        results: &M::Response,
        destinations: &[BulkIndex],
    ) -> Result<(), Status> {
        let mut positions = Vec::with_capacity(destinations.len());
        for destination in destinations {
            if self.destination_length(*destination).is_none() {
                let message = format!("the request has no destination {}", destination.0);
                return Err(invalid(message));
            }
            positions.push(usize::from(destination.0));
        }
        if !self.in_parts {
            return Err(invalid(
                "the caller accepts no results before the reply".to_owned(),
            ));
        }
        let body = encode_reply(results, None);
        self.bulk.send_results(body, &positions).await
    }

    /// The decoded request.
    ///
    /// # Errors
    /// Malformed when the body is no such request.
    pub fn decode<M: Rpc>(&self) -> Result<M::Request, Status> {
        codec::decode_body(&self.body).map_err(|error| {
            Status::new(
                StatusCode::Malformed,
                format!("request of {}: {error}", M::NAME),
            )
        })
    }
}

fn invalid(message: String) -> Status {
    Status::new(StatusCode::InvalidArgument, message)
}

/// Starts the handler for each request that a transport accepts.
pub(crate) fn dispatch(
    env: &Env,
    handler: Arc<dyn Handler>,
    protection: Option<Protection>,
) -> Accept {
    let env = env.clone();
    Arc::new(move |arrived| {
        let is_skipped =
            env.makes_mistake(Mistake::ServeEvicted) && arrived.service == Service::Storage as u16;
        let fence = protection
            .as_ref()
            .filter(|_| !is_skipped)
            .map(Protection::fence);
        // Nothing waits for the task itself. A server that stops waits for the permits in
        // `admission`.
        env.spawn_detached_with("request", || {
            run(env.clone(), handler.clone(), arrived, fence)
        });
    })
}

/// Answers a request. Its trace id is that of the caller, for everything that the handler asks of
/// others.
async fn run(env: Env, handler: Arc<dyn Handler>, arrived: Arrived, fence: Option<Arc<Fence>>) {
    let known = Service::from_number(arrived.service);
    let name = known
        .and_then(|service| handler.method_name(service, arrived.method))
        .unwrap_or("unknown");
    let request = arrived.trace.map(|id| trace::Request {
        id,
        operation: name,
        from: Some(arrived.peer.clone()),
        started: arrived.arrived,
    });
    let answered = pin!(answer(&env, &*handler, arrived, fence, known, name));
    match request {
        Some(request) => trace::watch(&env, request, answered).await,
        None => answered.await,
    }
}

async fn answer(
    env: &Env,
    handler: &dyn Handler,
    arrived: Arrived,
    fence: Option<Arc<Fence>>,
    known: Option<Service>,
    name: &'static str,
) {
    let started = env.now();
    trace::add_step("admission", arrived.arrived, arrived.admitted);
    trace::add_step("receive", arrived.admitted, started);
    let mut reply_to = arrived.reply_to;
    let deadline = arrived.deadline;
    let result = if started >= deadline {
        let message = format!("{name} arrived after its deadline");
        Err(Status::new(StatusCode::DeadlineExceeded, message))
    } else {
        let allowed = known.and_then(|service| handler.callers(service, arrived.method));
        let checked = check_caller(arrived.identified.as_deref(), allowed, name);
        let prepared = checked.and_then(|()| prepare(known, arrived.body, arrived.method_version));
        let prepared = prepared.and_then(|(service, caller, body)| {
            Ok((service, limit(arrived.identified.as_deref(), caller)?, body))
        });
        match prepared {
            Err(status) => Err(status),
            Ok((_, caller, _))
                if fence
                    .as_ref()
                    .is_some_and(|it| it.evicted.contains(&caller.client)) =>
            {
                Err(Status::evicted())
            }
            Ok((service, caller, body)) => {
                let incoming = Incoming {
                    service,
                    method: arrived.method,
                    caller,
                    started,
                    deadline,
                    peer: arrived.peer.clone(),
                    identified: arrived.identified,
                    body,
                    bulk: arrived.bulk,
                    in_parts: arrived.in_parts,
                    fence,
                    _admission: arrived.admission,
                };
                // In a future, so that a panic before the first `await` is caught too.
                guard(name, async { handler.handle(incoming).await }).await
            }
        }
    };
    if let Err(status) = &result {
        trace::failed(status);
    }
    let now = env.now();
    let code = result.as_ref().err().map(|status| status.code);
    metrics::request(name, code, now.saturating_duration_since(started));
    if now < deadline || code == Some(StatusCode::DeadlineExceeded) {
        trace::ends_at(now);
        trace::waiting("reply", pin!(reply_to.reply(result))).await;
    } else {
        tracing::debug!(method = name, peer = %arrived.peer, "the reply is late and was dropped");
        reply_to.end().await;
    }
}

/// Checks whether the role of a client allows it to call a method. Nothing of the request has been
/// decoded yet.
fn check_caller(
    client: Option<&Identified>,
    allowed: Option<Roles>,
    method: &'static str,
) -> Result<(), Status> {
    let (Some(client), Some(allowed)) = (client, allowed) else {
        return Ok(());
    };
    let Principal { name, role, .. } = &client.principal;
    if allowed.allow(&client.principal) {
        return Ok(());
    }
    let message = if client.principal.invited {
        format!("the key is that of an invitation for `{name}`, with which a process can only join")
    } else {
        format!(
            "`{name}` has the role {}, which may not call {method}",
            role.word()
        )
    };
    Err(Status::new(StatusCode::Unauthorized, message).refused())
}

/// Applies the grant of a client to what it says about itself (protocol AU8, AU9).
fn limit(client: Option<&Identified>, caller: Caller) -> Result<Caller, Status> {
    let Some((client, limited)) =
        client.and_then(|client| Some((client, client.limited.as_ref()?)))
    else {
        return Ok(caller);
    };
    client.check_client(caller.client)?;
    Ok(Caller {
        identity: limited.grant.apply(caller.identity),
        grant: Some(limited.grant.clone()),
        ..caller
    })
}

/// Checks and decodes what every request has, whatever its method.
fn prepare(
    service: Option<Service>,
    mut body: Bytes,
    method_version: u16,
) -> Result<(Service, Caller, Bytes), Status> {
    let Some(service) = service else {
        let message = "the service is unknown to this release";
        return Err(Status::new(StatusCode::Unsupported, message));
    };
    if method_version != METHOD_VERSION {
        let message = format!(
            "message version {method_version}, this release reads version {METHOD_VERSION}"
        );
        return Err(Status::new(StatusCode::Unsupported, message));
    }
    let (caller, rest) = postcard::take_from_bytes::<Caller>(&body).map_err(|error| {
        Status::new(
            StatusCode::Malformed,
            format!("caller of a request: {error}"),
        )
    })?;
    let supported = caller.fields.extensions.check("request");
    supported.map_err(|error| Status::from(error).refused())?;
    let taken = body.len() - rest.len();
    body.advance(taken);
    Ok((service, caller, body))
}

/// Turns a panic into a status. The outcome is unknown, because the request may have taken effect.
async fn guard<F>(name: &'static str, handler: F) -> Result<Vec<u8>, Status>
where
    F: Future<Output = Result<Vec<u8>, Status>>,
{
    // A panic under a lock of shared state does not get here, because it ends the server.
    match AssertUnwindSafe(handler).catch_unwind().await {
        // It is about a call that the handler has made.
        Ok(Err(status)) if status.detail == Detail::NotSent => {
            Err(status.with_detail(Detail::None))
        }
        Ok(result) => result,
        Err(_) => {
            panics::note_failed_request(name);
            let message = format!("the handler of {name} {HANDLER_PANICKED}; see the server's log");
            Err(Status::new(StatusCode::Internal, message))
        }
    }
}
