//! An ordered map that keeps most of its entries in a temporary file, so that tools need little
//! memory for a large namespace (protocol GW11). Servers must not use it, because it blocks.
//!
//! The file has no name, so it ends with the process. If it cannot be written, the entries stay in
//! memory. If it cannot be read again, the process panics: a missing entry would look like a file
//! that does not exist.

use std::{
    collections::{BTreeMap, VecDeque},
    fs::File,
    io::{self, Write as _},
    ops::Bound,
    os::unix::fs::FileExt as _,
    path::PathBuf,
};

use common::sync::Mutex;
use serde::{Serialize, de::DeserializeOwned};
use types::codec;

/// A lookup may have to decode a whole page, and each page takes about 150 bytes of memory.
const PAGE_ENTRIES: usize = 128;
/// So many pages of a map are in memory.
const LOADED_PAGES: usize = 512;

/// The map. Entries cannot be removed.
#[derive(Debug)]
pub struct LargeMap<K, V = ()>(Mutex<Pages<K, V>>);

#[derive(Debug)]
struct Pages<K, V> {
    /// The pages by their first keys. Smaller keys belong to page 0.
    firsts: BTreeMap<K, usize>,
    pages: Vec<Page<K, V>>,
    /// The pages in memory, in the order in which they came.
    loaded: VecDeque<usize>,
    loaded_max: usize,
    count: u64,
    file: Option<File>,
    file_bytes: u64,
}

#[derive(Debug)]
struct Page<K, V> {
    entries: Option<Vec<(K, V)>>,
    is_changed: bool,
    /// Its bytes in the file. They have room up to the next power of two.
    offset: u64,
    length: usize,
}

impl<K, V> Page<K, V> {
    fn new(entries: Vec<(K, V)>) -> Self {
        Self {
            entries: Some(entries),
            is_changed: true,
            offset: 0,
            length: 0,
        }
    }
}

impl<K, V> Default for LargeMap<K, V> {
    fn default() -> Self {
        Self(Mutex::new(Pages {
            firsts: BTreeMap::new(),
            pages: vec![Page::new(Vec::new())],
            loaded: VecDeque::from([0]),
            loaded_max: LOADED_PAGES,
            count: 0,
            file: None,
            file_bytes: 0,
        }))
    }
}

/// What can be a key or a value.
pub trait Stored: Clone + Serialize + DeserializeOwned {}

impl<T: Clone + Serialize + DeserializeOwned> Stored for T {}

impl<K: Stored + Ord + Copy, V: Stored> LargeMap<K, V> {
    /// The number of entries.
    pub fn count(&self) -> u64 {
        self.0.lock().count
    }

    /// A copy of the value.
    pub fn get(&self, key: K) -> Option<V> {
        let mut all = self.0.lock();
        let (page, at) = all.find(key);
        at.ok().map(|at| all.entries(page)[at].1.clone())
    }

    /// Whether the key has a value.
    pub fn contains(&self, key: K) -> bool {
        self.0.lock().find(key).1.is_ok()
    }

    /// Adds or replaces a value.
    pub fn insert(&mut self, key: K, value: V) {
        let mut all = self.0.lock();
        let (page, at) = all.find(key);
        all.pages[page].is_changed = true;
        match at {
            Ok(at) => all.entries(page)[at].1 = value,
            Err(at) => all.add(page, at, key, value),
        }
    }

    /// Changes a value, which begins as the default.
    pub fn change(&mut self, key: K, change: impl FnOnce(&mut V))
    where
        V: Default,
    {
        let mut value = self.get(key).unwrap_or_default();
        change(&mut value);
        self.insert(key, value);
    }

    /// The first entry from a bound on.
    pub fn first(&self, from: Bound<K>) -> Option<(K, V)> {
        let mut all = self.0.lock();
        let (Bound::Included(key) | Bound::Excluded(key)) = from else {
            return all.entries(0).first().cloned();
        };
        let (page, at) = all.find(key);
        let at = at.map_or_else(
            |at| at,
            |at| at + usize::from(matches!(from, Bound::Excluded(_))),
        );
        all.entries(page).get(at).cloned().or_else(|| {
            let next = *all
                .firsts
                .range((Bound::Excluded(key), Bound::Unbounded))
                .next()?
                .1;
            all.entries(next).first().cloned()
        })
    }

    /// Copies of all entries, in the order of their keys.
    pub fn entries(&self) -> impl Iterator<Item = (K, V)> {
        std::iter::successors(self.first(Bound::Unbounded), |(key, _)| {
            self.first(Bound::Excluded(*key))
        })
    }

    /// Copies of all values, in the order of their keys.
    pub fn values(&self) -> impl Iterator<Item = V> {
        self.entries().map(|(_, value)| value)
    }
}

