//! Translates the reads and commits of `kv::remote` into transactions of FoundationDB.

mod network;

use std::{
    fmt, io,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use common::env::Env;
use foundationdb::{
    FdbError, RangeOption, Transaction,
    options::{ConflictRangeType, MutationType, StreamingMode, TransactionOption},
};
use kv::{
    CommitVersion, KeyRange, KvError, RangeOptions, RangePage, Versionstamp, limits,
    remote::{Answer, CommitRequest, Database, Mutation, Priority, ReadVersion},
};

/// The committed version that FoundationDB returns for a transaction that wrote nothing.
const NOTHING_WRITTEN: i64 = -1;

/// A key range of a FoundationDB cluster.
pub struct Fdb {
    database: foundationdb::Database,
    prefix: Prefix,
    is_closed: AtomicBool,
}

impl fmt::Debug for Fdb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let prefix = self.prefix.0.escape_ascii().to_string();
        f.debug_struct("Fdb")
            .field("prefix", &prefix)
            .finish_non_exhaustive()
    }
}

impl Fdb {
    /// Opens the keys with `prefix` in the cluster that a cluster file describes. Does not wait for
    /// the cluster.
    ///
    /// # Errors
    /// When the client library does not start or refuses the file; `KeyTooLarge`; `Closed` after
    /// all databases of this process were closed.
    pub fn open(cluster_file: &Path, prefix: &[u8]) -> Result<Arc<Self>, KvError> {
        if prefix.len() > limits::PREFIX_BYTES_MAX {
            return Err(KvError::KeyTooLarge);
        }
        // The crate panics on such a path.
        let path = cluster_file.to_str().filter(|path| !path.contains('\0'));
        let path = path.ok_or_else(|| KvError::Io {
            action: "use the cluster file",
            kind: io::ErrorKind::InvalidInput,
            detail: "its path is not text".to_owned(),
        })?;
        let database = network::enter(|| foundationdb::Database::from_path(path))?;
        Ok(Arc::new(Self {
            database,
            prefix: Prefix(prefix.into()),
            is_closed: AtomicBool::new(false),
        }))
    }

    /// Closes the database. Later operations fail with `Closed`. Closing the last one of the
    /// process also stops the client library, and no database can be opened after that.
    pub async fn close(&self, env: &Env) {
        if !self.is_closed.swap(true, Ordering::AcqRel) {
            env.blocking(network::leave).await;
        }
    }

    fn begin(&self, priority: Priority) -> Result<Transaction, KvError> {
        // The client library does not answer any more after it was stopped.
        if self.is_closed.load(Ordering::Acquire) {
            return Err(KvError::Closed);
        }
        let txn = self.database.create_trx().map_err(error)?;
        if priority == Priority::Urgent {
            txn.set_option(TransactionOption::PrioritySystemImmediate)
                .map_err(error)?;
        }
        Ok(txn)
    }

    fn apply(&self, txn: &Transaction, mutation: Mutation<'_>) -> Result<(), FdbError> {
        let inside = |key: &[u8]| self.prefix.add(key);
        let conflict = |range: &KeyRange, kind| {
            txn.add_conflict_range(&inside(&range.begin), &inside(&range.end), kind)
        };
        match mutation {
            Mutation::ReadConflict(range) => conflict(range, ConflictRangeType::Read)?,
            Mutation::WriteConflict(range) => conflict(range, ConflictRangeType::Write)?,
            Mutation::ClearRange(range) => {
                txn.clear_range(&inside(&range.begin), &inside(&range.end))
            }
            Mutation::Put(key, Some(value)) => txn.set(&inside(key), value),
            Mutation::Put(key, None) => txn.clear(&inside(key)),
            Mutation::Add(key, delta) => {
                txn.atomic_op(&inside(key), &delta.to_le_bytes(), MutationType::Add)
            }
            Mutation::Max(key, value) => {
                txn.atomic_op(&inside(key), &value.to_le_bytes(), MutationType::Max)
            }
            Mutation::Stamp {
                prefix,
                suffix,
                value,
            } => {
                // A placeholder for the stamp, and at the end its position: four bytes,
                // little-endian.
                let prefix = inside(prefix);
                let position = u32::try_from(prefix.len())
                    .unwrap_or(u32::MAX)
                    .to_le_bytes();
                let key = [&prefix[..], &[0; Versionstamp::LENGTH], suffix, &position].concat();
                txn.atomic_op(&key, value, MutationType::SetVersionstampedKey);
            }
        }
        Ok(())
    }

