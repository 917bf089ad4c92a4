//! Compares a directory at two times (protocol SN11). It reads no content and fills nothing.

use std::collections::BTreeSet;

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    fileset::Origin,
    id::InodeId,
    inode::{FileKind, Inode},
    rpc::meta::{At, DiffEntry, DiffPage, DiffRequest, DiffSnapshots, Difference},
    user::Identity,
};

use super::settings;
use crate::{
    error::MetaError,
    ops::{
        Context, Operation,
        history::{copies, membership, view},
        resolve,
    },
    rules::permission::{self, Access},
    store::{self, dentry::Named},
};

/// The names of each side that one request compares.
const COMPARED: usize = 256;

/// The entries of a reply.
const ENTRIES_MAX: usize = 48;

/// Where the entries of a directory are.
enum Side {
    Missing,
    Present(InodeId),
    Snapshot(Origin),
}

impl Side {
    /// The side of a directory that was found on this one.
    fn enter(&self, who: &Identity, found: Option<&Inode>) -> Result<Self, MetaError> {
        let Some(directory) = found.filter(|it| it.kind() == FileKind::Directory) else {
            return Ok(Self::Missing);
        };
        permission::check(who, directory, Access::SEARCH)?;
        permission::check(who, directory, Access::READ)?;
        Ok(match self {
            Self::Snapshot(origin) => Self::Snapshot(origin.below(directory)),
            Self::Missing | Self::Present(_) => directory
                .origin()
                .cloned()
                .map_or(Self::Present(directory.id), Self::Snapshot),
        })
    }

    async fn find(
        &self,
        txn: &mut dyn Transaction,
        name: &[u8],
    ) -> Result<Option<Inode>, MetaError> {
        match self {
            Self::Missing => Ok(None),
            Self::Present(directory) => {
                let Some(dentry) =
                    store::dentry::load(txn, *directory, name, ReadMode::Snapshot).await?
                else {
                    return Ok(None);
                };
                let inode = store::inode::require(txn, dentry.inode, ReadMode::Snapshot).await?;
                Ok((!membership::is_left_out(txn, &inode).await?).then_some(inode))
            }
            Self::Snapshot(origin) => {
                let mut found = view::find(txn, origin, name).await?;
                found
                    .iter_mut()
                    .for_each(|inode| _ = copies::adapt(origin, inode));
                Ok(found)
            }
        }
    }

    async fn names(
        &self,
        txn: &mut dyn Transaction,
        last: &[u8],
    ) -> Result<(Vec<Named>, Option<Vec<u8>>), MetaError> {
        match self {
            Self::Missing => Ok((Vec::new(), None)),
            Self::Present(directory) => {
                let (names, more) = store::dentry::list(txn, *directory, last, COMPARED).await?;
                let next = more.then(|| names.last().map_or(last, |(name, _)| name).to_vec());
                Ok((names, next))
            }
            Self::Snapshot(origin) => view::entries(txn, origin, last, COMPARED).await,
        }
    }
}

async fn side(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    top: &Inode,
    snapshot: Option<&[u8]>,
    path: &[Vec<u8>],
) -> Result<Side, MetaError> {
    let top = match snapshot {
        Some(name) => settings::find_snapshot(txn, ctx, top, name).await?.inode,
        None => top.clone(),
    };
    let mut side = Side::Missing.enter(ctx.identity(), Some(&top))?;
    for name in path {
        side = side.enter(ctx.identity(), side.find(txn, name).await?.as_ref())?;
    }
    Ok(side)
}

/// The files of a clone get new ids when they are filled, but keep their times. Each write changes
/// the time of change.
fn is_same(old: &Inode, new: &Inode) -> bool {
    let rights = |it: &Inode| (it.kind(), it.mode, it.uid, it.gid, it.acls.clone());
    let content = |it: &Inode| (it.length(), it.times.mtime_ns, it.times.ctime_ns);
    rights(old) == rights(new)
        && (old.kind() == FileKind::Directory || content(old) == content(new))
}

#[async_trait]
impl Operation for DiffSnapshots {
    const RECORDED: bool = false;
    const TELLS_CALLER: bool = true;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &At<DiffRequest>,
    ) -> Result<DiffPage, MetaError> {
        let top = settings::directory(txn, ctx, request.directory, ReadMode::Snapshot).await?;
        let DiffRequest {
            from,
            to,
            path,
            after,
        } = &request.what;
        resolve::check_path(path, after)?;
        let (from, to) = (
            side(txn, ctx, &top, Some(from), path).await?,
            side(txn, ctx, &top, to.as_deref(), path).await?,
        );
        let ((old, old_end), (new, new_end)) =
            (from.names(txn, after).await?, to.names(txn, after).await?);
        let mut page = DiffPage {
            entries: Vec::new(),
            next: old_end.into_iter().chain(new_end).min(),
        };
        let mut names = BTreeSet::from_iter(old.into_iter().chain(new).map(|(name, _)| name));
        names.retain(|name| page.next.as_ref().is_none_or(|next| name <= next));
        for side in [&from, &to] {
            kv::rehearse(txn, &names, |txn, name| Box::pin(side.find(txn, name))).await;
        }
        for name in names {
            let (old, new) = (from.find(txn, &name).await?, to.find(txn, &name).await?);
            let is_directory = old
                .iter()
                .chain(&new)
                .any(|it| it.kind() == FileKind::Directory);
            let difference = match (&old, &new) {
                (Some(old), Some(new)) => (!is_same(old, new)).then_some(Difference::Changed),
                (Some(_), None) => Some(Difference::Removed),
                (None, Some(_)) => Some(Difference::Added),
                (None, None) => None,
            };
            if difference.is_some() || is_directory {
                page.entries.push(DiffEntry {
                    name: name.clone(),
                    difference,
                    is_directory,
                });
            }
            if page.entries.len() == ENTRIES_MAX {
                page.next = Some(name);
                break;
            }
        }
        Ok(page)
    }
}