impl<K: Stored + Ord + Copy, V: Stored> Extend<(K, V)> for LargeMap<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        entries
            .into_iter()
            .for_each(|(key, value)| self.insert(key, value));
    }
}

impl<K: Stored + Ord + Copy, V: Stored> Pages<K, V> {
    /// The page of a key, and the result of a search there.
    fn find(&mut self, key: K) -> (usize, Result<usize, usize>) {
        let page = self.firsts.range(..=key).next_back().map_or(0, |it| *it.1);
        (
            page,
            self.entries(page).binary_search_by_key(&key, |it| it.0),
        )
    }

    fn add(&mut self, page: usize, at: usize, key: K, value: V) {
        self.count += 1;
        let is_last = self.firsts.last_key_value().is_none_or(|it| *it.1 == page);
        let entries = self.entries(page);
        entries.insert(at, (key, value));
        if entries.len() == PAGE_ENTRIES {
            // Keys that come in order leave full pages.
            let rest = entries.split_off(if is_last {
                at.max(PAGE_ENTRIES / 2)
            } else {
                PAGE_ENTRIES / 2
            });
            self.firsts.insert(rest[0].0, self.pages.len());
            self.make_room_for(self.pages.len());
            self.pages.push(Page::new(rest));
        }
    }

    fn entries(&mut self, page: usize) -> &mut Vec<(K, V)> {
        if self.pages[page].entries.is_none() {
            self.make_room_for(page);
        }
        let Page {
            entries,
            offset,
            length,
            ..
        } = &mut self.pages[page];
        entries.get_or_insert_with(|| {
            let (file, mut bytes) = (
                self.file.as_ref().expect("the page was written"),
                vec![0; *length],
            );
            file.read_exact_at(&mut bytes, *offset)
                .expect("the temporary file can be read");
            codec::decode_body(&bytes).expect("the temporary file is intact")
        })
    }

    fn make_room_for(&mut self, page: usize) {
        if self.loaded.len() >= self.loaded_max
            && let Some(oldest) = self.loaded.pop_front()
            && let Err(error) = self.evict(oldest)
        {
            // Commands have no log.
            let _is_closed = writeln!(io::stderr(), "cannot write a temporary file in {}, so this needs more memory; TMPDIR chooses another directory: {error}", directory().display()).is_err();
            self.loaded_max = usize::MAX;
        }
        self.loaded.push_back(page);
    }

    fn evict(&mut self, page: usize) -> io::Result<()> {
        let page = &mut self.pages[page];
        if let Some(entries) = page.entries.as_ref().filter(|_| page.is_changed) {
            let bytes = codec::encode_body(entries);
            if bytes.len() > page.length.next_power_of_two() {
                page.offset = self.file_bytes;
                self.file_bytes += bytes.len().next_power_of_two() as u64;
            }
            let file = match &self.file {
                Some(file) => file,
                None => self.file.insert(tempfile::tempfile_in(directory())?),
            };
            file.write_all_at(&bytes, page.offset)?;
            page.length = bytes.len();
        }
        (page.entries, page.is_changed) = (None, false);
        Ok(())
    }
}

/// /tmp is often in memory.
fn directory() -> PathBuf {
    std::env::var_os("TMPDIR").map_or_else(|| "/var/tmp".into(), PathBuf::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many pages are in memory at the end.
    fn compare_with_a_tree(count: u64, step: u64, file: Option<File>) -> usize {
        let (mut map, mut tree) = (
            LargeMap::<u64, Vec<u64>>::default(),
            BTreeMap::<u64, Vec<u64>>::new(),
        );
        map.0.lock().loaded_max = 3;
        map.0.lock().file = file;
        for number in 0..3 * count {
            let key = number * step % count * 2;
            map.change(key, |it| it.push(number));
            tree.entry(key).or_default().push(number);
            assert_eq!(map.get(number).as_ref(), tree.get(&number));
            let first = map.first(Bound::Included(number)).map(|it| it.0);
            assert_eq!(first, tree.range(number..).next().map(|it| *it.0));
        }
        assert_eq!(map.count(), count);
        assert!(map.entries().eq(tree));
        let all = map.0.lock();
        assert!(all.pages.len() as u64 <= count / 64 + 1);
        all.pages.iter().filter(|it| it.entries.is_some()).count()
    }

    #[test]
    fn the_pages_in_memory_do_not_grow_with_the_entries() {
        for count in [1000, 10_000] {
            for step in [1, count - 1, 7919] {
                assert_eq!(compare_with_a_tree(count, step, None), 3);
            }
        }
    }

    #[test]
    fn a_full_disk_loses_no_entry() {
        let full = File::options().write(true).open("/dev/full").unwrap();
        assert_eq!(compare_with_a_tree(1000, 1, Some(full)), 8);
    }
}
