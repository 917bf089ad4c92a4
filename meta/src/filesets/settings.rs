//! Makes, shows and removes filesets and their snapshots (protocol VO1, SN8).

mod transfers;

pub(crate) mod reports;

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    fileset::{FilesetId, FilesetInfo, Schedule, SnapshotId, SnapshotInfo},
    id::InodeId,
    inode::Inode,
    rpc::meta::{
        At, CreateSnapshot, FilesetChange, FilesetPage, FilesetsRequest, GetFileset, ListFilesets,
        ListSnapshots, RemoveFileset, RemoveSnapshot, SetFileset, SnapshotPage,
    },
    user::Identity,
};

use super::{membership, snapshots};
use crate::resolve::view;
use crate::{
    error::{MetaError, Need},
    operation::{Context, Operation},
    resolve::{self, Found, NameLookup},
    rules::permission,
    store::{
        self,
        filesets::{
            conversion::CONVERSIONS,
            fileset::{self, Fileset, State},
            snapshot,
            tasks::Task,
            trash::{self, Account},
            work::{self, Work},
        },
    },
};

/// The snapshots in one reply.
const SNAPSHOTS_AT_ONCE: usize = 48;

/// The filesets in one reply, and the states that are read for it.
const FILESETS_AT_ONCE: usize = 128;

/// For how long a trash that has lost entries early causes a warning.
const WARNED_NS: u64 = 24 * 3600 * 1_000_000_000;

/// The longest time of the trash: ten years.
const TRASH_SECONDS_MAX: u64 = 3650 * 24 * 3600;

/// A directory that the caller may search. It is not filled for this.
pub(crate) async fn directory(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    id: InodeId,
    mode: ReadMode,
) -> Result<Inode, MetaError> {
    resolve::unfilled_directory(txn, ctx.identity(), id, mode).await
}

#[async_trait]
impl Operation for SetFileset {
    const RECORDED: bool = true;
    const TELLS_CALLER: bool = true;
    const MAKES_INODE: bool = true;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &At<(FilesetChange, String)>,
    ) -> Result<FilesetInfo, MetaError> {
        let (change, label) = &request.what;
        let mut top = directory(txn, ctx, request.directory, ReadMode::Serializable).await?;
        permission::check_mutable(&top)?;
        permission::check_owner(ctx.identity(), &top)?;
        let existing = top.rare.top_of;
        let id = existing.unwrap_or(FilesetId(ctx.fresh.0));
        begin(txn, ctx, &mut top, id, label).await?;
        let old = fileset::load(txn, id).await?.ok_or(snapshots::NO_FILESET)?;
        let new = changed(ctx.identity(), &old, change)?;
        if old.trash_seconds == 0 && new.trash_seconds > 0 && work::has(txn, id, Work::Walk).await?
        {
            return Err(MetaError::Needs(match existing {
                Some(id) => Need::Walk(id),
                None => Need::Fileset(top.id, label.clone()),
            }));
        }
        if new != old {
            fileset::store(txn, id, &new);
            ctx.add_task(txn, Task::Maintain(id));
        }
        describe(txn, ctx.now_ns, id, new).await
    }
}

/// Makes a directory a fileset, unless it is one.
pub(crate) async fn begin(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    top: &mut Inode,
    id: FilesetId,
    label: &str,
) -> Result<(), MetaError> {
    if top.rare.top_of.is_some() {
        return Ok(());
    }

    view::check_filled(top)?;
    snapshots::check_name_is_free(txn, top).await?;
    membership::begin(txn, ctx, top, id, label).await
}

fn changed(who: &Identity, old: &Fileset, change: &FilesetChange) -> Result<Fileset, MetaError> {
    let mut new = old.clone();
    if let Some(schedule) = change.schedule.filter(|it| *it != old.schedule) {
        if old.schedule != Schedule::default() && old.scheduled_by == 0 && !who.is_root() {
            return Err(MetaError::NotPermitted {
                reason: "root has set the schedule, so only root can change it",
            });
        }
        if [schedule.hourly, schedule.daily, schedule.weekly]
            .map(usize::from)
            .iter()
            .sum::<usize>()
            > 1000
        {
            return Err(MetaError::InvalidArgument {
                reason: "a schedule can keep at most 1000 snapshots",
            });
        }
        (new.schedule, new.scheduled_by) = (schedule, who.author());
    }
    new.trash_seconds = change.trash_seconds.unwrap_or(old.trash_seconds);
    if new.trash_seconds != old.trash_seconds && !who.is_root() {
        return Err(MetaError::NotPermitted {
            reason: "only root can change the time of the trash",
        });
    }
    if new.trash_seconds > TRASH_SECONDS_MAX {
        return Err(MetaError::InvalidArgument {
            reason: "the trash can keep files for at most ten years",
        });
    }
    Ok(new)
}

