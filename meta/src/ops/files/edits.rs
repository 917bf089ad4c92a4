//! Changes of attributes that arrive with the report of a file (protocol CL14).

use kv::{ReadMode, Transaction};
use types::{
    id::InodeId,
    inode::{CLOCKS_DIFFER_NS, FileKind},
    lease::CUT_OFF,
    rpc::meta::{EDITS_MAX, Edit, EditChange, XattrMode},
};

use crate::{
    error::MetaError,
    operation::Context,
    rules::grant::{self, Use},
    store,
};

/// Makes the edits that have not run yet. A refusal is no error, because the report still counts.
/// The client sees it in the reply, and sends them as ordinary requests.
pub(super) async fn run(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    inode: InodeId,
    edits: &[Edit],
) -> Result<(), MetaError> {
    if edits.is_empty() {
        return Ok(());
    }
    let mut file = store::inode::require(txn, inode, ReadMode::Serializable).await?;
    let (before, grant) = (file.rare.attribute_version, ctx.caller.grant.as_deref());
    let is_granted = grant.is_none_or(|it| grant::check(it, &file, Use::Change).is_ok());
    let latest_ns = file
        .times
        .ctime_ns
        .saturating_add(1)
        .max(ctx.now_ns.saturating_add(CLOCKS_DIFFER_NS));
    for edit in edits.iter().take(EDITS_MAX) {
        if !edit.is_next(&file) {
            continue;
        }
        // A client that was cut off must not set the time of what others have written since.
        let silent_ns = edit
            .at_ns
            .saturating_add(CUT_OFF.as_secs() / 2 * 1_000_000_000);
        if !is_granted
            || file.kind() != FileKind::File
            || !edit.is_allowed(ctx.identity(), &file)
            || file.was_written_by_others(ctx.caller.client, silent_ns)
        {
            break;
        }
        if let EditChange::Xattr(name, value) = &edit.change {
            store::xattr::set(txn, inode, name, value, XattrMode::Any).await?;
        }
        edit.apply(&mut file);
    }
    if file.rare.attribute_version != before {
        file.times.ctime_ns = file.times.ctime_ns.min(latest_ns);
        store::xattr::drop_capability(txn, &file).await?;
        store::inode::store(txn, &file);
    }
    Ok(())
}
