//! Times, mode and owner that arrive with the report of a file.

use std::time::Duration;

use types::{
    inode::{CLOCKS_DIFFER_NS, Inode},
    lease::CUT_OFF,
    rpc::meta::{DeferredAttributes, Ownership},
};

use crate::{ops::Context, rules::permission};

/// Applies what a client has deferred (protocol LE15). If that is not allowed any more, or another
/// client has changed the file since, the client has lost its write lease, and the changes are lost
/// with it. It sees that in the reply, and tells its programs.
pub(super) fn take(ctx: &Context<'_>, inode: &mut Inode, mut deferred: DeferredAttributes) {
    let (who, after) = (ctx.identity(), deferred.after);
    // The client's own requests can overtake its report, but only by a moment. Others have to wait
    // for much longer (DU1).
    let later = Duration::from_nanos(inode.times.ctime_ns.saturating_sub(deferred.changed_ns));
    let is_changed = ![deferred.before, after].contains(&Ownership::of(inode))
        || inode.was_written_by_others(ctx.caller.client, deferred.changed_ns);
    let is_overtaken = later > CUT_OFF / 2 || !later.is_zero() && is_changed;
    let is_allowed = permission::check_unprotected(inode).is_ok()
        && permission::check_chown(who, inode, Some(after.uid), Some(after.gid)).is_ok()
        && inode.acls.is_empty()
        && after.mode & !0o1777 == 0;
    if is_overtaken || !is_allowed {
        return tracing::warn!(inode = %inode.id, client = %ctx.caller.client, "times, mode and owner that a client has set are not applied");
    }
    deferred.changed_ns = deferred
        .changed_ns
        .min(ctx.now_ns.saturating_add(CLOCKS_DIFFER_NS));
    deferred.apply(inode);
}