    fn fill(&self, request: &CommitRequest, priority: Priority) -> Result<Transaction, KvError> {
        let (txn, mut applied) = (self.begin(priority)?, Ok(()));
        if let Some(version) = request.read_version() {
            txn.set_read_version(i64::try_from(version.0).unwrap_or(i64::MAX));
        }
        request.for_each(|mutation| applied = applied.and_then(|()| self.apply(&txn, mutation)));
        applied.map(|()| txn).map_err(error)
    }
}

impl Database for Fdb {
    fn read_version(&self, priority: Priority) -> Answer<Arc<dyn ReadVersion>> {
        let (txn, prefix) = (self.begin(priority), self.prefix.clone());
        Box::pin(async move {
            let txn = txn?;
            let number = version_of(txn.get_read_version().await.map_err(error)?)?;
            Ok(Arc::new(Reader {
                txn,
                number,
                prefix,
            }) as Arc<dyn ReadVersion>)
        })
    }

    fn commit(&self, request: &CommitRequest, priority: Priority) -> Answer<CommitVersion> {
        let (txn, read_version) = (self.fill(request, priority), request.read_version());
        Box::pin(async move {
            let committed = txn?.commit().await.map_err(|refused| error(*refused))?;
            match committed
                .committed_version()
                .map_err(|_| KvError::CommitUnknown)?
            {
                NOTHING_WRITTEN => Ok(read_version.unwrap_or_default()),
                version => version_of(version),
            }
        })
    }
}

#[derive(Clone)]
struct Prefix(Arc<[u8]>);

impl Prefix {
    /// The key as it is stored in FoundationDB.
    fn add(&self, key: &[u8]) -> Vec<u8> {
        [&self.0, key].concat()
    }
}

/// A transaction that only reads.
struct Reader {
    txn: Transaction,
    number: CommitVersion,
    prefix: Prefix,
}

impl ReadVersion for Reader {
    fn number(&self) -> CommitVersion {
        self.number
    }

    fn get(&self, key: &[u8]) -> Answer<Option<Bytes>> {
        let asked = self.txn.get(&self.prefix.add(key), true);
        Box::pin(async move {
            let value = asked.await.map_err(error)?;
            Ok(value.as_deref().map(Bytes::copy_from_slice))
        })
    }

    fn page(&self, range: &KeyRange, options: RangeOptions) -> Answer<RangePage> {
        let wanted = RangeOption {
            limit: Some(options.limit),
            target_bytes: limits::PAGE_BYTES_MAX,
            mode: StreamingMode::WantAll,
            reverse: options.reverse,
            ..RangeOption::from((self.prefix.add(&range.begin), self.prefix.add(&range.end)))
        };
        let (asked, skipped) = (self.txn.get_range(&wanted, 1, true), self.prefix.0.len());
        Box::pin(async move {
            let found = asked.await.map_err(error)?;
            let items = found.iter().map(|item| {
                let key = item.key().get(skipped..).unwrap_or_default();
                (
                    Bytes::copy_from_slice(key),
                    Bytes::copy_from_slice(item.value()),
                )
            });
            let (items, more) = (items.collect(), found.more());
            Ok(RangePage { items, more })
        })
    }
}

fn version_of(version: i64) -> Result<CommitVersion, KvError> {
    let detail = || format!("FoundationDB returned the invalid version {version}");
    let number = u64::try_from(version).map_err(|_| KvError::Corrupt { detail: detail() })?;
    Ok(CommitVersion(number))
}

/// Converts an error by its number (apple.github.io/foundationdb/api-error-codes.html), or by its
/// class if `KvError` has no variant for it.
fn error(error: FdbError) -> KvError {
    let reason = || {
        format!(
            "FoundationDB returned error {}: {}",
            error.code(),
            error.message()
        )
    };
    match error.code() {
        1007 => KvError::TooOld,
        1020 => KvError::Conflict,
        2004 => KvError::KeyReserved,
        2017 => KvError::Finished,
        2101 => KvError::TooLarge,
        2102 => KvError::KeyTooLarge,
        2103 => KvError::ValueTooLarge,
        _ if error.is_maybe_committed() => KvError::CommitUnknown,
        _ if error.is_retryable() => KvError::Unavailable { reason: reason() },
        _ => KvError::Io {
            action: "use the key-value store",
            kind: io::ErrorKind::Other,
            detail: reason(),
        },
    }
}
