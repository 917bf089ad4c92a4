//! `manifest.json`: describes a backup and the content of its files. It is written last.

use std::{
    collections::BTreeMap,
    io::{self, Write as _},
    path::Path,
};

use serde::{Deserialize, Serialize};

use super::{
    BackupError,
    records::{Sum, create_file},
};
use crate::store::server::format;

/// The manifest's name.
pub const FILE: &str = "manifest.json";
/// The file with the records of the namespace.
pub const NAMESPACE: &str = "namespace.records";
/// The file with the manager's map.
pub const MAP: &str = "map.json";
/// The list of files that had holes. It is missing if a chain did not answer.
pub const HOLES: &str = "holes.records";
/// The version of the format. It is increased when a release can no longer read older backups.
pub const FORMAT: u32 = 2;

/// The description of a backup. It is written last, so only a complete backup has one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The format of the files.
    pub format: u32,
    /// The format of the records (`FORM` in docs/internals/format/kv.md).
    pub namespace_format: u32,
    /// The id of the cluster that holds the chunks of the files, as 32 hexadecimal digits; null if
    /// the managers did not know it.
    pub cluster: Option<String>,
    /// When the snapshot was taken, by the clock of the metadata server, in nanoseconds since 1970.
    pub taken_ns: u64,
    /// The size and checksum of each file.
    pub files: BTreeMap<String, Sum>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Sealed {
    manifest: Manifest,
    /// The checksum of the manifest's JSON without spaces.
    crc32c: u32,
}

fn crc_of(manifest: &Manifest) -> io::Result<u32> {
    Ok(crc32c::crc32c(&serde_json::to_vec(manifest)?))
}

impl Manifest {
    /// Writes the manifest into the directory of a backup.
    ///
    /// # Errors
    /// When the system reports an error.
    pub fn write(&self, dir: &Path) -> Result<(), BackupError> {
        let path = dir.join(FILE);
        let mut file = create_file(&path)?;
        let mut write = || {
            let sealed = Sealed {
                manifest: self.clone(),
                crc32c: crc_of(self)?,
            };
            file.write_all(&serde_json::to_vec_pretty(&sealed)?)?;
            file.write_all(b"\n")?;
            file.sync_all()
        };
        write().map_err(BackupError::io("write", &path))
    }

    /// Reads the manifest of a backup.
    ///
    /// # Errors
    /// When there is none, when it is damaged, or when this release cannot read such backups.
    pub fn read(dir: &Path) -> Result<Self, BackupError> {
        let path = dir.join(FILE);
        let text = match std::fs::read(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound && dir.is_dir() => {
                let path = dir.to_owned();
                return Err(BackupError::Incomplete { path });
            }
            Err(error) => return Err(BackupError::io("read", &path)(error)),
        };
        let damaged =
            |error: &dyn std::fmt::Display| BackupError::damaged(&path, error.to_string());
        // The format is checked first, because a later release may have other fields.
        let text: serde_json::Value =
            serde_json::from_slice(&text).map_err(|error| damaged(&error))?;
        let number = |name: &str| text.pointer(name).and_then(serde_json::Value::as_u64);
        let found = (
            number("/manifest/format"),
            number("/manifest/namespace_format"),
        );
        let expected = (Some(FORMAT.into()), Some(format::FORMAT.into()));
        if let ((Some(files), Some(records)), true) = (found, found != expected) {
            return Err(BackupError::Format {
                path: dir.to_owned(),
                found: format!("{files}.{records}"),
                expected: format!("{FORMAT}.{}", format::FORMAT),
            });
        }
        let sealed: Sealed = serde_json::from_value(text).map_err(|error| damaged(&error))?;
        let crc = crc_of(&sealed.manifest).map_err(|error| damaged(&error))?;
        if crc != sealed.crc32c {
            return Err(damaged(&"its checksum is wrong"));
        }
        Ok(sealed.manifest)
    }

    /// Returns the size and checksum of a file.
    ///
    /// # Errors
    /// When the manifest does not name it.
    pub fn sum_of(&self, dir: &Path, file: &str) -> Result<Sum, BackupError> {
        let sum = self.files.get(file).copied();
        sum.ok_or_else(|| BackupError::damaged(&dir.join(FILE), format!("it does not name {file}")))
    }
}
