//! The position in a listing: translates entry numbers into the server's cursor, which is a name.
//!
//! Entry 0 is `.`, entry 1 is `..`, the others follow in the order of their names. A reader asks
//! for the entries from number n on. It usually goes forward, or back a little because it used
//! fewer entries than it was given. The stream keeps one page, and a reply never contains entries
//! of two pages, so a reader that goes back a little finds its entries in the kept page. For longer
//! jumps, the stream remembers the start of each page. As POSIX allows, names that were added or
//! removed in the meantime may then be listed or not.

use client::Since;
use serde::{Deserialize, Serialize};
use types::{
    dentry::Dentry,
    id::InodeId,
    rpc::meta::{ReadDirEntry, ReadDirReply, ReadDirRequest},
};

/// The number of entries in the first page, which is short so that small directories are listed
/// quickly, and in each later page.
const PAGE_FIRST: u32 = 256;
const PAGE_LATER: u32 = 1024;
/// `.` and `..`.
pub(crate) const DOTS: u64 = 2;

/// The listing of an open directory: its current page, and where each earlier page starts.
#[derive(Debug)]
pub(crate) struct DirStream {
    pub(crate) inode: InodeId,
    /// The start of each page so far, in order.
    starts: Vec<PageStart>,
    page: Option<Page>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct PageStart {
    /// The number of its first entry.
    first: u64,
    /// The name before that entry.
    after: Vec<u8>,
}

#[derive(Debug)]
struct Page {
    first: u64,
    attributes: bool,
    reply: ReadDirReply,
    since: Since,
}

/// A position as the next process finds it. It has the names of the page, because the numbers of
/// entries are valid only together with them: other names may have been removed since.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct StreamRecord {
    inode: InodeId,
    starts: Vec<PageStart>,
    page: Option<PageRecord>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct PageRecord {
    first: u64,
    names: Vec<(Vec<u8>, Dentry)>,
    more: bool,
    parent: InodeId,
}

/// The page starts that the next process gets. Readers rarely go back further.
const KEPT_STARTS: usize = 16;

/// What a stream needs next.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Fetch this page and pass it to `accept`.
    Fetch(ReadDirRequest),
    /// The entry is loaded, or the directory ends before it: `entries` returns it and those after
    /// it.
    Ready,
}

impl DirStream {
    /// A stream at the start of a directory.
    pub(crate) fn new(inode: InodeId) -> Self {
        Self {
            inode,
            starts: vec![PageStart {
                first: DOTS,
                after: Vec::new(),
            }],
            page: None,
        }
    }

    /// What the next process needs to continue.
    pub(crate) fn kept(&self) -> StreamRecord {
        let recent = self.starts.len().saturating_sub(KEPT_STARTS);
        let first = self.starts.iter().take(1.min(recent));
        let page = self.page.as_ref().map(|page| PageRecord {
            first: page.first,
            names: page.reply.entries.iter().map(name_of).collect(),
            more: page.reply.more,
            parent: page.reply.parent,
        });
        StreamRecord {
            inode: self.inode,
            starts: first.chain(&self.starts[recent..]).cloned().collect(),
            page,
        }
    }

    /// Continues the stream of the previous process.
    pub(crate) fn resume(kept: StreamRecord, since: Since) -> Self {
        let page = kept.page.map(|page| Page {
            first: page.first,
            // They are missing, but fetching the page again would change the numbers of its
            // entries.
            attributes: true,
            reply: ReadDirReply {
                entries: page
                    .names
                    .into_iter()
                    .map(|(name, dentry)| entry_of(name, dentry))
                    .collect(),
                more: page.more,
                parent: page.parent,
            },
            since,
        });
        Self {
            inode: kept.inode,
            starts: kept.starts,
            page,
        }
    }

    /// Starts again, with the names that exist now (rewinddir(3)).
    pub(crate) fn rewind(&mut self) {
        *self = Self::new(self.inode);
    }

