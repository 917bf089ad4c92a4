//! Optional fields, with which records and messages grow without a new format (protocol OP30, `docs/internals/format/extensions.md`).
//!
//! postcard has no optional fields. So inodes, layouts, chains, nodes, heartbeats and the envelopes of requests and replies end with
//! `Extensions`: a list of tags with their bytes. A program keeps the tags that it does not know when it writes a record again.
//!
//! **A program must call `Extensions::check` before it acts on a record.** A tag that changes the meaning of other fields names the
//! first release that knows it, and older ones refuse the record.

use std::{fmt, sync::Arc};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de::DeserializeOwned};
use smallvec::SmallVec;

use crate::{
    codec::{self, DecodeError},
    status::{Status, StatusCode},
};

/// The largest encoding of a list, in bytes.
pub const BYTES_MAX: usize = 4096;

/// A release of Penstock: the major, minor and patch number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Release(pub [u8; 3]);

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [major, minor, patch] = self.0;
        write!(f, "{major}.{minor}.{patch}")
    }
}

/// Names an extension.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Tag {
    /// It is unique among all kinds of records, and is never used again.
    pub number: u16,
    /// The first release that knows the tag. `None` if older releases may ignore it.
    pub needs: Option<Release>,
}

impl Tag {
    /// In a reply of a metadata server: the client may cache what it says (protocol LE3). It has no value.
    pub const CACHEABLE: Self = Self::optional(1);
    /// In the same reply: the client has the write lease of the file that it has opened (protocol LE10). It has no value.
    pub const WRITE_LEASE: Self = Self::optional(2);
    /// In a reply of a metadata server: a `Vec<(InodeId, Capability)>` for a client with a grant (protocol AU12).
    pub const CAPABILITIES: Self = Self::optional(3);
    /// In a request to a metadata server: the client's term, as a `u64`. Only in this term does it get leases (protocol UN4).
    pub const TERM: Self = Self::optional(4);
    /// In a reply with `CACHEABLE`: a `Vec<Fact>` about directories that the client must not cache all the same (protocol UN4).
    pub const EXCEPT: Self = Self::optional(5);
    /// In a read of chunks: the client compares the bytes with their checksum, and reads them again without this tag if they differ. So the
    /// storage node need not look at them (protocol ZC4). It has no value.
    pub const CLIENT_VERIFIES: Self = Self::optional(6);
    /// In a heartbeat: a `HeartbeatNumber`. The heartbeat has only the targets that have changed since that one was answered (protocol M10).
    pub const CHANGES_SINCE: Self = Self::required(7);
    /// In a heartbeat: a `Vec<(TargetId, ContentDigest)>` for some of its targets that have served last (protocol S6).
    pub const DIGESTS: Self = Self::optional(8);

    /// In the reply to a `Follow`: when the request has arrived, in nanoseconds since 1970 on the clock of the server, as a `u64` (protocol LE12).
    pub const HEARD_AT: Self = Self::optional(9);

    /// In an inode of an inner tree: the top of the outer tree, as an `InodeId` (protocol KU3).
    pub const OUTER_TREE: Self = Self::required(10);

    /// In an inode: the `Stack` of a file that is not ordinary (protocol LY1).
    pub const LAYERS: Self = Self::required(11);
    /// In a read of chunks: a bit for each range whose layer is frozen, as `[u64; 4]` (protocol LY9). A client also
    /// marks the layouts of such layers with it, without a value.
    pub const FROZEN: Self = Self::optional(12);
    /// In the layout of a top layer, only within a client: the file, as an `InodeId`.
    pub const FILE: Self = Self::optional(13);
    /// In an inode: the filesets that it is in, and its stamp (protocol VO2, SN5).
    pub const FILESETS: Self = Self::required(14);
    /// In the top directory of a fileset: its `FilesetId`.
    pub const FILESET_TOP: Self = Self::required(15);
    /// In a directory that is filled from a snapshot: from where (protocol CL2).
    pub const ORIGIN: Self = Self::required(16);
    /// In the directory `.snapshots`: the `FilesetId` (protocol SN8).
    pub const SNAPSHOTS: Self = Self::required(17);
    /// In a directory in `.snapshots`: which snapshot it shows, who has taken it, and when.
    pub const SNAPSHOT_TOP: Self = Self::required(18);
    /// In a file of a snapshot: how many names it had, as a `u32`. They get their records one by one (protocol CL6).
    pub const NAMES: Self = Self::optional(19);
    /// In an inode without a name: when it got into the trash, in nanoseconds since 1970, as a `u64` (protocol TS1).
    pub const TRASHED: Self = Self::required(20);
    /// In a directory: how often it has come back from the trash, as a `u64`. A kernel then knows that it is not the
    /// removed one.
    pub const GENERATION: Self = Self::optional(21);
    /// In the top directory of a fileset: another user than root has made it one (protocol VO2). It has no value.
    pub const MADE_BY_USER: Self = Self::optional(22);
    /// In a chain: the `Group` that it is a member of (protocol EC1).
    pub const GROUP: Self = Self::required(23);
    /// In the layout of a frozen layer: its `Coding` (protocol EC2).
    pub const CODING: Self = Self::required(24);
    /// In a request to a metadata server: an earlier attempt of it may still be under way (protocol N2). It has no value.
    pub const REPEATED: Self = Self::optional(25);
    /// In a node: its `NodeHolder` (protocol M13).
    pub const HOLDER: Self = Self::optional(26);

