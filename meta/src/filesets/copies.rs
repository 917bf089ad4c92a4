//! New inodes for the entries of snapshots and clones (protocol CL2, CL5).

use kv::{ReadMode, Transaction};
use types::{
    fileset::Origin,
    id::InodeId,
    inode::{FileKind, Inode, InodeData, InodeFlags},
    layer::Stack,
};

use crate::{
    error::{MetaError, Need},
    operation::Context,
    rules::permission,
    store::{
        self,
        filesets::{
            past::{self, Saved},
            references::{self, ReferenceHolder},
            work,
        },
        inode::view::Seen,
    },
};

/// Gives an inode the owner and the mode that it has in a clone with this origin. Returns whether
/// it loses its privileges.
fn adapt(origin: &Origin, inode: &mut Inode) -> bool {
    // Otherwise a user could keep a privileged program of another one, also after that has been
    // repaired.
    let is_unprivileged =
        origin.owner.is_some() || origin.creator != 0 && origin.creator != inode.uid;
    (inode.uid, inode.gid) = origin.owner.unwrap_or((inode.uid, inode.gid));
    if is_unprivileged {
        inode.mode = permission::without_set_id(inode);
    }
    is_unprivileged
}

/// Reads a present inode for a copy. A file must have no writer, because its top layer is frozen
/// without a seal.
pub(crate) async fn source(
    txn: &mut dyn Transaction,
    mut inode: Inode,
) -> Result<Saved, MetaError> {
    let mut saved = store::inode::view::with_extras(txn, inode.clone()).await?;
    if inode.kind() == FileKind::File {
        let stack = past::share(txn, &mut inode).await?;
        if inode != saved.inode {
            store::inode::store(txn, &inode);
        }
        saved.inode.rare.edit().layers = Some(stack);
    }
    Ok(saved)
}

/// Makes a copy with one name in `directory`, with its extended attributes and references. The
/// caller stores it. A directory gets its entries from `origin`.
pub(crate) fn make(
    txn: &mut dyn Transaction,
    mut saved: Saved,
    id: InodeId,
    directory: &Inode,
    origin: Option<&Origin>,
) -> Inode {
    let (copy, is_in_snapshot) = (&mut saved.inode, directory.is_in_snapshot());
    let stack = copy.stack();
    copy.flags = store::inode::tags::flags_of_copy(copy);
    copy.flags.set(InodeFlags::IN_SNAPSHOT, is_in_snapshot);
    (copy.id, copy.nlink) = (id, 1);
    // In a snapshot, the key of an inner tree reaches what it has reached before.
    (copy.tree, copy.rare) = if is_in_snapshot {
        (copy.tree, copy.inherited_without_filesets())
    } else {
        (directory.tree, directory.inherited())
    };
    if let InodeData::Directory { parent, .. } = &mut copy.data {
        *parent = directory.id;
        copy.rare.edit().origin = origin.cloned().map(Box::new);
    }
    // Also a file that is one hole has no top, so that a restore sees it as equal to its source.
    if !stack.frozen.is_empty()
        || copy.kind() == FileKind::File && stack.top.is_none() && copy.length() > 0
    {
        copy.rare.edit().layers = Some(stack);
    }
    work::note_unfilled(txn, copy);
    references::add_all(txn, copy, ReferenceHolder::present(id));
    saved.unpack(txn)
}

/// Applies `adapt` to an inode that is about to be copied.
pub(crate) fn adapt_saved(origin: &Origin, saved: &mut Saved) {
    // Only root can give capabilities to a file.
    if adapt(origin, &mut saved.inode) || origin.creator != 0 {
        saved
            .xattrs
            .retain(|(name, _)| name != store::xattr::CAPABILITY);
    }
}

/// Reads an inode for conflict, whose layers another file may get. In a snapshot, the top layer of
/// its source only looks frozen, so this freezes it.
pub(crate) async fn file(
    txn: &mut dyn Transaction,
    id: InodeId,
) -> Result<Option<Inode>, MetaError> {
    if id.source().is_none() {
        return store::inode::load_unsaved(txn, id, ReadMode::Serializable).await;
    }
    if let Some((_, Seen::Present(inode))) =
        store::inode::view::source(txn, id, ReadMode::Serializable).await?
    {
        source(txn, inode).await?;
    }
    store::inode::load(txn, id, ReadMode::Snapshot).await
}

/// Whether a file with this owner and tree may get the layers of `source` up to `end`. A capability
/// covers a whole layer, so one that goes to others must have no hidden bytes (protocol HI9).
///
/// # Errors
/// `Need::Freeze` until that layer is sealed.
pub(crate) fn may_share(
    ctx: &Context<'_>,
    source: &Inode,
    end: u64,
    owner: u32,
    tree: Option<InodeId>,
) -> Result<bool, MetaError> {
    if tree == source.tree && [source.uid, ctx.identity().uid].contains(&owner) {
        return Ok(true);
    }
    match source.stack() {
        stack if stack.may_hide() || end < source.length() => Ok(false),
        Stack {
            lacks_seal: true, ..
        } => Err(MetaError::Needs(Need::Freeze(source.id))),
        _ => Ok(true),
    }
}
