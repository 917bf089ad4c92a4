//! Rewrites neighbouring layers of a file as one, while programs go on (protocol RW1 to RW4).
//!
//! The new layer has a reference of its own until a transaction swaps it in. If this server stops, `watch` removes that reference.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures::future::join_all;
use kv::Kv as _;
use kv::{ReadMode, Transaction};
use types::{
    chunk::ChunkId,
    id::{ClientId, InodeId},
    inode::Inode,
    layer::{Layer, Stack},
    layout::Layout,
    status::Status,
};

use super::{Again, Keeper};
use crate::{
    error::MetaError,
    leases::Author,
    ops::{Context, files::layers::LAYERS_WANTED, history::writers},
    rules::merging::{self, Measured},
    store::{
        self,
        filesets::{
            references::{self, Holder, Merging, Release},
            tasks::{self, Task},
        },
        garbage::Garbage,
    },
};

/// A merge that has made no progress for this long loses its layer.
const STOPPED_AFTER: Duration = Duration::from_secs(600);

/// How often it says that it makes progress.
const RENEWED_EVERY: Duration = Duration::from_secs(60);

/// The bytes that it copies at the same time, or one chunk.
const BYTES_AT_ONCE: u32 = 8 << 20;

/// Above this percentage of a disk, a file has to be unchanged only for `RENEWED_EVERY`.
const DISK_PERCENT_MAX: u64 = 80;

impl Keeper {
    pub(super) async fn merge(&self, id: InodeId) -> Again {
        let namespace = &*self.namespace;
        let Some(file) = namespace.freezer.load(&[id], None).await?.pop() else {
            return Ok(None);
        };
        let (mut stack, Some(layout)) = (file.stack(), file.layout()) else {
            return Ok(None);
        };
        let is_urgent = stack.frozen.len() > LAYERS_WANTED;
        if !is_urgent {
            if !self.may_free_space(&stack).await? {
                return Ok(None);
            }
            if let Some(due_ns) = self.until_unchanged(&file).await? {
                return Ok(Some(due_ns));
            }
            // As if the top were frozen, to find out whether that is worth it.
            stack.freeze(layout, file.length());
        }
        let layers = self.measure_layers(&stack.frozen).await?;
        let Some(range) =
            merging::choose(&layers, if is_urgent { LAYERS_WANTED } else { usize::MAX })
        else {
            return Ok(None);
        };
        let (run, now) = (&layers[range.clone()], file.stack());
        if now.top == Some(run[0].layer.id) || now.lacks_seal && range.start == 0 {
            namespace
                .freezer
                .freeze(&[id], Some(Author::new(ClientId(0), self.deadline())))
                .await?;
            return Ok(Some(self.now_ns()));
        }
        let new = match merging::is_hidden_by_first(run) {
            true => run[0].layer.clone(),
            false => self.build(id, layout, run).await?,
        };
        let change = Arc::new((Vec::from_iter(run.iter().map(|it| it.layer.clone())), new));
        let swapped = namespace.run_own(self.deadline(), move |txn, ctx| {
            let change = change.clone();
            Box::pin(async move { swap(txn, ctx, id, &change.0, &change.1).await })
        });
        swapped.await.map(|()| Some(self.now_ns()))
    }