    /// What to do to load entry `number` (not `.` or `..`), with attributes or without.
    pub(crate) fn step(&mut self, number: u64, attributes: bool) -> Step {
        if let Some(page) = &self.page {
            let end = page.end();
            let enough = page.attributes || !attributes;
            if enough && (page.first..end).contains(&number) {
                return Step::Ready;
            }
            if number >= end && !page.reply.more {
                return Step::Ready;
            }
        }
        let start = self.start_of(number);
        let limit = if start.first == DOTS {
            PAGE_FIRST
        } else {
            PAGE_LATER
        };
        Step::Fetch(ReadDirRequest {
            inode: self.inode,
            after: start.after,
            limit,
            attributes,
        })
    }

    /// Takes the page that `step` wanted, and since when it is known. Returns false when the page
    /// has no entries, which ends the listing.
    pub(crate) fn accept(
        &mut self,
        request: &ReadDirRequest,
        reply: ReadDirReply,
        since: Since,
    ) -> bool {
        let known = self
            .starts
            .iter()
            .position(|start| start.after == request.after);
        let Some(known) = known else { return false };
        let page = Page {
            first: self.starts[known].first,
            attributes: request.attributes,
            reply,
            since,
        };
        let last = page.reply.entries.last();
        let progress = last.is_some();
        let next = last.filter(|_| page.reply.more).map(|last| PageStart {
            first: page.end(),
            after: last.name.clone(),
        });
        if self.starts.get(known + 1) != next.as_ref() {
            // The page is new, or the directory has changed. So the stored starts of later pages
            // are not valid any more.
            self.starts.truncate(known + 1);
            self.starts.extend(next);
        }
        self.page = Some(page);
        progress
    }

    /// The entries from `number` to the end of the page, once `step` has returned `Ready`.
    pub(crate) fn entries(&self, number: u64) -> &[ReadDirEntry] {
        let Some(page) = &self.page else { return &[] };
        let skip = number.checked_sub(page.first);
        let skip = skip.and_then(|skip| usize::try_from(skip).ok());
        skip.and_then(|skip| page.reply.entries.get(skip..))
            .unwrap_or_default()
    }

    /// Since when the current page is known.
    pub(crate) fn since(&self) -> Option<Since> {
        self.page.as_ref().map(|page| page.since)
    }

    /// The parent directory, once a page is loaded.
    pub(crate) fn parent(&self) -> Option<InodeId> {
        self.page.as_ref().map(|page| page.reply.parent)
    }

    /// The last page start at or before an entry.
    fn start_of(&self, number: u64) -> PageStart {
        let next = self.starts.partition_point(|start| start.first <= number);
        self.starts[next.saturating_sub(1)].clone()
    }
}

fn name_of(entry: &ReadDirEntry) -> (Vec<u8>, Dentry) {
    (entry.name.clone(), entry.dentry.clone())
}

fn entry_of(name: Vec<u8>, dentry: Dentry) -> ReadDirEntry {
    ReadDirEntry {
        name,
        dentry,
        inode: None,
    }
}

impl Page {
    fn end(&self) -> u64 {
        self.first + self.reply.entries.len() as u64
    }
}

#[cfg(test)]
mod tests {
    use client::MetaLeases;
    use common::env::Env;
    use types::{dentry::Dentry, inode::FileKind};

    use super::*;

    /// A server with `count` names, `00000` and so on.
    struct Server {
        count: usize,
        /// So many of the first names do not exist any more.
        removed: usize,
        fetched: usize,
    }

    impl Server {
        fn read(&mut self, request: &ReadDirRequest) -> ReadDirReply {
            self.fetched += 1;
            let limit = request.limit as usize;
            let all = (self.removed..self.count).map(|i| format!("{i:05}").into_bytes());
            let names: Vec<_> = all.filter(|name| *name > request.after).collect();
            let entries = names.iter().take(limit).map(|name| ReadDirEntry {
                name: name.clone(),
                dentry: Dentry {
                    inode: InodeId(9),
                    kind: FileKind::File,
                },
                inode: None,
            });
            ReadDirReply {
                entries: entries.collect(),
                more: names.len() > limit,
                parent: InodeId(1),
            }
        }

