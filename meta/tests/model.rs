//! Random operations, compared with a plain tree in memory: every result, and periodically the
//! whole state.
//!
//! Writers write to chunks and report lengths as clients do. Some reports have an outdated truncate
//! version, and some are never sent. When no session is left, the length must be that of the last
//! write or truncate.
//!
//! Several clients work at the same time on one store. Each has a directory tree of its own, so it
//! can predict every result. The metadata server crashes at some commits, and other commits fail or
//! have an unknown result. Clients then retry.

mod plain;

use std::{collections::BTreeMap, sync::Arc};

use common::testing::by_effort;
use futures::future::join_all;
use meta::background::prune::RESULT_KEPT;
use types::{
    id::{InodeId, SessionId},
    inode::{FileKind, Inode},
    rpc::meta::{
        ChangedNames, Hold, Link, LinkRequest, Mkdir, MkdirRequest, Rename, RenameMode, Rmdir,
        Symlink, SymlinkRequest, Sync, SyncRequest, Unlink,
    },
    status::StatusCode,
};

use self::plain::Plain;
use crate::{
    check::check,
    support::{CHUNK_SIZE, FaultRates, ROOT, World, create, named, rename, report, unlink},
};

const CLIENTS: u64 = 3;
/// Operations of each client between two comparisons.
const ROUND: u64 = 300;
/// Old stored results are removed after this many comparisons.
const PRUNE_EVERY: u64 = 10;
const NAMES: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
/// With more inodes than this, the random operations remove more than they create.
const INODES_MAX: usize = 80;

/// A write session as the client knows it.
#[derive(Clone, Debug)]
struct Writer {
    inode: InodeId,
    /// The file when it was opened.
    seen: Inode,
    /// The highest offset that was written, if any.
    end: Option<u64>,
}

struct Run {
    world: Arc<World>,
    /// The directory in which this client works.
    root: InodeId,
    plain: Plain,
    writers: BTreeMap<SessionId, Writer>,
    /// How often each operation succeeded.
    successes: BTreeMap<&'static str, u64>,
}

#[tokio::test(start_paused = true)]
async fn random_operations_match_the_model() {
    let no_faults = FaultRates {
        fault_one_in: 0,
        crash_one_in: 0,
    };
    run_clients(no_faults, by_effort(2000, 50_000, 1_000_000)).await;
}

#[tokio::test(start_paused = true)]
async fn random_operations_match_the_model_despite_crashes_and_failed_commits() {
    let faults = FaultRates {
        fault_one_in: 10,
        crash_one_in: 100,
    };
    // The number of operations of all clients together.
    let steps = match std::env::var(crate::store::VARIABLE).as_deref() {
        Ok("embedded") => by_effort(3000, 60_000, 1_000_000),
        Ok("fdb" | "counting") => by_effort(3000, 5000, 100_000),
        _ => by_effort(10_000, 400_000, 20_000_000),
    };
    let world = run_clients(faults, steps).await;
    let crashes = world.crashes();
    assert!(crashes > steps / 1000, "the server died {crashes} times");
}

/// Lets the clients run random operations with these faults.
async fn run_clients(rates: FaultRates, steps: u64) -> Arc<World> {
    let world = Arc::new(World::new().await);
    let mut runs = Vec::new();
    for client in 0..CLIENTS {
        let root = world.mkdir(ROOT, &format!("client-{client}")).await;
        runs.push(Run {
            world: world.clone(),
            root,
            plain: Plain::new(root),
            writers: BTreeMap::new(),
            successes: BTreeMap::new(),
        });
    }
    world.restart(rates);
    let rounds = steps.div_ceil(ROUND * CLIENTS);
    for round in 1..=rounds {
        join_all(runs.iter_mut().map(|run| run.steps(round == rounds))).await;
        if round == rounds || world.env.random_below(2) == 0 {
            world.collect().await;
        }
        for run in &runs {
            run.compare().await;
        }
        check(&*world.kv).await;
        if round % PRUNE_EVERY == 0 {
            world.env.sleep(RESULT_KEPT).await;
            world.prune_results().await;
        }
    }
    for run in &runs {
        // A run in which an operation hardly ever succeeds tests little. Creating symlinks succeeds
        // least often, but still five times as often as required here, so that a run of a few
        // thousand steps does not fail by chance.
        assert_eq!(run.successes.len(), 10, "{:?}", run.successes);
        for (operation, count) in &run.successes {
            assert!(*count > steps / 5000, "{operation} succeeded {count} times");
        }
    }
    world
}

