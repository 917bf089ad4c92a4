//! New inodes for the entries of snapshots and clones (protocol CL2, CL5).

use kv::Transaction;
use types::{
    fileset::Origin,
    id::InodeId,
    inode::{FileKind, Inode, InodeData, InodeFlags},
};

use crate::{
    error::MetaError,
    rules::permission,
    store::{
        self,
        filesets::{
            past::{self, Saved},
            references::{self, ReferenceHolder},
        },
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
    let mut saved = Saved::of(txn, inode.clone()).await?;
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
    let (stack, old) = (
        copy.stack(),
        std::mem::replace(&mut copy.flags, InodeFlags::NONE),
    );
    for flag in [InodeFlags::HOLES_KNOWN, InodeFlags::HAS_EXTRAS] {
        copy.flags.set(flag, old.contains(flag));
    }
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
    if !stack.frozen.is_empty() {
        copy.rare.edit().layers = Some(stack);
    }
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
