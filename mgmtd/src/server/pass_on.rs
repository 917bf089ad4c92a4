//! A follower passes on the requests of a process that cannot reach the leader (protocol GR13).
//!
//! The follower answers nothing itself, and only vouches for the key of the client. The leader
//! looks that key up in its own list, and runs the same checks and handler as for a direct request.

use std::sync::Arc;

use common::env::Env;
use net::{Endpoint, Handler as _, Incoming, Router};
use types::{
    rpc::{
        Rpc as _, Service, all_methods,
        mgmtd::{PASSED_ON, PassOn, PassOnRequest, WatchPrincipals, WatchRouting},
    },
    status::{Status, StatusCode},
};

use super::service::{Passed, PassedRequest};
use crate::{manager::Manager, raft::RaftMember};

/// Both ends of the way from a follower to the leader.
pub(super) struct Passing {
    env: Env,
    manager: Arc<Manager>,
    member: Arc<RaftMember>,
    /// It has connections of its own, so that clients cannot delay the messages of Raft.
    calls: Endpoint,
    /// So has this one, so that long polls cannot delay renewals.
    polls: Endpoint,
    direct: Router<Arc<Manager>>,
}

/// Routes the requests that are passed on. At the leader, `direct` answers them.
pub(super) fn routes(
    env: &Env,
    manager: &Arc<Manager>,
    member: &Arc<RaftMember>,
    endpoint: &Endpoint,
    direct: Router<Arc<Manager>>,
) -> Router<Arc<Passing>> {
    let passing = Passing {
        env: env.clone(),
        manager: manager.clone(),
        member: member.clone(),
        calls: endpoint.for_one_thread(),
        polls: endpoint.for_one_thread(),
        direct,
    };
    Router::with_state(&Arc::new(passing))
        .on::<PassOn, _>(Passing::send)
        .on::<Passed, _>(async |passing, request, incoming| {
            // These connections end on the thread for heartbeats, which must not encode maps (M10).
            let answering = passing.clone().answer(request, incoming);
            let answer = passing.env.spawn("passed-on", answering).join().await;
            answer.ok_or_else(|| Status::new(StatusCode::Internal, net::HANDLER_PANICKED))
        })
}

impl Passing {
    async fn send(
        self: Arc<Self>,
        request: PassOnRequest,
        incoming: Arc<Incoming>,
    ) -> Result<Vec<u8>, Status> {
        let PassOnRequest {
            leader,
            method,
            body,
        } = request;
        let is_poll = [WatchRouting::METHOD, WatchPrincipals::METHOD].contains(&method);
        let endpoint = if is_poll { &self.polls } else { &self.calls };
        let passed = PassedRequest {
            key: incoming.identified.as_ref().map(|client| client.key),
            peer: incoming.peer.to_string(),
            method,
            body,
        };
        let asking = endpoint.ask::<Passed>(&leader, &incoming.caller, &passed, incoming.deadline);
        let answer = tokio::select! {
            // In this order, nothing is sent to an address that the client has made up.
            biased;
            () = self.while_following(&leader) => return Err(self.manager.not_leader()),
            answer = asking => answer,
        };
        // If the leader refuses the key of this manager, the client must not take that for its own.
        answer.map_err(|status| {
            let message = format!("the request was not passed on to the leader: {status}");
            Status::new(StatusCode::Unreachable, message)
        })?
    }

    async fn while_following(&self, address: &str) {
        loop {
            let changed = self.member.role_changes();
            let leader = self.member.leader().filter(|id| *id != self.member.id());
            let known = leader.and_then(|id| self.manager.address_of(id));
            if known.as_deref() != Some(address) || self.member.failure().is_some() {
                return;
            }
            changed.await;
        }
    }

    async fn answer(
        self: Arc<Self>,
        request: PassedRequest,
        incoming: Arc<Incoming>,
    ) -> Result<Vec<u8>, Status> {
        let method =
            all_methods().find(|it| (it.service, it.number) == (Service::Mgmtd, request.method));
        let Some(method) = method.filter(|it| PASSED_ON.contains(&it.number)) else {
            let message = format!("method {} is not passed on", request.method);
            return Err(Status::new(StatusCode::InvalidArgument, message));
        };
        let client = request
            .key
            .and_then(|key| self.calls.protection()?.identify_key(key));
        // A request without an identity may do everything, and only a manager can vouch for a key.
        if client.is_some() != incoming.identified.is_some() {
            let message = "the leader does not know the sender of a request that was passed on";
            return Err(Status::new(StatusCode::Unreachable, message));
        }
        let mut incoming = Arc::into_inner(incoming).expect("the router keeps no reference");
        incoming.peer = request.peer.into();
        let incoming = incoming.on_behalf_of(client, method, request.body.into())?;
        self.direct.handle(incoming).await
    }
}
