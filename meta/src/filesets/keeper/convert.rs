//! Rewrites the layers of files on the tables of their filesets: as one coded layer, or with
//! replicas again (protocol EC11).
//!
//! This server plans, and swaps the new layer in. The bytes pass through the movers if there are
//! any.

use std::collections::BTreeSet;

use common::env::Mistake;
use kv::{Kv as _, ReadMode};
use types::{
    code::Coding,
    fileset::FilesetId,
    id::{ChainTableId, InodeId},
    inode::Inode,
    layer::Layer,
    layout::Layout,
    node::{NodeKind, NodeStatus},
    rpc::mover::EncodeRequest,
    status::StatusCode,
};

use super::{
    Again, Keeper,
    conversions::{self, Limits},
    merge::{DISK_PERCENT_MAX, Held, INCOMPLETE, Pace, Plan, RENEWED_EVERY},
};
use crate::{
    error::MetaError,
    filesets::membership,
    rules::merging::{self, Measured, Sharer},
    store::{
        self,
        filesets::references::{self, ReferenceHolder},
    },
};

/// The data in one request to a mover.
const BYTES_IN_REQUEST: u64 = 32 << 20;

/// The most requests of one file at a time.
const REQUESTS_MAX: usize = 32;

/// A layer with more records than this keeps its form.
const SHARERS_MAX: usize = 256;

/// How often missing shards are written again before the layer is given up.
const ROUNDS: usize = 3;

impl Keeper {
    async fn limits(&self) -> Limits {
        Limits {
            bytes_min: self.timing.coded_bytes_min,
            seconds_max: if self.is_short_of_space(DISK_PERCENT_MAX).await {
                RENEWED_EVERY.as_secs()
            } else {
                u64::MAX
            },
        }
    }

    pub(super) async fn sweep(&self, id: FilesetId) -> Again {
        let (limits, started_ns) = (self.limits().await, self.started_ns);
        self.while_due(move |txn, ctx| {
            Box::pin(conversions::sweep(txn, ctx, id, limits, started_ns))
        })
        .await
    }

    /// The next sweep queues a file again that cannot be converted now.
    pub(super) async fn convert(&self, id: InodeId) -> Again {
        let namespace = &*self.namespace;
        // To freeze the top, and to rewrite.
        for _ in 0..2 {
            let Some(file) = namespace.freezer.load(&[id], None).await?.pop() else {
                break;
            };
            let (txn, mut stack) = (&mut *namespace.kv.begin(), file.stack());
            let Some((destination, layout)) = membership::destination(txn, &file)
                .await?
                .zip(file.layout())
            else {
                break;
            };
            let (table, is_written) = (
                destination.table,
                store::session::has_writer(txn, id).await?,
            );
            let is_there = stack.all(layout).all(|(_, it)| it.table == table);
            // Only a disk that fills up makes a file due earlier.
            let patient = Limits {
                bytes_min: 0,
                seconds_max: u64::MAX,
            };
            if is_there
                || is_written
                || !patient.is_old(destination, &file, self.now_ns())
                    && !self
                        .limits()
                        .await
                        .is_old(destination, &file, self.now_ns())
            {
                break;
            }
            // As if the top were frozen, to find out whether that is worth it.
            stack.freeze(layout, file.length());
            let layers = self.measure_layers(&stack.frozen).await?;
            let Some(plan) = self.plan(&file, &layers, table).await? else {
                break;
            };
            if !self.reserve(id, &layers[plan.range.clone()]) {
                return Ok(Some(self.now_ns()));
            }
            match self.rewrite_if_it_fits(&file, &layers, plan).await {
                // The file needs space in both forms for a while. The manager warns of full disks.
                Err(MetaError::Remote(status)) if status.code == StatusCode::NoSpace => break,
                done => done?,
            }
        }
        Ok(None)
    }

    /// Reserves layers for a file until the end of the round, unless another file has one of them.
    /// Two clones that are converted at once would each give their new layer to the other one, and
    /// take twice the space from then on.
    fn reserve(&self, file: InodeId, run: &[Measured]) -> bool {
        let mut converting = self.converting.lock();
        let is_free = |it: &Measured| converting.get(&it.layer.id).is_none_or(|by| *by == file);
        let are_free = run.iter().all(is_free);
        if are_free {
            converting.extend(run.iter().map(|it| (it.layer.id, file)));
        }
        are_free
    }

    /// The plan for a file that is coded, and stays so unless its fileset says otherwise.
    pub(super) async fn plan_recoding(
        &self,
        file: &Inode,
        layers: &[Measured],
    ) -> Result<Option<Plan>, MetaError> {
        let Some(lowest) = layers
            .last()
            .map(|it| &it.layer.layout)
            .filter(|it| it.is_coded())
        else {
            return Ok(None);
        };
        let wanted = membership::destination(&mut *self.namespace.kv.begin(), file).await?;
        self.plan(file, layers, wanted.map_or(lowest.table, |it| it.table))
            .await
    }

