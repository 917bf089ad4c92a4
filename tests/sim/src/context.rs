//! What all parts of a run share: the clock, randomness, the network, and the record of events.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use client::{Client, ClientOptions};
use common::{buf::BufPool, env::Env, shutdown::ShutdownSignal};
use discovery::ClusterConfig;
use mgmtd::FirstPrincipal;
use net::{Endpoint, MemNetwork, NetConfig, Transports};
use types::status::Status;

use crate::{event_log::EventLog, history::History, keys, notes::Notes, scenario::Scenario};

/// The size of the free buffers that a simulated process keeps.
const BUFFER_BYTES: usize = 1 << 20;
/// How long a client may take to connect.
const CONNECT_LIMIT: Duration = Duration::from_secs(120);

/// Clones refer to the same run, and are cheap.
#[derive(Clone)]
pub(crate) struct Context {
    pub(crate) env: Env,
    pub(crate) network: MemNetwork,
    /// The addresses of the managers.
    pub(crate) managers: Vec<String>,
    /// Who may connect from the beginning. `None` in an open cluster.
    pub(crate) first_list: Option<BTreeMap<String, FirstPrincipal>>,
    pub(crate) first_meta_id: u32,
    pub(crate) log: EventLog,
    pub(crate) history: History,
    /// The nanoseconds of processor time that the managers have used, if that is measured.
    pub(crate) meter: Option<Arc<AtomicU64>>,
    notes: Notes,
}

impl Context {
    pub(crate) fn new(env: &Env, mut managers: Vec<String>, scenario: &Scenario) -> Self {
        for address in managers.iter_mut().filter(|_| scenario.protected) {
            let key = keys::public(address.trim_start_matches("mem://"));
            *address = format!("{address}#{key}");
        }
        let notes = Notes::new(env);
        Self {
            env: env.clone(),
            network: MemNetwork::new(),
            managers,
            first_list: scenario.protected.then(|| keys::first_list(scenario)),
            first_meta_id: keys::first_meta_id(scenario),
            log: notes.log.clone(),
            history: notes.history.clone(),
            meter: None,
            notes,
        }
    }

    /// The same run as seen by a process whose clock measures this many microseconds per second.
    pub(crate) fn with_drift(&self, micros_per_second: u32) -> Self {
        Self {
            env: self.env.with_drift(micros_per_second),
            ..self.clone()
        }
    }

    /// The connection of a process to the network.
    pub(crate) fn endpoint(&self, name: &str) -> Endpoint {
        self.endpoint_of(name, name)
    }

    /// The connection to the network of a server that has another name after each start, and keeps
    /// the key of `owner`.
    pub(crate) fn endpoint_of(&self, owner: &str, name: &str) -> Endpoint {
        let protection = self.cluster_file(owner).protection();
        let transports = Transports::with_mem(self.network.at(name));
        let transports = transports.protected(protection.expect("all bytes are a key"));
        let buffers = BufPool::new(BUFFER_BYTES);
        Endpoint::new(&self.env, transports, buffers, NetConfig::default())
    }

    /// Connects a client that has a session.
    pub(crate) async fn connect(
        &self,
        name: &str,
        shutdown: ShutdownSignal,
    ) -> Result<Client, Status> {
        let options = ClientOptions {
            description: name.to_owned(),
            connect_limit: CONNECT_LIMIT,
            transports: Transports::with_mem(self.network.at(name)),
            ..ClientOptions::default()
        };
        Client::connect(&self.env, self.cluster_file(name), options, shutdown).await
    }

    fn cluster_file(&self, owner: &str) -> ClusterConfig {
        ClusterConfig {
            mgmtd: self.managers.clone(),
            key: self.first_list.as_ref().map(|_| keys::secret(owner)).into(),
        }
    }

    /// Reports violations of rules, each with its evidence.
    pub(crate) fn violated(&self, violations: impl IntoIterator<Item = String>) {
        self.notes.violated(violations);
    }

    pub(crate) fn take_violations(&self) -> Vec<String> {
        self.notes.take_violations()
    }

    /// Where clients record their operations.
    pub(crate) fn notes(&self) -> Notes {
        self.notes.clone()
    }
}
