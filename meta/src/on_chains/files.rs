//! Logs and images on the chains, and their record at the managers (protocol NL1, NL3 and NL5).

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use client::{Content, Found, StorageClient, WriteRange};
use common::{
    buf::BufPool,
    collect::CollectTree as _,
    env::{Env, Mistake},
};
use discovery::{MgmtdClient, RoutingCache};
use futures::future::join_all;
use kv::{Frozen, KeyRange, logged::entry_of_records};
use types::{
    chunk::ChunkId,
    id::{ChainTableId, InodeId, NamespaceId},
    routing::RoutingInfo,
    rpc::{
        mgmtd::{RecordStoredNamespace, RecordStoredNamespaceRequest, TakeVersion},
        storage::DiskUse,
    },
    status::{Status, StatusCode},
    stored_namespace::{
        FIRST_ID, LOG_CHUNK_SIZE, NamespaceFile, StoredNamespace, image_id, log_id,
    },
    version::RoutingVersion,
};

use super::{
    Failure,
    frames::{Cursor, Entry, Head, Position, Reader},
};
use crate::rules::chain_picker::ChainPicker;

const IMAGE_CHUNK_SIZE: u32 = 1 << 20;
/// A start with an empty directory needs all chains of the image. A log has one chain, so that few
/// failures make changes wait.
const IMAGE_STRIPE_SIZE: u32 = 4;
/// How much is read or written at a time. It is a multiple of both sizes of chunks.
const PIECE_BYTES: u64 = 4 << 20;
/// The time limit for the managers, and the time after which another one is asked.
const MANAGER_LIMIT: Duration = Duration::from_secs(15);
const MANAGER_ATTEMPT: Duration = Duration::from_secs(6);

/// Reads and writes logs and images on the chains, and their record at the managers.
#[derive(Debug)]
pub(crate) struct Files {
    pub(crate) env: Env,
    pub(crate) storage: StorageClient,
    pub(crate) buffers: BufPool,
    pub(crate) mgmtd: MgmtdClient,
    pub(crate) routing: RoutingCache,
    /// The table of new files.
    pub(crate) table: ChainTableId,
}

/// Describes a file in messages.
fn name(file: &NamespaceFile, map: &RoutingInfo, offset: u64) -> String {
    let index = u32::try_from(offset / u64::from(file.layout.chunk_size)).unwrap_or(u32::MAX);
    let chain = file
        .layout
        .chain_of(map, index)
        .map_or(0, |chain| chain.id.0);
    format!(
        "file {} of the namespace, at byte {offset} on chain {chain}",
        file.id
    )
}

pub(super) async fn length(storage: &StorageClient, file: &NamespaceFile) -> Result<u64, Status> {
    let last = storage.last_chunk(file.id, &file.layout).await?;
    Ok(last.map_or(0, |last| last.file_length(&file.layout)))
}

impl Files {
    /// A map that has all changes so far.
    pub(crate) async fn fresh_map(&self) -> Result<Arc<RoutingInfo>, Status> {
        let deadline = self.env.now() + MANAGER_LIMIT;
        let version = self.mgmtd.call::<TakeVersion>(&(), deadline).await?;
        self.map_with(version).await
    }

    async fn map_with(&self, version: RoutingVersion) -> Result<Arc<RoutingInfo>, Status> {
        let map = self
            .routing
            .refresh(
                RoutingVersion(version.0.saturating_sub(1)),
                self.env.now() + MANAGER_LIMIT,
            )
            .await;
        if map.version >= version {
            Ok(map)
        } else {
            Err(Status::new(
                StatusCode::DeadlineExceeded,
                "the managers have not sent their newest map",
            ))
        }
    }

    async fn new_file(
        &self,
        id: fn(RoutingVersion) -> InodeId,
        chunk_size: u32,
        stripe_size: u32,
    ) -> Result<NamespaceFile, Status> {
        let version = self
            .mgmtd
            .call::<TakeVersion>(&(), self.env.now() + MANAGER_LIMIT)
            .await?;
        let (map, seed) = (self.routing.current(), self.env.random_u64());
        let picker = ChainPicker::new(chunk_size, stripe_size, (seed >> 48) as u32);
        let wish = types::rpc::meta::LayoutWish {
            table: Some(self.table),
            chunk_size: None,
            stripe_size: None,
        };
        let layout = picker
            .of_directory(&map, None, &wish)
            .and_then(|it| picker.pick(&map, Some(&it), seed));
        let missing = || {
            Status::new(
                StatusCode::NotReady,
                format!("there is no chain table {} (`embedded.table`)", self.table),
            )
        };
        Ok(NamespaceFile {
            id: id(version),
            layout: layout.ok_or_else(missing)?,
        })
    }

