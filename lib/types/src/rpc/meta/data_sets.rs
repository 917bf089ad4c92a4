//! The messages about data sets and uploads (protocol DS1 to DS27).

use serde::{Deserialize, Serialize};

use super::PublishRequest;
use crate::{
    id::InodeId,
    namespace::{
        data_set::{DataSetOptions, DataSetUse, Eviction, Listing, ObjectFile},
        upload::{FileVersion, Upload, UploadedFile},
    },
};

/// Adds a data set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddDataSetRequest {
    /// The directory that will contain it.
    pub parent: InodeId,
    /// Its path, for people. The last name is its name in `parent`.
    pub path: String,
    /// The bucket, and the prefix of all keys: `s3://lake/imagenet/`.
    pub source: String,
    /// How its files are stored and shown.
    pub options: DataSetOptions,
}

/// The most objects in one page of a listing, as buckets return them.
pub const LISTED_MAX: usize = 1000;
/// The most inodes that one page of a listing may create. Keys with many names need a directory for
/// each.
pub const IMPORTED_MAX: usize = 2000;

/// An object in a listing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedObject {
    /// The key without the prefix of the data set.
    pub key: String,
    /// The length in bytes.
    pub length: u64,
    /// The entity tag, with quotes.
    pub etag: String,
    /// When it was written, in nanoseconds since 1970.
    pub modified_ns: i64,
}

/// How many inodes the files of these objects need at most, with their directories. The keys are
/// sorted.
pub fn inodes_needed<'a>(objects: impl IntoIterator<Item = &'a ListedObject>) -> usize {
    let (mut needed, mut before) = (0, "");
    for object in objects {
        let key = &*object.key;
        let same = key.bytes().zip(before.bytes());
        let same = same.take_while(|(one, other)| one == other).count();
        let rest = key.as_bytes().get(same..).unwrap_or_default();
        let directories = rest.iter().filter(|byte| **byte == b'/').count();
        needed += directories + usize::from(!key.ends_with('/'));
        before = key;
    }
    needed
}

/// Some objects of a listing. The pages of a listing can come in any order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportRequest {
    /// The data set.
    pub data_set: InodeId,
    /// At most `LISTED_MAX` objects in byte order of their keys, which need at most `IMPORTED_MAX`
    /// inodes.
    pub objects: Vec<ListedObject>,
    /// Apply the changes, and do not only count them.
    pub applies: bool,
    /// `ImportReply::now_ns` from before the bucket was asked.
    pub listed_ns: u64,
}

/// What a page of a listing has changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportReply {
    /// The counts of this page. `found` is less than the number of objects if the last ones have to
    /// be sent again.
    pub listing: Listing,
    /// The time of the server, in nanoseconds since 1970.
    pub now_ns: u64,
}

/// Removes the files of objects that a listing did not contain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PruneRequest {
    /// The data set.
    pub data_set: InodeId,
    /// Their keys.
    pub keys: Vec<String>,
    /// As in `ImportRequest`. Files that are newer stay.
    pub listed_ns: u64,
}

/// Begins or ends work on a data set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DataSetChange {
    /// The whole prefix is being listed, and this was found so far. With `true`, it is the end, at
    /// which a new directory appears.
    Listed(Listing, bool),
    /// Remove all files that users have not created, and then the directory.
    Remove,
    /// The work cannot continue now, or can again.
    Failed(Option<String>),
    /// Remove the chunks of some files (`is_below`). This replaces another eviction.
    Evict(String),
    /// A part of the eviction is done. This has no effect if another one has begun meanwhile.
    Progress {
        /// The eviction as it was.
        from: Eviction,
        /// What is left; `None`: nothing.
        to: Option<Eviction>,
    },
    /// Fetches for programs fail, or succeed again.
    FetchFailed(Option<String>),
}

/// A file or directory of a data set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Described {
    /// The data set.
    pub data_set: InodeId,
    /// The URL of its object. That of a directory ends with `/`.
    pub url: String,
    /// When a file of its directory was last read or fetched, in seconds since 1970; 0 if never.
    pub used_s: u64,
}