        /// The names from `number` to the end of the page that has it.
        fn get(&mut self, stream: &mut DirStream, number: u64, attributes: bool) -> Vec<String> {
            while let Step::Fetch(request) = stream.step(number, attributes) {
                let reply = self.read(&request);
                if !stream.accept(&request, reply, now()) {
                    break;
                }
            }
            let entries = stream.entries(number).iter();
            entries
                .map(|entry| String::from_utf8(entry.name.clone()).unwrap())
                .collect()
        }
    }

    fn now() -> Since {
        MetaLeases::new(&Env::real()).asks()
    }

    fn server(count: usize) -> (Server, DirStream) {
        let server = Server {
            count,
            removed: 0,
            fetched: 0,
        };
        (server, DirStream::new(InodeId(2)))
    }

    #[test]
    fn every_name_is_listed_once_over_all_pages() {
        let (mut server, mut stream) = server(5000);
        let (mut number, mut seen) = (DOTS, Vec::new());
        loop {
            // A reader takes a few at a time.
            let some = server.get(&mut stream, number, false);
            if some.is_empty() {
                break;
            }
            let taken = some.len().min(7);
            number += taken as u64;
            seen.extend(some.into_iter().take(taken));
        }
        let all: Vec<_> = (0..5000).map(|i| format!("{i:05}")).collect();
        assert_eq!(seen, all);
        assert_eq!(server.fetched, 6);
    }

    #[test]
    fn going_back_a_little_fetches_nothing() {
        let (mut server, mut stream) = server(100);
        server.get(&mut stream, DOTS, false);
        assert_eq!(server.get(&mut stream, 40, false)[0], "00038");
        assert_eq!(server.get(&mut stream, 12, false)[0], "00010");
        assert_eq!(server.fetched, 1);
        assert_eq!(stream.parent(), Some(InodeId(1)));
    }

    /// A program removes what it lists, and then the process dies.
    #[test]
    fn the_next_process_continues_although_names_were_removed() {
        let (mut server, mut stream) = server(5000);
        for number in [2, 258, 1282] {
            server.get(&mut stream, number, true);
        }
        let mut stream = DirStream::resume(stream.kept(), now());
        server.fetched = 0;
        // The first 2,000 names are gone.
        server.removed = 2000;
        let names = server.get(&mut stream, 1400, true);
        assert_eq!((names[0].as_str(), server.fetched), ("01398", 0));
        assert_eq!(server.get(&mut stream, 2306, true)[0], "02304");
    }

    #[test]
    fn a_jump_finds_its_page() {
        let (mut server, mut stream) = server(5000);
        assert_eq!(server.get(&mut stream, 4002, false)[0], "04000");
        assert_eq!(server.get(&mut stream, 302, false)[0], "00300");
        assert_eq!(server.get(&mut stream, 4002, false)[0], "04000");
        assert!(server.get(&mut stream, 5002, false).is_empty());
        assert!(server.get(&mut stream, u64::MAX, false).is_empty());
    }

    #[test]
    fn a_directory_that_shrinks_meanwhile_still_ends() {
        let (mut server, mut stream) = server(5000);
        assert_eq!(server.get(&mut stream, 4002, false)[0], "04000");
        server.count = 100;
        assert!(server.get(&mut stream, 302, false).is_empty());
        assert!(server.get(&mut stream, 4002, false).is_empty());
        assert_eq!(server.get(&mut stream, 50, false)[0], "00048");
    }

    #[test]
    fn attributes_are_fetched_when_they_are_missing() {
        let (mut server, mut stream) = server(10);
        server.get(&mut stream, DOTS, false);
        server.get(&mut stream, DOTS, true);
        assert_eq!(server.fetched, 2);
        server.get(&mut stream, DOTS, false);
        assert_eq!(server.fetched, 2);
    }

    #[test]
    fn an_empty_directory_ends_at_once() {
        let (mut server, mut stream) = server(0);
        assert!(server.get(&mut stream, DOTS, true).is_empty());
        assert!(server.get(&mut stream, DOTS, true).is_empty());
        stream.rewind();
        server.count = 1;
        assert_eq!(server.get(&mut stream, DOTS, true), ["00000"]);
    }
}
