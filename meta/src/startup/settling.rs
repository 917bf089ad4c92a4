//! Finds out whether the store belongs to the cluster. The server answers no requests before that
//! is certain.
//!
//! Using the wrong store would lose data. An empty store is used only for the first namespace of a
//! cluster. Later it means that a disk is not mounted, or was replaced. A server that used it would
//! show an empty file system, and its search for orphaned chunks would remove all data.
//!
//! The root directory is created first, then the managers record the namespace, then requests are
//! answered. After a crash in between, the store has a namespace that the managers do not know. The
//! next start records it.

use std::{sync::Arc, time::Duration};

use common::{
    env::Env,
    http::Readiness,
    worker::{Next, Worker},
};
use discovery::{MgmtdClient, RoutingCache};
use futures::future::BoxFuture;
use kv::Kv;
use net::{Handler, Incoming, Router};
use role::NodeClaim;
use tokio::sync::watch;
use types::{
    access::Roles,
    id::{ClusterId, NamespaceId},
    routing::RoutingInfo,
    rpc::{Service, mgmtd::RecordNamespace},
    status::{Status, StatusCode},
};

use super::fence::{self, Fence};
use crate::{
    leases::shared::Refuse,
    store::{bootstrap, server::format::Owner},
};

/// The name of this condition in the readiness report.
pub(crate) const CONDITION: &str = "namespace";
/// How long one step waits for the first routing map.
const MAP_LIMIT: Duration = Duration::from_secs(1);
/// The time limit for the managers to record a namespace.
const RECORD_LIMIT: Duration = Duration::from_secs(5);
/// After this time without an answer, another manager is asked.
const ATTEMPT: Duration = Duration::from_millis(500);
/// The pause before a refused store is checked again.
const AGAIN_AFTER: Duration = Duration::from_secs(1);

/// The background worker. It ends when the store was found to be the right one.
#[derive(Debug)]
pub(crate) struct Settling {
    env: Env,
    kv: Arc<dyn Kv>,
    /// Describes the store in messages.
    location: String,
    mgmtd: MgmtdClient,
    routing: RoutingCache,
    readiness: Readiness,
    permit: Permit,
    /// For a store in FoundationDB.
    fence: Option<Fence>,
}

impl Settling {
    pub(crate) fn new(
        env: &Env,
        kv: Arc<dyn Kv>,
        location: String,
        mgmtd: &MgmtdClient,
        routing: &RoutingCache,
        readiness: &Readiness,
        permit: Permit,
    ) -> Self {
        readiness.not_ready(
            CONDITION,
            "waiting for the managers to say which namespace the cluster has",
        );
        Self {
            env: env.clone(),
            kv,
            location,
            mgmtd: mgmtd.clone(),
            routing: routing.clone(),
            readiness: readiness.clone(),
            permit,
            fence: None,
        }
    }

    /// An older copy is settled too, so that the managers hear why the server cannot use it.
    pub(crate) fn with(self, fence: Option<Fence>) -> Self {
        Self {
            kv: fence.as_ref().map_or(self.kv, |it| it.unchecked.clone()),
            fence,
            ..self
        }
    }

    async fn settle(&self, cluster: ClusterId, map: &RoutingInfo) -> Result<(), String> {
        let found = bootstrap::owner(&self.env, &*self.kv).await;
        let found = found.map_err(|error| format!("cannot read {}: {error}", self.location))?;
        if map.stored.is_some() {
            return Err(format!(
                "the namespace of cluster {cluster} is stored on the chains, so {} may be out of date. Set `kv = \"embedded\"` and \
                 `embedded.sync = \"chains\"`",
                self.location
            ));
        }
        check(&self.location, found, cluster, map.namespace)?;
        if self.fence.is_none() {
            fence::check_not_moved(&self.env, &self.mgmtd).await?;
        }
        self.permit.claim().await?;
        if map.namespace.is_some() {
            return Ok(());
        }
        let new = Owner {
            cluster,
            namespace: NamespaceId(self.env.random_u128()),
        };
        let made = bootstrap::ensure_root(&self.env, &*self.kv, new).await;
        let made = made.map_err(|error| format!("cannot make the root directory: {error}"))?;
        check(&self.location, Some(made), cluster, None)?;
        let deadline = self.env.now() + RECORD_LIMIT;
        let recorded =
            self.mgmtd
                .call_within::<RecordNamespace>(&made.namespace, deadline, ATTEMPT);
        recorded
            .await
            .map_err(|status| format!("the managers did not record the namespace: {status}"))
    }
}

