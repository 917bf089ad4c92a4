//! The commands that work on FoundationDB with the directory of a stopped metadata server (protocol
//! FD7 to FD9). Each can be killed at any point, and repeated.

mod records;

use std::{
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use common::{data_dir::DataDir, env::Env, shutdown::Shutdown};
use kv::{KeyRange, Kv, embedded::EmbeddedKv};
use serde::{Deserialize, Serialize};
use types::{
    node::{NodeKind, NodeStatus},
    routing::RoutingInfo,
    rpc::mgmtd::{RaiseStoreCount, StoreCount},
    stored_namespace::StoredNamespace,
};

use self::records::{Past, Records};
use crate::{
    backup::{Progress, create::create, restore::restore, sync_dir},
    config::MetaConfig,
    on_chains::{files::Files, moves},
    server,
    startup::fence,
    store::{
        bootstrap,
        server::{
            format::{self, Owner},
            standing::Standing,
        },
    },
};

pub use crate::on_chains::moves::Error;

/// A new store begins this far ahead of the managers, so that each earlier one counts as older.
const COUNT_STEP: u64 = 1 << 20;

/// FoundationDB returns 80,000 bytes at a time. They take about half of that on a server's disk.
const PAGE_BYTES: u64 = 40_000;
/// The time to copy and compare them, without the round trips.
const PAGE_WORK: Duration = Duration::from_millis(6);

/// What `penstock` asks of the program that has the client of FoundationDB.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Job {
    /// Tests the target of `MoveToFdb`, and estimates its time. The server may run.
    Check,
    /// Moves the namespace from the chains to an empty prefix.
    MoveToFdb,
    /// Moves it back.
    MoveToChains,
    /// Returns to the source of a move that has not finished.
    Cancel,
    /// Adapts an older copy to the chunks, or fills an empty prefix with a restored backup.
    Continue,
    /// Makes a backup in this directory of a prefix that does not change.
    Backup(PathBuf),
}

struct Work<'a> {
    config: &'a MetaConfig,
    data: DataDir,
    files: Files,
    map: Arc<RoutingInfo>,
    fdb: Records,
    shutdown: Shutdown,
    say: &'a (dyn Fn(&str) + Sync),
}

/// Runs a job. `say` gets each step before it begins.
///
/// # Errors
/// A sentence for the operator.
pub async fn run(
    env: &Env,
    config: &MetaConfig,
    kv: Arc<dyn Kv>,
    job: Job,
    progress: &Progress,
    say: &(dyn Fn(&str) + Sync),
) -> Result<(), Error> {
    let fdb = Records {
        env: env.clone(),
        kv,
        progress: progress.clone(),
    };
    if let Job::Check = job {
        check_empty(config, &fdb, fdb.standing().await?).await?;
        say(&format!(
            "FoundationDB answers, and the prefix is empty; {}",
            estimate(config, &fdb).await?
        ));
        return Ok(());
    }
    let shutdown = Shutdown::new();
    let (data, files) = server::connect_stopped(config, env, &shutdown).await?;
    let mut work = Work {
        config,
        data,
        map: files.fresh_map().await?,
        files,
        fdb,
        shutdown,
        say,
    };
    if let Job::Backup(dir) = &job {
        return work.back_up(dir).await;
    }
    work.until_servers_stop().await?;
    match (job, &work.map.stored) {
        (Job::MoveToFdb, Some(stored)) => work.move_to_fdb(stored).await,
        (Job::MoveToFdb, None) => work.current().await.map(drop),
        (Job::MoveToChains, None) => work.move_to_chains().await,
        (Job::MoveToChains, Some(_)) | (Job::Check, _) => Ok(()),
        (Job::Cancel, Some(stored)) => work.stay_on_chains(stored).await,
        (Job::Cancel, None) => work.stay_in_fdb().await,
        (Job::Continue | Job::Backup(_), None) => work.continue_from_copy().await,
        (Job::Continue | Job::Backup(_), Some(_)) => {
            Err("the namespace is on the chains; set `kv = \"embedded\"`".into())
        }
    }
}

/// What an interrupted command has written counts as nothing.
async fn check_empty(config: &MetaConfig, fdb: &Records, found: Standing) -> Result<(), Error> {
    if found.filler.is_some() || fdb.is_empty().await? {
        return Ok(());
    }
    let prefix = &config.fdb_prefix;
    Err(
        format!("FoundationDB has keys with the prefix `{prefix}`; set another `fdb_prefix`")
            .into(),
    )
}

/// Estimates a move from the size of the server's store and the time of a read. Nothing is written
/// for it, so the speed of commits is an assumption.
async fn estimate(config: &MetaConfig, fdb: &Records) -> Result<String, Error> {
    let began = fdb.env.now();
    for _ in 0..8 {
        fdb.standing().await?;
    }
    let page_time = (fdb.env.now() - began) / 8 + PAGE_WORK;
    let pages = bytes_below(&config.data.join("kv")) / PAGE_BYTES;
    let time = Duration::from_secs(1) + page_time * u32::try_from(pages)?;
    Ok(format!(
        "the move takes roughly {}",
        common::text::duration(time.as_secs())
    ))
}