    /// All tags that this release knows, with their names in `docs/internals/format/extensions.md`.
    pub const ALL: [(Self, &str); 26] = [
        (Self::CACHEABLE, "CACHEABLE"),
        (Self::WRITE_LEASE, "WRITE_LEASE"),
        (Self::CAPABILITIES, "CAPABILITIES"),
        (Self::TERM, "TERM"),
        (Self::EXCEPT, "EXCEPT"),
        (Self::CLIENT_VERIFIES, "CLIENT_VERIFIES"),
        (Self::CHANGES_SINCE, "CHANGES_SINCE"),
        (Self::DIGESTS, "DIGESTS"),
        (Self::HEARD_AT, "HEARD_AT"),
        (Self::OUTER_TREE, "OUTER_TREE"),
        (Self::LAYERS, "LAYERS"),
        (Self::FROZEN, "FROZEN"),
        (Self::FILE, "FILE"),
        (Self::FILESETS, "FILESETS"),
        (Self::FILESET_TOP, "FILESET_TOP"),
        (Self::ORIGIN, "ORIGIN"),
        (Self::SNAPSHOTS, "SNAPSHOTS"),
        (Self::SNAPSHOT_TOP, "SNAPSHOT_TOP"),
        (Self::NAMES, "NAMES"),
        (Self::TRASHED, "TRASHED"),
        (Self::GENERATION, "GENERATION"),
        (Self::MADE_BY_USER, "MADE_BY_USER"),
        (Self::GROUP, "GROUP"),
        (Self::CODING, "CODING"),
        (Self::REPEATED, "REPEATED"),
        (Self::HOLDER, "HOLDER"),
    ];

    /// A tag that older releases may ignore.
    pub const fn optional(number: u16) -> Self {
        let needs = None;
        Self { number, needs }
    }

    /// A tag that builds before release 0.2.0 may not ignore.
    const fn required(number: u16) -> Self {
        let needs = Some(Release([0, 2, 0]));
        Self { number, needs }
    }

    fn is_known(self) -> bool {
        Self::ALL.iter().any(|(tag, _)| tag.number == self.number)
    }
}

/// A record or message has a tag that this release neither knows nor may ignore.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub struct TooNew {
    what: &'static str,
    number: u16,
    needs: Release,
}

impl fmt::Display for TooNew {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            what,
            number,
            needs,
        } = self;
        let own = crate::release::RELEASE;
        // All builds on the way to a release have its name.
        if needs.to_string() == own {
            return write!(
                f,
                "this {what} needs a later build of Penstock {own} than this program (extension {number}); upgrade it"
            );
        }
        write!(
            f,
            "this {what} needs release {needs} of Penstock (extension {number}), but this program has release {own}; upgrade it"
        )
    }
}

impl From<TooNew> for Status {
    fn from(error: TooNew) -> Self {
        Status::new(StatusCode::Unsupported, error.to_string())
    }
}

/// A list would exceed `BYTES_MAX`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the extensions have more than {BYTES_MAX} bytes")]
pub struct TooLarge;

type Entry = (Tag, SmallVec<[u8; 16]>);
/// Most requests have one short entry, which then needs no allocation of its own.
type Entries = SmallVec<[Entry; 1]>;