impl Run {
    async fn steps(&mut self, is_last: bool) {
        for _ in 0..ROUND {
            self.step().await;
        }
        while is_last && !self.writers.is_empty() {
            self.close().await;
        }
    }

    fn count<T>(&mut self, operation: &'static str, result: &Result<T, StatusCode>) {
        *self.successes.entry(operation).or_default() += u64::from(result.is_ok());
    }

    fn draw(&self, below: usize) -> usize {
        usize::try_from(self.world.env.random_below(below as u64)).unwrap()
    }

    fn name(&self) -> &'static str {
        NAMES[self.draw(NAMES.len())]
    }

    /// A name, in most cases one that exists.
    fn name_in(&self, parent: InodeId) -> String {
        let names = self.plain.names_of(parent);
        match self.draw(3) {
            0 => self.name().to_owned(),
            _ if names.is_empty() => self.name().to_owned(),
            _ => names[self.draw(names.len())].clone(),
        }
    }

    /// An inode of this kind that has a name; sometimes one of another kind.
    fn any(&self, kind: FileKind) -> InodeId {
        let all = self.plain.named(match self.draw(20) {
            0 => None,
            _ => Some(kind),
        });
        if all.is_empty() {
            self.root
        } else {
            all[self.draw(all.len())]
        }
    }

    async fn step(&mut self) {
        let crowded = self.plain.count() > INODES_MAX;
        match self.draw(if crowded { 70 } else { 100 }) {
            0..10 => self.unlink().await,
            10..18 => self.rmdir().await,
            18..30 => self.rename().await,
            30..38 => self.open().await,
            38..50 => self.write().await,
            50..60 => self.close().await,
            60..65 => self.truncate().await,
            65..70 => self.look().await,
            70..79 => self.mkdir().await,
            79..87 => self.create().await,
            87..91 => self.symlink().await,
            _ => self.link().await,
        }
    }

    async fn create(&mut self) {
        let (parent, name) = (self.any(FileKind::Directory), self.name());
        let mut request = create(parent, name);
        request.exclusive = self.draw(3) == 0;
        let session = (self.draw(2) == 0).then(|| self.world.session());
        request.session = session;
        let exclusive = request.exclusive;
        let result = self.world.create(request).await;
        self.count("create", &result);
        let made = result
            .as_ref()
            .map(|reply| (reply.inode.id, reply.created()));
        let expected = self
            .plain
            .create(parent, name, exclusive, made.ok().map(|made| made.0));
        assert_eq!(made.map_err(|code| *code), expected);
        let directory = result.iter().filter_map(|reply| reply.directory.as_ref());
        self.check_directories(directory).await;
        if let (Ok(reply), Some(session)) = (result, session) {
            self.opened(session, reply.inode);
        }
    }

    /// Replies contain the directories as they are now.
    async fn check_directories(&self, replied: impl IntoIterator<Item = &Inode>) {
        for directory in replied {
            assert_eq!(self.world.get(directory.id).await.as_ref(), Ok(directory));
        }
    }

    fn opened(&mut self, session: SessionId, seen: Inode) {
        self.plain.hold(seen.id, 1);
        let writer = Writer {
            inode: seen.id,
            seen,
            end: None,
        };
        self.writers.insert(session, writer);
    }

    async fn mkdir(&mut self) {
        let (parent, name) = (self.any(FileKind::Directory), self.name());
        let request = MkdirRequest {
            parent,
            name: name.into(),
            mode: 0o755,
            umask: 0,
        };
        let result = self.world.run::<Mkdir>(request).await;
        self.count("mkdir", &result);
        let directory = result.iter().map(|made| &made.directory);
        self.check_directories(directory).await;
        let made = result.map(|made| made.inode.id);
        let expected = self
            .plain
            .make(parent, name, FileKind::Directory, made.ok());
        assert_eq!(made, expected);
    }

    async fn symlink(&mut self) {
        let (parent, name) = (self.any(FileKind::Directory), self.name());
        let request = SymlinkRequest {
            parent,
            name: name.into(),
            target: b"target".to_vec(),
        };
        let result = self.world.run::<Symlink>(request).await;
        self.count("symlink", &result);
        let directory = result.iter().map(|made| &made.directory);
        self.check_directories(directory).await;
        let made = result.map(|made| made.inode.id);
        let expected = self.plain.make(parent, name, FileKind::Symlink, made.ok());
        assert_eq!(made, expected);
    }

    async fn link(&mut self) {
        let inode = self.any(FileKind::File);
        let (parent, name) = (self.any(FileKind::Directory), self.name());
        let request = LinkRequest {
            session: None,
            inode,
            parent,
            name: name.into(),
        };
        let result = self.world.run::<Link>(request).await;
        self.count("link", &result);
        let expected = self.plain.link(inode, parent, name);
        let directory = result.iter().map(|made| &made.directory);
        self.check_directories(directory).await;
        assert_eq!(result.map(|made| made.inode.nlink), expected);
    }

    /// Sometimes asks to hold the inode of a name.
    fn hold(&self, parent: InodeId, name: &str) -> Option<Hold> {
        let inodes = vec![self.plain.find(parent, name)?];
        let session = self.world.session();
        (self.draw(4) == 0).then_some(Hold {
            session,
            inodes,
            expected: None,
        })
    }

    /// Checks the reply to a request that has changed names. Records the session of an inode that
    /// was held and has lost its last name.
    async fn changed(&mut self, hold: Option<Hold>, changed: ChangedNames) {
        self.check_directories(&changed.directories).await;
        let held = hold.and_then(|hold| {
            let inode = hold.inodes.first().copied();
            let inode = inode.filter(|inode| self.plain.is_nameless(*inode));
            inode.map(|inode| (inode, hold.session))
        });
        assert_eq!(changed.held, held.map(|(inode, _)| inode));
        if let Some((inode, session)) = held {
            let seen = self.world.get(inode).await.unwrap();
            self.opened(session, seen);
        }
    }

    async fn unlink(&mut self) {
        let parent = self.any(FileKind::Directory);
        let name = &self.name_in(parent);
        let mut request = unlink(parent, name);
        request.hold = self.hold(parent, name);
        let hold = request.hold.clone();
        let result = self.world.run::<Unlink>(request).await;
        self.count("unlink", &result);
        let expected = self.plain.unlink(parent, name);
        assert_eq!(result.as_ref().map(drop).map_err(|code| *code), expected);
        if let Ok(changed) = result {
            self.changed(hold, changed).await;
        }
        self.plain.forget();
    }

    async fn rmdir(&mut self) {
        let (parent, name) = &match self.draw(2) {
            0 => self.plain.empty_directory(),
            _ => None,
        }
        .unwrap_or_else(|| {
            let parent = self.any(FileKind::Directory);
            (parent, self.name_in(parent))
        });
        let parent = *parent;
        let result = self.world.run::<Rmdir>(named(parent, name)).await;
        self.count("rmdir", &result);
        let expected = self.plain.rmdir(parent, name);
        assert_eq!(result.as_ref().map(drop).map_err(|code| *code), expected);
        if let Ok(changed) = result {
            self.changed(None, changed).await;
        }
    }

    async fn rename(&mut self) {
        let from = self.any(FileKind::Directory);
        let name = &self.name_in(from);
        let (to, new_name) = (self.any(FileKind::Directory), self.name());
        let mode = match self.draw(5) {
            0 => RenameMode::NoReplace,
            1 => RenameMode::Exchange,
            _ => RenameMode::Replace,
        };
        let mut request = rename((from, name), (to, new_name), mode);
        request.hold = self.hold(to, new_name);
        let hold = request.hold.clone();
        let result = self.world.run::<Rename>(request).await;
        self.count("rename", &result);
        let expected = self.plain.rename((from, name), (to, new_name), mode);
        let found = result.as_ref().map(drop).map_err(|code| *code);
        assert_eq!(found, expected, "{from} {name} {to} {new_name} {mode:?}");
        if let Ok(changed) = result {
            self.changed(hold, changed).await;
        }
        self.plain.forget();
    }

    async fn open(&mut self) {
        let inode = match self.draw(10) {
            0 => self.plain.nameless().unwrap_or(self.root),
            _ => self.any(FileKind::File),
        };
        let result = self.world.open(inode).await;
        self.count("open", &result);
        let opened = result.as_ref().map(|_| ()).map_err(|code| *code);
        assert_eq!(opened, self.plain.open(inode));
        if let Ok((session, seen)) = result {
            self.opened(session, seen);
        }
    }

    fn any_writer(&self) -> Option<SessionId> {
        let sessions: Vec<_> = self.writers.keys().copied().collect();
        (!sessions.is_empty()).then(|| sessions[self.draw(sessions.len())])
    }

    /// Writes through a session, and sometimes reports.
    async fn write(&mut self) {
        let Some(session) = self.any_writer() else {
            return;
        };
        let end = self.draw(4 * CHUNK_SIZE as usize) as u64;
        let writer = self.writers.get_mut(&session).unwrap();
        let layout = writer.seen.layout().unwrap();
        self.world.chunks.write(writer.inode, layout, end);
        self.plain.write(writer.inode, end);
        writer.end = Some(writer.end.unwrap_or(0).max(end));
        let writer = writer.clone();
        if self.draw(2) == 0 {
            self.sync(session, &writer).await;
        }
    }

    async fn sync(&self, session: SessionId, writer: &Writer) {
        let end = writer.end.unwrap_or(0);
        let request = SyncRequest {
            inode: writer.inode,
            session: Some(session),
            length: Some(report(end, &writer.seen)),
            durable: false,
            edits: Vec::new(),
        };
        match self.world.change::<Sync>(request).await {
            Ok(inode) => {
                assert!(end <= inode.length());
                assert!(inode.length() <= self.plain.length(writer.inode));
            }
            Err(code) => assert_eq!(code, StatusCode::TruncateVersionMismatch),
        }
    }

    async fn close(&mut self) {
        let Some(session) = self.any_writer() else {
            return;
        };
        let writer = self.writers.remove(&session).unwrap();
        if self.draw(8) == 0 {
            self.world.lose(writer.inode, session).await;
        } else {
            let length = writer.end.map(|end| report(end, &writer.seen));
            let closed = self.world.close(writer.inode, session, length).await;
            match closed {
                Ok(inode) => assert_eq!(inode.id, writer.inode),
                // The close was retried after its commit had removed the inode.
                Err(code) => {
                    assert_eq!(code, StatusCode::Stale);
                    assert!(self.plain.is_last_hold(writer.inode));
                }
            }
        }
        self.plain.hold(writer.inode, -1);
        self.plain.forget();
    }

    async fn truncate(&mut self) {
        let inode = self.any(FileKind::File);
        let length = self.draw(4 * CHUNK_SIZE as usize) as u64;
        let result = self.world.truncate(inode, length).await;
        self.count("truncate", &result);
        let expected = self.plain.truncate(inode, length);
        assert_eq!(result.map(|inode| inode.length()), expected);
    }

    async fn look(&mut self) {
        let (parent, name) = (self.any(FileKind::Directory), self.name());
        let found = self.world.lookup(parent, name).await;
        self.count("lookup", &found);
        let expected = self.plain.lookup(parent, name);
        assert_eq!(found.map(|inode| inode.id), expected);
    }

    /// Compares the whole state with the plain tree.
    async fn compare(&self) {
        for (inode, node) in self.plain.nodes() {
            let found = self.world.get(*inode).await.unwrap();
            assert_eq!(found.kind(), node.kind);
            if node.kind == FileKind::File {
                assert_eq!(found.nlink, node.nlink);
                match node.holders {
                    0 => assert_eq!(found.length(), node.length, "{found:?}"),
                    _ => assert!(found.length() <= node.length),
                }
            }
            if node.kind == FileKind::Directory {
                let names = self.world.names(*inode).await;
                assert!(names.iter().eq(node.names.keys()));
            }
        }
    }
}
