//! What a session has registered, by number. Requests name files and memory with these numbers.

use std::{collections::BTreeMap, sync::Arc};

use common::sync::Mutex;
use files::WriteRings;

use crate::{memory::Memory, open_file::OpenFile};

/// The files and the memory of a session, by the numbers that its requests use.
#[derive(Debug, Default)]
pub(crate) struct Tables {
    pub(crate) files: Table<OpenFile>,
    pub(crate) memories: Table<Memory>,
    pub(crate) write_rings: Arc<WriteRings>,
}

impl Tables {
    /// Removes everything, and refuses to add more. I/Os under way keep what they use.
    pub(crate) fn end(&self) {
        drop((self.files.end(), self.memories.end()));
    }
}

/// Numbered things of one kind.
#[derive(Debug)]
pub(crate) struct Table<T>(Mutex<Numbered<T>>);

#[derive(Debug)]
struct Numbered<T> {
    /// `None` after the end of the session.
    entries: Option<BTreeMap<u32, Arc<T>>>,
    last: u32,
}

impl<T> Default for Table<T> {
    fn default() -> Self {
        Self(Mutex::new(Numbered {
            entries: Some(BTreeMap::new()),
            last: 0,
        }))
    }
}

impl<T> Table<T> {
    /// Returns `None` after the end of the session.
    ///
    /// A number is used again only after all others, so a program that names a file which it has
    /// just closed does not reach another file.
    pub(crate) fn add(&self, entry: Arc<T>) -> Option<u32> {
        let mut table = self.0.lock();
        let mut number = table.last;
        let entries = table.entries.as_mut()?;
        loop {
            number = number.wrapping_add(1);
            if !entries.contains_key(&number) {
                break;
            }
        }
        entries.insert(number, entry);
        table.last = number;
        Some(number)
    }

    /// Adds an entry under the number that it had in a previous process.
    pub(crate) fn put(&self, number: u32, entry: Arc<T>) {
        let mut table = self.0.lock();
        table.last = table.last.max(number);
        if let Some(entries) = &mut table.entries {
            entries.insert(number, entry);
        }
    }

    pub(crate) fn get(&self, number: u32) -> Option<Arc<T>> {
        self.0.lock().entries.as_ref()?.get(&number).cloned()
    }

    /// Like `get`, for requests that were taken together. Most of them name the same entry as the
    /// one before.
    pub(crate) fn reader(&self) -> impl FnMut(u32) -> Option<Arc<T>> {
        let mut last = None;
        move |number| {
            last.take_if(|(known, _)| *known != number);
            let (_, entry) = last.get_or_insert_with(|| (number, self.get(number)));
            entry.clone()
        }
    }

    pub(crate) fn remove(&self, number: u32) -> Option<Arc<T>> {
        self.0.lock().entries.as_mut()?.remove(&number)
    }

    fn end(&self) -> Option<BTreeMap<u32, Arc<T>>> {
        self.0.lock().entries.take()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_not_used_again_soon() {
        let table = Table::default();
        assert_eq!(table.add(Arc::new('a')), Some(1));
        assert!(table.remove(1).is_some() && table.get(1).is_none());
        assert_eq!(table.add(Arc::new('b')), Some(2));
        table.0.lock().last = u32::MAX;
        assert_eq!(table.add(Arc::new('c')), Some(0));
        assert_eq!(table.add(Arc::new('d')), Some(1));
        assert_eq!(table.add(Arc::new('e')), Some(3));
        assert_eq!(table.get(2).as_deref(), Some(&'b'));
        assert_eq!(table.end().map(|entries| entries.len()), Some(4));
        assert_eq!((table.add(Arc::new('f')), table.get(2)), (None, None));
    }
}
