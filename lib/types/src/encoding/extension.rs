//! Optional fields, with which records and messages grow without a new format (protocol OP30,
//! `docs/internals/format/extensions.md`).
//!
//! postcard has no optional fields. So inodes, layouts, chains, nodes, heartbeats and the envelopes
//! of requests and replies end with `Extensions`: a list of tags with their bytes. A program keeps
//! the tags that it does not know when it writes a record again.
//!
//! **A program must call `Extensions::check` before it acts on a record.** A tag that changes the
//! meaning of other fields names the first release that knows it, and older ones refuse the record.

use std::{fmt, marker::PhantomData, sync::Arc};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de::DeserializeOwned};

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

/// The numbers of the tags that this release knows, as in `docs/internals/format/extensions.md`.
const KNOWN: &[u16] = &[1, 2, 7, 8, 9, 10];

/// Names an extension whose value is a `T`.
#[derive(Debug)]
pub struct Tag<T> {
    /// It is unique among all kinds of records, and is never used again.
    number: u16,
    /// The first release that knows the tag. `None` if older releases may ignore it.
    needs: Option<Release>,
    value: PhantomData<fn() -> T>,
}

impl<T> Tag<T> {
    /// A tag that older releases may ignore.
    pub const fn optional(number: u16) -> Self {
        Self {
            number,
            needs: None,
            value: PhantomData,
        }
    }

    /// A tag that releases before `needs` may not ignore.
    pub const fn required(number: u16, needs: Release) -> Self {
        Self {
            needs: Some(needs),
            ..Self::optional(number)
        }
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

/// A tag with its encoded value.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct Entry {
    number: u16,
    needs: Option<Release>,
    value: Vec<u8>,
}

type Entries = Vec<Entry>;

/// The optional fields at the end of a record or message: tags, each with its bytes. The tags are
/// sorted by their numbers. An empty list allocates nothing, and is encoded as one byte.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Extensions(Option<Arc<Entries>>);

impl Extensions {
    /// The empty list.
    pub const NONE: Self = Self(None);

    fn of(entries: Entries) -> Result<Self, TooLarge> {
        let size = postcard::serialized_size(&entries);
        if size.is_ok_and(|size| size <= BYTES_MAX) {
            Ok(Self((!entries.is_empty()).then(|| Arc::new(entries))))
        } else {
            Err(TooLarge)
        }
    }

    fn entries(&self) -> &[Entry] {
        self.0.as_deref().map_or(&[], Vec::as_slice)
    }

    fn find(&self, number: u16) -> Result<usize, usize> {
        self.entries()
            .binary_search_by_key(&number, |entry| entry.number)
    }

    /// The value of a tag, if the list has it.
    ///
    /// # Errors
    /// When the value is no `T`. The record is damaged then, and must not be used as if it had no
    /// such tag.
    pub fn get<T: DeserializeOwned>(&self, tag: &Tag<T>) -> Result<Option<T>, DecodeError> {
        let found = self
            .find(tag.number)
            .ok()
            .map(|index| &self.entries()[index]);
        found
            .map(|entry| codec::decode_body(&entry.value))
            .transpose()
    }

    /// Adds a tag, or replaces its value.
    ///
    /// # Errors
    /// When the list would become too large. It is unchanged then.
    pub fn set<T: Serialize>(&mut self, tag: &Tag<T>, value: &T) -> Result<(), TooLarge> {
        let mut entries = self.entries().to_vec();
        let entry = Entry {
            number: tag.number,
            needs: tag.needs,
            value: codec::encode_body(value),
        };
        match self.find(tag.number) {
            Ok(index) => entries[index] = entry,
            Err(index) => entries.insert(index, entry),
        }
        *self = Self::of(entries)?;
        Ok(())
    }

    /// Removes a tag, if the list has it.
    pub fn remove<T>(&mut self, tag: &Tag<T>) {
        if let Ok(index) = self.find(tag.number) {
            let mut entries = self.entries().to_vec();
            entries.remove(index);
            self.0 = (!entries.is_empty()).then(|| Arc::new(entries));
        }
    }

    /// Checks that this release may use the record. `what` names it in the error, such as "file".
    ///
    /// # Errors
    /// When it has a tag that this release neither knows nor may ignore.
    pub fn check(&self, what: &'static str) -> Result<(), TooNew> {
        for &Entry { number, needs, .. } in self.entries() {
            if let Some(needs) = needs.filter(|_| !KNOWN.contains(&number)) {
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

/// Stops at the first entry that is too much, so that a long message does not become a list of many
/// times its size.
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
            if (entries.last()).is_some_and(|last| last.number >= entry.number) {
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

    const MARK: Tag<()> = Tag::optional(1);
    const NEWER: Tag<u8> = Tag::required(300, Release([9, 1, 0]));

    fn decode(bytes: &[u8]) -> Option<Extensions> {
        codec::decode_body(bytes).ok()
    }

    #[test]
    fn the_encoding_is_the_documented_one() {
        let mut list = Extensions::NONE;
        assert_eq!(codec::encode_body(&list), [0]);
        list.set(&NEWER, &7_u8).unwrap();
        list.set(&MARK, &()).unwrap();
        let bytes = [2, 1, 0, 0, 0xac, 2, 1, 9, 1, 0, 1, 7];
        assert_eq!(codec::encode_body(&list), bytes);
        assert_eq!(decode(&bytes).as_ref(), Some(&list));
        assert_eq!(list.get(&NEWER), Ok(Some(7_u8)));
        assert_eq!(list.get::<u8>(&Tag::optional(3)), Ok(None));
        assert!(list.get::<bool>(&Tag::optional(300)).is_err());
        list.remove(&NEWER);
        assert_eq!(codec::encode_body(&list), [1, 1, 0, 0]);
        list.remove(&MARK);
        assert_eq!(list, Extensions::NONE);
    }

    #[test]
    fn an_unknown_tag_is_refused_only_if_it_says_so() {
        let mut list = Extensions::NONE;
        list.set(&MARK, &()).unwrap();
        assert_eq!(list.check("file"), Ok(()));
        list.set(&NEWER, &7).unwrap();
        let status = Status::from(list.check("file").unwrap_err());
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
        let with =
            |length| codec::encode_body(&vec![(MARK.number, MARK.needs, vec![0_u8; length])]);
        assert_eq!(with(BYTES_MAX - 5).len(), BYTES_MAX);
        let mut full = decode(&with(BYTES_MAX - 5)).unwrap();
        assert_eq!(decode(&with(BYTES_MAX - 4)), None);
        assert_eq!(full.set(&NEWER, &7), Err(TooLarge));
        assert_eq!(full.get(&NEWER), Ok(None));
    }

    #[test]
    fn the_document_lists_all_tags() {
        let document = include_str!("../../../../docs/internals/format/extensions.md");
        let number = |line: &str| line.strip_prefix("| ")?.split(' ').next()?.parse().ok();
        let listed: Vec<u16> = document.lines().filter_map(number).collect();
        assert_eq!(listed, KNOWN);
        assert!(KNOWN.is_sorted_by(|a, b| a < b));
    }
}
