//! Where a server keeps its key, and how it gets a new one while it runs (protocol AU5, AU19).
//!
//! The key is in the file that the setting `key` names. A server without this setting makes the
//! file `key` in its data directory when its cluster gets a list. Before that, it stores the keys
//! of the managers beside it.
//!
//! Invariant: a server that has a key knows at each start which keys the managers must have. So it
//! cannot be told by a stranger that the cluster is open.

use std::{
    fmt::Display,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use common::{
    env::{Env, Task},
    shutdown::ShutdownSignal,
};
use discovery::{ClusterConfig, MgmtdClient};
use net::{
    Endpoint,
    protection::{Afterwards, Protection, SecretKey},
};
use types::{
    access::{at_with_key_of, has_key, without_key},
    rpc::mgmtd::{AnnounceKey, GetManagers},
};

use crate::{
    error::StartError,
    key::{read_key, read_or_make_key, sync_name},
};

/// The names of the files in the data directory.
const KEY_FILE: &str = "key";
/// The first key, until the keys of the managers are stored.
const FIRST_KEY_FILE: &str = "key.first";
const MANAGERS_FILE: &str = "managers.toml";
/// How long the managers may take to answer.
const ANSWER_LIMIT: Duration = Duration::from_secs(10);
/// The pause while the managers make their keys.
const WAIT_PAUSE: Duration = Duration::from_millis(200);
/// The pause after a failure.
const FAILURE_PAUSE: Duration = Duration::from_secs(2);

/// The files in which a server keeps its key.
#[derive(Clone, Debug)]
pub struct KeyStore {
    setting: PathBuf,
    data: PathBuf,
}

fn wrong(reason: impl Display) -> StartError {
    StartError::Config {
        reason: format!("`key`: {reason}"),
    }
}

/// The addresses that the managers have named, and the configured ones. This server may reach a
/// manager only at the configured address. It is not known which manager answers there, so that
/// address is tried with each key.
fn with_keys(configured: &[String], named: &[String]) -> Vec<String> {
    let mut addresses = named.to_vec();
    for address in configured {
        if has_key(address) {
            addresses.push(address.clone());
        } else if !named.iter().any(|named| without_key(named) == address) {
            addresses.extend(named.iter().map(|named| at_with_key_of(address, named)));
        }
    }
    addresses
}

impl KeyStore {
    /// The store of a server with these settings `key` and `data`. Both may be empty.
    pub fn new(setting: &Path, data: &Path) -> Self {
        Self {
            setting: setting.to_owned(),
            data: data.to_owned(),
        }
    }

    fn has_setting(&self) -> bool {
        !self.setting.as_os_str().is_empty()
    }

    /// The file with the key. It may not exist.
    pub fn file(&self) -> PathBuf {
        if self.has_setting() {
            self.setting.clone()
        } else {
            self.data.join(KEY_FILE)
        }
    }

    /// The file with the next key, while the server replaces its key.
    pub fn next_file(&self) -> PathBuf {
        let mut next = self.file().into_os_string();
        next.push(".next");
        next.into()
    }

    /// Whether the server has made a key in its data directory.
    ///
    /// # Errors
    /// `Config` if that cannot be found out, or if the key is lost. The server must not start as if
    /// its cluster were open.
    pub fn has_made_key(&self) -> Result<bool, StartError> {
        if self.has_setting() || self.data.as_os_str().is_empty() {
            return Ok(false);
        }
        let exists = |name| {
            let file = self.data.join(name);
            file.try_exists().map_err(|error| {
                let file = file.display();
                wrong(format!("cannot find out whether {file} has a key: {error}"))
            })
        };
        // The order of these checks also gives the right result while `make` runs.
        let is_expected = exists(MANAGERS_FILE)? && !exists(FIRST_KEY_FILE)?;
        let has_key = exists(KEY_FILE)?;
        if is_expected && !has_key {
            return Err(wrong(format!(
                "this server has lost its key, {}; see \"A server that has lost its key\" in docs/operate/authentication.md",
                self.file().display()
            )));
        }
        Ok(has_key)
    }

    /// The key of the server, if it has one. Makes it if the setting names a file that does not
    /// exist.
    ///
    /// # Errors
    /// `Config`
    pub fn load(&self) -> Result<Option<SecretKey>, StartError> {
        if self.has_setting() {
            return read_or_make_key(&self.setting).map(Some);
        }
        if self.has_made_key()? {
            read_key(&self.file())
        } else {
            Ok(None)
        }
    }

    /// The protection with this key.
    ///
    /// # Errors
    /// `Config`
    pub fn protection(&self, afterwards: Afterwards) -> Result<Protection, StartError> {
        match self.load()? {
            Some(key) => Protection::new(&key, afterwards).map_err(wrong),
            None => Ok(Protection::without_key(afterwards)),
        }
    }

    /// The addresses of the managers. If the server has made a key, all of them have keys.
    ///
    /// # Errors
    /// `Config`
    pub fn managers(&self, configured: &[String]) -> Result<Vec<String>, StartError> {
        if !self.has_made_key()? || configured.iter().all(|address| has_key(address)) {
            return Ok(configured.to_vec());
        }
        let stored = ClusterConfig::load(&self.data.join(MANAGERS_FILE));
        Ok(with_keys(configured, &stored.map_err(wrong)?.mgmtd))
    }

    /// Makes a key in the data directory. `managers` are the addresses of the managers with their
    /// keys; a manager has them in its log instead.
    ///
    /// # Errors
    /// `Config`
    pub fn make(&self, managers: Option<Vec<String>>) -> Result<SecretKey, StartError> {
        if self.data.as_os_str().is_empty() {
            return Err(wrong(
                "there is no directory for it; set `data`, and restart this server",
            ));
        }
        // Otherwise the file would make the directory look like that of another program.
        if !self.data.join("VERSION").exists() {
            return Err(wrong(format!(
                "{} is not a data directory yet",
                self.data.display()
            )));
        }
        let (Some(mgmtd), false) = (managers, self.file().exists()) else {
            return read_or_make_key(&self.file());
        };
        // After a crash at any step, the directory does not look like that of a server that has
        // lost its key.
        let (first, path) = (
            self.data.join(FIRST_KEY_FILE),
            self.data.join(MANAGERS_FILE),
        );
        let key = read_or_make_key(&first)?;
        let stored = ClusterConfig {
            mgmtd,
            key: None.into(),
        };
        stored
            .save(&path)
            .and_then(|()| sync_name(&path))
            .and_then(|()| fs::rename(&first, self.file()))
            .and_then(|()| sync_name(&path))
            .map_err(|error| wrong(format!("cannot write in {}: {error}", self.data.display())))?;
        Ok(key)
    }

    /// Starts the task that gives the server a first or a new key when its cluster wants that.
    pub fn keep(
        self,
        env: &Env,
        endpoint: &Endpoint,
        mgmtd: &MgmtdClient,
        mut shutdown: ShutdownSignal,
    ) -> Option<Task<()>> {
        let keeper = Keeper {
            env: env.clone(),
            store: self,
            protection: endpoint.protection()?.clone(),
            mgmtd: mgmtd.clone(),
        };
        Some(env.spawn("key", async move {
            tokio::select! {
                () = keeper.run() => {}
                () = shutdown.wait() => {}
            }
        }))
    }
}

struct Keeper {
    env: Env,
    store: KeyStore,
    protection: Protection,
    mgmtd: MgmtdClient,
}

impl Keeper {
    async fn run(&self) {
        // The policy comes with the first list.
        if self
            .protection
            .policies()
            .wait_for(Option::is_some)
            .await
            .is_err()
        {
            return;
        }
        while self.protection.own_key().is_none() {
            if let Err(error) = self.make_first().await {
                tracing::warn!(%error, "this server has no key yet; trying again");
                self.env.sleep(FAILURE_PAUSE).await;
            }
        }
        loop {
            self.protection.until_outdated().await;
            if let Err(error) = self.renew().await {
                tracing::warn!(%error, "this server still uses its old key; trying again");
                self.env.sleep(FAILURE_PAUSE).await;
            }
        }
    }

    /// Replaces the key. The list has the key in the file after each step, so the server may crash
    /// at any time. The first heartbeat with the new key removes the old one from the list.
    async fn renew(&self) -> Result<(), StartError> {
        let (file, next) = (self.store.file(), self.store.next_file());
        let made = next.clone();
        let key = self.env.blocking(move || read_or_make_key(&made)).await?;
        let (public, deadline) = (key.public().map_err(wrong)?, self.env.now() + ANSWER_LIMIT);
        let announced = self
            .mgmtd
            .call_within::<AnnounceKey>(&public, deadline, ANSWER_LIMIT);
        announced.await.map_err(wrong)?;
        let replace = move || fs::rename(&next, &file).and_then(|()| sync_name(&file));
        self.env.blocking(replace).await.map_err(|error| {
            wrong(format!(
                "cannot replace {}: {error}",
                self.store.file().display()
            ))
        })?;
        self.protection.set_key(&key).map_err(wrong)
    }

    /// Makes the first key and uses it. The next heartbeat puts it on the list.
    async fn make_first(&self) -> Result<(), StartError> {
        let managers = loop {
            let asked = self
                .mgmtd
                .call::<GetManagers>(&(), self.env.now() + ANSWER_LIMIT);
            let members = asked.await.map_err(wrong)?.members.into_iter();
            let managers: Vec<String> = members.map(|(_, address)| address).collect();
            if !managers.is_empty() && managers.iter().all(|address| has_key(address)) {
                break managers;
            }
            self.env.sleep(WAIT_PAUSE).await;
        };
        let (store, stored) = (self.store.clone(), managers.clone());
        let key = self.env.blocking(move || store.make(Some(stored))).await?;
        let configured = self.mgmtd.configured();
        self.mgmtd.configure(with_keys(&configured, &managers));
        self.protection.set_key(&key).map_err(wrong)
    }
}
