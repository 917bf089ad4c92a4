//! What servers note in the extensions of an inode (protocol TS6, TS7, DS30). These notes stay with
//! their inode, also in the trash and on a server that does not know them.

use serde::{Serialize, de::DeserializeOwned};
use types::{
    extension::{BYTES_MAX, Tag},
    inode::{Inode, InodeFlags},
    limit::Limits,
};

use crate::error::MetaError;

/// The quota of a removed directory, in the trash and in snapshots.
const QUOTA: Tag<Limits> = Tag::optional(7);

/// A time, and how many further names of the file have gone to the trash since.
pub const FURTHER_NAMES: Tag<(u64, u32)> = Tag::optional(8);

/// A write session has not ended yet, so a copy of the file is unfinished. The value is the
/// modification time and the length with which the file was unfinished before that session.
const WRITING: Tag<Option<(i64, u64)>> = Tag::optional(10);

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

/// Notes which quota a directory has when it is removed.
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

/// Whether `begin_writing` or `note_writer` is in effect.
pub(crate) fn is_being_written(file: &Inode) -> bool {
    get(file, &WRITING).is_ok_and(|it| it.is_some())
}

/// Notes a new write session, and lets it decide whether an unfinished file is finished.
pub(crate) fn begin_writing(file: &mut Inode) -> Result<(), MetaError> {
    if !file.is_unfinished() {
        return note_writer(file);
    }
    file.flags.set(InodeFlags::UNFINISHED, false);
    let content = (file.times.mtime_ns, file.length());
    set(file, &WRITING, &Some(content))
}

/// To be called when a snapshot or a clone gets the content of a file that has a writer.
pub(crate) fn note_writer(file: &mut Inode) -> Result<(), MetaError> {
    if is_being_written(file) {
        return Ok(());
    }
    set(file, &WRITING, &None)
}

/// To be called after the last write session. An unfinished file stays so if nothing has changed.
pub(crate) fn end_writing(file: &mut Inode) -> Result<(), MetaError> {
    if get(file, &WRITING)? == Some(Some((file.times.mtime_ns, file.length()))) {
        file.flags.set(InodeFlags::UNFINISHED, true);
    }
    file.rare.edit().extensions.remove(&WRITING);
    Ok(())
}

/// The flags that a copy of an inode has, also in a snapshot.
pub(crate) fn flags_of_copy(source: &Inode) -> InodeFlags {
    let mut flags = InodeFlags::NONE;
    for flag in InodeFlags::OF_CONTENT {
        flags.set(flag, source.flags.contains(flag));
    }
    if is_being_written(source) {
        flags.set(InodeFlags::UNFINISHED, true);
    }
    flags
}
