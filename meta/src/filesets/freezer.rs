//! Freezes the top layers of files that may have writers (protocol LY5).
//!
//! First the layers are sealed on all their chains. Then one transaction freezes those that are
//! still the tops of their files. Nothing is stored in between: a writer that finds a sealed top
//! has the work repeated (LY6).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use common::env::{Env, Mistake};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kv::{ReadMode, Transaction, transact};
use types::{
    id::{ChainId, InodeId},
    inode::{Inode, InodeData, InodeFlags},
    layout::FILE_LENGTH_MAX,
    routing::RoutingInfo,
    rpc::storage::Marker,
    status::Status,
    version::TruncateVersion,
};

use super::writers;
use crate::{
    error::MetaError,
    leases::{Author, LeasedKv},
    operation::Reading,
    remote::{
        chunks::{self, Chunks},
        cluster::Cluster,
    },
    store::{self, filesets::references},
};

/// The time limit of the transactions here. They must not fail after slow work on chunks.
pub(crate) const TRANSACTION_TIME: Duration = Duration::from_secs(10);

/// The chains that are asked at the same time.
const CHAINS_AT_ONCE: usize = 64;

/// Seals the top layers of files on their chains, and then freezes them in the store.
#[derive(Clone, Debug)]
pub(crate) struct Freezer {
    pub(crate) env: Env,
    pub(crate) kv: LeasedKv,
    pub(crate) chunks: Arc<dyn Chunks>,
    pub(crate) cluster: Arc<dyn Cluster>,
}

/// An unfinished truncate, as the inode describes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Pending {
    pub(crate) length: u64,
    pub(crate) old_length: u64,
    version: TruncateVersion,
}

impl Pending {
    pub(crate) fn of(inode: &Inode) -> Option<Self> {
        match inode.data {
            InodeData::File {
                truncating: Some(intent),
                length,
                truncate_version,
                ..
            } => Some(Self {
                length: intent.length,
                old_length: length,
                version: truncate_version,
            }),
            _ => None,
        }
    }

    /// Whether the data that is left has to be counted, because the holes may be on either side of
    /// the new end.
    pub(crate) fn needs_count(self, inode: &Inode) -> bool {
        self.length > 0 && inode.used() < inode.length()
    }

    /// Stores the length of the intent and clears the intent. `held` is the result of that count.
    /// The caller stores the inode.
    pub(crate) fn complete(
        self,
        txn: &mut dyn Transaction,
        inode: &mut Inode,
        held: u64,
        now_ns: u64,
    ) {
        let InodeData::File {
            length,
            truncate_version,
            truncating,
            holes,
            ..
        } = &mut inode.data
        else {
            return;
        };
        *holes = match self.length.checked_sub(*length) {
            Some(grown) => *holes + grown,
            None if *holes == 0 => 0,
            None => self.length.saturating_sub(held),
        };
        (*length, *truncate_version, *truncating) =
            (self.length, TruncateVersion(truncate_version.0 + 1), None);
        inode.times.changed(now_ns);
        if self.length == 0 {
            inode.flags.set(InodeFlags::HOLES_KNOWN, true);
        }
        store::session::unreported::clear(txn, inode.id);
    }
}

/// A file as it was before its seal, and what the chains have said.
#[derive(Debug)]
struct Sealed {
    file: Inode,
    /// The top, or the layer that lacks a seal.
    layer: Option<InodeId>,
    end: u64,
    /// The bytes that its chunks hold, if they were counted.
    held: Option<u64>,
}