    /// Whether the file is the only holder of a layer that can have hidden bytes.
    async fn may_free_space(&self, stack: &Stack) -> Result<bool, MetaError> {
        let txn = &mut *self.namespace.kv.begin();
        for (position, layer) in stack.frozen.iter().enumerate() {
            let may_hide = layer.is_cut || position > 0 || stack.top.is_some();
            if may_hide
                && references::holders(txn, layer.id, ReadMode::Snapshot)
                    .await?
                    .len()
                    < 2
            {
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
        let is_written = writers::has_writer(&mut *self.namespace.kv.begin(), file.id).await?;
        if age < delay && self.is_short_of_space(DISK_PERCENT_MAX).await {
            delay = delay.min(RENEWED_EVERY);
        }
        Ok((is_written || age < delay).then(|| tasks::next(self.now_ns(), delay)))
    }

    async fn measure_layers(&self, layers: &[Layer]) -> Result<Vec<Measured>, MetaError> {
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
            });
        }
        Ok(measured)
    }

    /// Writes the layer that stands for these.
    async fn build(
        &self,
        file: InodeId,
        layout: &Layout,
        run: &[Measured],
    ) -> Result<Layer, MetaError> {
        let (namespace, sources) = (&*self.namespace, Vec::from_iter(merging::sources(run)));
        let id = namespace.ids.next(None, self.deadline()).await?;
        let new = Layer {
            id,
            limit: run[0].layer.limit,
            is_cut: false,
            layout: layout.clone(),
        };
        self.renew(file, &new, true).await?;
        // A loss of power must not take the reference away, or the chunks would stay.
        namespace.kv.sync().await?;
        let mut renewed = namespace.env.now();
        for batch in sources.chunks((BYTES_AT_ONCE / layout.chunk_size).max(1) as usize) {
            let (began, served) = (namespace.env.now(), namespace.served());
            let copy = |(index, (position, _)): &(u32, (usize, u32))| {
                namespace.chunks.copy(
                    &run[*position].layer,
                    ChunkId {
                        inode: id,
                        index: *index,
                    },
                    layout,
                )
            };
            join_all(Vec::from_iter(batch.iter().map(copy)))
                .await
                .into_iter()
                .collect::<Result<(), Status>>()?;
            if namespace.served() != served {
                // Half of the time belongs to the clients.
                namespace
                    .env
                    .sleep((namespace.env.now() - began).min(Duration::from_secs(1)))
                    .await;
            }
            if namespace.env.now() >= renewed + RENEWED_EVERY {
                self.renew(file, &new, false).await?;
                renewed = namespace.env.now();
            }
        }
        // A chain can lose what it has acknowledged if all of its disks lose power.
        let stored = namespace.chunks.lengths(id, layout).await?;
        match stored.into_iter().eq(sources
            .into_iter()
            .map(|(index, (_, length))| (index, length)))
        {
            true => Ok(new),
            false => Err(MetaError::InProgress {
                what: "the chains lack chunks of a merged layer, so it is written again",
            }),
        }
    }

    async fn renew(&self, file: InodeId, layer: &Layer, is_new: bool) -> Result<(), MetaError> {
        let (layout, layer) = (layer.layout.clone(), layer.id);
        let renewed = self.namespace.run_own(self.deadline(), move |txn, ctx| {
            let merging = Merging {
                layout: layout.clone(),
                alive_ns: ctx.now_ns,
            };
            Box::pin(async move {
                if is_new {
                    tasks::add(
                        txn,
                        Task::WatchMerge { file, layer },
                        tasks::next(ctx.now_ns, RENEWED_EVERY),
                    );
                } else if references::merging(txn, file, layer).await?.is_none() {
                    return Err(LOST);
                }
                references::store_merging(txn, file, layer, &merging);
                Ok(())
            })
        });
        renewed.await
    }
}

const LOST: MetaError = MetaError::InProgress {
    what: "a merge took too long and has lost its layer, so it begins again",
};

/// Lets `new` stand for `old`, if the file still has these layers. No snapshot shows the difference, so nothing is saved.
async fn swap(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    id: InodeId,
    old: &[Layer],
    new: &Layer,
) -> Result<(), MetaError> {
    let is_built = old.iter().all(|it| it.id != new.id);
    if is_built
        && references::merging(txn, id, new.id).await?.is_none()
        && !ctx.env.makes_mistake("swap-without-reference")
    {
        return Err(LOST);
    }
    if let Some(mut file) = store::inode::load_unsaved(txn, id, ReadMode::Serializable).await?
        && let Some(mut stack) = merging::swapped(&file.stack(), old, new.clone())
    {
        if ctx.env.makes_mistake("swap-forgets-limit") {
            stack
                .frozen
                .iter_mut()
                .filter(|it| it.id == new.id)
                .for_each(|it| it.limit = new.limit);
        }
        references::restack(
            txn,
            &mut file,
            stack,
            Release {
                now_ns: ctx.now_ns,
                garbage: Garbage::Replaced,
            },
        )
        .await?;
        store::inode::store(txn, &file);
    }
    if is_built {
        references::release(
            txn,
            new.id,
            &new.layout,
            Holder::merge(id),
            Release::at(ctx.now_ns),
        )
        .await?;
    }
    ctx.queued.store(true, Ordering::Relaxed);
    Ok(())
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
    references::release(
        txn,
        layer,
        &merging.layout,
        Holder::merge(file),
        Release::at(ctx.now_ns),
    )
    .await
    .map(|()| None)
}
