//! Finds the inodes for a directory and a name, with the checks that all operations on names start
//! with.
//!
//! The order of the checks is that of Linux: search permission, existence, write permission. A
//! removed directory is reported as `Stale`, and the client's kernel then resolves the path again.

pub(crate) mod view;

use kv::{ReadMode, Reads, Transaction};
use types::{
    dentry::{Dentry, NAME_LENGTH_MAX, flaw_of_name},
    id::InodeId,
    inode::{FileKind, Inode},
    user::Identity,
};

use crate::{
    error::MetaError,
    operation::Context,
    rules::permission::{self, Access},
    store,
};

/// Checks whether a name is allowed in a directory.
///
/// # Errors
/// TooLong, InvalidArgument.
pub fn check_name(name: &[u8]) -> Result<(), MetaError> {
    if name.len() > NAME_LENGTH_MAX {
        return Err(MetaError::TooLong {
            what: "a name",
            length: name.len(),
        });
    }
    flaw_of_name(name).map_or(Ok(()), |reason| Err(MetaError::InvalidArgument { reason }))
}

/// Checks the names that lead to a directory, and the name after which a page begins, which can be
/// empty.
///
/// # Errors
/// As `check_name`.
pub fn check_path(path: &[Vec<u8>], last: &[u8]) -> Result<(), MetaError> {
    if path.len() > 2048 {
        return Err(MetaError::TooLong {
            what: "a path",
            length: path.len(),
        });
    }
    path.iter()
        .map(Vec::as_slice)
        .chain((!last.is_empty()).then_some(last))
        .try_for_each(check_name)
}

/// The keys that are read to find a name.
pub fn keys(parent: InodeId, name: &[u8]) -> Vec<Vec<u8>> {
    vec![
        store::inode::key(parent).to_vec(),
        store::dentry::key(parent, name),
    ]
}

/// The keys that are read to change a name: also the content of the directory, which is part of the
/// result, and its quota.
pub fn keys_to_change(parent: InodeId, name: &[u8]) -> Vec<Vec<u8>> {
    let mut keys = keys(parent, name);
    keys.extend(store::content_keys(parent));
    keys.push(store::limit::member_key(parent));
    keys
}

/// The directory, if `who` may look up names in it.
///
/// # Errors
/// Stale, NotDirectory, AccessDenied.
pub async fn directory(
    txn: &mut dyn Transaction,
    who: &Identity,
    inode: InodeId,
    mode: ReadMode,
) -> Result<Inode, MetaError> {
    if mode == ReadMode::Serializable && inode.snapshot_top().is_some() {
        return Err(MetaError::InSnapshot);
    }
    let directory = unfilled_directory(txn, who, inode, mode).await?;
    view::check_filled(&directory).map(|()| directory)
}

/// Like `directory`, but also accepts one that is not filled yet. This is for operations that do
/// not use the names in it.
///
/// # Errors
/// As `directory`.
pub async fn unfilled_directory(
    txn: &mut dyn Transaction,
    who: &Identity,
    inode: InodeId,
    mode: ReadMode,
) -> Result<Inode, MetaError> {
    let directory = store::inode::require(txn, inode, mode).await?;
    if directory.kind() != FileKind::Directory {
        return Err(MetaError::NotDirectory { inode });
    }
    if directory.nlink == 0 {
        // The directory is being removed with everything in it (`ops::trees::remove_tree`).
        return Err(MetaError::Stale { inode });
    }
    permission::check(who, &directory, Access::SEARCH)?;
    Ok(directory)
}

/// The directory, if `who` may create `name` in it and the name does not exist. Conflicts when the
/// name is created or the directory's inode changes.
///
/// # Errors
/// As `directory`, `check_name`; Exists.
pub async fn free_name(
    txn: &mut dyn Transaction,
    who: &Identity,
    parent: InodeId,
    name: &[u8],
) -> Result<Inode, MetaError> {
    check_name(name)?;
    let directory = directory(txn, who, parent, ReadMode::Serializable).await?;
    let dentry = store::dentry::load(txn, parent, name, ReadMode::Serializable).await?;
    if dentry.is_some() {
        return Err(MetaError::Exists { parent });
    }
    permission::check(who, &directory, Access::WRITE)?;
    Ok(directory)
}

/// An existing name with its directory and its inode.
#[derive(Clone, Debug)]
pub struct Found {
    /// The directory.
    pub directory: Inode,
    /// The directory entry.
    pub dentry: Dentry,
    /// The inode that the name refers to.
    pub inode: Inode,
}

