//! Opens the store: the directory, the engine in it, and the version of the next commit.
//!
//! fjall cannot open a database whose creation was interrupted. So a new engine is created under a
//! temporary name and renamed when it is complete. An incomplete one is removed and created again.

use std::{
    fs::{self, File},
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    path::{Path, PathBuf},
    sync::Arc,
};

use common::{
    data_dir::{DataDir, DataDirError},
    env::Env,
    sync::Mutex,
};
use journal::JournalError;
use tokio::sync::mpsc;

use super::{
    OpenStore, View,
    committer::{Committer, DiskWork, JOBS_MAX, Job},
    config::EmbeddedConfig,
    engine::{Engine, EngineError},
    failure::Failure,
    gaps::Gaps,
    record_cache::RecordCache,
    rotator::RotationState,
    space::Space,
    syncer::SyncState,
};
use crate::transaction::CommitVersion;

/// The role in the `VERSION` file.
const ROLE: &str = "kv";
/// Increased when a release can no longer read the format of an earlier one.
const FORMAT_VERSION: u32 = 2;
const ENGINE_DIR: &str = "engine";
const NEW_ENGINE_DIR: &str = "engine.new";

/// The next commit after opening skips this many versions, more than a store commits between two
/// syncs. After a loss of power, commits that were visible may be gone, and their versions must not
/// be used again.
const VERSION_GAP: u64 = 1 << 24;

/// Why a store could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The directory is in use, has another version, or belongs to something else.
    #[error(transparent)]
    Directory(#[from] DataDirError),
    /// The operating system returned an error.
    #[error("cannot {action} {}: {source}", path.display())]
    Io {
        /// What was tried.
        action: &'static str,
        /// On what.
        path: PathBuf,
        /// The error.
        source: io::Error,
    },
    /// The engine cannot read its files.
    #[error("cannot open the key-value store in {}: {detail}", path.display())]
    Engine {
        /// The engine's directory.
        path: PathBuf,
        /// The engine's message.
        detail: String,
    },
    /// The journals lack changes that were synced (protocol DU6).
    #[error(
        "cannot use the key-value store in {}: {source}. Its journals are unchanged. Restore a backup into a new data directory with \
         `penstock admin backup restore` (see \"A damaged metadata store\" in docs/operate/backups.md)",
        path.display()
    )]
    Damaged {
        /// The engine's directory.
        path: PathBuf,
        /// What is missing.
        source: JournalError,
    },
    /// The thread of the committer could not be started.
    #[error("cannot start the thread that commits transactions: {0}")]
    Thread(io::Error),
}

pub(super) fn open(
    env: &Env,
    path: &Path,
    config: EmbeddedConfig,
) -> Result<(Arc<OpenStore>, mpsc::Receiver<Job>), OpenError> {
    let dir = DataDir::open(path, ROLE, FORMAT_VERSION)?;
    let engine_path = path.join(ENGINE_DIR);
    if !engine_path.exists() {
        make_engine(path, &engine_path, &config)?;
    }
    let engine = open_engine(&engine_path, &config)?;
    let space = Space::new(path, config.space_reserve_bytes).map_err(|source| OpenError::Io {
        action: "open",
        path: path.to_owned(),
        source,
    })?;
    let snapshot = engine.snapshot();
    let last = engine.last_version();
    let version = CommitVersion(last.0.saturating_add(VERSION_GAP));
    let (sender, jobs) = mpsc::channel(JOBS_MAX);
    let shared = OpenStore {
        env: env.clone(),
        jobs: Mutex::new(Some(sender)),
        committer: Mutex::new(Committer::new(env, version)),
        disk_work: DiskWork::default(),
        view: Mutex::new(Arc::new(View { snapshot, version })),
        sync: SyncState::new(version),
        rotation: RotationState::default(),
        failure: Failure::default(),
        space,
        cache: RecordCache::new(config.record_cache_bytes()),
        gaps: Gaps::new(&config.queues),
        config,
        engine,
        dir,
    };
    Ok((Arc::new(shared), jobs))
}

pub(super) fn is_open(path: &Path) -> bool {
    matches!(
        DataDir::open_existing(path, ROLE, FORMAT_VERSION),
        Err(DataDirError::InUse { .. })
    )
}

fn make_engine(dir: &Path, path: &Path, config: &EmbeddedConfig) -> Result<(), OpenError> {
    let fail = |action, path: &Path| {
        let path = path.to_owned();
        move |source| OpenError::Io {
            action,
            path,
            source,
        }
    };
    let new_path = dir.join(NEW_ENGINE_DIR);
    if new_path.exists() {
        fs::remove_dir_all(&new_path).map_err(fail("remove the incomplete engine", &new_path))?;
    }
    let engine = open_engine(&new_path, config)?;
    let synced = engine.sync(engine.last_version());
    synced.map_err(|error| engine_error(path, error.into()))?;
    drop(engine);
    fs::rename(&new_path, path).map_err(fail("rename", &new_path))?;
    File::open(dir)
        .and_then(|dir| dir.sync_all())
        .map_err(fail("sync", dir))
}

/// fjall panics on some kinds of damage. This turns the panic into an error.
fn open_engine(path: &Path, config: &EmbeddedConfig) -> Result<Engine, OpenError> {
    let opened = catch_unwind(AssertUnwindSafe(|| Engine::open(path, config)));
    match opened {
        Ok(opened) => opened.map_err(|error| engine_error(path, error)),
        Err(panic) => {
            let detail = panic
                .downcast_ref::<String>()
                .cloned()
                .or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()))
                .unwrap_or_default();
            Err(OpenError::Engine {
                path: path.to_owned(),
                detail,
            })
        }
    }
}

fn engine_error(path: &Path, error: EngineError) -> OpenError {
    let path = path.to_owned();
    match error {
        EngineError::Journal(
            source @ (JournalError::Damaged { .. } | JournalError::Behind { .. }),
        ) => OpenError::Damaged { path, source },
        EngineError::Journal(JournalError::Io { .. }) | EngineError::Fjall(_) => {
            OpenError::Engine {
                path,
                detail: error.to_string(),
            }
        }
    }
}
