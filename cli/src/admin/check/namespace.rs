//! Reads all records of the namespace, twice, and checks their invariants (protocol CK1).

use std::collections::BTreeMap;

use anyhow::Context as _;
use client::Client;
use meta::{
    backup::{
        check::{Inodes, Problems},
        large_map::LargeMap,
        paths::Paths,
        source::Source as _,
    },
    store::{
        filesets::references::ReferenceHolder,
        record::{self, Record},
    },
};
use types::{
    id::{ClientId, InodeId},
    inode::{Inode, InodeData, InodeFlags},
    layout::Layout,
    rpc::{backup::ReadBackupRequest, meta::BeginCheck},
};

use crate::admin::file::ask;

/// What the chunks of a file are compared with.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub(super) struct File {
    pub(super) is_layer: bool,
    pub(super) layout: Layout,
    /// Its length, unless its chunks may rightly reach further.
    pub(super) length: Option<u64>,
    /// The bytes that its chunks hold at least.
    pub(super) data: u64,
}

impl File {
    /// `None` if the inode is no file. It must have no writer.
    pub(super) fn of(inode: &Inode) -> Option<Self> {
        let InodeData::File {
            layout, truncating, ..
        } = &inode.data
        else {
            return None;
        };
        // The chunks of a data set are fetched when they are needed.
        let is_settled = truncating.is_none() && inode.data_set.is_none();
        let is_counted = is_settled && inode.flags.contains(InodeFlags::HOLES_KNOWN);
        Some(Self {
            is_layer: false,
            layout: layout.clone(),
            length: is_settled.then(|| inode.length()),
            data: if is_counted { inode.used() } else { 0 },
        })
    }
}

/// A file with layers, or one in a snapshot or in the trash.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(super) struct Layered {
    pub(super) layers: Vec<InodeId>,
    /// The bytes that these hold at least.
    pub(super) data: u64,
    pub(super) is_present: bool,
}

/// One look at the namespace.
#[derive(Debug, Default)]
pub(super) struct Scan {
    /// Whether all records have one version.
    pub(super) is_frozen: bool,
    /// When it began, on the clock of the server.
    pub(super) began_ns: u64,
    /// The ordinary files and the layers, by the ids of their chunks.
    pub(super) files: LargeMap<InodeId, File>,
    pub(super) layered: LargeMap<ReferenceHolder, Layered>,
    /// The inodes and layers whose chunks are about to be removed, or are being written by a merge.
    pub(super) garbage: LargeMap<InodeId>,
    /// The files without a name that are open, with their sizes and clients.
    pub(super) kept: BTreeMap<InodeId, (u64, Vec<ClientId>)>,
    /// The names of all directories, and of the files that were wanted.
    pub(super) paths: Paths,
    pub(super) problems: Problems,
}

