//! reserve: takes space in a quota before a client adds data to a file, and gives back what it does
//! not need (protocol QU3, QU5).

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    inode::Inode,
    layout::FILE_LENGTH_MAX,
    limit::{Amount, LimitId, LimitKind},
    rpc::meta::{Reserve, ReserveRequest, Reserved, Unreserve},
};

use super::counting;
use crate::{
    error::MetaError,
    limiters::Growth,
    operation::{Context, Operation},
    store::{
        self,
        limit::{self, LimitMember},
    },
};

/// A file gets space to double its data, but at least and at most this much.
const SPARE_MIN: u64 = 64 << 10;
const SPARE_MAX: u64 = 1 << 30;

#[async_trait]
impl Operation for Reserve {
    /// A retry finds the space that the first attempt has taken.
    const RECORDED: bool = false;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &ReserveRequest,
    ) -> Result<Option<Reserved>, MetaError> {
        let inode = store::inode::require(txn, request.inode, ReadMode::Serializable).await?;
        let old = limit::member(txn, &inode).await?;
        let quotas = byte_quotas(txn, &old).await?;
        if quotas.is_empty() {
            return Ok(None);
        }
        if request.bytes > FILE_LENGTH_MAX {
            let length = request.bytes;
            return Err(MetaError::FileTooLarge { length });
        }
        // Without a session, nothing would release the space. The limit is checked all the same.
        let is_open = ctx.session(txn, inode.id, request.session).await?.is_some();
        let has = old.amount(LimitKind::Quota).bytes;
        let growth = |id| Growth {
            id,
            needed: Amount {
                bytes: request.bytes.saturating_sub(has),
                files: 0,
            },
            spare_bytes: request.bytes.clamp(SPARE_MIN, SPARE_MAX) * u64::from(is_open),
            directory: None,
        };
        let mut bytes = u64::MAX;
        for id in quotas {
            bytes = bytes.min(has + counting::grow(txn, ctx, growth(id)).await?.bytes);
        }
        if is_open && bytes > has {
            let new = LimitMember {
                reserved: bytes,
                ..old.clone()
            };
            limit::replace(txn, inode.id, &old, &new);
        }
        let truncate_version = inode.truncate_version();
        Ok(Some(Reserved {
            bytes,
            truncate_version,
        }))
    }
}

#[async_trait]
impl Operation for Unreserve {
    /// A delayed copy would take away what the client has reserved since.
    const RECORDED: bool = true;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &ReserveRequest,
    ) -> Result<(), MetaError> {
        let old = limit::load_member(txn, request.inode).await?;
        let session = ctx.session(txn, request.inode, request.session).await?;
        if session.is_some() && request.bytes < old.reserved {
            let new = LimitMember {
                reserved: request.bytes,
                ..old.clone()
            };
            limit::replace(txn, request.inode, &old, &new);
        }
        Ok(())
    }
}

/// The quotas of a file that limit bytes.
async fn byte_quotas(
    txn: &mut dyn Transaction,
    member: &LimitMember,
) -> Result<Vec<LimitId>, MetaError> {
    txn.prefetch(limit::keys_of(member).into()).await?;
    let mut found = Vec::new();
    for id in member.ids() {
        if id.kind == LimitKind::Quota
            && limit::load(txn, id)
                .await?
                .is_some_and(|it| it.bytes.is_some())
        {
            found.push(id);
        }
    }
    Ok(found)
}

/// Reserves the first bytes of a new file unless that needs a permit, so that a small file needs no
/// request for this (protocol CC5). Returns how many they are.
pub(crate) async fn first_bytes(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    file: &Inode,
    wanted: u64,
) -> Result<u64, MetaError> {
    let bytes = wanted.max(SPARE_MIN);
    let old = limit::member(txn, file).await?;
    let mut new = old.clone();
    for id in byte_quotas(txn, &old).await? {
        match counting::grow_by(txn, ctx, id, Amount { bytes, files: 0 }, None).await {
            Err(MetaError::Needs(_)) => return Ok(0),
            grown => grown?,
        }
        new.reserved = bytes;
    }
    limit::replace(txn, file.id, &old, &new);
    Ok(new.reserved)
}
