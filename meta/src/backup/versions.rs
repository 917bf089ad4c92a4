//! Versions of the store that a metadata server keeps while clients read them for a backup.
//!
//! While a snapshot is kept, the store also keeps the values that were overwritten since. So a
//! snapshot is dropped when its client has not read from it for a while.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use common::{
    env::{Env, Instant},
    sync::Mutex,
    worker::{Next, Worker},
};
use kv::{Frozen, KeyRange, Kv, key::successor};
use types::{
    id::ClientId,
    rpc::{
        Caller,
        backup::{BeginBackupReply, ReadBackupReply, ReadBackupRequest},
    },
    status::{Status, StatusCode},
};

use crate::{error::MetaError, store::server::format};

/// The most snapshots that are kept at the same time.
const SNAPSHOTS_MAX: usize = 4;
/// A snapshot that was not read for this long is dropped.
const UNUSED_MAX: Duration = Duration::from_secs(120);
/// How often unused snapshots are looked for.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// The snapshots, by the client that reads them.
pub struct Versions {
    env: Env,
    kept: Mutex<BTreeMap<ClientId, Snapshot>>,
}

struct Snapshot {
    version: Arc<dyn Frozen>,
    last_used: Instant,
}

/// A store without snapshots.
struct Changing(Arc<dyn Kv>);

#[async_trait::async_trait]
impl Frozen for Changing {
    async fn page(&self, range: &KeyRange) -> Result<kv::RangePage, kv::KvError> {
        let (limit, reverse) = (1000, false);
        let mut txn = self.0.begin();
        txn.get_range(
            range.clone(),
            kv::RangeOptions { limit, reverse },
            kv::ReadMode::Snapshot,
        )
        .await
    }
}

impl std::fmt::Debug for Versions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.kept.lock().keys()).finish()
    }
}

impl Versions {
    /// No snapshots yet.
    pub fn new(env: &Env) -> Self {
        Self {
            env: env.clone(),
            kept: Mutex::default(),
        }
    }

    /// Takes a snapshot of the store for a client.
    ///
    /// # Errors
    /// When the caller is not the superuser, the store has no snapshots, or there are too many.
    pub fn begin(&self, kv: &dyn Kv, caller: &Caller) -> Result<BeginBackupReply, MetaError> {
        check_caller(caller)?;
        let Some(version) = kv.freeze()? else {
            let why = "the namespace is stored in FoundationDB, which does not keep a snapshot for long enough; back it up with \
                       fdbbackup (see \"Backups\" in docs/operate/backups.md)";
            return Err(Status::new(StatusCode::Unsupported, why).into());
        };
        self.keep(caller.client, version)?;
        Ok(BeginBackupReply {
            taken_ns: self.env.wall().0,
            format: format::FORMAT,
        })
    }

    /// Takes a snapshot of the store for a check. If the store has no snapshots, each page is read
    /// at its own version. Returns whether it has, and the time.
    ///
    /// # Errors
    /// When the caller is not the superuser, or there are too many snapshots.
    pub fn begin_check(&self, kv: Arc<dyn Kv>, caller: &Caller) -> Result<(bool, u64), MetaError> {
        check_caller(caller)?;
        let frozen = kv.freeze()?;
        let is_frozen = frozen.is_some();
        self.keep(
            caller.client,
            frozen.unwrap_or_else(|| Arc::new(Changing(kv))),
        )?;
        Ok((is_frozen, self.env.wall().0))
    }

    fn keep(&self, client: ClientId, version: Arc<dyn Frozen>) -> Result<(), MetaError> {
        self.drop_unused();
        let mut kept = self.kept.lock();
        if kept.len() >= SNAPSHOTS_MAX && !kept.contains_key(&client) {
            let why =
                format!("{SNAPSHOTS_MAX} backups are being made; wait until one of them has ended");
            return Err(Status::new(StatusCode::Conflict, why).into());
        }
        let last_used = self.env.now();
        kept.insert(client, Snapshot { version, last_used });
        Ok(())
    }

    /// Reads a page from the snapshot of a client.
    ///
    /// # Errors
    /// When the snapshot was dropped, or the store fails.
    pub async fn read(
        &self,
        caller: &Caller,
        request: &ReadBackupRequest,
    ) -> Result<ReadBackupReply, MetaError> {
        let version = self.use_of(caller.client)?;
        read_page(&*version, request).await
    }

    fn use_of(&self, client: ClientId) -> Result<Arc<dyn Frozen>, MetaError> {
        let mut kept = self.kept.lock();
        let Some(snapshot) = kept.get_mut(&client) else {
            let why = "this backup or check is unknown here: the metadata server was restarted, or received no request for two minutes; \
                       start it again";
            return Err(Status::new(StatusCode::BadSession, why).into());
        };
        snapshot.last_used = self.env.now();
        Ok(snapshot.version.clone())
    }

    /// Drops the snapshot of a client.
    pub fn end(&self, client: ClientId) {
        self.kept.lock().remove(&client);
    }