/// Replaces a file of a data set by an ordinary one with the same content.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishCopyRequest {
    /// The file of the data set.
    pub original: InodeId,
    /// The copy, and the name of the original.
    pub copy: PublishRequest,
}

/// Asks whether files are in the bucket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckUploadRequest {
    /// The directory that is uploaded.
    pub directory: InodeId,
    /// At most `LISTED_MAX` keys, each with the content of its file.
    pub files: Vec<(String, FileVersion)>,
}

/// The state of an upload as far as any user may see it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckUploadReply {
    /// The bucket, and the prefix of all keys.
    pub target: String,
    /// For each file, whether it is in the bucket.
    pub arrived: Vec<bool>,
    /// One of the others that cannot be uploaded, and why.
    pub problem: Option<(String, String)>,
    /// Why the upload does not continue, or may not.
    pub failure: Option<String>,
}

/// Changes what happens to a data set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeDataSetRequest {
    /// The data set.
    pub data_set: InodeId,
    /// The change.
    pub change: DataSetChange,
}

/// Adds to the use of a data set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CountUseRequest {
    /// The data set.
    pub data_set: InodeId,
    /// What has been added since the last request of this process.
    pub added: DataSetUse,
}

/// Requests a page of the files of a data set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListObjectsRequest {
    /// The data set.
    pub data_set: InodeId,
    /// Only these files (`data_set::is_below`).
    pub below: String,
    /// Only files after this key.
    pub after: String,
    /// The most keys, up to `LISTED_MAX`.
    pub limit: u32,
}

/// A page of the files of a data set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListObjectsReply {
    /// The files with their keys, and the directories that have an object of their own, whose
    /// length is 0.
    pub files: Vec<(String, ObjectFile)>,
    /// The key after which the next page begins; `None` at the end.
    pub next: Option<String>,
}

/// Binds a directory to a bucket, or ends that.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BindUploadRequest {
    /// The directory.
    pub directory: InodeId,
    /// Its path, for people.
    pub path: String,
    /// The bucket, and the prefix of all keys: `s3://lake/checkpoints/`. `None`: the movers end the
    /// upload. If they were told so already, the record is removed.
    pub target: Option<String>,
}

/// Notes the state of an upload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NoteUploadRequest {
    /// The directory.
    pub directory: InodeId,
    /// The new state, if it has changed.
    pub upload: Option<Upload>,
    /// What was uploaded since the last request, by key.
    pub files: Vec<(String, UploadedFile)>,
    /// Keys without a file. What is known of their objects is forgotten.
    pub removed: Vec<String>,
}

/// Requests a page of what was uploaded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListUploadedRequest {
    /// The directory.
    pub directory: InodeId,
    /// Only these keys (`data_set::is_below`).
    pub below: String,
    /// Only keys after this one.
    pub after: String,
}

/// The objects in a page of what was uploaded whose files programs have removed or renamed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListRemovedReply {
    /// What is known of them, by their keys. This can be empty although more pages follow.
    pub files: Vec<(String, UploadedFile)>,
    /// The key after which the next page begins.
    pub next: Option<String>,
}

/// A page of what was uploaded, in the order of the keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListUploadedReply {
    /// The files by the keys of their objects.
    pub files: Vec<(String, UploadedFile)>,
    /// Whether there are more.
    pub more: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directories_need_inodes_too() {
        let needed = |keys: &[&str]| {
            let object = |key: &&str| ListedObject {
                key: (*key).to_owned(),
                length: 0,
                etag: String::new(),
                modified_ns: 0,
            };
            inodes_needed(&keys.iter().map(object).collect::<Vec<_>>())
        };
        assert_eq!(needed(&[]), 0);
        assert_eq!(needed(&["a", "b"]), 2);
        // The files b, d, e and f, and the directories a, a/c and b.
        assert_eq!(needed(&["a/", "a/b", "a/c/d", "a/c/e", "b/f"]), 7);
    }
}
