//! The table of a fileset, and the sweep that finds the files that are not there (protocol EC11).
//!
//! No operation of a program queues a file. The sweep reads the tree again and again instead, so it
//! needs no care for renames or crashes.

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    dentry::Name,
    fileset::{Conversion, Converted, Destination, FilesetId},
    id::InodeId,
    inode::{FileKind, Inode},
    rpc::meta::{At, GetConversion, SetConversion},
};

use crate::{
    error::MetaError,
    filesets::{
        membership,
        settings::directory,
        snapshots,
        walk::{self, Visitor},
    },
    operation::{Context, Operation},
    store::{
        self,
        filesets::{
            conversion::{CONVERSIONS, Record},
            fileset,
            tasks::{self, Task},
            work::{self, Work},
        },
    },
};

const SECOND: u64 = 1_000_000_000;

/// The longest time for which a file can be asked to be unchanged: ten years.
const AFTER_SECONDS_MAX: u64 = 3650 * 24 * 3600;

/// The pause after a sweep is at least so many times as long as that has taken.
const PAUSE_FACTOR: u64 = 9;

#[async_trait]
impl Operation for SetConversion {
    const RECORDED: bool = true;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &At<Option<Destination>>,
    ) -> Result<(), MetaError> {
        let top = directory(txn, ctx, request.directory, ReadMode::Snapshot).await?;
        if !ctx.identity().is_root() {
            return Err(MetaError::NotPermitted {
                reason: "only root can choose the table of a fileset",
            });
        }
        let id = top.rare.top_of.ok_or(snapshots::NO_FILESET)?;
        fileset::load(txn, id).await?.ok_or(snapshots::NO_FILESET)?;
        let refused = |reason| Err(MetaError::InvalidArgument { reason });
        match request.what {
            Some(it) if ctx.routing.newest_table(it.table).is_none() => {
                return refused(
                    "there is no such chain table; `penstock admin table list` shows all",
                );
            }
            Some(it) if it.after_seconds > AFTER_SECONDS_MAX => {
                return refused("a conversion can wait for at most ten years");
            }
            _ => {}
        }
        if CONVERSIONS
            .load(txn, id, ReadMode::Serializable)
            .await?
            .map(|it| it.destination)
            == request.what
        {
            return Ok(());
        }
        let record = request.what.map(|destination| Record {
            destination,
            counted: Converted::default(),
            counted_ns: 0,
            counting: Converted::default(),
            began_ns: 0,
        });
        match record {
            Some(record) => CONVERSIONS.store(txn, id, &record),
            None => CONVERSIONS.clear(txn, id),
        }
        work::clear_kind(txn, id, Work::Sweep);
        ctx.add_task(txn, Task::Sweep(id));
        Ok(())
    }
}

#[async_trait]
impl Operation for GetConversion {
    const RECORDED: bool = false;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &At<()>,
    ) -> Result<Option<Conversion>, MetaError> {
        let top = directory(txn, ctx, request.directory, ReadMode::Snapshot).await?;
        let Some(id) = top.rare.top_of else {
            return Ok(None);
        };
        Ok(CONVERSIONS
            .load(txn, id, ReadMode::Snapshot)
            .await?
            .map(|it| Conversion {
                destination: it.destination,
                code: ctx.routing.code_of(it.destination.table),
                counted: it.counted,
                counted_ns: it.counted_ns,
            }))
    }
}

/// Which files are converted now.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// Smaller files are not coded.
    pub(crate) bytes_min: u64,
    /// No file has to be unchanged for longer, whatever its fileset says.
    pub(crate) seconds_max: u64,
}

impl Limits {
    pub(crate) fn is_old(self, destination: Destination, file: &Inode, now_ns: u64) -> bool {
        now_ns.saturating_sub(file.times.ctime_ns) / SECOND
            >= destination.after_seconds.min(self.seconds_max)
    }
}

