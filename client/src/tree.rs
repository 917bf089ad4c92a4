//! Lists all files of a directory tree.

use types::{
    id::InodeId,
    inode::{FileKind, Inode},
    rpc::meta::{Lookup, NameRequest, ReadDir, ReadDirRequest},
    status::{Status, StatusCode},
    user::Identity,
};

use crate::meta::MetaClient;

/// Names in one request.
const PAGE: u32 = 1000;

/// Anything but a directory, with its path below a directory, whose names are separated by `/`.
#[derive(Clone, Debug)]
pub struct FileBelow {
    /// The path.
    pub path: Vec<u8>,
    /// The file.
    pub inode: Inode,
}

/// A walk through a tree, page by page. Directories that are removed meanwhile count as empty.
pub(crate) struct Walk<'a> {
    meta: &'a MetaClient,
    who: &'a Identity,
    /// Which files are returned, and which directories are entered.
    is_wanted: fn(&Inode) -> bool,
    /// Directories with their paths, and the name after which each continues.
    left: Vec<(InodeId, Vec<u8>, Vec<u8>)>,
}

impl<'a> Walk<'a> {
    pub(crate) fn new(
        meta: &'a MetaClient,
        who: &'a Identity,
        top: InodeId,
        is_wanted: fn(&Inode) -> bool,
    ) -> Self {
        let left = vec![(top, Vec::new(), Vec::new())];
        Self {
            meta,
            who,
            is_wanted,
            left,
        }
    }

    /// The next files. `None` at the end.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<FileBelow>>, Status> {
        let Some((inode, above, after)) = self.left.pop() else {
            return Ok(None);
        };
        let request = ReadDirRequest {
            inode,
            after,
            limit: PAGE,
            attributes: true,
        };
        let page = match self.meta.call::<ReadDir>(self.who, &request).await {
            Err(status) if status.code == StatusCode::Stale => return Ok(Some(Vec::new())),
            page => page?,
        };
        if let Some(last) = page.entries.last().filter(|_| page.more) {
            self.left.push((inode, above.clone(), last.name.clone()));
        }
        let mut found = Vec::new();
        for entry in page.entries {
            let inode = match entry.inode {
                Some(inode) => inode,
                // A listing has no attributes while a write lease of 0.3.0 is recalled
                // (protocol CL17).
                None => match lookup(self.meta, self.who, inode, &entry.name).await {
                    Err(status)
                        if [StatusCode::NotFound, StatusCode::Stale].contains(&status.code) =>
                    {
                        continue;
                    }
                    found => found?,
                },
            };
            let mut path = [&above[..], &entry.name].concat();
            match inode.kind() {
                _ if !(self.is_wanted)(&inode) => {}
                FileKind::Directory => {
                    path.push(b'/');
                    self.left.push((inode.id, path, Vec::new()));
                }
                _ => found.push(FileBelow { path, inode }),
            }
        }
        Ok(Some(found))
    }
}

pub(crate) async fn lookup(
    meta: &MetaClient,
    who: &Identity,
    parent: InodeId,
    name: &[u8],
) -> Result<Inode, Status> {
    let name = name.to_vec();
    meta.call::<Lookup>(who, &NameRequest { parent, name })
        .await
}

/// Whether a file has to be uploaded, or a directory can have such files. Those of data sets are in
/// a bucket already.
pub(crate) fn is_own(inode: &Inode) -> bool {
    inode.data_set.is_none() || inode.kind() == FileKind::Directory && inode.is_replaceable()
}

/// Whether a path leads through a temporary directory of `CheckpointWriter`, `.NAME.ID.saving` or
/// `.NAME.ID.removing` (protocol TR1).
fn is_unfinished_save(path: &[u8]) -> bool {
    path.split(|byte| *byte == b'/').rev().skip(1).any(|name| {
        let mut parts = name.rsplitn(3, |byte| *byte == b'.');
        matches!(parts.next(), Some(b"saving" | b"removing"))
            && parts
                .next()
                .is_some_and(|id| id.len() == 32 && id.iter().all(u8::is_ascii_hexdigit))
            && parts.next().is_some_and(|name| name.starts_with(b"."))
    })
}

/// The files, symbolic links and special files that programs have made below a directory, without
/// unfinished saves.
///
/// # Errors
/// When no metadata server answers; `AccessDenied`.
pub async fn files_below(
    meta: &MetaClient,
    who: &Identity,
    directory: InodeId,
) -> Result<Vec<FileBelow>, Status> {
    let (mut walk, mut found) = (Walk::new(meta, who, directory, is_own), Vec::new());
    while let Some(page) = walk.next().await? {
        found.extend(
            page.into_iter()
                .filter(|file| !is_unfinished_save(&file.path)),
        );
    }
    Ok(found)
}
