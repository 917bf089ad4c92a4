//! Uploads: directories whose finished files appear in a bucket (protocol DS14 to DS16).

use serde::{Deserialize, Serialize};

use super::inode::{Inode, InodeData, WrittenBy};
use crate::{codec::Versioned, id::InodeId, version::TruncateVersion};

/// The most problems that are described.
pub const PROBLEMS_MAX: usize = 20;
/// What users are told about an unfinished file.
pub const UNFINISHED: &str = "it is unfinished, because its writer has died or a write has failed; write it again, remove it, or `touch` it to upload it as it is";
/// The longest key and the longest reason in the state of an upload. S3 has no longer keys.
const TEXT_BYTES_MAX: usize = 1024;

/// The part of a key or reason that is kept. Users can make paths of any length, and the state of
/// an upload must fit into one record.
pub fn shortened(text: &str) -> &str {
    let mut ends = (0..=TEXT_BYTES_MAX).rev();
    ends.find_map(|end| text.get(..end)).unwrap_or_default()
}

/// The content of a file at one time. It is another one after each change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileVersion {
    /// The file.
    pub inode: InodeId,
    /// Rises with each truncate.
    pub truncate_version: TruncateVersion,
    /// The length.
    pub length: u64,
    /// The modification time.
    pub mtime_ns: i64,
    /// Who has written it, and when.
    pub written_by: WrittenBy,
}

impl FileVersion {
    /// The present content of a file; `None` for other inodes.
    pub fn of(inode: &Inode) -> Option<Self> {
        let InodeData::File {
            truncate_version,
            written_by,
            ..
        } = inode.data
        else {
            return None;
        };
        Some(Self {
            inode: inode.id,
            truncate_version,
            length: inode.length(),
            mtime_ns: inode.times.mtime_ns,
            written_by,
        })
    }
}

/// An object that is being uploaded in parts. The bucket keeps the parts until all are there.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartialUpload {
    /// The id that the bucket has chosen.
    pub id: String,
    /// The content that is uploaded.
    pub version: FileVersion,
}

/// What the cluster knows of the object of a file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UploadedFile {
    /// The content that the object has; `None` if there is none yet, or if it was not uploaded from
    /// here.
    pub version: Option<FileVersion>,
    /// The entity tag of the object. Only an object with this tag may be replaced.
    pub etag: String,
    /// The next version, while it is uploaded in parts.
    pub partial: Option<PartialUpload>,
    /// When the metadata server has stored this, in nanoseconds since 1970. A listing that began
    /// earlier may have an older object.
    pub noted_ns: u64,
    /// Only in a data set: a mover may have replaced or removed the object, and has not noted it
    /// yet (protocol DS26).
    pub is_sending: bool,
    /// Only in a data set: when the object was made by the clock of the bucket, in nanoseconds
    /// since 1970. 0 until a listing has shown it.
    pub modified_ns: i64,
}

impl UploadedFile {
    /// Whether the bucket may have an object that this cluster has seen or made.
    pub fn has_object(&self) -> bool {
        !self.etag.is_empty() || self.is_sending
    }

    /// Whether a mover has begun to replace or remove the object.
    pub fn is_under_way(&self) -> bool {
        self.partial.is_some() || self.is_sending
    }
}

impl Versioned for UploadedFile {
    const VERSION: u16 = 4;
}

/// A directory whose finished files appear in a bucket.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upload {
    /// The directory, which identifies the upload.
    pub directory: InodeId,
    /// Its path when the upload was added, for people.
    pub path: String,
    /// The bucket, and the prefix of all keys: `s3://lake/checkpoints/`.
    pub target: String,
    /// The files that are in the bucket as they are here, at the last look.
    pub files: u64,
    /// Their bytes.
    pub bytes: u64,
    /// The other files.
    pub waiting: u64,
    /// Why files do not get into the bucket, with their keys: foreign objects in their place, or
    /// names that cannot be keys.
    pub problems: Vec<(String, String)>,
    /// Why nothing can be uploaded now.
    pub failure: Option<String>,
    /// The upload ends: a mover removes unfinished objects from the bucket, and then this record.
    pub ends: bool,
    /// The directory is a data set of the same prefix (protocol DS22).
    pub is_data_set: bool,
    /// The number of symbolic links and special files, which are not uploaded.
    pub left_out: u64,
    /// The keys of some of them.
    pub left_out_keys: Vec<String>,
    /// The newest checkpoint that has arrived as a whole, and when its last file was written, in
    /// seconds since 1970.
    pub complete: Option<(String, u64)>,
    /// Since when finished files have been waiting without a break, in seconds since 1970.
    pub busy_since_s: Option<u64>,
    /// In that time, programs have removed or changed files before they had arrived.
    pub is_overtaken: bool,
    /// Some files that are unfinished, and logs that cannot be uploaded while they grow, with their
    /// keys and the reasons (protocol DS28, DS30). Unlike `problems`, they need no operator.
    pub in_use: Vec<(String, String)>,
}

impl Versioned for Upload {
    const VERSION: u16 = 4;
}

/// An upload is behind when finished files have been waiting without a break for this many seconds.
const BUSY_S_MAX: u64 = 1800;

impl Upload {
    /// Whether programs write faster than their files are uploaded.
    pub fn is_behind(&self, now_s: u64) -> bool {
        let is_long = |since_s| now_s.saturating_sub(since_s) >= BUSY_S_MAX;
        self.is_overtaken || self.busy_since_s.is_some_and(is_long)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_long_texts_are_shortened_and_characters_stay_whole() {
        assert_eq!(shortened("a/b"), "a/b");
        assert_eq!(shortened(&"\u{20ac}".repeat(50_000)).len(), 1023);
    }
}