fn warnings(state: &State, now_ns: u64) -> Vec<String> {
    let missed = state
        .missed
        .iter()
        .map(|why| format!("a snapshot of the schedule is missing: {why}"));
    let is_shortened =
        state.shortened_ns > 0 && now_ns < state.shortened_ns.saturating_add(WARNED_NS);
    let shortened = "files have left the trash early, because it was larger than the quota or a disk was more than 90 % full";
    let late = state.transfers.iter().filter(|it| {
        it.every_seconds > 0 && it.age_seconds(now_ns) > it.every_seconds.saturating_mul(2)
    });
    let late = late.map(|it| {
        format!(
            "`snapshot send` to {} has been behind since {}",
            it.name,
            common::text::date(it.since_ns)
        )
    });
    missed
        .chain(late)
        .chain(
            state
                .is_above_quota
                .then(|| "snapshots alone keep more than a quota allows".to_owned()),
        )
        .chain(is_shortened.then(|| shortened.to_owned()))
        .collect()
}

pub(crate) async fn describe(
    txn: &mut dyn Transaction,
    now_ns: u64,
    id: FilesetId,
    fileset: Fileset,
) -> Result<FilesetInfo, MetaError> {
    let state = fileset::state(txn, id).await?;
    Ok(FilesetInfo {
        id,
        top: fileset.top.unwrap_or_default(),
        label: fileset.label,
        schedule: fileset.schedule,
        trash_seconds: fileset.trash_seconds,
        trash_bytes: trash::amount(txn, Account::Fileset(id)).await?.bytes,
        snapshot_bytes: if fileset.newest == 0 {
            0
        } else {
            state.snapshot_bytes
        },
        measured_ns: state.measured_ns,
        is_complete: work::list(txn, id, Work::Walk, InodeId(0), 1)
            .await?
            .is_empty(),
        warnings: warnings(&state, now_ns),
        open_snapshots: state.open_snapshots.len() as u64,
        transfers: state.transfers,
    })
}

#[async_trait]
impl Operation for GetFileset {
    const RECORDED: bool = false;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &At<()>,
    ) -> Result<Option<FilesetInfo>, MetaError> {
        let top = directory(txn, ctx, request.directory, ReadMode::Snapshot).await?;
        match fileset::load_all(txn, top.rare.top_of.as_slice())
            .await?
            .pop()
        {
            Some((id, fileset)) => describe(txn, ctx.now_ns, id, fileset).await.map(Some),
            None => Ok(None),
        }
    }
}

#[async_trait]
impl Operation for ListFilesets {
    const RECORDED: bool = false;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &FilesetsRequest,
    ) -> Result<FilesetPage, MetaError> {
        let (ids, mut filesets): (Vec<_>, Vec<_>);
        (ids, filesets) = if request.only_with_warnings {
            let states = fileset::list_states(txn, request.after, 8 * FILESETS_AT_ONCE).await?;
            let troubled = states
                .iter()
                .filter(|(_, it)| !warnings(it, ctx.now_ns).is_empty());
            let troubled = Vec::from_iter(troubled.map(|(id, _)| *id));
            (
                states.iter().map(|(id, _)| *id).collect(),
                fileset::load_all(txn, &troubled).await?,
            )
        } else {
            let filesets = fileset::list(txn, request.after, FILESETS_AT_ONCE).await?;
            (filesets.iter().map(|(id, _)| *id).collect(), filesets)
        };
        filesets.retain(|(_, it)| it.top.is_some());
        let mut page = FilesetPage {
            filesets: Vec::new(),
            next: ids.last().copied(),
        };
        for (id, fileset) in filesets {
            page.filesets
                .push(describe(txn, ctx.now_ns, id, fileset).await?);
        }
        Ok(page)
    }
}

