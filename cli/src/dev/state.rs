//! `dev.json`: the services of a development cluster and their processes.
//!
//! The file is replaced atomically (write, sync, rename) after every change. So even if a command
//! is interrupted, the next one finds every process that was started.

use std::{
    fs::{self, OpenOptions},
    io::Write as _,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, bail};
use common::private;
use serde::{Deserialize, Serialize};

use super::{paths::Paths, process::Process};
use crate::{
    args::{KvBackend, Transport},
    error::Usage,
};

/// The version of the file format.
const FORMAT: u32 = 3;

/// The kind of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum ServiceKind {
    Mgmtd,
    Meta,
    Storage,
    Mover,
    Mount,
}

impl ServiceKind {
    /// The name of the kind in service names, commands and files.
    pub(crate) fn word(self) -> &'static str {
        match self {
            Self::Mgmtd => "mgmtd",
            Self::Meta => "meta",
            Self::Storage => "storage",
            Self::Mover => "mover",
            Self::Mount => "mount",
        }
    }
}

/// One service.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Service {
    /// For example `storage-2`.
    pub(crate) name: String,
    pub(crate) kind: ServiceKind,
    /// The node id in the cluster; the mount has none.
    pub(crate) node: Option<u32>,
    /// The address on which it listens; for the mount, the mount point.
    pub(crate) address: String,
    /// The address for /healthz and /metrics.
    pub(crate) admin_address: String,
    pub(crate) config: PathBuf,
    pub(crate) log: PathBuf,
    /// The last process that was started for it.
    pub(crate) process: Option<Process>,
}

impl Service {
    /// The process of the service, if it is running.
    pub(crate) fn running(&self) -> Option<&Process> {
        self.process.as_ref().filter(|process| process.is_running())
    }
}

/// The parameters with which the cluster was created.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Shape {
    pub(crate) storage: u32,
    pub(crate) replicas: u32,
    pub(crate) meta: u32,
    pub(crate) mgmtd: u32,
    pub(crate) chains: u32,
    pub(crate) transport: Transport,
    pub(crate) kv: KvBackend,
    /// Whether there is a mover with a bucket to play with.
    #[serde(default)]
    pub(crate) bucket: bool,
    /// Whether each process has a key, and only these processes can use the cluster.
    #[serde(default)]
    pub(crate) protected: bool,
    /// Whether it was created to send the content of files in plain text.
    #[serde(default)]
    pub(crate) trusted_network: bool,
}

/// The state of the whole cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct State {
    format: u32,
    /// The directory in which the cluster was created. Configuration files contain absolute paths.
    root: PathBuf,
    pub(crate) shape: Shape,
    /// Where the namespace is stored, if it is in FoundationDB.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) fdb: Option<FdbLocation>,
    /// Whether the managers have created the cluster. This must happen only once: a manager that
    /// loses its directory later must not create another cluster.
    pub(crate) bootstrapped: bool,
    /// Managers, metadata servers, storage nodes, the mover, and then the mount.
    pub(crate) services: Vec<Service>,
}

/// A range of keys in a FoundationDB cluster. It is chosen when this cluster is created; another
/// range would be another namespace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FdbLocation {
    pub(crate) cluster_file: PathBuf,
    pub(crate) prefix: String,
}

impl FdbLocation {
    /// With a prefix that no other cluster has.
    pub(crate) fn new(
        env: &common::env::Env,
        cluster_file: &std::path::Path,
    ) -> std::io::Result<Self> {
        Ok(Self {
            cluster_file: std::path::absolute(cluster_file)?,
            prefix: format!("penstock-{:016x}/", env.random_u64()),
        })
    }
}

impl State {
    pub(crate) fn new(paths: &Paths, shape: Shape, services: Vec<Service>) -> Self {
        Self {
            format: FORMAT,
            root: paths.root().to_owned(),
            fdb: None,
            bootstrapped: false,
            shape,
            services,
        }
    }

    /// Reads the file; `None` when it does not exist.
    pub(crate) fn load(paths: &Paths) -> anyhow::Result<Option<Self>> {
        let path = paths.state();
        let read = private::open_file(&path, OpenOptions::new().read(true));
        let text = match read.and_then(std::io::read_to_string) {
            Ok(text) => text,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(error) => {
                return Err(error).with_context(|| format!("cannot read {}", path.display()));
            }
        };
        let state = parse(&text).with_context(|| format!("cannot use {}", path.display()))?;
        if state.root != paths.root() {
            bail!(
                "{} was created as {} and contains absolute paths; move it back there",
                paths.root().display(),
                state.root.display()
            );
        }
        Ok(Some(state))
    }