impl Worker for Settling {
    fn name(&self) -> &'static str {
        "settling"
    }

    async fn step(&mut self) -> Next {
        let mut map = self.routing.current();
        if map.cluster.is_none() {
            let until = self.env.now() + MAP_LIMIT;
            map = self.routing.refresh(map.version, until).await;
        }
        let Some(cluster) = map.cluster else {
            return Next::Again;
        };
        let mut settled = self.settle(cluster, &map).await;
        if let Some(fence) = self.fence.as_ref().filter(|_| settled.is_ok()) {
            settled = fence.raise(&self.mgmtd).await.map_err(|error| {
                format!("cannot compare the store with what the managers know: {error}")
            });
        }
        match settled {
            Ok(()) => {
                self.readiness.ready(CONDITION);
                self.permit.verdict.send_replace(Verdict {
                    is_member: true,
                    refusal: None,
                });
                Next::Done
            }
            Err(reason) => {
                tracing::warn!(reason, "this metadata server does not serve");
                self.readiness.not_ready(CONDITION, reason);
                Next::Wait(AGAIN_AFTER)
            }
        }
    }

    fn status(&self) -> String {
        let settled = self.permit.verdict.borrow().is_member;
        let status = if settled { "settled" } else { "waiting" };
        status.to_owned()
    }
}

/// Checks whether a store may be used. `known` is the namespace that the managers have recorded.
///
/// # Errors
/// The reason, and what the operator can do.
pub(crate) fn check(
    location: &str,
    found: Option<Owner>,
    cluster: ClusterId,
    known: Option<NamespaceId>,
) -> Result<(), String> {
    match (found, known) {
        (None, None) => Ok(()),
        (None, Some(_)) => Err(format!(
            "cluster {cluster} has a namespace, but {location} is empty. Is its disk mounted? Stop this server, mount the disk and start \
             the server again. If the data is lost, stop the server, remove the directory, and create it again with `penstock admin backup \
             restore`"
        )),
        (Some(found), _) if found.cluster != cluster => Err(format!(
            "{location} belongs to cluster {}, and the managers are those of cluster {cluster}. Correct the setting `mgmtd`, or configure another store",
            found.cluster
        )),
        (Some(found), Some(known)) if found.namespace != known => Err(format!(
            "{location} holds namespace {}, and cluster {cluster} has namespace {known}. Configure the store that holds that namespace",
            found.namespace
        )),
        (Some(_), _) => Ok(()),
    }
}

/// What a server is doing whose namespace is on the chains.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Activity {
    /// It brings its store up to date.
    Loading(String),
    /// Nothing is wrong, but it does not serve.
    StandingBy(String),
    Serving,
    Failed(String),
}

/// What is known about the store.
#[derive(Clone, Debug)]
pub(crate) struct Verdict {
    /// It belongs to the cluster, so the managers may hear of this server.
    pub(crate) is_member: bool,
    /// Why the server does not serve.
    pub(crate) refusal: Option<String>,
}

/// With this, the worker that checks the store lets the server serve.
#[derive(Debug)]
pub(crate) struct Permit {
    pub(crate) claim: NodeClaim,
    pub(crate) verdict: watch::Sender<Verdict>,
}

impl Permit {
    /// Waits until this process has its node id (protocol M13). Only a server with the right store
    /// may ask for it.
    pub(crate) async fn claim(&self) -> Result<(), String> {
        if self.claim.acquire().await {
            Ok(())
        } else {
            Err("it is shutting down".to_owned())
        }
    }
}

/// Lets the roster of a shared store make this server stand by.
pub(crate) fn refusing(verdict: &watch::Sender<Verdict>, readiness: &Readiness) -> Refuse {
    let (verdict, readiness) = (verdict.clone(), readiness.clone());
    Box::new(move |refusal| {
        match &refusal {
            Some(reason) => readiness.not_ready(CONDITION, reason.clone()),
            None => readiness.ready(CONDITION),
        }
        verdict.send_modify(|verdict| verdict.refusal = refusal);
    })
}