    /// Drops all snapshots, because their store is closed.
    pub(crate) fn clear(&self) {
        self.kept.lock().clear();
    }

    /// Drops the snapshots that were not read lately. Returns the number of the others.
    pub fn drop_unused(&self) -> usize {
        let now = self.env.now();
        let mut kept = self.kept.lock();
        kept.retain(|_, snapshot| now.saturating_duration_since(snapshot.last_used) < UNUSED_MAX);
        kept.len()
    }
}

/// Only the superuser may read the records: they hold the names and attributes of all users.
pub(crate) fn check_caller(caller: &Caller) -> Result<(), MetaError> {
    if caller.identity.is_root() {
        return Ok(());
    }
    Err(MetaError::NotPermitted {
        reason: "only the superuser can make backups: they hold the file names of all users",
    })
}

pub(crate) async fn read_page(
    version: &dyn Frozen,
    request: &ReadBackupRequest,
) -> Result<ReadBackupReply, MetaError> {
    let mut range = KeyRange::all();
    if !request.after.is_empty() {
        range.begin = successor(&request.after);
    }
    let page = version.page(&range).await?;
    let records = page.items.into_iter();
    let records = records.map(|(key, value)| (key.into(), value.into()));
    Ok(ReadBackupReply {
        records: records.collect(),
        more: page.more,
    })
}

/// Drops unused snapshots in the background.
#[derive(Debug)]
pub struct VersionPruner {
    snapshots: Arc<Versions>,
    left: usize,
}

impl VersionPruner {
    /// A pruner of these snapshots.
    pub fn new(snapshots: Arc<Versions>) -> Self {
        let left = 0;
        Self { snapshots, left }
    }
}

impl Worker for VersionPruner {
    fn name(&self) -> &'static str {
        "snapshot-pruner"
    }

    async fn step(&mut self) -> Next {
        self.left = self.snapshots.drop_unused();
        Next::Wait(CHECK_INTERVAL)
    }

    fn status(&self) -> String {
        format!("{} backups are being made", self.left)
    }
}

#[cfg(test)]
mod tests {
    use async_trait::async_trait;
    use kv::{KvError, Transaction, mem::MemKv};
    use types::{envelope::RequestFields, id::RequestId, user::Identity};

    use super::*;

    fn caller(client: u128, identity: Identity) -> Caller {
        Caller {
            client: ClientId(client),
            request: RequestId(1),
            identity,
            grant: None,
            fields: RequestFields::default(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_snapshot_is_kept_for_the_superuser_while_it_is_read() {
        let (env, kv) = (Env::seeded(1), MemKv::new());
        let snapshots = Versions::new(&env);
        let mut txn = kv.begin();
        txn.set(b"a", b"1");
        txn.commit().await.unwrap();
        let user = caller(
            1,
            Identity {
                uid: 5,
                ..Identity::default()
            },
        );
        let refused = snapshots.begin(&*kv, &user);
        assert!(matches!(refused, Err(MetaError::NotPermitted { .. })));
        let root = caller(1, Identity::root());
        snapshots.begin(&*kv, &root).unwrap();
        let mut txn = kv.begin();
        txn.set(b"a", b"2");
        txn.commit().await.unwrap();
        let first = ReadBackupRequest { after: Vec::new() };
        for _ in 0..3 {
            env.sleep(UNUSED_MAX - Duration::from_secs(1)).await;
            assert_eq!(snapshots.drop_unused(), 1);
            let page = snapshots.read(&root, &first).await.unwrap();
            assert_eq!(page.records, [(b"a".to_vec(), b"1".to_vec())]);
        }
        env.sleep(UNUSED_MAX).await;
        assert_eq!(snapshots.drop_unused(), 0);
        assert!(snapshots.read(&root, &first).await.is_err());
    }

    /// A store without snapshots, like FoundationDB.
    #[derive(Debug)]
    struct WithoutSnapshots(Arc<MemKv>);

    #[async_trait]
    impl Kv for WithoutSnapshots {
        fn begin(&self) -> Box<dyn Transaction> {
            self.0.begin()
        }

        async fn sync(&self) -> Result<(), KvError> {
            self.0.sync().await
        }
    }

    #[test]
    fn a_store_without_snapshots_names_the_tool_to_use() {
        let (env, kv) = (Env::seeded(1), WithoutSnapshots(MemKv::new()));
        let refused = Versions::new(&env).begin(&kv, &caller(1, Identity::root()));
        assert!(refused.unwrap_err().to_string().contains("fdbbackup"));
    }

    #[test]
    fn the_number_of_snapshots_is_limited() {
        let (env, kv) = (Env::seeded(1), MemKv::new());
        let snapshots = Versions::new(&env);
        let begin = |client| snapshots.begin(&*kv, &caller(client, Identity::root()));
        for client in 0..SNAPSHOTS_MAX as u128 {
            begin(client).unwrap();
        }
        begin(0).unwrap();
        assert!(begin(99).is_err());
        snapshots.end(ClientId(0));
        begin(99).unwrap();
    }
}