/// A name that may exist.
#[derive(Clone, Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "each create would allocate for a box"
)]
pub enum NameLookup {
    /// It does not exist in this directory.
    Free(Inode),
    /// It exists.
    Taken(Box<Found>),
}

/// Looks up a name that may exist. Conflicts when the name or one of the inodes changes.
///
/// # Errors
/// As `directory`, `check_name`.
pub async fn lookup_name(
    txn: &mut dyn Transaction,
    who: &Identity,
    parent: InodeId,
    name: &[u8],
) -> Result<NameLookup, MetaError> {
    check_name(name)?;
    let directory = directory(txn, who, parent, ReadMode::Serializable).await?;
    let dentry = store::dentry::load(txn, parent, name, ReadMode::Serializable).await?;
    prefetch_change(txn, &directory, dentry.as_ref()).await?;
    let Some(dentry) = dentry else {
        return Ok(NameLookup::Free(directory));
    };
    let inode = store::inode::require(txn, dentry.inode, ReadMode::Serializable).await?;
    Ok(NameLookup::Taken(Box::new(Found {
        directory,
        dentry,
        inode,
    })))
}

/// Reads at once what a change of a name needs after `keys_to_change`: the inode with its sessions,
/// and the limits of the directory.
pub async fn prefetch_change(
    txn: &mut dyn Transaction,
    directory: &Inode,
    dentry: Option<&Dentry>,
) -> Result<(), MetaError> {
    if !txn.is_remote() {
        return Ok(());
    }
    let mut reads = Reads::from(store::limit::keys_of(
        &store::limit::member(txn, directory).await?,
    ));
    if let Some(&Dentry { inode, kind }) = dentry {
        reads.keys.push(store::inode::key(inode).to_vec());
        reads.keys.extend(
            directory
                .is_counted()
                .then(|| store::limit::member_key(inode)),
        );
        match kind {
            FileKind::Directory => reads.keys.extend(store::content_keys(inode)),
            _ => reads.ranges.push(store::session::range(inode)),
        }
    }
    Ok(txn.prefetch(reads).await?)
}

/// Looks up a name that must exist. Conflicts when the name or one of the inodes changes.
///
/// # Errors
/// As `lookup_name`; NotFound.
pub async fn existing_name(
    txn: &mut dyn Transaction,
    who: &Identity,
    parent: InodeId,
    name: &[u8],
) -> Result<Found, MetaError> {
    match lookup_name(txn, who, parent, name).await? {
        NameLookup::Taken(found) => Ok(*found),
        NameLookup::Free(_) => Err(MetaError::NotFound { parent }),
    }
}

/// Checks that the caller may manage the trees in a directory. Returns the top of the one with this
/// name.
pub(crate) async fn inner_tree(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    parent: InodeId,
    name: &[u8],
) -> Result<Option<Inode>, MetaError> {
    let refused = |reason| Err(MetaError::NotPermitted { reason });
    if !ctx.identity().is_root() {
        return refused("only the superuser can manage the trees inside of a tree");
    }
    let (directory, named) = match lookup_name(txn, ctx.identity(), parent, name).await? {
        NameLookup::Free(directory) => (directory, None),
        NameLookup::Taken(found) => (found.directory, Some(found.inode)),
    };
    if directory.tree.is_none() || directory.outer_tree().is_some() {
        return refused("the directory must be in a tree, and not in an inner one");
    }
    Ok(named.filter(Inode::is_top_of_tree))
}

/// The deepest directory that can be moved into. It limits the length of the walk, and is far more
/// than a path of PATH_MAX bytes can name.
pub const DEPTH_MAX: usize = 4096;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_what_linux_allows() {
        let longest = [b'x'; NAME_LENGTH_MAX];
        for name in [&b"a"[..], b"...", b"\xff\xfe", b" ", b"..a", &longest] {
            assert_eq!(check_name(name), Ok(()), "{name:?}");
        }
        for name in [&b""[..], b".", b"..", b"a/b", b"/", b"a\0"] {
            let error = check_name(name).unwrap_err();
            assert!(
                matches!(error, MetaError::InvalidArgument { .. }),
                "{name:?}"
            );
        }
        let error = check_name(&[b'x'; NAME_LENGTH_MAX + 1]).unwrap_err();
        assert!(matches!(error, MetaError::TooLong { length: 256, .. }));
    }
}