/// The optional fields at the end of a record or message: tags, each with its bytes. The tags are
/// sorted by their numbers. An empty list allocates nothing, and is encoded as one byte.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Extensions(Option<Arc<Entries>>);

impl Extensions {
    /// The empty list.
    pub const NONE: Self = Self(None);

    fn of(entries: Entries) -> Result<Self, TooLarge> {
        let size =
            postcard::serialize_with_flavor(&entries, postcard::ser_flavors::Size::default());
        match size.is_ok_and(|size| size <= BYTES_MAX) {
            true => Ok(Self((!entries.is_empty()).then(|| Arc::new(entries)))),
            false => Err(TooLarge),
        }
    }

    fn entries(&self) -> &[Entry] {
        self.0.as_deref().map_or(&[], SmallVec::as_slice)
    }

    fn find(&self, tag: Tag) -> Result<usize, usize> {
        (self.entries()).binary_search_by_key(&tag.number, |(tag, _)| tag.number)
    }

    /// Whether the list has this tag.
    pub fn has(&self, tag: Tag) -> bool {
        self.find(tag).is_ok()
    }

    /// The value of a tag, if the list has it.
    ///
    /// # Errors
    /// When the value is no `T`.
    pub fn get<T: DeserializeOwned>(&self, tag: Tag) -> Result<Option<T>, DecodeError> {
        let found = self.find(tag).ok().map(|index| &self.entries()[index].1);
        found.map(|bytes| codec::decode_body(bytes)).transpose()
    }

    /// Adds a tag, or replaces its value.
    ///
    /// # Errors
    /// When the list would become too large. It is unchanged then.
    pub fn set<T: Serialize>(&mut self, tag: Tag, value: &T) -> Result<(), TooLarge> {
        let (mut entries, entry) = (
            Entries::from(self.entries()),
            (tag, codec::encode_body(value)[..].into()),
        );
        match self.find(tag) {
            Ok(index) => entries[index] = entry,
            Err(index) => entries.insert(index, entry),
        }
        *self = Self::of(entries)?;
        Ok(())
    }

    /// The encoded value of a tag.
    pub fn bytes(&self, tag: Tag) -> Option<&[u8]> {
        Some(&self.entries()[self.find(tag).ok()?].1)
    }

    /// Removes a tag.
    pub fn remove(&mut self, tag: Tag) {
        if self.has(tag) {
            *self = self.filtered(|other| other.number != tag.number);
        }
    }

    /// The list without all other tags.
    #[must_use]
    pub fn only(&self, tags: &[Tag]) -> Self {
        self.filtered(|other| tags.iter().any(|tag| tag.number == other.number))
    }

    fn filtered(&self, stays: impl Fn(Tag) -> bool) -> Self {
        let entries = self.entries().iter().filter(|(tag, _)| stays(*tag));
        let entries: Entries = entries.cloned().collect();
        Self((!entries.is_empty()).then(|| Arc::new(entries)))
    }

    /// A list of tags without values.
    ///
    /// # Panics
    /// If they do not fit, which takes hundreds of them.
    pub fn marks(tags: &[Tag]) -> Self {
        let mut entries: Entries = tags.iter().map(|tag| (*tag, SmallVec::new())).collect();
        entries.sort_by_key(|(tag, _)| tag.number);
        entries.dedup_by_key(|(tag, _)| tag.number);
        Self::of(entries).expect("callers name a few tags")
    }

    /// Checks that this release may use the record. `what` names it in the error, such as "file".
    ///
    /// # Errors
    /// When it has a tag that this release neither knows nor may ignore.
    pub fn check(&self, what: &'static str) -> Result<(), TooNew> {
        for (tag, _) in self.entries() {
            if let Some(needs) = tag.needs.filter(|_| !tag.is_known()) {
                let number = tag.number;
                return Err(TooNew {
                    what,
                    number,
                    needs,
                });
            }
        }
        Ok(())
    }
}

/// Encodes the body of a reply: a response or a `Status`, and the extensions of its envelope.
pub fn encode_reply<T: Serialize>(value: &T, extensions: &Extensions) -> Vec<u8> {
    encode_reply_with(value, extensions, 0)
}

/// Like `encode_reply`, and reserves memory for `more` bytes than most replies have.
pub fn encode_reply_with<T: Serialize>(value: &T, extensions: &Extensions, more: usize) -> Vec<u8> {
    codec::encode_body_with(&(value, extensions), more)
}

