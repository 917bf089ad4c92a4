//! Data sets: directories whose files are the objects of a bucket (protocol DS1 to DS27). Only the
//! processes of the role `mover` know buckets. All others see files whose chunks may not be here
//! yet.

use serde::{Deserialize, Serialize};

use crate::{
    codec::Versioned,
    id::{ChainTableId, InodeId},
};

/// The extended attribute of a file that names its object. `Source` describes the value.
pub const SOURCE_ATTRIBUTE: &[u8] = b"user.penstock.source";

/// The most examples of keys that were left out.
pub const EXAMPLES_MAX: usize = 20;

/// The widest stripe of a file. More chains do not make a file faster that comes from far away.
pub const STRIPE_SIZE: u32 = 16;

/// See `DataSetOptions::prefetch`.
pub const PREFETCH_USUAL: u32 = 16;

/// One version of an object: what the extended attribute `SOURCE_ATTRIBUTE` contains, as
/// `URL ETAG`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Source {
    /// For example `s3://lake/imagenet/1.jpg`. The key may contain any character.
    pub url: String,
    /// The entity tag of the object, as the bucket has returned it, with quotes.
    pub etag: String,
}

impl Source {
    /// The value of the attribute.
    pub fn to_attribute(&self) -> Vec<u8> {
        format!("{} {}", self.url, self.etag).into_bytes()
    }

    /// Reads the value of the attribute.
    pub fn of_attribute(value: &[u8]) -> Option<Self> {
        // Entity tags contain no spaces (RFC 9110, section 8.8.3).
        let (url, etag) = std::str::from_utf8(value).ok()?.rsplit_once(' ')?;
        Some(Self {
            url: url.to_owned(),
            etag: etag.to_owned(),
        })
    }
}

/// How the files of a data set are stored and shown.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataSetOptions {
    /// The owner of all files and directories.
    pub uid: u32,
    /// Their group.
    pub gid: u32,
    /// The permission bits of the files. Those who may read a file may also search its directory.
    pub mode: u32,
    /// Bytes per chunk, a power of two. An object that fits into one chunk is fetched with one
    /// request.
    pub chunk_size: u32,
    /// The chain table of the files; `None`: the table of ordinary files.
    pub table: Option<ChainTableId>,
    /// The most bytes that are stored here. What does not fit is read from the bucket each time.
    pub limit_bytes: Option<u64>,
    /// The bucket is listed again after this many seconds; `None`: only when an operator asks for
    /// it.
    pub refresh_s: Option<u64>,
    /// Its chunks are removed only if ordinary files need the space.
    pub keep: bool,
    /// With what they fetch in advance, movers fetch at most this many times the chunks that
    /// programs need. 1: nothing in advance.
    pub prefetch: u32,
    /// Files that programs write in the directory are uploaded to the same prefix, and can replace
    /// its objects.
    pub uploads: bool,
}

/// What happens to a data set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DataSetState {
    /// The bucket is listed for the first time. The directory appears at the end.
    Listing,
    /// All files are there.
    Ready,
    /// The files are being removed, and then the directory.
    Removing,
}

/// Why an object has no file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LeftOut {
    /// The key is no path: a name in it is empty, `.` or `..`, or contains a NUL character.
    NoPath,
    /// A name in the key has more than 255 bytes.
    LongName,
    /// There are other objects below this one, so the name belongs to a directory.
    IsDirectory,
    /// The key ends with `/`, but the object is not empty.
    NoDirectory,
    /// A user has created a file or directory with this name.
    NameTaken,
    /// The object is longer than a file can be.
    TooLong,
}

/// What a listing of the bucket has found.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listing {
    /// When it ended, in nanoseconds since 1970; 0 while it is under way.
    pub ended_ns: u64,
    /// The objects that were found.
    pub found: u64,
    /// Files that were added.
    pub added: u64,
    /// Files that were replaced, because the object had changed.
    pub changed: u64,
    /// Files whose object has vanished.
    pub vanished: u64,
    /// Objects without a file.
    pub left_out: u64,
    /// Some of their keys, with the reasons.
    pub examples: Vec<(String, LeftOut)>,
}

impl Listing {
    /// Counts an object that gets no file.
    pub fn leave_out(&mut self, key: &str, reason: LeftOut) {
        self.left_out += 1;
        if self.examples.len() < EXAMPLES_MAX {
            self.examples.push((key.to_owned(), reason));
        }
    }

    /// Adds what a part of the listing has found.
    pub fn add(&mut self, part: Self) {
        self.found += part.found;
        self.added += part.added;
        self.changed += part.changed;
        self.vanished += part.vanished;
        self.left_out += part.left_out;
        self.examples.extend(part.examples);
        self.examples.truncate(EXAMPLES_MAX);
    }
}

/// The removal of the chunks of some files, which an operator has asked for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Eviction {
    /// Which files, by their keys without the prefix of the data set. `is_below` describes it.
    pub below: String,
    /// The last key whose file is done.
    pub up_to: String,
    /// The files that are done.
    pub files: u64,
    /// Their bytes.
    pub bytes: u64,
}

/// The beginning of a key or URL up to its last `/`: the directory of its file.
pub fn directory_of(key: &str) -> &str {
    key.rfind('/').map_or("", |slash| &key[..=slash])
}

/// Whether a key belongs to a part of a data set or an upload: all keys if `part` is empty, the
/// keys in a directory if it ends with `/`, else exactly this one.
pub fn is_below(key: &str, part: &str) -> bool {
    if part.is_empty() || part.ends_with('/') {
        key.starts_with(part)
    } else {
        key == part
    }
}