impl Freezer {
    /// Leaves these files without a top layer, and completes their truncates. One that has changed
    /// meanwhile may stay as it is, so the caller has to look again. The write leases of other
    /// clients than `author` end first.
    ///
    /// # Errors
    /// When the store or storage fails.
    pub(crate) async fn freeze(
        &self,
        files: &[InodeId],
        author: Option<Author>,
    ) -> Result<(), MetaError> {
        let found = self.load(files, author).await?;
        let mut sealed = self.seal(found).await?;
        for it in &mut sealed {
            let (file, mut stack) = (&it.file, it.file.stack());
            let counted = match Pending::of(file) {
                Some(pending) => pending.needs_count(file).then_some(pending.length),
                // A writer may have filled holes, and a snapshot will get no report.
                None => (stack.top.is_some() && file.used() < file.length())
                    .then_some(it.end.max(file.length())),
            };
            if let Some((length, layout)) = counted.zip(file.layout()) {
                stack.freeze(layout, length);
                it.held = Some(chunks::held_by(&*self.chunks, &stack, layout).await?);
            }
        }
        let (sealed, now_ns) = (&sealed, self.env.wall().0);
        transact(
            &self.env,
            &self.kv_for(author),
            self.env.now() + TRANSACTION_TIME,
            |txn| {
                Box::pin(async move {
                    kv::rehearse(txn, sealed, |txn, it| {
                        Box::pin(store_frozen(txn, it, now_ns))
                    })
                    .await;
                    for it in sealed {
                        store_frozen(txn, it, now_ns).await?;
                    }
                    Ok(())
                })
            },
        )
        .await
    }

    fn kv_for(&self, author: Option<Author>) -> LeasedKv {
        let author = author.map(|it| Author {
            reading: Reading::Content,
            fresh: InodeId(0),
            ..it
        });
        self.kv.on_behalf_of(author, &Arc::default())
    }

    /// Those of these inodes that exist, after the write leases of other clients than `author` have
    /// ended.
    ///
    /// # Errors
    /// When the store fails, or a client keeps its lease until the deadline of the author.
    pub(crate) async fn load(
        &self,
        files: &[InodeId],
        author: Option<Author>,
    ) -> Result<Vec<Inode>, MetaError> {
        let deadline = author.map_or(self.env.now() + TRANSACTION_TIME, |it| it.deadline);
        transact(&self.env, &self.kv_for(author), deadline, |txn| {
            Box::pin(async move {
                store::inode::prefetch(txn, files.iter().copied()).await?;
                let mut found = Vec::new();
                for file in files {
                    found.extend(store::inode::load(txn, *file, ReadMode::Snapshot).await?);
                }
                Ok(found)
            })
        })
        .await
    }

    async fn seal(&self, files: Vec<Inode>) -> Result<Vec<Sealed>, MetaError> {
        let map = self.cluster.routing();
        let (mut sealed, mut by_chain) = (
            Vec::new(),
            BTreeMap::<ChainId, Vec<(usize, InodeId)>>::new(),
        );
        for (position, file) in files.into_iter().enumerate() {
            let needed = needed_seal(&self.env, &map, &file)?;
            for (layer, chain) in needed
                .iter()
                .flat_map(|(layer, chains)| chains.iter().map(move |chain| (*layer, *chain)))
            {
                by_chain.entry(chain).or_default().push((position, layer));
            }
            sealed.push(Sealed {
                file,
                layer: needed.map(|(layer, _)| layer),
                end: 0,
                held: None,
            });
        }
        if self.env.makes_mistake(Mistake::FreezeWithoutSeal) {
            return Ok(sealed);
        }
        let calls = by_chain.into_iter().map(|(chain, layers)| async move {
            let (positions, ids): (Vec<_>, Vec<_>) = layers.into_iter().unzip();
            let last = self.chunks.seal_on(chain, &ids, Marker::Sealed).await?;
            Ok::<_, Status>(Vec::from_iter(positions.into_iter().zip(last)))
        });
        let answers: Vec<_> = stream::iter(Vec::from_iter(calls))
            .buffer_unordered(CHAINS_AT_ONCE)
            .try_collect()
            .await?;
        for (position, last) in answers.into_iter().flatten() {
            let it = &mut sealed[position];
            let end = last
                .zip(it.file.layout())
                .filter(|_| !self.env.makes_mistake(Mistake::LengthFromReports))
                .map_or(0, |(last, layout)| last.file_length(layout));
            it.end = it.end.max(end.min(FILE_LENGTH_MAX));
        }
        Ok(sealed)
    }
}