#[async_trait]
impl Operation for RemoveFileset {
    const RECORDED: bool = true;
    const TELLS_CALLER: bool = true;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &At<()>,
    ) -> Result<(), MetaError> {
        let mut top = directory(txn, ctx, request.directory, ReadMode::Serializable).await?;
        permission::check_owner(ctx.identity(), &top)?;
        let id = top.rare.top_of.ok_or(snapshots::NO_FILESET)?;
        let old = fileset::load(txn, id).await?.unwrap_or_default();
        changed(
            ctx.identity(),
            &old,
            &FilesetChange {
                schedule: Some(Schedule::default()),
                trash_seconds: Some(0),
            },
        )?;
        let is_of_root = CONVERSIONS
            .load(txn, id, ReadMode::Serializable)
            .await?
            .is_some()
            || fileset::state(txn, id)
                .await?
                .transfers
                .iter()
                .any(|it| it.user == 0);
        if is_of_root && !ctx.identity().is_root() {
            return Err(MetaError::NotPermitted {
                reason: "root has set a table or sends the fileset, so only root can remove it",
            });
        }
        end(txn, ctx, &mut top).await
    }
}

/// Makes the top of a fileset an ordinary directory.
///
/// # Errors
/// HasSnapshots, HasTrash.
pub(crate) async fn end(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    top: &mut Inode,
) -> Result<(), MetaError> {
    let id = top.rare.edit().top_of.take().ok_or(snapshots::NO_FILESET)?;
    snapshots::remove_directory(txn, ctx, top).await?;
    if !trash::oldest(txn, Account::Fileset(id), None, 1)
        .await?
        .is_empty()
    {
        return Err(MetaError::HasTrash { inode: top.id });
    }
    // Until its clones are filled, the fileset counts towards the limit of each inode.
    let mut number = u64::MAX;
    for _ in 0..membership::FILESETS_MAX {
        number = snapshot::before(txn, id, number).await?;
        if number == 0 {
            break;
        }
        ctx.add_task(
            txn,
            Task::FillClones(
                SnapshotId {
                    fileset: id,
                    number,
                },
                0,
            ),
        );
    }
    store::inode::store(txn, top);
    membership::end(txn, ctx, id).await
}

#[async_trait]
impl Operation for CreateSnapshot {
    const RECORDED: bool = true;
    const TELLS_CALLER: bool = true;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &At<Vec<u8>>,
    ) -> Result<SnapshotInfo, MetaError> {
        let top = directory(txn, ctx, request.directory, ReadMode::Serializable).await?;
        snapshots::create(txn, ctx, &top, &request.what, None).await
    }
}

#[async_trait]
impl Operation for RemoveSnapshot {
    const RECORDED: bool = true;
    const TELLS_CALLER: bool = true;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &At<Vec<u8>>,
    ) -> Result<(), MetaError> {
        let top = directory(txn, ctx, request.directory, ReadMode::Snapshot).await?;
        let found = find_snapshot(txn, ctx, &top, &request.what).await?;
        snapshots::remove(txn, ctx, &found.directory, &request.what, found.inode).await
    }
}

/// The directory of a snapshot.
pub(super) async fn find_snapshot(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    top: &Inode,
    name: &[u8],
) -> Result<Found, MetaError> {
    let directory = view::snapshots_of(txn, top, ReadMode::Snapshot)
        .await?
        .ok_or(MetaError::NoSnapshot)?;
    match resolve::lookup_name(txn, ctx.identity(), directory.id, name).await? {
        NameLookup::Taken(found) => Ok(*found),
        NameLookup::Free(_) => Err(MetaError::NoSnapshot),
    }
}

#[async_trait]
impl Operation for ListSnapshots {
    const RECORDED: bool = false;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &At<Vec<u8>>,
    ) -> Result<SnapshotPage, MetaError> {
        let top = directory(txn, ctx, request.directory, ReadMode::Snapshot).await?;
        let mut page = SnapshotPage::default();
        let Some(directory) = view::snapshots_of(txn, &top, ReadMode::Snapshot).await? else {
            return Ok(page);
        };
        let names;
        (names, page.more) =
            store::dentry::list(txn, directory.id, &request.what, SNAPSHOTS_AT_ONCE).await?;
        store::inode::prefetch(txn, names.iter().map(|(_, it)| it.inode)).await?;
        for (name, dentry) in names {
            let shown = store::inode::require(txn, dentry.inode, ReadMode::Snapshot).await?;
            page.snapshots.push(snapshots::describe(&name, &shown)?);
        }
        Ok(page)
    }
}