/// A data set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataSet {
    /// Its directory, which identifies it.
    pub directory: InodeId,
    /// The directory that contains it.
    pub parent: InodeId,
    /// Its path when it was added, for people. The last name is the name in `parent`.
    pub path: String,
    /// The bucket, and the prefix of all keys: `s3://lake/imagenet/`.
    pub source: String,
    /// How its files are stored and shown.
    pub options: DataSetOptions,
    /// What happens to it.
    pub state: DataSetState,
    /// Its directory has a name, because the bucket was listed completely.
    pub is_named: bool,
    /// The number of files.
    pub files: u64,
    /// The sum of their lengths.
    pub bytes: u64,
    /// What the last listing of the whole prefix has found.
    pub listing: Listing,
    /// The eviction that is under way.
    pub eviction: Option<Eviction>,
    /// Why the present work does not continue: the message of the bucket, and a remedy.
    pub failure: Option<String>,
    /// Why fetches for programs have failed last, and when, in seconds since 1970. `None` if they
    /// have succeeded since.
    pub fetch_failure: Option<(String, u64)>,
    /// The sum of the hashes of the keys, lengths and entity tags of all files.
    pub fingerprint: u64,
}

impl Versioned for DataSet {
    const VERSION: u16 = 2;
}

/// A failure of fetches is shown for this many seconds, unless they fail again.
const FETCH_FAILURE_S: u64 = 300;

impl DataSet {
    /// What is wrong with the data set now.
    pub fn problem(&self, now_s: u64) -> Option<&str> {
        let recent = self.fetch_failure.as_ref();
        let recent = recent.filter(|(_, at_s)| now_s.saturating_sub(*at_s) < FETCH_FAILURE_S);
        self.failure.as_deref().or(recent.map(|(text, _)| &**text))
    }

    /// The name of its directory.
    pub fn name(&self) -> &str {
        self.path.rsplit('/').next().unwrap_or_default()
    }
}

/// A file of a data set, as the metadata servers find it by its key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectFile {
    /// The file or directory. In a data set that is uploaded too, programs may have removed it, and
    /// it is 0 for an object that was uploaded from here.
    pub inode: InodeId,
    /// The directory that contains it.
    pub parent: InodeId,
    /// The length of the object.
    pub length: u64,
    /// Bytes per chunk of the file.
    pub chunk_size: u32,
    /// The entity tag of the object. Empty for a directory that exists only because there are
    /// objects below it.
    pub etag: String,
}

impl Versioned for ObjectFile {
    const VERSION: u16 = 1;
}

/// What was read of a data set, and what it has cost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataSetUse {
    /// Bytes that programs have read, except from the page cache of their machine.
    pub read_bytes: u64,
    /// The part of them that was not here and came from a mover.
    pub missed_bytes: u64,
    /// Bytes that the bucket has sent.
    pub fetched_bytes: u64,
    /// Requests for content.
    pub gets: u64,
    /// Requests for lists of keys.
    pub lists: u64,
    /// Requests that have failed, and were repeated or given up.
    pub failures: u64,
    /// About how many bytes are stored here. What is reported are differences, which wrap around if
    /// they are below zero.
    pub stored_bytes: u64,
    /// When a program last read from it, in seconds since 1970.
    pub used_s: u64,
}

impl DataSetUse {
    /// The numbers in the order of the fields. All are sums except the last one, which is a
    /// maximum.
    pub fn numbers(&self) -> [u64; 8] {
        [
            self.read_bytes,
            self.missed_bytes,
            self.fetched_bytes,
            self.gets,
            self.lists,
            self.failures,
            self.stored_bytes,
            self.used_s,
        ]
    }

    /// The reverse of `numbers`.
    pub fn of_numbers(numbers: [u64; 8]) -> Self {
        let [
            read_bytes,
            missed_bytes,
            fetched_bytes,
            gets,
            lists,
            failures,
            stored_bytes,
            used_s,
        ] = numbers;
        Self {
            read_bytes,
            missed_bytes,
            fetched_bytes,
            gets,
            lists,
            failures,
            stored_bytes,
            used_s,
        }
    }

    /// Adds what another process has counted.
    pub fn add(&mut self, other: &Self) {
        let (mine, others) = (self.numbers(), other.numbers());
        // Removed bytes are subtracted, so the sum may wrap around below zero for a moment.
        let mut sums: [u64; 8] = std::array::from_fn(|at| mine[at].wrapping_add(others[at]));
        sums[7] = self.used_s.max(other.used_s);
        *self = Self::of_numbers(sums);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_source_of_a_file_can_have_any_key() {
        for url in ["s3://lake/a", "s3://lake/a b \"c\"\n d"] {
            let source = Source {
                url: url.to_owned(),
                etag: "\"9b2c-5\"".to_owned(),
            };
            assert_eq!(Source::of_attribute(&source.to_attribute()), Some(source));
        }
        assert_eq!(Source::of_attribute(b"nothing"), None);
        assert_eq!(Source::of_attribute(b"\xff \"a\""), None);
    }

    #[test]
    fn a_part_is_a_directory_or_one_file() {
        let below = |part| ["a", "a/b", "ab"].map(|key| is_below(key, part));
        assert_eq!(below(""), [true, true, true]);
        assert_eq!(below("a/"), [false, true, false]);
        assert_eq!(below("a"), [true, false, false]);
    }

    #[test]
    fn uses_are_added_and_the_last_one_counts() {
        let mut sum = DataSetUse {
            gets: 2,
            stored_bytes: 5,
            used_s: 9,
            ..DataSetUse::default()
        };
        sum.add(&DataSetUse {
            gets: 1,
            stored_bytes: 3_u64.wrapping_neg(),
            used_s: 7,
            ..DataSetUse::default()
        });
        assert_eq!((sum.gets, sum.stored_bytes, sum.used_s), (3, 2, 9));
        assert_eq!(DataSetUse::of_numbers(sum.numbers()), sum);
    }
}
