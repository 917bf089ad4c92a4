//! The directory of a metadata server as the cache of the log (protocol NL6).
//!
//! ```text
//! DATA/kv/       the store
//! DATA/kv.new/   a store into which an image is loaded. It replaces the other one only when it is complete
//! DATA/kv.old/   the last store that was replaced. It is only kept for people
//! DATA/CONTINUE  exists if an operator wants the store to replace the namespace on the chains. It says where the log ended then
//! ```

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use client::StorageClient;
use common::{
    data_dir::{DataDir, DataDirError},
    env::Env,
    shutdown::ShutdownSignal,
    sync::Mutex,
};
use kv::{
    embedded::{EmbeddedConfig, EmbeddedKv, OpenError},
    logged::Cache,
};
use types::{
    status::Status,
    stored_namespace::{NamespaceFile, StoredNamespace},
};

use super::files::length;
use crate::store;

const CURRENT: &str = "kv";
const NEXT: &str = "kv.new";
const OLD: &str = "kv.old";
pub(super) const CHOSEN: &str = "CONTINUE";
/// How long the last readers of a store that is closed have to end, and how often that is checked.
const RELEASE_LIMIT: Duration = Duration::from_secs(10);
const RELEASE_INTERVAL: Duration = Duration::from_millis(10);

/// The local stores of one server. Errors are sentences for the operator.
#[async_trait]
pub trait Caches: Send + Sync + 'static {
    /// Opens the store again, or creates an empty one. `None` if it is damaged. The caller has
    /// dropped all caches.
    async fn open(&self) -> Result<Option<Arc<dyn Cache>>, String>;

    /// Creates a second, empty store. The caller has dropped all caches.
    async fn create_next(&self) -> Result<Arc<dyn Cache>, String>;

    /// Replaces the store by the second one. The caller has dropped all caches.
    async fn replace(&self) -> Result<(), String>;

    /// If an operator wants the store to replace the namespace on the chains: what `EndOfLog::text`
    /// returned then.
    fn choice(&self) -> Option<String> {
        None
    }

    /// Notes that the store has done so.
    fn end_choice(&self) -> Result<(), String> {
        Ok(())
    }
}

/// Where the logs of a namespace end. That changes twice a second while a server serves.
#[derive(Clone, Debug)]
pub struct EndOfLog(pub(super) Vec<(NamespaceFile, u64)>);

impl EndOfLog {
    /// Asks the storage nodes.
    ///
    /// # Errors
    /// When the chain of a log does not answer.
    pub async fn find(storage: &StorageClient, stored: &StoredNamespace) -> Result<Self, Status> {
        let mut ends = Vec::new();
        for log in stored.files().skip(1) {
            ends.push((log.clone(), length(storage, log).await?));
        }
        Ok(Self(ends))
    }

    /// The content of the file `CONTINUE`, without its last line break.
    pub(super) fn text(&self) -> String {
        let lines = self.0.iter().map(|(log, length)| line(log, *length));
        lines.collect::<Vec<_>>().join("\n")
    }

    /// Whether no change was stored since `chosen` was the text. An attempt that was killed may
    /// have sealed the logs meanwhile.
    pub(super) fn is_as_chosen(&self, chosen: &str) -> bool {
        let is_same = |((log, length), chosen): (&(NamespaceFile, u64), &str)| {
            (length.saturating_sub(SEALS_MAX)..=*length).any(|length| line(log, length) == chosen)
        };
        chosen.lines().count() == self.0.len() && self.0.iter().zip(chosen.lines()).all(is_same)
    }

    /// Whether `chosen` is about other logs.
    pub(super) fn has_replaced(&self, chosen: &str) -> bool {
        !self
            .0
            .iter()
            .any(|(log, _)| chosen.contains(&format!("Log {} ", log.id)))
    }
}

/// Each seal is one byte, and each frame of a log is longer than this.
const SEALS_MAX: u64 = 7;

fn line(log: &NamespaceFile, length: u64) -> String {
    format!("Log {} has {length} bytes.", log.id)
}

/// Lets the store in the data directory of a stopped metadata server replace the namespace on the
/// chains, at the next start of that server. It does so only if the log still has this end.
///
/// # Errors
/// When this is no such directory, or a server uses it.
pub fn choose(data: &Path, end: &EndOfLog) -> Result<(), DataDirError> {
    DataDir::open_existing(data, "meta", store::server::format::FORMAT)?.write(CHOSEN, &end.text())
}

