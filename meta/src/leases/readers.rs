//! Files that are about to be removed although clients have them open (protocol LE5).
//!
//! The clients answer the notice with sessions. The operation runs again and stores these, so that
//! they keep the content. A client may close the file before that. Its session would then be stored
//! after it has ended, and stay for ever. So this remembers which of the sessions have ended while
//! an operation may still store them (protocol DU9).
//!
//! One stored session is enough: before the last session of a removed file ends, all clients are
//! asked again.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use common::sync::Mutex;
use types::{
    grant::Grant,
    id::{ClientId, InodeId, SessionId},
    inode::Inode,
    lease::Fact,
    rpc::meta,
};

use crate::{
    leases::Opened,
    rules::grant::{self, Use},
};

/// A client that has a file open, and the session that keeps the content for it.
pub(crate) type Reader = (ClientId, SessionId);

/// The files that operations are removing now.
#[derive(Debug, Default)]
pub(crate) struct Readers(Mutex<BTreeMap<InodeId, Asked>>);

#[derive(Debug, Default)]
struct Asked {
    /// How many operations are removing the file.
    operations: usize,
    /// The newest session of each client. The end of an older one may be under way.
    readers: BTreeMap<ClientId, SessionId>,
    /// The grants of those readers that have one.
    grants: BTreeMap<ClientId, Arc<Grant>>,
    ended: BTreeSet<SessionId>,
}

impl Asked {
    /// Whether the grant of a client allows it to have the file open. A client is also told about
    /// files with neighbouring ids, and could claim to have them open.
    fn allows(&self, client: ClientId, inode: &Inode) -> bool {
        let grant = self.grants.get(&client);
        grant.is_none_or(|grant| grant::check(grant, inode, Use::Lock).is_ok())
    }
}

impl Readers {
    /// Takes the answer of a client that has a file open.
    pub(super) fn answer(
        &self,
        client: ClientId,
        grant: Option<&Arc<Grant>>,
        Opened { inode, session }: Opened,
    ) {
        if let Some(asked) = self.0.lock().get_mut(&inode) {
            asked.readers.insert(client, session);
            asked
                .grants
                .extend(grant.map(|grant| (client, grant.clone())));
        }
    }

    /// Notes that a session ends, before the store is asked for it.
    pub(crate) fn ends(&self, inode: InodeId, session: SessionId) {
        if let Some(asked) = self.0.lock().get_mut(&inode) {
            asked.ended.insert(session);
        }
    }
}

/// The files that one operation removes, and the clients that have them open.
#[derive(Debug, Default)]
pub struct OpenElsewhere {
    all: Arc<Readers>,
    files: Mutex<BTreeMap<InodeId, Vec<Reader>>>,
    /// The files as the operation has seen them last.
    inodes: Mutex<BTreeMap<InodeId, Inode>>,
    /// The files of `is_open` about which the next commit asks.
    wanted: Mutex<Vec<InodeId>>,
    /// What the operation changes although no client can know it.
    unknown: Mutex<BTreeSet<Fact>>,
}

impl OpenElsewhere {
    pub(super) fn new(all: &Arc<Readers>) -> Self {
        Self {
            all: all.clone(),
            files: Mutex::default(),
            inodes: Mutex::default(),
            wanted: Mutex::default(),
            unknown: Mutex::default(),
        }
    }

    /// Whether a client has said that it has a file open. If none has, the commit asks them, and
    /// the operation runs again if one does.
    pub(crate) fn is_open(&self, inode: &Inode) -> bool {
        let is_open = !self.allowed_readers(inode).is_empty();
        self.wanted.lock().extend((!is_open).then_some(inode.id));
        is_open
    }

    /// Makes the commit ask about a file that it removes without an entry in the garbage queue.
    pub(crate) fn wants(&self, inode: InodeId) {
        self.wanted.lock().push(inode);
    }

    /// Keeps the commit from telling clients of this.
    pub(crate) fn note_unknown(&self, fact: Fact) {
        self.unknown.lock().insert(fact);
    }

    /// Removes those facts.
    pub(super) fn drop_unknown(&self, facts: &mut Vec<Fact>) {
        let unknown = std::mem::take(&mut *self.unknown.lock());
        facts.retain(|fact| !unknown.contains(fact));
    }