    /// Creates a log with its first entry. Until the log is removed, that entry exists.
    pub(super) async fn new_log(&self) -> Result<NamespaceFile, Status> {
        let log = self.new_file(log_id, LOG_CHUNK_SIZE, 1).await?;
        let first = Cursor::start(log.id).write(Head::Batch { writer: None }, &[], LOG_CHUNK_SIZE);
        self.write(&log, 0, &first).await?;
        Ok(log)
    }

    /// The place behind the first entry of a log.
    pub(super) fn begin_of(log: &NamespaceFile) -> Cursor {
        let mut cursor = Cursor::start(log.id);
        cursor.write(Head::Batch { writer: None }, &[], log.layout.chunk_size);
        cursor
    }

    async fn write(&self, file: &NamespaceFile, offset: u64, bytes: &[u8]) -> Result<(), Status> {
        self.storage
            .write(
                file.id,
                &file.layout,
                offset,
                self.buffers.copy_from(bytes).freeze(),
            )
            .await
    }

    /// Appends an entry if the log ends at `cursor`. Returns the new end, and whether a chunk was
    /// created.
    pub(super) async fn append(
        &self,
        log: &NamespaceFile,
        cursor: Cursor,
        head: Head,
        changes: &[u8],
    ) -> Result<(Cursor, bool), Status> {
        let (mut end, size) = (cursor, log.layout.chunk_size);
        let data = self
            .buffers
            .copy_from(&end.write(head, changes, size))
            .freeze();
        let (mut done, mut has_created) = (0, false);
        while done < data.len() {
            let range = WriteRange {
                inode: log.id,
                layout: &log.layout,
                offset: cursor.offset + done as u64,
                data: data.slice(done..data.len()),
            };
            has_created |= range.offset.is_multiple_of(size.into());
            done += if self.env.makes_mistake(Mistake::AppendAnywhere) {
                self.storage
                    .write(log.id, &log.layout, range.offset, range.data)
                    .await
                    .map(|()| data.len())?
            } else {
                self.storage.append_at_end(range).await?
            };
        }
        Ok((end, has_created))
    }

    /// Appends a byte that is no entry, if the log has this length. From then on, no server can
    /// follow the log or append to it.
    pub(super) async fn seal(&self, log: &NamespaceFile, length: u64) -> Result<(), Status> {
        let range = WriteRange {
            inode: log.id,
            layout: &log.layout,
            offset: length,
            data: self.buffers.copy_from(&[u8::MAX]).freeze(),
        };
        self.storage.append_at_end(range).await.map(drop)
    }

    /// Whether the removal of a file has not begun.
    pub(super) async fn exists(&self, file: &NamespaceFile) -> Result<bool, Status> {
        let (found, _) = self
            .storage
            .read(
                Content::Chunks(file.id, &file.layout),
                0,
                self.buffers.allocate(1),
            )
            .await;
        Ok(found? == Found::All)
    }

    pub(super) async fn length(&self, file: &NamespaceFile) -> Result<u64, Status> {
        length(&self.storage, file).await
    }

    /// Reads the next piece of a file that has at least `length` bytes.
    pub(super) async fn read(
        &self,
        file: &NamespaceFile,
        reader: &mut Reader,
        length: u64,
    ) -> Result<Vec<Entry>, Failure> {
        let offset = reader.cursor.offset;
        let piece = PIECE_BYTES.max(file.layout.chunk_size.into());
        let wanted = (length - offset).min(piece - offset % piece);
        let buf = self
            .buffers
            .allocate(usize::try_from(wanted).expect("a piece is small"));
        let (found, buf) = self
            .storage
            .read(Content::Chunks(file.id, &file.layout), offset, buf)
            .await;
        if found? != Found::All {
            return Err(self.lost(file, offset, "data is missing"));
        }
        reader
            .read(&buf, file.layout.chunk_size)
            .map_err(|damaged| self.lost(file, damaged.offset, "the data is not what was expected"))
    }

    pub(super) fn lost(&self, file: &NamespaceFile, offset: u64, what: &str) -> Failure {
        Failure::Lost(format!(
            "{what} in {}",
            name(file, &self.routing.current(), offset)
        ))
    }

