//! Fields that few records of a kind have. They share one allocation, so the other records pay one
//! pointer in memory and one byte in their encoding.
//!
//! Invariant: fields that were set and cleared again compare, hash and encode like fields that were
//! never set.

use std::{
    hash::{Hash, Hasher},
    ops::Deref,
    sync::Arc,
};

use serde::{Deserialize, Serialize, Serializer};

/// The rare fields of one kind of record.
pub trait RareFields: Clone + Eq + 'static {
    /// Their values in a record that has none of them.
    const NONE: &'static Self;
}

/// Reads like a `T`, and is encoded like an `Option<T>`. A clone allocates nothing, because caches
/// clone inodes and layouts for each request.
#[derive(Clone, Debug, Deserialize)]
#[serde(transparent)]
pub struct Rare<T>(Option<Arc<T>>);

impl<T: RareFields> Rare<T> {
    /// No field is set.
    pub const NONE: Self = Self(None);

    /// Whether no field is set.
    pub fn is_empty(&self) -> bool {
        self.get().is_none()
    }

    /// The fields, for a change. Clones of the record keep their values.
    pub fn edit(&mut self) -> &mut T {
        Arc::make_mut(self.0.get_or_insert_with(|| Arc::new(T::NONE.clone())))
    }

    fn get(&self) -> Option<&T> {
        self.0.as_deref().filter(|fields| *fields != T::NONE)
    }
}

impl<T: RareFields> Deref for Rare<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_deref().unwrap_or(T::NONE)
    }
}

impl<T: RareFields> PartialEq for Rare<T> {
    fn eq(&self, other: &Self) -> bool {
        self.get() == other.get()
    }
}

impl<T: RareFields> Eq for Rare<T> {}

impl<T: RareFields + Hash> Hash for Rare<T> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.get().hash(state);
    }
}

impl<T: RareFields + Serialize> Serialize for Rare<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.get().serialize(serializer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{codec::encode_body, inode::RareInode};

    #[test]
    fn cleared_fields_leave_no_trace_and_clones_keep_theirs() {
        let mut rare = Rare::<RareInode>::NONE;
        rare.edit().trashed_ns = Some(7);
        let before = rare.clone();
        rare.edit().trashed_ns = None;
        assert_eq!(before.trashed_ns, Some(7));
        assert!(rare.is_empty() && !before.is_empty());
        assert_eq!(rare, Rare::NONE);
        assert_eq!(encode_body(&rare), [0]);
    }
}