    /// Reads the file of a cluster that must exist.
    pub(crate) fn require(paths: &Paths) -> anyhow::Result<Self> {
        Self::load(paths)?.with_context(|| {
            format!(
                "there is no cluster in {}; create one with `penstock dev up --data {}`",
                paths.root().display(),
                paths.root().display()
            )
        })
    }

    pub(crate) fn save(&self, paths: &Paths) -> anyhow::Result<()> {
        let path = paths.state();
        let text = serde_json::to_string_pretty(self)?;
        write_durably(&path, &text).with_context(|| format!("cannot write {}", path.display()))
    }

    /// The index of the service with this name. An unknown name is a usage error.
    pub(crate) fn find(&self, name: &str) -> anyhow::Result<usize> {
        let found = self
            .services
            .iter()
            .position(|service| service.name == name);
        found.ok_or_else(|| {
            let names: Vec<&str> = self.services.iter().map(|s| s.name.as_str()).collect();
            Usage(format!(
                "there is no service `{name}`; the services are {}",
                names.join(", ")
            ))
            .into()
        })
    }

    /// The mount. Every cluster has one.
    pub(crate) fn mount(&mut self) -> &mut Service {
        let found = self
            .services
            .iter_mut()
            .find(|s| s.kind == ServiceKind::Mount);
        found.expect("checked when the state was created or read")
    }
}

fn parse(text: &str) -> anyhow::Result<State> {
    #[derive(Deserialize)]
    struct Format {
        format: u32,
    }
    let found: Format = serde_json::from_str(text)?;
    if found.format != FORMAT {
        bail!(
            "it has format {}, but this program supports {FORMAT}; use the release that created it",
            found.format
        );
    }
    let state: State = serde_json::from_str(text)?;
    if !state.services.iter().any(|s| s.kind == ServiceKind::Mount) {
        bail!("it lists no mount; the file is damaged");
    }
    Ok(state)
}

fn write_durably(path: &Path, text: &str) -> std::io::Result<()> {
    let temporary = path.with_extension("new");
    let mut file = private::create_file(&temporary)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(&temporary, path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn example(paths: &Paths) -> State {
        let shape = Shape {
            storage: 1,
            replicas: 1,
            meta: 1,
            mgmtd: 1,
            chains: 2,
            transport: Transport::Tcp,
            kv: KvBackend::Embedded,
            bucket: false,
            protected: false,
            trusted_network: false,
        };
        let mount = Service {
            name: "mount".to_owned(),
            kind: ServiceKind::Mount,
            node: None,
            address: "/mnt".to_owned(),
            admin_address: "127.0.0.1:1".to_owned(),
            config: paths.cluster(),
            log: paths.log("mount"),
            process: Process::of(std::process::id()),
        };
        State::new(paths, shape, vec![mount])
    }

    #[test]
    fn the_saved_state_is_loaded() {
        let dir = tempfile::tempdir().unwrap();
        let paths = Paths::open(dir.path()).unwrap();
        assert!(State::load(&paths).unwrap().is_none());
        let state = example(&paths);
        state.save(&paths).unwrap();
        let mut loaded = State::require(&paths).unwrap();
        assert_eq!(loaded.shape, state.shape);
        assert_eq!(loaded.mount().process, state.services[0].process);
        assert!(loaded.mount().running().is_some());
    }

    #[test]
    fn another_format_or_directory_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let paths = Paths::open(dir.path()).unwrap();
        let mut state = example(&paths);
        state.format = 9;
        state.save(&paths).unwrap();
        let refused = crate::error::text(&State::load(&paths).unwrap_err());
        assert!(refused.contains("format 9"), "{refused}");
        state.format = FORMAT;
        state.root = "/elsewhere".into();
        state.save(&paths).unwrap();
        let refused = State::load(&paths).unwrap_err().to_string();
        assert!(refused.contains("/elsewhere"), "{refused}");
    }

    #[test]
    fn an_unknown_service_is_wrong_usage() {
        let dir = tempfile::tempdir().unwrap();
        let paths = Paths::open(dir.path()).unwrap();
        let error = example(&paths).find("storage-9").unwrap_err();
        assert_eq!(crate::error::exit_code(&error), crate::error::WRONG_USAGE);
    }
}
