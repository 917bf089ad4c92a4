//! readdir: a page of a directory in byte order of its names, with attributes if requested
//! (protocol N8). It reads one version of the store and conflicts with nothing.

use std::collections::BTreeSet;

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    capability::ATTACHED_MAX,
    dentry::Dentry,
    id::InodeId,
    inode::{FileKind, Inode, InodeData},
    lease::Fact,
    rpc::meta::{ReadDir, ReadDirEntry, ReadDirReply, ReadDirRequest},
};

use crate::{
    error::MetaError,
    operation::{Context, Operation, Reading},
    ops::shown,
    resolve::view,
    rules::permission::{self, Access},
    store,
};

/// The most entries of a page. With the longest names and symlink targets, a reply has 5 MiB, which
/// is below the size limit of a frame.
pub const PAGE_MAX: usize = 1024;

#[async_trait]
impl Operation for ReadDir {
    const RECORDED: bool = false;
    const READING: Reading = Reading::Names;

    fn is_read(_request: &ReadDirRequest) -> bool {
        true
    }

    fn seen(request: &ReadDirRequest, reply: &ReadDirReply) -> Vec<Fact> {
        let inodes = reply
            .entries
            .iter()
            .filter_map(|entry| entry.inode.as_ref());
        let leases = inodes.map(|inode| Fact::attributes(inode).lease());
        let leases: BTreeSet<_> = leases.chain([Fact::Names(request.inode)]).collect();
        leases.into_iter().collect()
    }

    fn files(reply: &ReadDirReply) -> Vec<&Inode> {
        let entries = reply.entries.iter();
        entries.filter_map(|entry| entry.inode.as_ref()).collect()
    }

    fn drop_attributes(reply: &mut ReadDirReply) {
        for entry in &mut reply.entries {
            entry
                .inode
                .take_if(|inode| inode.kind() == FileKind::File && !inode.is_in_snapshot());
        }
    }

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &ReadDirRequest,
    ) -> Result<ReadDirReply, MetaError> {
        let directory = store::inode::require(txn, request.inode, ReadMode::Snapshot).await?;
        let InodeData::Directory { parent, .. } = directory.data else {
            let inode = request.inode;
            return Err(MetaError::NotDirectory { inode });
        };
        if request.after.is_empty() {
            // POSIX checks permissions when a directory is opened, not for each page.
            permission::check(ctx.identity(), &directory, Access::READ)?;
        }
        let limit = usize::try_from(request.limit).unwrap_or(PAGE_MAX);
        // Otherwise a client with a grant would have to ask for the capability of each file that it
        // reads.
        let gets_capabilities = request.attributes && ctx.caller.grant.is_some();
        let limit = limit.clamp(
            1,
            if gets_capabilities {
                ATTACHED_MAX
            } else {
                PAGE_MAX
            },
        );
        let (named, more) = view::listing(txn, &directory, &request.after, limit).await?;
        // In a snapshot, only they have the inode numbers.
        let with_attributes = request.attributes || directory.is_in_snapshot();
        if with_attributes && txn.is_remote() {
            txn.prefetch(keys(&named).into()).await?;
        }
        let mut entries = Vec::with_capacity(named.len());
        for (name, dentry) in named {
            let inode = if with_attributes {
                attributes(txn, dentry.inode, dentry.kind).await?
            } else {
                None
            };
            entries.push(ReadDirEntry {
                name,
                dentry,
                inode,
            });
        }
        Ok(ReadDirReply {
            entries,
            more,
            parent,
        })
    }
}

/// The keys that hold the attributes of some names.
pub(super) fn keys(named: &[(Vec<u8>, Dentry)]) -> Vec<Vec<u8>> {
    let inodes = named.iter().map(|(_, dentry)| dentry);
    let directories = inodes
        .clone()
        .filter(|dentry| dentry.kind == FileKind::Directory);
    let content = directories.flat_map(|dentry| store::content_keys(dentry.inode));
    inodes
        .map(|dentry| store::inode::key(dentry.inode).to_vec())
        .chain(content)
        .collect()
}

pub(super) async fn attributes(
    txn: &mut dyn Transaction,
    inode: InodeId,
    kind: FileKind,
) -> Result<Option<Inode>, MetaError> {
    let found = store::inode::load(txn, inode, ReadMode::Snapshot).await?;
    match found {
        Some(inode) if inode.kind() == kind => Ok(Some(shown(txn, inode).await?)),
        _ => Ok(None),
    }
}