    /// The files that were passed to `is_open` since the last call.
    pub(super) fn take_wanted(&self) -> Vec<InodeId> {
        std::mem::take(&mut *self.wanted.lock())
    }

    /// To be called before clients are told that the file is about to be removed.
    pub(crate) fn asks(&self, inode: InodeId) {
        self.files.lock().entry(inode).or_insert_with(|| {
            self.all.0.lock().entry(inode).or_default().operations += 1;
            Vec::new()
        });
    }

    /// To be called when the operation ends a session of a removed file. The clients are asked
    /// again then, and an old answer can still name this session.
    pub(crate) fn closes(&self, inode: InodeId, session: SessionId) {
        self.asks(inode);
        self.all.ends(inode, session);
    }

    /// Takes the answers for the files that had no reader so far. Returns whether the operation has
    /// to run again, to store them. So each file causes this once, however many clients answer.
    pub(super) fn take_answers(&self) -> bool {
        let (mut files, all, mut has_new) = (self.files.lock(), self.all.0.lock(), false);
        let inodes = self.inodes.lock();
        for (id, known) in &mut *files {
            let Some(asked) = all.get(id) else {
                continue;
            };
            let counts = |(client, _): &Reader| {
                let inode = inodes.get(id);
                inode.is_none_or(|inode| asked.allows(*client, inode))
            };
            if known.iter().any(counts) {
                continue;
            }
            let readers = asked.readers.iter().map(|(client, id)| (*client, *id));
            let open = readers.filter(|(_, session)| !asked.ended.contains(session));
            *known = open.filter(counts).collect();
            has_new |= !known.is_empty();
        }
        has_new
    }

    /// All clients that have said that they have one of the files open, for the server that removes
    /// these.
    pub(crate) fn answers(&self) -> Vec<meta::Reader> {
        let (mut files, all, mut answers) = (self.files.lock(), self.all.0.lock(), Vec::new());
        for (inode, known) in &mut *files {
            let Some(asked) = all.get(inode) else {
                continue;
            };
            let open = asked
                .readers
                .iter()
                .filter(|(_, session)| !asked.ended.contains(session));
            *known = open.map(|(client, session)| (*client, *session)).collect();
            answers.extend(known.iter().map(|(client, session)| meta::Reader {
                inode: *inode,
                client: *client,
                session: *session,
                grant: asked.grants.get(client).map(|grant| Grant::clone(grant)),
            }));
        }
        answers
    }

    /// Takes such an answer of another server.
    pub(super) fn add_answer(
        &self,
        meta::Reader {
            inode,
            client,
            session,
            grant,
        }: meta::Reader,
    ) {
        self.all.answer(
            client,
            grant.map(Arc::new).as_ref(),
            Opened { inode, session },
        );
    }

    /// The clients that have a file open.
    fn readers(&self, inode: InodeId) -> Vec<Reader> {
        self.files.lock().get(&inode).cloned().unwrap_or_default()
    }

    /// Those of them whose grants allow it.
    pub(crate) fn allowed_readers(&self, inode: &Inode) -> Vec<Reader> {
        self.inodes.lock().insert(inode.id, inode.clone());
        let mut readers = self.readers(inode.id);
        if let Some(asked) = self.all.0.lock().get(&inode.id) {
            readers.retain(|(client, _)| asked.allows(*client, inode));
        }
        readers
    }

    /// The sessions that have ended before the operation has stored them.
    pub(crate) fn ended(&self) -> Vec<(InodeId, Reader)> {
        let (files, all) = (self.files.lock(), self.all.0.lock());
        let readers = files.iter().flat_map(|(inode, readers)| {
            let ended = all.get(inode).map(|asked| &asked.ended);
            let has_ended =
                move |reader: &&Reader| ended.is_some_and(|ended| ended.contains(&reader.1));
            readers
                .iter()
                .filter(has_ended)
                .map(|reader| (*inode, *reader))
        });
        readers.collect()
    }
}

