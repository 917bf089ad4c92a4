//! Rewrites neighbouring layers of a file as one, while programs go on (protocol RW1 to RW4).
//!
//! The new layer has a reference of its own until a transaction swaps it in. If this server stops,
//! `watch` removes that reference.

use std::{
    ops::Range,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use common::env::{Instant, Mistake};
use futures::future::{BoxFuture, join_all, try_join_all};
use kv::{Kv as _, ReadMode, Transaction};
use types::{
    chunk::ChunkId,
    codec,
    id::{ClientId, InodeId},
    inode::Inode,
    layer::{Layer, Stack},
    layout::Layout,
    status::{Status, StatusCode},
};

use super::{Again, Keeper};
use crate::{
    error::MetaError,
    leases::Author,
    operation::Context,
    rules::{
        free_space::TableSpace,
        merging::{self, LAYERS_WANTED, Measured},
    },
    store::{
        self,
        filesets::{
            past::{self, Saved},
            references::{self, Merging, ReferenceHolder},
            tasks::{self, Task},
            trash,
        },
    },
};

/// A merge that has made no progress for this long loses its layer.
const STOPPED_AFTER: Duration = Duration::from_secs(600);

/// How often it says that it makes progress.
pub(super) const RENEWED_EVERY: Duration = Duration::from_secs(60);

/// The bytes that it copies at the same time, or one chunk.
const BYTES_AT_ONCE: u32 = 8 << 20;

/// Above this percentage of a disk, a file has to be unchanged only for `RENEWED_EVERY`.
pub(super) const DISK_PERCENT_MAX: u64 = 80;

/// The records that get a new layer in one transaction.
const SWAPPED_AT_ONCE: usize = 16;

/// No rewrite takes a disk above the first percentage, or above the second one if a backup keeps
/// the old layers (protocol HI7).
const REWRITE_PERCENT_MAX: (u64, u64) = (95, 88);
/// A layer with so many holders is not judged by all of them together.
const HOLDERS_MAX: usize = 256;

/// Which neighbouring layers of a file become one.
pub(super) struct Plan {
    pub(super) range: Range<usize>,
    /// That of the new layer. `None` if the first one hides the others, and stays.
    pub(super) layout: Option<Layout>,
    /// The other records that get it.
    pub(super) others: Vec<ReferenceHolder>,
}

impl Keeper {
    pub(super) async fn merge(&self, id: InodeId) -> Again {
        let namespace = &*self.namespace;
        let Some((file, is_trashed)) = self.present_or_trashed(id).await? else {
            return Ok(None);
        };
        let (mut stack, Some(layout)) = (file.stack(), file.layout()) else {
            return Ok(None);
        };
        let (is_urgent, mut due_ns) = (stack.frozen.len() > LAYERS_WANTED && !is_trashed, None);
        if !is_urgent {
            if !self.may_free_space(&stack).await? {
                return Ok(None);
            }
            due_ns = self.until_unchanged(&file).await?;
            // No quota counts what a truncate has cut off, so that does not wait.
            if due_ns.is_some()
                && !stack
                    .frozen
                    .iter()
                    .any(|it| it.is_cut && !it.layout.is_coded())
            {
                return Ok(due_ns);
            }
            if due_ns.is_none() && !is_trashed {
                // As if the top were frozen, to find out whether that is worth it.
                stack.freeze(layout, file.length());
            } else if stack.lacks_seal {
                stack.frozen.remove(0);
            }
        }
        let mut layers = self.measure_layers(&stack.frozen).await?;
        let coded = if is_urgent || is_trashed || due_ns.is_some() {
            None
        } else {
            self.plan_recoding(&file, &layers).await?
        };
        let waiting = self.unshare(id, &mut layers).await?;
        let (most, percent) = (
            if is_urgent { LAYERS_WANTED } else { usize::MAX },
            self.percent_of(layout),
        );
        let merged = || {
            let range = merging::choose(&layers, most, percent)?;
            let layout =
                (!merging::is_hidden_by_first(&layers[range.clone()])).then(|| layout.clone());
            Some(Plan {
                range,
                layout,
                others: Vec::new(),
            })
        };
        let done = match coded.or_else(merged) {
            Some(plan) if is_urgent => self.rewrite(&file, &layers, plan).await,
            Some(plan) => self.rewrite_if_it_fits(&file, &layers, plan).await,
            None => return Ok(due_ns),
        };
        match done {
            Err(error) if !is_urgent && error.code() == StatusCode::NoSpace => {
                return Ok(Some(tasks::next(self.now_ns(), self.timing.delay)));
            }
            done => done?,
        }
        namespace
            .run_own(self.deadline(), |txn, ctx| {
                waiting
                    .iter()
                    .for_each(|it| references::queue_merge(txn, *it, ctx.now_ns));
                Box::pin(async { Ok(Some(ctx.now_ns)) })
            })
            .await
    }

    /// A file, and whether it is in the trash, where it cannot be frozen.
    async fn present_or_trashed(&self, id: InodeId) -> Result<Option<(Inode, bool)>, MetaError> {
        if let Some(file) = self.namespace.freezer.load(&[id], None).await?.pop() {
            return Ok(Some((file, false)));
        }
        let saved = trash::load_inode(&mut *self.namespace.kv.begin(), id).await?;
        Ok(saved.map(|it| (it.inode, true)))
    }

    /// Lets the layers that are mostly waste count as not shared. Returns the files to merge next.
    async fn unshare(
        &self,
        id: InodeId,
        layers: &mut [Measured],
    ) -> Result<Vec<InodeId>, MetaError> {
        let mut waiting = Vec::new();
        for it in layers
            .iter_mut()
            .filter(|it| it.is_shared && it.layer.is_cut)
        {
            let files = self.wasteful_holders(it).await?;
            it.is_shared = files.is_empty();
            waiting.extend(files.into_iter().find(|it| *it != id));
        }
        Ok(waiting)
    }

    /// The files that share a layer, if a copy for each takes less than half of its space
    /// (protocol RW2).
    async fn wasteful_holders(&self, shared: &Measured) -> Result<Vec<InodeId>, MetaError> {
        let Some(ids) = present_holders(&mut *self.namespace.kv.begin(), shared.layer.id).await?
        else {
            return Ok(Vec::new());
        };
        let found = try_join_all(ids.iter().map(|it| self.present_or_trashed(*it))).await?;
        let files = Vec::from_iter(found.into_iter().flatten().map(|(file, _)| file));
        let layers = files
            .iter()
            .flat_map(|it| it.stack().frozen)
            .filter(|it| it.id == shared.layer.id);
        let shown = layers.map(|it| it.limit).fold(0, u64::saturating_add);
        let stored: u64 = shared.chunks.values().copied().map(u64::from).sum();
        Ok(if files.len() == ids.len() && shown < stored / 2 {
            ids
        } else {
            Vec::new()
        })
    }

    /// Like `rewrite`, but fails with `NoSpace` instead of taking the space that programs need.
    pub(super) async fn rewrite_if_it_fits(
        &self,
        file: &Inode,
        layers: &[Measured],
        plan: Plan,
    ) -> Result<(), MetaError> {
        let (namespace, run) = (&*self.namespace, &layers[plan.range.clone()]);
        let Some(layout) = &plan.layout else {
            return self.rewrite(file, layers, plan).await;
        };
        let bytes = merging::shown_bytes(run);
        let is_kept = kept_until(
            &mut *namespace.kv.begin(),
            self.timing.backup_window,
            self.now_ns(),
        )
        .await?
        .is_some();
        let percent = match is_kept {
            true => REWRITE_PERCENT_MAX.1,
            // This is how a full disk gets the space of a truncated file back.
            false
                if bytes.saturating_mul(10 * run[0].percent)
                    < run.iter().map(Measured::space).sum() =>
            {
                100
            }
            false => REWRITE_PERCENT_MAX.0,
        };
        let space = namespace.cluster.space(self.deadline()).await?;
        let room = TableSpace::of(&namespace.cluster.routing(), layout.table, &space).room(percent);
        {
            let (running, ended) = &mut *self.written.lock();
            if *running + ended.sum(namespace.env.now()) + bytes > room {
                return Err(Status::new(
                    StatusCode::NoSpace,
                    "the disks are too full for a rewrite",
                )
                .into());
            }
            *running += bytes;
        }
        let only_freezes = needs_freeze(file, run);
        let done = self.rewrite(file, layers, plan).await;
        let (running, ended) = &mut *self.written.lock();
        *running -= bytes;
        ended.add(namespace.env.now(), if only_freezes { 0 } else { bytes });
        done
    }

    /// Carries out a plan, or only freezes the file if the plan needs its top. So the caller has to
    /// look at the file again.
    pub(super) async fn rewrite(
        &self,
        file: &Inode,
        layers: &[Measured],
        plan: Plan,
    ) -> Result<(), MetaError> {
        let (namespace, id) = (&*self.namespace, file.id);
        let (run, window) = (&layers[plan.range.clone()], self.timing.backup_window);
        if needs_freeze(file, run) {
            let author = Author::new(ClientId(0), self.deadline());
            return namespace.freezer.freeze(&[id], Some(author)).await;
        }
        let new = match plan.layout {
            Some(layout) => self.build(id, layout, run).await?,
            None => run[0].layer.clone(),
        };
        let change = Arc::new((Vec::from_iter(run.iter().map(|it| it.layer.clone())), new));
        // The file comes last, because its swap ends the reference of the merge.
        let own = [ReferenceHolder::present(id)];
        for holders in plan.others.chunks(SWAPPED_AT_ONCE).chain([&own[..]]) {
            let (change, holders) = (change.clone(), Arc::<[ReferenceHolder]>::from(holders));
            let swapped = namespace.run_own(self.deadline(), move |txn, ctx| {
                let (change, holders) = (change.clone(), holders.clone());
                Box::pin(
                    async move { swap(txn, ctx, id, &holders, &change.0, &change.1, window).await },
                )
            });
            swapped.await?;
        }
        Ok(())
    }

    /// The space for 100 bytes with this layout.
    fn percent_of(&self, layout: &Layout) -> u64 {
        let map = self.namespace.cluster.routing();
        let replicas = layout
            .chain_of(&map, 0)
            .map_or(1, |chain| chain.targets.len());
        layout
            .coding()
            .map_or(100 * replicas as u64, |it| it.code.percent())
    }

    /// Whether the file has a layer that can have hidden bytes, and that no snapshot needs.
    async fn may_free_space(&self, stack: &Stack) -> Result<bool, MetaError> {
        let txn = &mut *self.namespace.kv.begin();
        for (position, layer) in stack.frozen.iter().enumerate() {
            let may_hide = layer.is_cut || position > 0 || stack.top.is_some();
            if may_hide && present_holders(txn, layer.id).await?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// When to look again at a file that is open for writing, or was changed lately.
    async fn until_unchanged(&self, file: &Inode) -> Again {
        let (age, mut delay) = (
            Duration::from_nanos(self.now_ns().saturating_sub(file.times.ctime_ns)),
            self.timing.delay,
        );
        let is_written =
            store::session::has_writer(&mut *self.namespace.kv.begin(), file.id).await?;
        if age < delay && self.is_short_of_space(DISK_PERCENT_MAX).await {
            delay = delay.min(RENEWED_EVERY);
        }
        Ok((is_written || age < delay).then(|| tasks::next(self.now_ns(), delay)))
    }

    pub(super) async fn measure_layers(
        &self,
        layers: &[Layer],
    ) -> Result<Vec<Measured>, MetaError> {
        let mut measured = Vec::new();
        for layer in layers {
            let is_shared = references::holders(
                &mut *self.namespace.kv.begin(),
                layer.id,
                ReadMode::Snapshot,
            )
            .await?
            .len()
                > 1;
            let chunks = self
                .namespace
                .chunks
                .lengths(layer.id, &layer.layout)
                .await?;
            measured.push(Measured {
                layer: layer.clone(),
                chunks,
                is_shared,
                percent: self.percent_of(&layer.layout),
            });
        }
        Ok(measured)
    }

    /// Writes the layer that stands for these.
    async fn build(
        &self,
        file: InodeId,
        layout: Layout,
        run: &[Measured],
    ) -> Result<Layer, MetaError> {
        let namespace = &*self.namespace;
        let id = namespace.ids.next(None, self.deadline()).await?;
        let new = Layer {
            id,
            limit: run[0].layer.limit,
            is_cut: false,
            layout,
        };
        self.renew(file, &new, true).await?;
        let mut pace = Pace {
            keeper: self,
            file,
            layer: &new,
            renewed: namespace.env.now(),
        };
        let written = match new.layout.coding() {
            Some(coding) => self.encode(&mut pace, run, coding).await,
            None => self.copy(&mut pace, run).await,
        };
        if written.is_err() {
            // Otherwise the attempts at a full disk would fill it again before the first one is
            // collected.
            let layout = new.layout.clone();
            namespace
                .run_own(self.deadline(), move |txn, ctx| {
                    let layout = layout.clone();
                    Box::pin(async move { end(txn, ctx, file, id, &layout).await })
                })
                .await?;
        }
        written.map(|()| new)
    }

    async fn copy(&self, pace: &mut Pace<'_>, run: &[Measured]) -> Result<(), MetaError> {
        let (chunks, sources) = (
            &*self.namespace.chunks,
            Vec::from_iter(merging::sources(run)),
        );
        let (inode, layout) = (pace.layer.id, &pace.layer.layout);
        for batch in sources.chunks((BYTES_AT_ONCE / layout.chunk_size).max(1) as usize) {
            let copy = |&(index, (position, _)): &(u32, (usize, u32))| {
                chunks.copy(&run[position].layer, ChunkId { inode, index }, layout)
            };
            pace.step(Vec::from_iter(batch.iter().map(copy))).await?;
        }
        // A chain can lose what it has acknowledged if all of its disks lose power.
        let stored = chunks.lengths(inode, layout).await?;
        let expected = sources
            .into_iter()
            .map(|(index, (_, length))| (index, length));
        stored
            .into_iter()
            .eq(expected)
            .then_some(())
            .ok_or(INCOMPLETE)
    }

    async fn renew(&self, file: InodeId, layer: &Layer, is_new: bool) -> Result<(), MetaError> {
        let (layout, layer) = (layer.layout.clone(), layer.id);
        let renewed = self.namespace.run_own(self.deadline(), move |txn, ctx| {
            let merging = Merging {
                layout: layout.clone(),
                alive_ns: ctx.now_ns,
            };
            Box::pin(async move {
                // The first one reads too. Else an attempt whose commit arrives late could bring
                // the reference back after the swap.
                let is_held = references::merging(txn, file, layer).await?.is_some();
                if is_new {
                    tasks::add(
                        txn,
                        Task::WatchMerge { file, layer },
                        tasks::next(ctx.now_ns, RENEWED_EVERY),
                    );
                } else if !is_held {
                    return Err(LOST);
                }
                references::store_merging(txn, file, layer, &merging);
                Ok(())
            })
        });
        renewed.await
    }
}

fn needs_freeze(file: &Inode, run: &[Measured]) -> bool {
    let (now, first) = (file.stack(), Some(run[0].layer.id));
    now.top == first || now.lacks_seal && now.frozen.first().map(|it| it.id) == first
}

/// The files that have a layer, unless they are too many, or a snapshot or a backup needs it.
async fn present_holders(
    txn: &mut dyn Transaction,
    layer: InodeId,
) -> Result<Option<Vec<InodeId>>, MetaError> {
    let all = references::holders_up_to(txn, layer, HOLDERS_MAX, ReadMode::Snapshot).await?;
    Ok(all
        .iter()
        .map(|it| (it.copy == 0 && all.len() < HOLDERS_MAX).then_some(it.inode))
        .collect())
}

/// Until when a backup may need a layer that is replaced now (protocol HI8). FoundationDB has its
/// own backups, which can begin at any time.
async fn kept_until(
    txn: &mut dyn Transaction,
    window: Duration,
    now_ns: u64,
) -> Result<Option<u64>, MetaError> {
    let start = if txn.is_remote() {
        Some(now_ns)
    } else {
        store::server::last_backup::start(txn).await?
    };
    let window_ns = u64::try_from(window.as_nanos()).unwrap_or(u64::MAX);
    Ok(start
        .map(|it| it.min(now_ns).saturating_add(window_ns))
        .filter(|it| *it > now_ns))
}

/// The writing of a new layer.
pub(super) struct Pace<'a> {
    keeper: &'a Keeper,
    file: InodeId,
    pub(super) layer: &'a Layer,
    renewed: Instant,
}

impl Pace<'_> {
    /// Waits for some writes, gives way to clients, and keeps the reference.
    pub(super) async fn step(
        &mut self,
        writes: Vec<BoxFuture<'_, Result<(), Status>>>,
    ) -> Result<(), MetaError> {
        let (namespace, env) = (&self.keeper.namespace, &self.keeper.namespace.env);
        let (began, served) = (env.now(), namespace.served());
        join_all(writes)
            .await
            .into_iter()
            .collect::<Result<(), Status>>()?;
        if namespace.served() != served {
            // Half of the time belongs to the clients.
            env.sleep((env.now() - began).min(Duration::from_secs(1)))
                .await;
        }
        if env.now() >= self.renewed + RENEWED_EVERY {
            self.keeper.renew(self.file, self.layer, false).await?;
            self.renewed = env.now();
        }
        Ok(())
    }
}

pub(super) const INCOMPLETE: MetaError = MetaError::InProgress {
    what: "the chains lack chunks of a merged layer, so it is written again",
};

const LOST: MetaError = MetaError::InProgress {
    what: "a merge took too long and has lost its layer, so it begins again",
};

/// A record with references to layers.
pub(super) enum Held {
    Present(Inode),
    Trashed(Saved),
    /// In a snapshot, under this key.
    Saved(Vec<u8>, Saved),
}

impl Held {
    /// Conflicts when the record changes.
    pub(super) async fn load(
        txn: &mut dyn Transaction,
        holder: ReferenceHolder,
    ) -> Result<Option<Self>, MetaError> {
        if holder.copy > 0 {
            return Ok(past::of_holder(txn, holder)
                .await?
                .map(|(key, saved)| Self::Saved(key, saved)));
        }
        match store::inode::load_unsaved(txn, holder.inode, ReadMode::Serializable).await? {
            Some(file) => Ok(Some(Self::Present(file))),
            None => Ok(trash::load_inode(txn, holder.inode)
                .await?
                .map(Self::Trashed)),
        }
    }

    pub(super) fn inode(&mut self) -> &mut Inode {
        match self {
            Self::Present(inode) => inode,
            Self::Trashed(saved) | Self::Saved(_, saved) => &mut saved.inode,
        }
    }

    fn store(&self, txn: &mut dyn Transaction) {
        match self {
            Self::Present(inode) => store::inode::store(txn, inode),
            Self::Trashed(saved) => trash::store_inode(txn, saved),
            Self::Saved(key, saved) => txn.set(key, &codec::encode(saved)),
        }
    }
}

/// Lets `new` stand for `old` in those of these records that still have these layers. No snapshot
/// shows the difference, so nothing is saved.
async fn swap(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    id: InodeId,
    holders: &[ReferenceHolder],
    old: &[Layer],
    new: &Layer,
    backup_window: Duration,
) -> Result<(), MetaError> {
    let is_built = old.iter().all(|it| it.id != new.id);
    if is_built
        && references::merging(txn, id, new.id).await?.is_none()
        && !ctx.env.makes_mistake(Mistake::SwapWithoutReference)
    {
        return Err(LOST);
    }
    let kept_ns = kept_until(txn, backup_window, ctx.now_ns).await?;
    for holder in holders {
        if let Some(mut held) = Held::load(txn, *holder).await?
            && let Some(mut stack) = merging::swapped(&held.inode().stack(), old, new.clone())
            && held
                .inode()
                .layout()
                .is_some_and(|layout| stack.is_valid(layout))
        {
            if ctx.env.makes_mistake(Mistake::SwapForgetsLimit) {
                stack
                    .frozen
                    .iter_mut()
                    .filter(|it| it.id == new.id)
                    .for_each(|it| it.limit = new.limit);
            }
            for (layer, until_ns) in old
                .iter()
                .filter(|it| it.id != new.id)
                .filter_map(|it| Some((it, kept_ns?)))
            {
                references::keep_replaced(txn, layer, new.id, until_ns);
            }
            references::restack_as(txn, *holder, held.inode(), stack, ctx.now_ns).await?;
            held.store(txn);
        }
    }
    ctx.queued.store(true, Ordering::Relaxed);
    if is_built && holders.contains(&ReferenceHolder::present(id)) {
        end(txn, ctx, id, new.id, &new.layout).await
    } else {
        Ok(())
    }
}

/// Removes the reference of a merge.
async fn end(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    file: InodeId,
    layer: InodeId,
    layout: &Layout,
) -> Result<(), MetaError> {
    ctx.queued.store(true, Ordering::Relaxed);
    references::release(txn, layer, layout, ReferenceHolder::merge(file), ctx.now_ns).await
}

/// Gives up the layer of a merge that has stopped.
pub(super) async fn watch(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    file: InodeId,
    layer: InodeId,
) -> Again {
    let Some(merging) = references::merging(txn, file, layer).await? else {
        return Ok(None);
    };
    if Duration::from_nanos(ctx.now_ns.saturating_sub(merging.alive_ns)) < STOPPED_AFTER {
        return Ok(Some(tasks::next(ctx.now_ns, RENEWED_EVERY)));
    }
    end(txn, ctx, file, layer, &merging.layout)
        .await
        .map(|()| None)
}
