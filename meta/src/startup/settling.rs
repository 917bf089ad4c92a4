//! Finds out whether the store belongs to the cluster. The server answers no requests before that is certain.
//!
//! Using the wrong store would lose data. An empty store is used only for the first namespace of a cluster. Later it
//! means that a disk is not mounted, or was replaced. A server that used it would show an empty file system, and its
//! search for orphaned chunks would remove all data.
//!
//! The root directory is created first, then the managers record the namespace, then requests are answered. After a
//! crash in between, the store has a namespace that the managers do not know. The next start records it.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use common::{
    env::Env,
    http::Readiness,
    shutdown::ShutdownSignal,
    worker::{Next, Worker},
};
use discovery::{MgmtdClient, RoutingCache};
use kv::Kv;
use net::{Handler, Incoming, Router};
use tokio::sync::watch;
use types::{
    access::Roles,
    id::{ClusterId, NamespaceId},
    routing::RoutingInfo,
    rpc::{Service, mgmtd::RecordNamespace},
    status::{Status, StatusCode},
};

use crate::{
    leases::Serving,
    store::{bootstrap, server::format::Owner},
};

/// The name of this condition in the readiness report.
const CONDITION: &str = "namespace";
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
    settled: watch::Sender<bool>,
}

impl Settling {
    pub(crate) fn new(
        env: &Env,
        kv: Arc<dyn Kv>,
        location: String,
        mgmtd: &MgmtdClient,
        routing: &RoutingCache,
        readiness: &Readiness,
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
            settled: watch::Sender::new(false),
        }
    }

    /// Lets others wait for the result.
    pub(crate) fn settled(&self) -> Settled {
        let refusal = "this metadata server does not know yet whether its store is the right one; its /healthz says why";
        Settled {
            settled: self.settled.subscribe(),
            refusal,
            serving: None,
        }
    }

    async fn settle(&self, cluster: ClusterId, map: &RoutingInfo) -> Result<(), String> {
        let found = bootstrap::owner(&self.env, &*self.kv).await;
        let found = found.map_err(|error| error.to_string())?;
        check(&self.location, found, cluster, map.namespace)?;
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
        match self.settle(cluster, &map).await {
            Ok(()) => {
                self.readiness.ready(CONDITION);
                self.settled.send_replace(true);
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
        let settled = *self.settled.borrow();
        let status = if settled { "settled" } else { "waiting" };
        status.to_owned()
    }
}

/// Checks whether a store may be used. `known` is the namespace that the managers have recorded.
///
/// # Errors
/// The reason, and what the operator can do.
fn check(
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

/// Tells whether the server may serve: whether the store was found to be the right one, or whether no other server serves.
#[derive(Clone, Debug)]
pub(crate) struct Settled {
    settled: watch::Receiver<bool>,
    /// The answer to requests until then.
    refusal: &'static str,
    /// Set if other servers use the store too. Then this server may stand by until it ends.
    serving: Option<(Arc<Serving>, ShutdownSignal)>,
}

impl Settled {
    /// For a server that shares its store.
    pub(crate) fn serves(serving: Arc<Serving>, shutdown: ShutdownSignal) -> Self {
        Self {
            settled: serving.watch(),
            refusal: "this metadata server stands by, or does not know yet whether its store is the right one; its /healthz says more",
            serving: Some((serving, shutdown)),
        }
    }

    /// Waits until then. Returns false if the server ends earlier.
    pub(crate) async fn wait(&mut self) -> bool {
        let settled = self.settled.wait_for(|settled| *settled);
        match &mut self.serving {
            None => settled.await.is_ok(),
            Some((_, shutdown)) => tokio::select! {
                biased;
                settled = settled => settled.is_ok(),
                () = shutdown.wait() => false,
            },
        }
    }

    /// Refuses requests until then.
    pub(crate) fn guard(&self, router: Router) -> Guarded {
        Guarded {
            settled: self.clone(),
            router,
        }
    }

    /// Delays the work of a worker until then.
    pub(crate) fn then<W: Worker>(&self, worker: W) -> Later<W> {
        Later {
            settled: self.clone(),
            worker,
        }
    }
}

/// The handler that `Settled::guard` returns.
#[derive(Debug)]
pub(crate) struct Guarded {
    settled: Settled,
    router: Router,
}

#[async_trait]
impl Handler for Guarded {
    async fn handle(&self, request: Incoming) -> Result<Vec<u8>, Status> {
        // The methods that every server has do not use the store.
        if request.service == Service::Test {
            return self.router.handle(request).await;
        }
        let settled = *self.settled.settled.borrow();
        let answer = match settled {
            true => Some(self.router.handle(request).await),
            false => None,
        };
        let serving = self.settled.serving.as_ref();
        if let Some(answer) =
            answer.filter(|_| serving.is_none_or(|(serving, _)| serving.may_answer()))
        {
            return answer;
        }
        Err(Status::new(StatusCode::NotReady, self.settled.refusal))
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
}

impl<W: Worker> Worker for Later<W> {
    fn name(&self) -> &'static str {
        self.worker.name()
    }

    fn instance(&self) -> Option<String> {
        self.worker.instance()
    }

    async fn step(&mut self) -> Next {
        match self.settled.wait().await {
            true => self.worker.step().await,
            false => Next::Done,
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
