//! What the trash notes in the extensions of an inode (protocol TS6, TS7). These notes move into
//! the trash with their inode and end with it, also on a server that does not know them.

use serde::{Serialize, de::DeserializeOwned};
use types::{
    extension::{BYTES_MAX, Tag},
    inode::Inode,
    limit::Limits,
};

use crate::error::MetaError;

/// The quota of a directory in the trash.
const QUOTA: Tag<Limits> = Tag::optional(7);

/// A time, and how many further names of the file have gone to the trash since.
pub const FURTHER_NAMES: Tag<(u64, u32)> = Tag::optional(8);

/// The most further names of a file that go to the trash within its time. All names that a file can
/// have may be removed, restored and removed again.
pub const FURTHER_NAMES_MAX: u32 = 130_000;

/// The path of a quota is only a label. Even with four bytes each, so many characters fit into the
/// extensions.
const PATH_CHARACTERS_MAX: usize = 900;

fn get<T: DeserializeOwned>(inode: &Inode, tag: &Tag<T>) -> Result<Option<T>, MetaError> {
    let found = inode.rare.extensions.get(tag);
    found.map_err(|source| MetaError::Corrupt {
        key: format!("of inode {}", inode.id),
        source,
    })
}

fn set<T: Serialize>(inode: &mut Inode, tag: &Tag<T>, value: &T) -> Result<(), MetaError> {
    let result = inode.rare.edit().extensions.set(tag, value);
    result.map_err(|_| MetaError::TooLong {
        what: "the list of extensions of an inode",
        length: BYTES_MAX,
    })
}

/// Notes which quota a directory has when it moves into the trash.
pub(crate) fn keep_quota(directory: &mut Inode, limits: Option<Limits>) -> Result<(), MetaError> {
    let Some(limits) = limits else {
        // A server of release 0.3.0 restores a directory without taking the note.
        directory.rare.edit().extensions.remove(&QUOTA);
        return Ok(());
    };
    let path = limits.path.chars().take(PATH_CHARACTERS_MAX).collect();
    set(directory, &QUOTA, &Limits { path, ..limits })
}

/// Takes the note of `keep_quota` from an inode that comes back.
pub(crate) fn take_quota(inode: &mut Inode) -> Result<Option<Limits>, MetaError> {
    let limits = get(inode, &QUOTA)?;
    inode.rare.edit().extensions.remove(&QUOTA);
    Ok(limits)
}

/// Counts a name that is not the last one of its file. Returns whether a trash that keeps entries
/// for `seconds` may take it.
pub(crate) fn admit_further_name(
    file: &mut Inode,
    now_ns: u64,
    seconds: u64,
) -> Result<bool, MetaError> {
    let (since_ns, count) = get(file, &FURTHER_NAMES)?
        .filter(|(since_ns, _)| now_ns.abs_diff(*since_ns) / 1_000_000_000 < seconds)
        .unwrap_or((now_ns, 0));
    if count >= FURTHER_NAMES_MAX {
        return Ok(false);
    }
    set(file, &FURTHER_NAMES, &(since_ns, count + 1)).map(|()| true)
}