impl Drop for OpenElsewhere {
    fn drop(&mut self) {
        let mut all = self.all.0.lock();
        for inode in self.files.get_mut().keys() {
            if let Some(asked) = all.get_mut(inode) {
                asked.operations -= 1;
                if asked.operations == 0 {
                    all.remove(inode);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use types::{inode::InodeData, rare::Rare};

    use super::*;

    const FILE: InodeId = InodeId(5);
    const READER: Reader = (ClientId(1), SessionId(7));

    #[test]
    fn clients_that_may_not_open_a_file_cannot_make_its_removal_run_again() {
        let private = Inode {
            id: FILE,
            uid: 0,
            gid: 0,
            mode: 0o700,
            nlink: 0,
            times: types::inode::Times::default(),
            acls: types::acl::Acls::default(),
            flags: types::inode::InodeFlags::NONE,
            data_set: None,
            data: InodeData::Directory {
                parent: InodeId(1),
                layout: None,
            },
            tree: None,
            rare: Rare::NONE,
        };
        let (all, without_root) = (Arc::new(Readers::default()), Arc::new(Grant::default()));
        let operation = OpenElsewhere::new(&all);
        assert_eq!(operation.allowed_readers(&private), []);
        operation.asks(FILE);
        for client in 2..5 {
            all.answer(
                ClientId(client),
                Some(&without_root),
                Opened {
                    inode: FILE,
                    session: SessionId(9),
                },
            );
            assert!(!operation.take_answers());
        }
        all.answer(
            READER.0,
            None,
            Opened {
                inode: FILE,
                session: READER.1,
            },
        );
        assert!(operation.take_answers());
        assert_eq!(operation.allowed_readers(&private), [READER]);
        // Neither can an allowed one with ever new ids.
        let again = (10..20).filter(|client| {
            all.answer(
                ClientId(*client),
                None,
                Opened {
                    inode: FILE,
                    session: SessionId(9),
                },
            );
            operation.take_answers()
        });
        assert_eq!(again.count(), 0);
    }

    #[test]
    fn two_operations_that_remove_a_file_both_learn_who_reads_it() {
        let all = Arc::new(Readers::default());
        let operations = [OpenElsewhere::new(&all), OpenElsewhere::new(&all)];
        operations.iter().for_each(|operation| operation.asks(FILE));
        all.answer(
            READER.0,
            None,
            Opened {
                inode: FILE,
                session: SessionId(8),
            },
        );
        all.answer(
            READER.0,
            None,
            Opened {
                inode: FILE,
                session: READER.1,
            },
        );
        all.answer(
            READER.0,
            None,
            Opened {
                inode: InodeId(6),
                session: READER.1,
            },
        );
        for operation in &operations {
            assert!(operation.take_answers() && !operation.take_answers());
            assert_eq!(operation.readers(FILE), [READER]);
            assert_eq!(operation.ended(), []);
        }
        let [first, second] = operations;
        drop(first);
        all.ends(FILE, READER.1);
        assert_eq!(second.ended(), [(FILE, READER)]);
        drop(second);
        assert!(all.0.lock().is_empty());
    }

    /// Seed 7761 of the quotas has found this (DU9).
    #[test]
    fn a_close_does_not_store_its_own_session_again() {
        let close = OpenElsewhere::default();
        close.closes(FILE, READER.1);
        close.asks(FILE);
        let (client, session) = READER;
        close.add_answer(meta::Reader {
            inode: FILE,
            client,
            session,
            grant: None,
        });
        assert!(!close.take_answers());
    }

    /// Checks protocol DU8 and DU9.
    #[test]
    fn a_session_that_has_ended_is_not_stored_again_and_a_newer_one_is() {
        let all = Arc::new(Readers::default());
        let removal = OpenElsewhere::new(&all);
        removal.asks(FILE);
        all.answer(
            READER.0,
            None,
            Opened {
                inode: FILE,
                session: READER.1,
            },
        );
        assert!(removal.take_answers());
        all.ends(FILE, READER.1);
        // The operation that ends the session which the removal has stored.
        let end = OpenElsewhere::new(&all);
        end.asks(FILE);
        assert!(!end.take_answers());
        all.answer(
            READER.0,
            None,
            Opened {
                inode: FILE,
                session: SessionId(8),
            },
        );
        assert!(end.take_answers() && !removal.take_answers());
        assert_eq!(end.readers(FILE), [(READER.0, SessionId(8))]);
        assert_eq!(removal.ended(), [(FILE, READER)]);
    }
}