/// The directories of the embedded stores in which a server caches the namespace.
pub(crate) struct Directories {
    env: Env,
    data: PathBuf,
    config: EmbeddedConfig,
    shutdown: ShutdownSignal,
    /// The one store that is open.
    opened: Mutex<Option<Arc<EmbeddedKv>>>,
}

impl Directories {
    pub(crate) fn new(
        env: &Env,
        data: &Path,
        config: EmbeddedConfig,
        shutdown: ShutdownSignal,
    ) -> Self {
        Self {
            env: env.clone(),
            data: data.to_owned(),
            config,
            shutdown,
            opened: Mutex::default(),
        }
    }

    /// Syncs and closes the store that is open.
    pub(crate) async fn close(&self) -> Result<(), String> {
        let opened = self.opened.lock().take();
        match opened {
            Some(store) => store.close().await.map_err(|error| error.to_string()),
            None => Ok(()),
        }
    }

    /// Waits until nothing uses the files of a store any more. Its threads find them by their
    /// paths.
    async fn until_released(&self, name: &str) -> Result<(), String> {
        let (path, deadline) = (self.data.join(name), self.env.now() + RELEASE_LIMIT);
        while EmbeddedKv::is_open(&path) {
            if self.env.now() >= deadline {
                return Err(format!("{} is still in use", path.display()));
            }
            self.env.sleep(RELEASE_INTERVAL).await;
        }
        Ok(())
    }

    /// Closes the store that is open, whose failure does not matter.
    async fn release(&self) -> Result<(), String> {
        if let Err(error) = self.close().await {
            tracing::warn!(error, "the key-value store did not close cleanly");
        }
        self.until_released(CURRENT).await?;
        self.until_released(NEXT).await
    }

    async fn open_in(&self, name: &str) -> Result<Arc<dyn Cache>, OpenError> {
        let (env, path, config, shutdown) = (
            self.env.clone(),
            self.data.join(name),
            self.config.clone(),
            self.shutdown.clone(),
        );
        let store = self
            .env
            .blocking(move || EmbeddedKv::open(&env, &path, config, shutdown))
            .await?;
        *self.opened.lock() = Some(store.clone());
        Ok(store.as_cache())
    }

    async fn change(
        &self,
        work: impl FnOnce(&Path) -> io::Result<()> + Send + 'static,
    ) -> Result<(), String> {
        let data = self.data.clone();
        let changed = self
            .env
            .blocking(move || work(&data).and_then(|()| fs::File::open(&data)?.sync_all()));
        changed.await.map_err(|error| self.failure(&error))
    }

    fn failure(&self, error: &io::Error) -> String {
        format!(
            "cannot change the data directory {}: {error}",
            self.data.display()
        )
    }
}

fn unless_missing(result: io::Result<()>) -> io::Result<()> {
    result.or_else(|error| {
        if error.kind() == io::ErrorKind::NotFound {
            Ok(())
        } else {
            Err(error)
        }
    })
}

#[async_trait]
impl Caches for Directories {
    async fn open(&self) -> Result<Option<Arc<dyn Cache>>, String> {
        self.release().await?;
        match self.open_in(CURRENT).await {
            Ok(cache) => Ok(Some(cache)),
            Err(
                error @ (OpenError::Directory(DataDirError::InUse { .. }) | OpenError::Thread(_)),
            ) => Err(error.to_string()),
            Err(error) => {
                tracing::error!(%error, "the local store is damaged");
                Ok(None)
            }
        }
    }

    async fn create_next(&self) -> Result<Arc<dyn Cache>, String> {
        self.release().await?;
        self.change(|data| {
            [NEXT, OLD]
                .iter()
                .try_for_each(|name| unless_missing(fs::remove_dir_all(data.join(name))))
        })
        .await?;
        self.open_in(NEXT).await.map_err(|error| error.to_string())
    }

    async fn replace(&self) -> Result<(), String> {
        self.close().await?;
        self.release().await?;
        self.change(move |data| {
            let [current, next, aside] = [CURRENT, NEXT, OLD].map(|name| data.join(name));
            unless_missing(fs::rename(&current, &aside))?;
            fs::rename(next, current)
        })
        .await
    }

    fn choice(&self) -> Option<String> {
        // A file that cannot be read matches no log.
        let path = self.data.join(CHOSEN);
        let text = (path.exists()).then(|| fs::read_to_string(&path).unwrap_or_default())?;
        Some(text.trim_end().to_owned())
    }

    fn end_choice(&self) -> Result<(), String> {
        let removed = unless_missing(fs::remove_file(self.data.join(CHOSEN)));
        removed
            .and_then(|()| fs::File::open(&self.data)?.sync_all())
            .map_err(|error| self.failure(&error))
    }
}