impl Serialize for Extensions {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.entries().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Extensions {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_seq(ListVisitor)
    }
}

/// Stops at the first entry that is too much, so that a long message does not become a list of many times its size.
struct ListVisitor;

impl<'de> serde::de::Visitor<'de> for ListVisitor {
    type Value = Extensions;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a sorted list of extensions")
    }

    fn visit_seq<A: serde::de::SeqAccess<'de>>(self, mut list: A) -> Result<Extensions, A::Error> {
        use serde::de::Error as _;
        let mut entries = Entries::new();
        while let Some(entry) = list.next_element::<Entry>()? {
            if (entries.last()).is_some_and(|last| last.0.number >= entry.0.number) {
                return Err(A::Error::custom("the extensions are not sorted by tag"));
            }
            if entries.len() >= BYTES_MAX {
                return Err(A::Error::custom(TooLarge));
            }
            entries.push(entry);
        }
        Extensions::of(entries).map_err(A::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEWER: Tag = Tag {
        number: 300,
        needs: Some(Release([9, 1, 0])),
    };

    fn decode(bytes: &[u8]) -> Option<Extensions> {
        codec::decode_body(bytes).ok()
    }

    #[test]
    fn the_encoding_is_the_documented_one() {
        let mut list = Extensions::NONE;
        assert_eq!(codec::encode_body(&list), [0]);
        list.set(NEWER, &7_u8).unwrap();
        list.set(Tag::CACHEABLE, &()).unwrap();
        let bytes = [2, 1, 0, 0, 0xac, 2, 1, 9, 1, 0, 1, 7];
        assert_eq!(codec::encode_body(&list), bytes);
        assert_eq!(decode(&bytes).as_ref(), Some(&list));
        assert_eq!(list.get(NEWER), Ok(Some(7_u8)));
        assert_eq!(list.get::<u8>(Tag::CAPABILITIES), Ok(None));
    }

    #[test]
    fn an_unknown_tag_is_refused_only_if_it_says_so() {
        let optional = Extensions::marks(&[Tag::optional(300)]);
        assert_eq!(optional.check("file"), Ok(()));
        let status = Status::from(Extensions::marks(&[NEWER]).check("file").unwrap_err());
        assert_eq!(status.code, StatusCode::Unsupported);
        assert!(status.message.starts_with("this file needs release 9.1.0"));
    }

    #[test]
    fn an_unknown_tag_of_this_release_asks_for_a_later_build() {
        let mut own = crate::release::RELEASE.split('.');
        let needs = Release([(); 3].map(|()| own.next().unwrap().parse().unwrap()));
        let error = TooNew {
            what: "file",
            number: 300,
            needs,
        };
        assert!(error.to_string().contains("needs a later build"), "{error}");
    }

    #[test]
    fn unsorted_repeated_and_large_lists_are_damaged() {
        assert!(decode(&[2, 1, 0, 0, 2, 0, 0]).is_some());
        assert_eq!(decode(&[2, 2, 0, 0, 1, 0, 0]), None);
        assert_eq!(decode(&[2, 1, 0, 0, 1, 0, 0]), None);
        let with = |length| codec::encode_body(&vec![(Tag::CACHEABLE, vec![0_u8; length])]);
        assert_eq!(with(BYTES_MAX - 5).len(), BYTES_MAX);
        let mut full = decode(&with(BYTES_MAX - 5)).unwrap();
        assert_eq!(decode(&with(BYTES_MAX - 4)), None);
        assert_eq!(full.set(Tag::WRITE_LEASE, &()), Err(TooLarge));
        assert!(!full.has(Tag::WRITE_LEASE));
    }

    #[test]
    fn the_document_lists_all_tags() {
        let document = include_str!("../../../docs/internals/format/extensions.md");
        let is_tag = |line: &&str| {
            line.strip_prefix("| ")
                .is_some_and(|it| it.starts_with(char::is_numeric))
        };
        let rows: Vec<&str> = document.lines().filter(is_tag).collect();
        assert_eq!(rows.len(), Tag::ALL.len());
        for (row, (tag, name)) in rows.into_iter().zip(Tag::ALL) {
            let needs = tag.needs.map_or("any".into(), |it| it.to_string());
            assert!(row.starts_with(&format!("| {} | `{name}` | {needs} |", tag.number)));
        }
        assert!(Tag::ALL.is_sorted_by(|a, b| a.0.number < b.0.number));
    }
}