/// Leaves out the files that a running server removes meanwhile.
fn bytes_below(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|it| bytes_below(&it.path())).sum(),
        Err(_) => fs::metadata(path).map_or(0, |it| 512 * it.blocks()),
    }
}

impl Work<'_> {
    /// The managers need some seconds to notice that a server has stopped.
    async fn until_servers_stop(&mut self) -> Result<(), Error> {
        let until = self.fdb.env.now() + Duration::from_secs(15);
        while let Some(server) = self
            .map
            .nodes
            .values()
            .find(|it| it.kind == NodeKind::Meta && it.status == NodeStatus::Alive)
        {
            if self.fdb.env.now() >= until {
                return Err(
                    format!("metadata server {} still runs; stop all of them", server.id).into(),
                );
            }
            self.fdb.env.sleep(Duration::from_millis(100)).await;
            self.map = self.files.routing.current();
        }
        Ok(())
    }

    async fn report(&self, count: u64) -> Result<u64, Error> {
        Ok(fence::report(&self.fdb.env, &self.files.mgmtd, count).await?)
    }

    /// The standing of a store that replaces all others.
    async fn newest(&self) -> Result<Standing, Error> {
        Ok(Standing {
            count: self.report(0).await?.saturating_add(COUNT_STEP),
            ..Standing::default()
        })
    }

    async fn owner(&self, store: &Records) -> Result<Owner, Error> {
        let found = bootstrap::owner(&store.env, &*store.kv).await?;
        Ok(found
            .filter(|it| Some(it.namespace) == self.map.namespace)
            .ok_or("the store does not have the namespace of this cluster")?)
    }

    /// Checks that FoundationDB has the present namespace.
    async fn current(&self) -> Result<(Owner, Standing), Error> {
        let (known, found) = (self.report(0).await?, self.fdb.standing().await?);
        if found.count < known {
            return Err("FoundationDB has no namespace or an older copy; see `penstock admin backup continue --help`".into());
        }
        Ok((self.owner(&self.fdb).await?, found))
    }

    fn open(&self, data: &Path) -> Result<(Arc<EmbeddedKv>, Records), Error> {
        let mut settings = self.config.embedded.clone();
        settings.short_lived = crate::store::short_lived();
        let kv = EmbeddedKv::open(
            &self.fdb.env,
            &data.join("kv"),
            settings,
            self.shutdown.signal(),
        )?;
        Ok((
            kv.clone(),
            Records {
                kv,
                ..self.fdb.clone()
            },
        ))
    }

    async fn move_to_fdb(&self, stored: &StoredNamespace) -> Result<(), Error> {
        let (mut found, source) = (self.fdb.standing().await?, Some(stored.newest()));
        if found.source != source {
            check_empty(self.config, &self.fdb, found).await?;
            let (kv, local) = self.open(self.data.path())?;
            self.files.open_end(stored, &*kv.as_cache()).await?;
            let owner = self.owner(&local).await?;
            (self.say)(&format!(
                "copying the records to FoundationDB, and comparing them; {}",
                estimate(self.config, &self.fdb).await?
            ));
            let filled = self.fdb.fill(found, &local).await?;
            (self.say)("closing the log on the chains");
            self.files.close_log(stored, &*kv.as_cache()).await?;
            (self.say)("completing the store in FoundationDB");
            found = Standing {
                source,
                ..self.newest().await?
            };
            self.fdb
                .change(filled, found, |txn| format::store(txn, owner))
                .await?;
            kv.close().await?;
        }
        (self.say)("telling the managers");
        let (request, until) = (
            StoreCount {
                count: found.count,
                replaces: source,
            },
            self.fdb.env.now() + Duration::from_secs(20),
        );
        self.files
            .mgmtd
            .call::<RaiseStoreCount>(&request, until)
            .await?;
        (self.say)("removing the old image and log");
        for file in stored.files() {
            for chain in file.layout.chains(&self.map) {
                self.files.storage.remove_file(chain, file.id).await?;
            }
        }
        Ok(())
    }

    /// Needs no answer of FoundationDB, because its outage may be the reason.
    async fn stay_on_chains(&self, stored: &StoredNamespace) -> Result<(), Error> {
        let (kv, _) = self.open(self.data.path())?;
        self.files
            .reopen_log(stored, &*kv.as_cache(), &self.data)
            .await?;
        kv.close().await?;
        match self.fdb.standing().await {
            Ok(found) if found.filler.is_some() => {
                self.fdb
                    .change(found, Standing::default(), |txn| {
                        txn.clear_range(KeyRange::all())
                    })
                    .await?
            }
            // A request to the managers may still be under way, so a complete copy must stay.
            _ => (self.say)("the keys in FoundationDB, if there are any, stay as they are"),
        }
        Ok(())
    }

    /// Returns when no server can change the store any more.
    async fn close(&self, found: Standing) -> Result<Standing, Error> {
        (self.say)("closing the store in FoundationDB");
        let closed = Standing {
            is_closed: true,
            ..found
        };
        self.fdb.change(found, closed, |_| ()).await?;
        self.fdb.env.sleep(fence::CLOSING_TIME).await;
        Ok(closed)
    }

    async fn move_to_chains(&self) -> Result<(), Error> {
        let (owner, found) = self.current().await?;
        let table = self.files.table;
        self.map.newest_table(table).ok_or(format!(
            "there is no chain table {table} (`embedded.table`)"
        ))?;
        self.report(self.close(found).await?.count).await?;
        (self.say)("copying the records to the chains, comparing them, and telling the managers");
        self.files
            .take_in(&self.fdb, owner.namespace, found.count)
            .await
    }

    async fn stay_in_fdb(&self) -> Result<(), Error> {
        let (_, found) = self.current().await?;
        // With a new count, the managers refuse a request of the move that is still under way.
        let raised = Standing {
            count: found.count.saturating_add(1),
            ..found
        };
        self.fdb.change(found, raised, |_| ()).await?;
        self.report(raised.count).await?;
        Ok(self
            .fdb
            .change(
                raised,
                Standing {
                    is_closed: false,
                    ..raised
                },
                |_| (),
            )
            .await?)
    }

    async fn back_up(&self, dir: &Path) -> Result<(), Error> {
        (self.say)("reading the records from FoundationDB");
        self.owner(&self.fdb).await?;
        let (before, source) = (
            moves::checksum(&self.fdb).await?,
            Past {
                records: &self.fdb,
                map: &self.map,
            },
        );
        create(
            &self.fdb.env,
            &source,
            &self.files.storage,
            dir,
            &Progress::default(),
        )
        .await?;
        let after = moves::checksum(&self.fdb).await;
        if after.as_ref().is_ok_and(|it| *it == before) {
            return Ok(());
        }
        fs::remove_dir_all(dir)?;
        after.and(Err(
            "the keys have changed meanwhile; copy a store that is in use with fdbbackup".into(),
        ))
    }

    /// Whether `backup restore` has made the data directory.
    async fn has_restored_store(&self) -> Result<bool, Error> {
        if !self.data.path().join("kv").exists() {
            return Ok(false);
        }
        let (kv, local) = self.open(self.data.path())?;
        let is_restored = moves::is_restored(&*kv.as_cache()).await? && !local.is_empty().await?;
        kv.close().await?;
        Ok(is_restored)
    }

    async fn continue_from_copy(&self) -> Result<(), Error> {
        let (mut found, data) = (self.fdb.standing().await?, self.data.path());
        let work = data.join("continuing");
        let (backup, adapted) = (work.join("backup"), work.join("adapted"));
        let renew = || {
            if work.exists() {
                fs::remove_dir_all(&work)?;
            }
            fs::create_dir_all(&adapted)
        };
        if self.has_restored_store().await? {
            check_empty(self.config, &self.fdb, found).await?;
            renew()?;
            fs::rename(data.join("kv"), adapted.join("kv"))?;
        } else if check_empty(self.config, &self.fdb, found).await.is_err() {
            self.owner(&self.fdb).await?;
            found = self.close(found).await?;
            renew()?;
            self.back_up(&backup).await?;
            (self.say)("comparing the files with their chunks");
            let restored = restore(
                &self.fdb.env,
                &self.files.storage,
                &self.map,
                &backup,
                &adapted,
                &self.fdb.progress,
            )
            .await?;
            (self.say)(&format!(
                "{} files have another length now, {} are newer than the copy, and `penstock admin file lost` will list {}",
                restored.changed,
                restored.newer,
                restored.lacking.len()
            ));
        } else if !adapted.join("kv").exists() {
            return Err("FoundationDB has no namespace. Repeat an interrupted command where it ran, or restore a backup first".into());
        }
        // This is about to be the only copy.
        [&adapted, &work, data].into_iter().try_for_each(sync_dir)?;
        let (kv, local) = self.open(&adapted)?;
        let owner = self.owner(&local).await?;
        (self.say)("copying the records to FoundationDB, and comparing them");
        let (filled, newest) = (self.fdb.fill(found, &local).await?, self.newest().await?);
        (self.say)("telling the managers");
        self.report(newest.count).await?;
        self.fdb
            .change(filled, newest, |txn| format::store(txn, owner))
            .await?;
        kv.close().await?;
        Ok(fs::remove_dir_all(&work)?)
    }
}