/// Tells whether the server may serve.
#[derive(Clone, Debug)]
pub(crate) struct Settled(watch::Receiver<Verdict>);

impl Settled {
    /// Nothing is known yet.
    pub(crate) fn new() -> (watch::Sender<Verdict>, Self) {
        let refusal = "this metadata server does not know yet whether its store is the right one; its /healthz says why";
        let (sender, receiver) = watch::channel(Verdict {
            is_member: false,
            refusal: Some(refusal.to_owned()),
        });
        (sender, Self(receiver))
    }

    /// Waits until the store belongs to the cluster. Returns false if the server ends earlier.
    pub(crate) async fn until_member(&mut self) -> bool {
        self.0.wait_for(|it| it.is_member).await.is_ok()
    }

    /// Refuses requests while the server does not serve.
    pub(crate) fn guard(&self, router: Router) -> Guarded {
        Guarded {
            settled: self.clone(),
            router,
        }
    }

    /// Delays the work of a worker meanwhile.
    pub(crate) fn then<W: Worker>(&self, worker: W) -> Later<W> {
        Later {
            settled: self.clone(),
            worker,
            may_work: |verdict| verdict.refusal.is_none(),
        }
    }

    /// Delays a worker only until the store belongs to the cluster, so that it also works while the
    /// server stands by.
    pub(crate) fn as_member<W: Worker>(&self, worker: W) -> Later<W> {
        Later {
            may_work: |verdict| verdict.is_member,
            ..self.then(worker)
        }
    }
}

/// The handler that `Settled::guard` returns.
#[derive(Debug)]
pub(crate) struct Guarded {
    settled: Settled,
    router: Router,
}

impl Handler for Guarded {
    /// Not `async`, so that it needs no box of its own.
    fn handle<'a: 'b, 'b>(&'a self, request: Incoming) -> BoxFuture<'b, Result<Vec<u8>, Status>> {
        let refusal = self.settled.0.borrow().refusal.clone();
        // The methods that every server has do not use the store.
        match refusal.filter(|_| request.service != Service::Test) {
            Some(refusal) => Box::pin(std::future::ready(Err(Status::new(
                StatusCode::NotReady,
                refusal,
            )))),
            None => self.router.handle(request),
        }
    }

    fn method_name(&self, service: Service, method: u16) -> Option<&'static str> {
        self.router.method_name(service, method)
    }

    fn callers(&self, service: Service, method: u16) -> Option<Roles> {
        self.router.callers(service, method)
    }
}

/// The worker that `Settled::then` returns.
#[derive(Debug)]
pub(crate) struct Later<W> {
    settled: Settled,
    worker: W,
    may_work: fn(&Verdict) -> bool,
}

impl<W: Worker> Worker for Later<W> {
    fn name(&self) -> &'static str {
        self.worker.name()
    }

    fn instance(&self) -> Option<String> {
        self.worker.instance()
    }

    async fn step(&mut self) -> Next {
        let may_work = self.settled.0.wait_for(self.may_work).await.is_ok();
        if may_work {
            self.worker.step().await
        } else {
            Next::Done
        }
    }

    fn status(&self) -> String {
        self.worker.status()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_namespace_of_a_cluster_begins_in_an_empty_store() {
        let (own, other) = (ClusterId(1), ClusterId(2));
        let (first, second) = (NamespaceId(1), NamespaceId(2));
        let store = |cluster, namespace| Some(Owner { cluster, namespace });
        let refused = |found, known| check("the store", found, own, known).err();
        for (found, known) in [
            (None, None),
            // The server crashed before the managers recorded the namespace.
            (store(own, first), None),
            (store(own, first), Some(first)),
        ] {
            assert_eq!(refused(found, known), None);
        }
        for (found, known, reason) in [
            (None, Some(first), "the store is empty"),
            (store(other, first), None, "belongs to cluster"),
            (store(other, first), Some(first), "belongs to cluster"),
            (store(own, second), Some(first), "holds namespace"),
        ] {
            let refused = refused(found, known).unwrap();
            assert!(refused.contains(reason), "{refused}");
        }
    }
}
