//! Reads the framing of a journal of fjall 3.1.13 (`journal/entry.rs` there). fjall verifies the
//! keys and values itself.
//!
//! ```text
//! batch  = start item... end                                   numbers are little-endian
//! start  = 01, items (4), sequence number (8)
//! item   = 02, kind (1), compression (1), keyspace (8), key length (2), value length (4), stored length (4), key, value
//! end    = 03, checksum of the items (8), "FJL" 03
//! ```
//!
//! This must stop wherever fjall stops. A test damages each byte of a real journal to show that.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

use rustix::{
    fs::{SeekFrom, seek},
    io::Errno,
};

use crate::versions::VERSION_KEY;

const START: u8 = 1;
const ITEM: u8 = 2;
const END: u8 = 3;
const TRAILER: [u8; 4] = *b"FJL\x03";
/// The kinds of items that we write: a value, and a removal.
const KINDS: [u8; 2] = [0, 1];
const UNCOMPRESSED: u8 = 0;

/// What matters of a complete batch.
pub(crate) struct Batch<'a> {
    pub(crate) sequence: u64,
    /// The value that it gives to `VERSION_KEY`.
    pub(crate) stamp: Option<&'a [u8]>,
}

/// The journals of a database, oldest first.
pub(crate) fn list(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut journals = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let name = path.file_name().and_then(|name| name.to_str());
        let number = name.and_then(|name| name.strip_suffix(".jnl")?.parse::<u64>().ok());
        journals.extend(number.map(|number| (number, path)));
    }
    journals.sort();
    Ok(journals.into_iter().map(|(_, path)| path).collect())
}

/// Reads a journal without the hole at its end, which has 64 MiB in a new one.
pub(crate) fn load(path: &Path) -> io::Result<Vec<u8>> {
    let file = File::open(path)?;
    let mut end = 0;
    loop {
        match seek(&file, SeekFrom::Data(end)) {
            Ok(data) => end = seek(&file, SeekFrom::Hole(data))?,
            Err(Errno::NXIO) => break,
            Err(error) => return Err(error.into()),
        }
    }
    let mut bytes = vec![0; usize::try_from(end).map_err(io::Error::other)?];
    file.read_exact_at(&mut bytes, 0)?;
    Ok(bytes)
}

/// The batch at the start of `rest`, and the bytes after it. `None` if it is incomplete or damaged.
pub(crate) fn next(mut rest: &[u8]) -> Option<(Batch<'_>, &[u8])> {
    let rest = &mut rest;
    (take(rest)? == [START]).then_some(())?;
    let items = u32::from_le_bytes(take(rest)?);
    let sequence = u64::from_le_bytes(take(rest)?);
    let mut stamp = None;
    for _ in 0..items {
        let [tag, kind, compression] = take(rest)?;
        (tag == ITEM && KINDS.contains(&kind) && compression == UNCOMPRESSED).then_some(())?;
        let _keyspace: [u8; 8] = take(rest)?;
        let key_length = u16::from_le_bytes(take(rest)?);
        let value_length = u32::from_le_bytes(take(rest)?);
        (take(rest)? == value_length.to_le_bytes()).then_some(())?;
        let key = rest.split_off(..usize::from(key_length))?;
        let value = rest.split_off(..usize::try_from(value_length).ok()?)?;
        if key == VERSION_KEY {
            stamp = Some(value);
        }
    }
    (take(rest)? == [END]).then_some(())?;
    let _checksum: [u8; 8] = take(rest)?;
    (take(rest)? == TRAILER).then_some((Batch { sequence, stamp }, *rest))
}

fn take<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
    rest.split_off(..N)?.try_into().ok()
}