impl Scan {
    pub(super) async fn take(
        client: &Client,
        is_wanted: impl Fn(InodeId) -> bool,
    ) -> anyhow::Result<Self> {
        let (mut scan, mut inodes) = (Self::default(), Inodes::describing_all());
        (scan.is_frozen, scan.began_ns) = ask::<BeginCheck>(client, &())
            .await
            .context("begin to read the namespace")?;
        let first = |key: &[u8], value: &[u8]| {
            inodes.read(key, value);
            match record::read(key, value) {
                Ok(Record::Inode(inode)) => {
                    if inode.has_layers() {
                        scan.note_layers(&inode, ReferenceHolder::present(inode.id), true)
                    } else {
                        scan.files
                            .extend(File::of(&inode).map(|file| (inode.id, file)))
                    }
                    if inode.nlink == 0 && inode.layout().is_some() {
                        scan.kept.insert(inode.id, (inode.used(), Vec::new()));
                    }
                }
                Ok(Record::Kept(inode, holder)) => scan.note_layers(&inode, holder, false),
                // These records precede the inodes, so a file that is created meanwhile is found.
                Ok(Record::Delegation(Some(reserved))) => {
                    reserved.ids().for_each(|it| scan.garbage.insert(it, ()))
                }
                _ => {}
            }
        };
        read_all(client, first).await?;
        let mut names = inodes.into_names();
        // After the inodes, so that a file that is removed meanwhile is found in one of the two.
        let second = |key: &[u8], value: &[u8]| {
            names.read(key, value);
            match record::read(key, value) {
                Ok(Record::Garbage(entry)) => scan.garbage.insert(entry.inode, ()),
                // A layer can move from one record to another meanwhile, but its references lie
                // side by side.
                Ok(Record::LayerReference(layer, _)) => scan.garbage.insert(layer, ()),
                // So can an ordinary file, between the trash and the namespace.
                Ok(Record::Inode(inode)) if !scan.files.contains(inode.id) => {
                    scan.garbage.insert(inode.id, ());
                }
                Ok(Record::Kept(inode, _)) => scan.garbage.insert(inode.id, ()),
                Ok(Record::Session(session)) => {
                    scan.kept
                        .entry(session.inode)
                        .and_modify(|it| it.1.push(session.client));
                }
                Ok(Record::Name {
                    directory,
                    name,
                    dentry,
                }) => {
                    let is_wanted = is_wanted(dentry.inode);
                    scan.paths.note(directory, &name, dentry, is_wanted);
                }
                _ => {}
            }
        };
        read_all(client, second).await?;
        // Otherwise the server drops the snapshot after a while.
        let _dropped = client.end().await.is_ok();
        scan.kept.retain(|_, (_, clients)| !clients.is_empty());
        scan.problems = names.finish().problems;
        Ok(scan)
    }

    /// Forgets the files that are not `top` or below it.
    pub(super) fn keep_within(&mut self, top: InodeId) {
        let (files, layered) = (
            std::mem::take(&mut self.files),
            std::mem::take(&mut self.layered),
        );
        let is_within = |id| self.paths.is_within(id, top);
        self.files
            .extend(files.entries().filter(|it| is_within(it.0)));
        for (holder, file) in layered.entries().filter(|it| is_within(it.0.inode)) {
            self.files.extend(
                file.layers
                    .iter()
                    .filter_map(|id| Some((*id, files.get(*id)?))),
            );
            self.layered.insert(holder, file);
        }
    }

    /// The files that are neither in the trash nor copies for snapshots.
    pub(super) fn present_files(&self) -> impl Iterator<Item = InodeId> {
        let ordinary = self.files.entries().filter(|(_, it)| !it.is_layer);
        let layered = self.layered.entries().filter(|(_, it)| it.is_present);
        ordinary
            .map(|it| it.0)
            .chain(layered.map(|(holder, _)| holder.inode))
    }

    fn note_layers(&mut self, inode: &Inode, holder: ReferenceHolder, is_present: bool) {
        let (Some(File { layout, data, .. }), stack) = (File::of(inode), inode.stack()) else {
            return;
        };
        for (layer, layout) in stack.all(&layout) {
            let (layout, length) = (layout.clone(), None);
            self.files.insert(
                layer,
                File {
                    is_layer: true,
                    layout,
                    length,
                    data: 0,
                },
            );
        }
        let layers = stack.all(&layout).map(|(layer, _)| layer).collect();
        self.layered.insert(
            holder,
            Layered {
                layers,
                data,
                is_present,
            },
        );
    }
}

async fn read_all(client: &Client, mut take: impl FnMut(&[u8], &[u8])) -> anyhow::Result<()> {
    let mut request = ReadBackupRequest { after: Vec::new() };
    loop {
        let page = client.read(&request).await.context("read the namespace")?;
        page.records
            .iter()
            .for_each(|(key, value)| take(key, value));
        match page.records.last().filter(|_| page.more) {
            Some((last, _)) => request.after.clone_from(last),
            None => return Ok(()),
        }
    }
}
