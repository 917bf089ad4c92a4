//! A client that has started without a key uses one that appears in its cluster file
//! (protocol AU19).
//!
//! It first renews its session with the new key, on connections of their own. So a file of another
//! cluster, or a key with which this client could not work, changes nothing.

use std::{path::PathBuf, time::Duration};

use common::{
    buf::BufPool,
    env::Env,
    worker::{Next, Worker},
};
use discovery::{ClusterConfig, MgmtdClient, RoutingCache};
use net::{Endpoint, NetConfig, Transports};
use types::{
    rpc::mgmtd::ExtendClientSession,
    session::ClientSession,
    status::{Status, StatusCode},
};

/// How often the file is read.
const READ_EVERY: Duration = Duration::from_secs(1);
/// The pause after a key could not be used.
const TRY_AGAIN: Duration = Duration::from_secs(5);
/// How long the managers may take to answer.
const ANSWER_LIMIT: Duration = Duration::from_secs(5);

/// Watches the cluster file of a client without a key, and adopts a key that appears there.
pub(crate) struct KeyWatch {
    env: Env,
    file: PathBuf,
    session: ClientSession,
    endpoint: Endpoint,
    mgmtd: MgmtdClient,
    routing: RoutingCache,
    /// The content of the file whose key is used.
    used: Option<ClusterConfig>,
}

impl KeyWatch {
    pub(crate) fn new(
        env: &Env,
        file: PathBuf,
        session: &ClientSession,
        endpoint: &Endpoint,
        mgmtd: &MgmtdClient,
        routing: &RoutingCache,
    ) -> Self {
        Self {
            env: env.clone(),
            file,
            session: session.clone(),
            endpoint: endpoint.clone(),
            mgmtd: mgmtd.clone(),
            routing: routing.clone(),
            used: None,
        }
    }

    async fn use_key(&self, config: &ClusterConfig) -> Result<(), Status> {
        let (Some(key), Some(protection)) = (&config.key.0, self.endpoint.protection()) else {
            return Ok(());
        };
        let transports = Transports::tcp().protected(config.protection()?);
        let trial = Endpoint::new(&self.env, transports, BufPool::new(0), NetConfig::default());
        if let Some(cluster) = self.routing.current().cluster {
            trial.join_cluster(cluster);
        }
        let trial = MgmtdClient::new(&self.env, trial, config.mgmtd.clone(), self.session.client);
        let deadline = self.env.now() + ANSWER_LIMIT;
        trial
            .call::<ExtendClientSession>(&self.session, deadline)
            .await?;
        self.mgmtd.configure(config.mgmtd.clone());
        let set = protection.set_key(key);
        set.map_err(|error| Status::new(StatusCode::InvalidArgument, error.to_string()))
    }
}

impl Worker for KeyWatch {
    fn name(&self) -> &'static str {
        "key-watch"
    }

    async fn step(&mut self) -> Next {
        let file = self.file.clone();
        // A file that cannot be read may just be being copied.
        let loaded = self
            .env
            .blocking(move || ClusterConfig::load(&file).ok())
            .await;
        let is_new =
            |config: &ClusterConfig| config.key.0.is_some() && self.used.as_ref() != Some(config);
        let Some(config) = loaded.filter(is_new) else {
            return Next::Wait(READ_EVERY);
        };
        let file = self.file.display();
        if let Err(status) = self.use_key(&config).await {
            tracing::warn!(%status, %file, "cannot use the key in the cluster file; correct the file, or mount again if the key has a grant");
            return Next::Wait(TRY_AGAIN);
        }
        tracing::info!(%file, "using the key in the cluster file from now on");
        self.used = Some(config);
        Next::Wait(READ_EVERY)
    }

    fn status(&self) -> String {
        let state = if self.used.is_some() { "a" } else { "no" };
        format!("{state} key from {}", self.file.display())
    }
}
