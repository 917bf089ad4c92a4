//! Lists the files that had holes when the backup was created. Without this list, a restore could
//! not distinguish a hole from a lost chunk.
//!
//! `holes.records`: inode id (8 bytes, big-endian) -> the number of bytes that the chains held of
//! the file (8 bytes, little-endian).

use std::path::Path;

use futures::{StreamExt as _, TryStreamExt as _, future::BoxFuture, stream};
use types::{
    id::InodeId, inode::FileKind, routing::RoutingInfo, rpc::storage::HeldOfFile, status::Status,
};

use super::{
    BackupError,
    check::Known,
    held::HeldFiles,
    large_map::LargeMap,
    records::{RecordReader, RecordWriter, Sum},
    source::Source,
};
use crate::{backup::check::Checked, remote::chunks::Chunks};

/// The number of concurrent requests.
const PARALLEL: usize = 64;

/// The files with holes and all layers, and how many bytes the chains held of each.
pub type Holes = LargeMap<InodeId, u64>;

/// Finds the files of which the chains hold fewer bytes than their length.
///
/// # Errors
/// When a chain or the metadata server does not answer.
pub fn find<'a>(
    source: &'a dyn Source,
    chunks: &'a dyn Chunks,
    map: &'a RoutingInfo,
    checked: &'a Checked,
) -> BoxFuture<'a, Result<Holes, Status>> {
    Box::pin(async move {
        let mut held = HeldFiles::begin(chunks, map).await?;
        let mut next = held.next().await?;
        let (mut candidates, mut layers) = (LargeMap::default(), Holes::default());
        let mut note = |found: &HeldOfFile| {
            layers.extend(
                checked
                    .layers
                    .contains(found.inode)
                    .then_some((found.inode, found.bytes)),
            )
        };
        let may_have_holes = |known: &Known| {
            known.kind() == FileKind::File && !known.is_in_data_set() && !known.has_layers
        };
        for known in checked.inodes.values() {
            if !may_have_holes(&known) {
                continue;
            }
            while let Some(found) = next.as_ref().filter(|found| found.inode < known.id) {
                note(found);
                next = held.next().await?;
            }
            let found = next.as_ref().filter(|found| found.inode == known.id);
            let bytes = found.map_or(0, |found| found.bytes);
            if bytes < known.length() {
                candidates.insert(known.id, (known, bytes));
            }
        }
        while let Some(found) = next.as_ref().filter(|_| checked.layers.count() > 0) {
            note(found);
            next = held.next().await?;
        }
        // A file that was removed or truncated after the snapshot is not listed: whether it had
        // holes cannot be found out.
        let asked = stream::iter(candidates.values()).map(|(known, bytes)| async move {
            let now = source.inode(known.id).await?;
            let is_whole = now.is_some_and(|now| known.is_whole(&now));
            Ok::<_, Status>(is_whole.then_some((known.id, bytes)))
        });
        let mut asked = asked.buffer_unordered(PARALLEL);
        while let Some(found) = asked.try_next().await? {
            layers.extend(found);
        }
        Ok(layers)
    })
}

/// What the inodes say about their holes. Of a frozen layer they only say that it has some bytes.
pub(super) fn of_records(checked: &Checked) -> Holes {
    let sparse = checked
        .inodes
        .values()
        .filter(|it| it.kind() == FileKind::File && !it.has_layers && it.data() < it.length());
    let layers = checked
        .layers
        .entries()
        .map(|(id, layer)| (id, u64::from(!layer.is_top)));
    let mut holes = Holes::default();
    holes.extend(sparse.map(|it| (it.id, it.data())).chain(layers));
    holes
}

/// Writes the file.
pub(super) fn write(path: &Path, holes: &Holes) -> Result<Sum, BackupError> {
    let mut writer = RecordWriter::create(path)?;
    for (inode, bytes) in holes.entries() {
        writer.write(&inode.0.to_be_bytes(), &bytes.to_le_bytes())?;
    }
    writer.finish()
}

/// Reads the file.
pub(super) fn read(path: &Path, sum: Sum) -> Result<Holes, BackupError> {
    let mut reader = RecordReader::open(path, sum)?;
    let mut holes = Holes::default();
    while let Some((inode, bytes)) = reader.read_next()? {
        let (Ok(inode), Ok(bytes)) = (inode.try_into(), bytes.try_into()) else {
            return Err(BackupError::damaged(path, "a record has the wrong length"));
        };
        holes.insert(
            InodeId(u64::from_be_bytes(inode)),
            u64::from_le_bytes(bytes),
        );
    }
    Ok(holes)
}