    async fn plan(
        &self,
        file: &Inode,
        layers: &[Measured],
        table: ChainTableId,
    ) -> Result<Option<Plan>, MetaError> {
        let (namespace, map) = (&*self.namespace, self.namespace.cluster.routing());
        let (Some(own), Some(sharers)) =
            (file.layout(), self.sharers(file.id, layers, table).await?)
        else {
            return Ok(None);
        };
        let ((holders, sharers), seed): ((Vec<_>, Vec<_>), _) =
            (sharers.into_iter().unzip(), namespace.env.random_u64());
        let chosen = match map.code_of(table) {
            Some(code) => {
                merging::choose_coded(layers, &sharers, table, code, self.timing.coded_bytes_min)
                    .and_then(|range| {
                        let length = layers[range.start].layer.limit;
                        Some((
                            range,
                            namespace.picker.pick_coded(
                                &map,
                                table,
                                own.chunk_size,
                                length,
                                seed,
                            )?,
                        ))
                    })
            }
            None => merging::choose_moved(layers, table).zip(namespace.picker.pick(
                &map,
                Some(&Layout {
                    table,
                    ..own.clone()
                }),
                seed,
            )),
        };
        let Some((range, layout)) = chosen else {
            return Ok(None);
        };
        let willing = holders
            .into_iter()
            .zip(&sharers)
            .filter(|(_, it)| it.is_willing);
        let others = willing.map(|(holder, _)| holder).collect();
        Ok(Some(Plan {
            range,
            layout: Some(layout),
            others,
        }))
    }

    /// The other records that have some of these layers. `None` if there are too many.
    async fn sharers(
        &self,
        file: InodeId,
        layers: &[Measured],
        table: ChainTableId,
    ) -> Result<Option<Vec<(ReferenceHolder, Sharer)>>, MetaError> {
        let (kv, mut holders, mut found) = (&self.namespace.kv, BTreeSet::new(), Vec::new());
        for it in layers.iter().filter(|it| it.is_shared) {
            holders.extend(
                references::holders_up_to(
                    &mut *kv.begin(),
                    it.layer.id,
                    SHARERS_MAX + 1,
                    ReadMode::Snapshot,
                )
                .await?,
            );
        }
        if holders.len() > SHARERS_MAX {
            return Ok(None);
        }
        for holder in holders
            .into_iter()
            .filter(|it| *it != ReferenceHolder::present(file))
        {
            let txn = &mut *kv.begin();
            let Some(mut held) = Held::load(txn, holder).await? else {
                continue;
            };
            let is_willing = match &held {
                Held::Present(other) => membership::destination(txn, other)
                    .await?
                    .is_some_and(|it| it.table == table),
                _ => true,
            };
            found.push((
                holder,
                Sharer {
                    stack: held.inode().stack(),
                    is_willing,
                },
            ));
        }
        Ok(Some(found))
    }

    /// Writes a coded layer. It is complete only when a listing after the last write has found all
    /// shards: a member may have lost power, or may have been rebuilt before the others had their
    /// shards (protocol RW3).
    pub(super) async fn encode(
        &self,
        pace: &mut Pace<'_>,
        run: &[Measured],
        coding: Coding,
    ) -> Result<(), MetaError> {
        let (namespace, layer) = (&*self.namespace, pace.layer);
        let sources: Vec<Layer> = run.iter().map(|it| it.layer.clone()).collect();
        let map = namespace.cluster.routing();
        let movers = map
            .nodes
            .values()
            .filter(|it| (it.kind, it.status) == (NodeKind::Mover, NodeStatus::Alive));
        let at_once = (2 * movers.count()).clamp(1, REQUESTS_MAX);
        let length = usize::try_from(BYTES_IN_REQUEST / coding.stripe_bytes())
            .unwrap_or(1)
            .max(1);
        let mut missing = Vec::from_iter(0..coding.stripes());
        for _ in 0..ROUNDS {
            let runs = missing
                .chunk_by(|one, next| one + 1 == *next)
                .flat_map(|it| it.chunks(length));
            let requests = Vec::from_iter(runs.map(|it| it[0]..it[it.len() - 1] + 1));
            for batch in requests.chunks(at_once) {
                let request = |stripes: &std::ops::Range<u32>| EncodeRequest {
                    sources: sources.clone(),
                    layer: layer.clone(),
                    stripes: stripes.clone(),
                };
                let batch = Vec::from_iter(batch.iter().map(request));
                let written = pace
                    .step(Vec::from_iter(
                        batch.iter().map(|it| namespace.chunks.encode(it)),
                    ))
                    .await;
                if namespace.env.makes_mistake(Mistake::GiveUpReplicasEarly) {
                    return Ok(());
                }
                written?;
            }
            missing = namespace.chunks.incomplete_stripes(layer).await?;
            if missing.is_empty() {
                return Ok(());
            }
        }
        Err(INCOMPLETE)
    }
}
