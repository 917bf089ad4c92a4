//! reserve: takes space in a quota before a client adds data to a file, and gives back what it does
//! not need (protocol QU3, QU5).

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    layout::FILE_LENGTH_MAX,
    limit::{Amount, LimitKind},
    rpc::meta::{Reserve, ReserveRequest, Reserved, Unreserve},
};

use crate::{
    error::MetaError,
    limiters::Growth,
    ops::{Context, Operation, counting},
    store,
    store::{limit, limit::LimitMember},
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
        let Some(id) = old.tops.get(LimitKind::Quota) else {
            return Ok(None);
        };
        let limits = limit::load(txn, id).await?;
        if limits.is_none_or(|limits| limits.bytes.is_none()) {
            return Ok(None);
        }
        if request.bytes > FILE_LENGTH_MAX {
            let length = request.bytes;
            return Err(MetaError::FileTooLarge { length });
        }
        // Without a session, nothing would release the space. The limit is checked all the same.
        let is_open = ctx.session(txn, inode.id, request.session).await?.is_some();
        let has = old.amount(LimitKind::Quota).bytes;
        let growth = Growth {
            id,
            needed: Amount {
                bytes: request.bytes.saturating_sub(has),
                files: 0,
            },
            spare_bytes: request.bytes.clamp(SPARE_MIN, SPARE_MAX) * u64::from(is_open),
            directory: None,
        };
        let bytes = has + counting::grow(txn, ctx, growth).await?.bytes;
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
