//! Provides, limits and removes the trees inside of a tree (protocol KU2 to KU5). Each is one
//! transaction.
//!
//! The requests name a directory of the outer tree. So the key of an inner tree reaches none of
//! this, and no key can change its own tree.

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    acl::Acls,
    fileset::{FilesetId, Policy},
    id::InodeId,
    inode::Inode,
    limit::{LimitId, LimitKind, Limits},
    rpc::meta::{
        FindInnerTree, InnerTree, Mkdir, MkdirRequest, NameRequest, ProvideTree,
        ProvideTreeRequest, RaiseLimits, RaiseLimitsRequest, RemoveInnerTree, RemoveTree,
        SetLimitsRequest, TreeLimits,
    },
};

use crate::{
    error::{MetaError, Need},
    filesets::{limits::setting, membership, policies, snapshots},
    operation::{Context, Operation},
    resolve,
    rules::permission::TREE_NOTE,
    store::{
        self,
        filesets::work::{self, Work},
        limit,
    },
};

/// The longest note. It is part of each reply.
const NOTE_BYTES_MAX: usize = 1024;

#[async_trait]
impl Operation for ProvideTree {
    /// Otherwise a late copy of the request could bring a removed tree back.
    const RECORDED: bool = true;
    const MAKES_INODE: bool = true;

    fn first_reads(request: &ProvideTreeRequest) -> Vec<Vec<u8>> {
        resolve::keys_to_change(request.parent, &request.name)
    }

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &ProvideTreeRequest,
    ) -> Result<InnerTree, MetaError> {
        let parent = request.parent;
        if let Some(top) = resolve::inner_tree(txn, ctx, parent, &request.name).await? {
            // A claim is ready only when its clone is filled (protocol KU26).
            if let Some(id) = top.rare.top_of
                && work::has(txn, id, Work::Fill).await?
            {
                return Err(MetaError::Needs(Need::FillClones(id)));
            }
            return describe(txn, top.id).await;
        }
        if request.note.len() > NOTE_BYTES_MAX {
            return Err(MetaError::InvalidArgument {
                reason: "the note is too long",
            });
        }
        let top = make_top(txn, ctx, request).await?;
        let wanted = request.limits;
        let labelled = |bytes, files| Limits {
            bytes,
            files,
            path: request.label.clone(),
            ..Limits::default()
        };
        let quota = labelled(wanted.bytes, wanted.files);
        set(txn, ctx, LimitKind::Quota, top, quota).await?;
        if wanted.cache_bytes.is_some() {
            let cache = labelled(wanted.cache_bytes, None);
            set(txn, ctx, LimitKind::Cache, top, cache).await?;
        } else {
            // So its first snapshot needs no walk (protocol KU26).
            let mut top = store::inode::require(txn, top, ReadMode::Serializable).await?;
            membership::begin(txn, ctx, &mut top, FilesetId(ctx.fresh.0), &request.label).await?;
        }
        describe(txn, top).await
    }
}

async fn make_top(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    request: &ProvideTreeRequest,
) -> Result<InodeId, MetaError> {
    let directory = MkdirRequest {
        parent: request.parent,
        name: request.name.clone(),
        mode: request.mode,
        umask: 0,
    };
    let made = Mkdir::run(txn, ctx, &directory).await?.inode.id;
    let mut top = store::inode::require(txn, made, ReadMode::Serializable).await?;
    (top.mode, top.acls) = (request.mode & 0o7777, Acls::default());
    policies::begin(txn, ctx, &mut top, Policy::Tree).await?;
    top.begin_tree()
        .map_err(|reason| MetaError::InvalidArgument { reason })?;
    top.note_extras();
    store::xattr::store(txn, made, TREE_NOTE, request.note.as_bytes());
    store::inode::store(txn, &top);
    Ok(made)
}

#[async_trait]
impl Operation for FindInnerTree {
    const RECORDED: bool = false;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &NameRequest,
    ) -> Result<Option<InnerTree>, MetaError> {
        match resolve::inner_tree(txn, ctx, request.parent, &request.name).await? {
            Some(top) => describe(txn, top.id).await.map(Some),
            None => Ok(None),
        }
    }
}

#[async_trait]
impl Operation for RaiseLimits {
    const RECORDED: bool = false;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &RaiseLimitsRequest,
    ) -> Result<Option<InnerTree>, MetaError> {
        let Some(Inode { id: top, .. }) =
            resolve::inner_tree(txn, ctx, request.parent, &request.name).await?
        else {
            return Ok(None);
        };
        let wanted = request.limits;
        for (kind, bytes, files) in [
            (LimitKind::Quota, wanted.bytes, wanted.files),
            (LimitKind::Cache, wanted.cache_bytes, None),
        ] {
            if let Some(old) = limit::load(txn, LimitId { kind, top }).await? {
                let raised = Limits {
                    bytes: old.bytes.map(|old| old.max(bytes.unwrap_or(0))),
                    files: old.files.map(|old| old.max(files.unwrap_or(0))),
                    ..old
                };
                set(txn, ctx, kind, top, raised).await?;
            }
        }
        describe(txn, top).await.map(Some)
    }
}

#[async_trait]
impl Operation for RemoveInnerTree {
    const RECORDED: bool = true;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &NameRequest,
    ) -> Result<bool, MetaError> {
        let Some(top) = resolve::inner_tree(txn, ctx, request.parent, &request.name).await? else {
            return Ok(false);
        };
        snapshots::release_top(txn, ctx, &top).await?;
        RemoveTree::run(txn, ctx, request).await.map(|()| true)
    }
}

async fn set(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    kind: LimitKind,
    top: InodeId,
    limits: Limits,
) -> Result<(), MetaError> {
    let request = SetLimitsRequest {
        top,
        limits: Some(limits),
        includes_content: false,
    };
    setting::set(txn, ctx, kind, &request).await.map(drop)
}

async fn describe(txn: &mut dyn Transaction, top: InodeId) -> Result<InnerTree, MetaError> {
    let id = |kind| LimitId { kind, top };
    let quota = limit::load(txn, id(LimitKind::Quota))
        .await?
        .unwrap_or_default();
    let cache = limit::load(txn, id(LimitKind::Cache))
        .await?
        .unwrap_or_default();
    let note = store::xattr::load(txn, top, TREE_NOTE).await?;
    Ok(InnerTree {
        top,
        limits: TreeLimits {
            bytes: quota.bytes,
            files: quota.files,
            cache_bytes: cache.bytes,
        },
        note: String::from_utf8_lossy(&note.unwrap_or_default()).into_owned(),
    })
}