/// One step of the sweeps of a fileset. Returns when the next one is due, unless they have ended.
/// The time before `started_ns` does not count as work, because it can include a long outage.
pub(crate) async fn sweep(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    id: FilesetId,
    limits: Limits,
    started_ns: u64,
) -> Result<Option<u64>, MetaError> {
    let top = fileset::load(txn, id).await?.and_then(|it| it.top);
    let Some((mut record, top)) = CONVERSIONS
        .load(txn, id, ReadMode::Serializable)
        .await?
        .zip(top)
    else {
        return Ok(None);
    };
    let (sweep, now_ns) = (
        Sweep {
            id,
            destination: record.destination,
            limits,
        },
        ctx.now_ns,
    );
    let found = walk::step(txn, ctx, id, Work::Sweep, &sweep).await?;
    if found.is_none() {
        let seconds = record
            .destination
            .after_seconds
            .min(limits.seconds_max)
            .clamp(1, Destination::AFTER_SECONDS);
        let pause = (seconds * SECOND).max(
            record
                .counted_ns
                .saturating_sub(record.began_ns.max(started_ns))
                .saturating_mul(PAUSE_FACTOR),
        );
        // The second condition is for a clock that was set back.
        if (record.counted_ns..record.counted_ns.saturating_add(pause)).contains(&now_ns) {
            return Ok(Some(record.counted_ns.saturating_add(pause)));
        }
        // A file finds its table through its filesets.
        if !work::list(txn, id, Work::Walk, InodeId(0), 1)
            .await?
            .is_empty()
        {
            return Ok(Some(now_ns + SECOND));
        }
        (record.counting, record.began_ns) = (Converted::default(), now_ns);
        work::store(txn, id, Work::Sweep, top, b"");
    }
    for part in found.into_iter().flatten() {
        let sum = &mut record.counting;
        sum.done_bytes = sum.done_bytes.saturating_add(part.done_bytes);
        sum.waiting_bytes = sum.waiting_bytes.saturating_add(part.waiting_bytes);
        sum.unsuitable_bytes = sum.unsuitable_bytes.saturating_add(part.unsuitable_bytes);
    }
    if work::list(txn, id, Work::Sweep, InodeId(0), 1)
        .await?
        .is_empty()
    {
        (record.counted, record.counted_ns) = (record.counting, now_ns);
    }
    CONVERSIONS.store(txn, id, &record);
    Ok(Some(now_ns))
}

/// Counts each file, and queues it if it is due.
struct Sweep {
    id: FilesetId,
    destination: Destination,
    limits: Limits,
}

#[async_trait]
impl Visitor for Sweep {
    type Found = Converted;

    async fn visit(
        &self,
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        _name: Name<'_>,
        inode: InodeId,
    ) -> Result<Converted, MetaError> {
        let Self {
            id,
            destination,
            limits,
        } = *self;
        let mut counts = Converted::default();
        let Some(inode) = &store::inode::load(txn, inode, ReadMode::Snapshot).await? else {
            return Ok(counts);
        };
        if membership::is_left_out(txn, inode).await? {
            return Ok(counts);
        }
        if inode.kind() == FileKind::Directory {
            let has_own = match inode.rare.top_of {
                Some(inner) => CONVERSIONS
                    .load(txn, inner, ReadMode::Snapshot)
                    .await?
                    .is_some(),
                None => false,
            };
            if !has_own {
                work::store(txn, id, Work::Sweep, inode.id, b"");
            }
        }
        let Some(layout) = inode
            .layout()
            .filter(|_| inode.kind() == FileKind::File && inode.length() > 0)
        else {
            return Ok(counts);
        };
        let (stack, table) = (inode.stack(), destination.table);
        // Another name of the file can be in a fileset that decides otherwise.
        if inode.nlink > 1
            && membership::destination(txn, inode)
                .await?
                .is_some_and(|it| it.table != table)
        {
            return Ok(counts);
        }
        let is_coded = ctx.routing.code_of(table).is_some();
        let is_all_there = stack.all(layout).all(|(_, it)| it.table == table);
        let is_suitable =
            !is_coded || inode.length() >= limits.bytes_min && inode.used() == inode.length();
        let count = match stack.frozen.last() {
            _ if is_all_there => &mut counts.done_bytes,
            Some(lowest) if is_coded && lowest.layout.table == table => &mut counts.done_bytes,
            _ if is_suitable => &mut counts.waiting_bytes,
            _ => &mut counts.unsuitable_bytes,
        };
        // Each of its names is found.
        *count = inode.used() / u64::from(inode.nlink.max(1));
        if is_suitable && !is_all_there && limits.is_old(destination, inode, ctx.now_ns) {
            // With one time for all, the next sweep does not queue a file twice.
            tasks::add(txn, Task::Convert(inode.id), 0);
            ctx.has_tasks
                .store(true, std::sync::atomic::Ordering::Relaxed);
        }
        Ok(counts)
    }
}