/// The layer of a file that has to be sealed, and on which chains.
///
/// # Errors
/// InProgress if the map lacks its chains.
pub(crate) fn needed_seal(
    env: &Env,
    map: &RoutingInfo,
    file: &Inode,
) -> Result<Option<(InodeId, BTreeSet<ChainId>)>, MetaError> {
    let stack = file.stack();
    let (layer, layout, end) = match (stack.top.zip(file.layout()), stack.frozen.first()) {
        (Some((top, layout)), _) if env.makes_mistake(Mistake::SealOneChain) => (top, layout, 1),
        (Some((top, layout)), _) if env.makes_mistake(Mistake::SealBelowLength) => {
            (top, layout, file.length())
        }
        (Some((top, layout)), _) => (top, layout, u64::MAX),
        // It has no writer, and a reader learns of the new stack together with a greater length.
        (None, Some(layer)) if stack.lacks_seal => (layer.id, &layer.layout, layer.limit),
        (None, _) => return Ok(None),
    };
    let used = (0..layout.stripe_size)
        .take_while(|index| u64::from(*index) * u64::from(layout.chunk_size) < end);
    let chains: Option<_> = used
        .map(|index| Some(layout.chain_of(map, index)?.id))
        .collect();
    let chains = chains.ok_or(MetaError::InProgress {
        what: "the map of this server lacks the chains of the file",
    })?;
    Ok(Some((layer, chains)))
}

async fn store_frozen(
    txn: &mut dyn Transaction,
    sealed: &Sealed,
    now_ns: u64,
) -> Result<(), MetaError> {
    let Some(mut file) = store::inode::load(txn, sealed.file.id, ReadMode::Serializable).await?
    else {
        return Ok(());
    };
    let (mut stack, pending) = (file.stack(), Pending::of(&file));
    let unsealed = stack.top.or(stack
        .frozen
        .first()
        .filter(|_| stack.lacks_seal)
        .map(|layer| layer.id));
    let is_sealed = unsealed.is_none() || unsealed == sealed.layer;
    let has_work = unsealed.is_some() || pending.is_some();
    let Some(layout) = file
        .layout()
        .cloned()
        .filter(|_| is_sealed && has_work && pending == Pending::of(&sealed.file))
    else {
        return Ok(());
    };
    if stack.top.is_some() && store::session::has_writer(txn, file.id).await? {
        // A writer may not have reported its holes yet, and a snapshot will get no report.
        file.flags.set(InodeFlags::HOLES_KNOWN, false);
        store::inode::tags::note_writer(&mut file)?;
    }
    if pending.is_none() && store::session::is_busy(txn, &file).await? {
        // Otherwise two snapshots with other bytes would compare equal (protocol HI9).
        file.times.changed(now_ns);
    }
    match (pending, &mut file.data) {
        (Some(pending), _) => pending.complete(txn, &mut file, sealed.held.unwrap_or(0), now_ns),
        (None, InodeData::File { length, holes, .. }) if stack.top.is_some() => {
            *length = sealed.end.max(*length);
            *holes = sealed
                .held
                .map_or(*holes, |held| length.saturating_sub(held));
        }
        (None, _) => {}
    }
    stack.freeze(&layout, file.length());
    stack.lacks_seal = false;
    if let Some(layer) = stack
        .frozen
        .first_mut()
        .filter(|it| Some(it.id) == sealed.layer)
    {
        layer.is_cut |= sealed.end > layer.limit;
    }
    if pending.is_some() && stack.may_hide() {
        references::queue_merge(txn, file.id, now_ns);
    }
    references::restack(txn, &mut file, stack, now_ns).await?;
    file.flags.set(InodeFlags::MAY_BE_WRITTEN, false);
    store::inode::store(txn, &file);
    store::limit::cut(txn, &file).await?;
    writers::update(txn, &file).await
}