    /// Writes a version of a store, which has applied the log up to `position`. Returns the file
    /// and its length.
    pub(super) async fn new_image(
        &self,
        store: &dyn Frozen,
        position: Position,
    ) -> Result<(NamespaceFile, u64), Failure> {
        let image = self
            .new_file(image_id, IMAGE_CHUNK_SIZE, IMAGE_STRIPE_SIZE)
            .await?;
        let written = self.write_image(&image, store, position).await;
        if written.is_err() {
            // The cluster may be full. If this fails too, `remove_others` does it later.
            let _is_left = self
                .storage
                .remove_chunks(image.id, &image.layout, 0..=u32::MAX)
                .await
                .is_err();
        }
        Ok((image, written?))
    }

    async fn write_image(
        &self,
        image: &NamespaceFile,
        store: &dyn Frozen,
        position: Position,
    ) -> Result<u64, Failure> {
        let mut cursor = Cursor::start(image.id);
        let mut bytes = cursor.write(Head::Image(position), &[], IMAGE_CHUNK_SIZE);
        let (mut left, mut written) = (Some(KeyRange::all()), 0);
        while let Some(range) = left {
            let page = store.page(&range).await?;
            bytes.extend(cursor.write(
                Head::Records,
                &entry_of_records(&page.items),
                IMAGE_CHUNK_SIZE,
            ));
            left = page.rest(&range, false);
            if left.is_none() || bytes.len() as u64 >= PIECE_BYTES {
                self.write(image, written, &std::mem::take(&mut bytes))
                    .await?;
                written = cursor.offset;
            }
        }
        Ok(written)
    }

    /// The working disks of a log.
    pub(super) async fn disks_of(&self, log: &NamespaceFile, limit: Duration) -> Vec<DiskUse> {
        let map = self.routing.current();
        let serving = log
            .layout
            .chain_of(&map, 0)
            .into_iter()
            .flat_map(|chain| chain.serving());
        // The nodes themselves are asked, because a burst of changes outruns their reports.
        let asked = serving.filter_map(|id| map.targets.get(&id)).map(|target| {
            let node = map.nodes.get(&target.node);
            async move {
                let disks = self
                    .env
                    .timeout(limit, self.storage.disk_use(node?))
                    .await
                    .ok()?
                    .ok()?;
                disks.into_iter().find(|it| it.disk == target.disk)
            }
        });
        let asked = Vec::from_iter(asked);
        join_all(asked).await.into_iter().flatten().collect()
    }

    /// Replaces the record `before`. Returns when the storage nodes have stored the new one, and
    /// this server knows it.
    pub(super) async fn record(
        &self,
        namespace: NamespaceId,
        before: Option<&StoredNamespace>,
        files: &StoredNamespace,
    ) -> Result<(), Status> {
        let request = RecordStoredNamespaceRequest {
            namespace,
            before: before.map(StoredNamespace::newest),
            files: files.clone(),
            store_count: 0,
        };
        self.send_record(&request).await
    }

    pub(super) async fn send_record(
        &self,
        request: &RecordStoredNamespaceRequest,
    ) -> Result<(), Status> {
        let version = self
            .mgmtd
            .call_within::<RecordStoredNamespace>(
                request,
                self.env.now() + MANAGER_LIMIT,
                MANAGER_ATTEMPT,
            )
            .await?;
        self.map_with(version).await.map(drop)
    }

    /// Removes the files that can never be in a record again, because `files` is recorded: old
    /// ones, and those of servers that failed.
    pub(super) async fn remove_others(&self, files: &StoredNamespace) -> Result<(), Status> {
        let map = self.routing.current();
        let chains: BTreeSet<&_> = map
            .tables
            .values()
            .flat_map(|table| &table.chains)
            .collect_tree();
        let mut result = Ok(());
        for chain in chains {
            // One page is enough, because the next image continues.
            let removed = async {
                for id in self
                    .storage
                    .files_on(
                        *chain,
                        ChunkId {
                            inode: FIRST_ID,
                            index: 0,
                        },
                    )
                    .await?
                    .files
                {
                    if files.has_replaced(id) {
                        // The first chunk goes first (`exists`).
                        self.storage.remove_some_from(*chain, id, 0..=0).await?;
                        self.storage.remove_file(*chain, id).await?;
                    }
                }
                Ok(())
            };
            result = result.and(removed.await);
        }
        result
    }
}
