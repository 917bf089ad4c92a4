//! Files with several stripes, which are changed, coded, turned back and read while the faults last
//! (protocol EC1 to EC11).
//!
//! One task does all of this through random clients, so each file has a known content. A file whose
//! change has failed is forgotten.

use std::{collections::BTreeMap, ops::Range, path::Path, sync::Arc, time::Duration};

use client::Client;
use common::{
    buf::Unwatched,
    env::{Env, Task},
    shutdown::{Shutdown, ShutdownSignal},
    testing::sealed_memory,
};
use files::{Access, CreateOptions, FileSystem, HandleId, Landed, LastName, NewMode, ReadInto};
use net::Gone;
use types::{
    chunk::ChunkId,
    fileset::Destination,
    id::{ChainTableId, InodeId},
    inode::Inode,
    layer::Layer,
    routing::RoutingInfo,
    rpc::meta::{At, AttrChange, FilesetChange, SetConversion, SetFileset},
    status::{Status, StatusCode},
    user::Identity,
};

use crate::{
    context::Context,
    host::End,
    keys,
    load::{CODED_TABLE, Mount, TABLE, snapshots::CHUNK_SIZE},
    scenario::Load,
    world::World,
};

const TOP: &str = "/archive";
const FILES: u64 = 3;
const SNAPSHOTS_MAX: usize = 2;
/// With the smallest shards, these are up to four stripes.
const LENGTH_MAX: u64 = 450_000;
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// How long conversions and removals may take without faults.
const LIMIT: Duration = Duration::from_secs(180);
const MODE: NewMode = NewMode {
    mode: 0o755,
    umask: 0,
};

/// The task that changes, converts and verifies files with several stripes during the faults.
pub(crate) struct Archive {
    context: Context,
    mounts: Vec<Mount>,
    /// In a protected cluster, the mounts cannot act as root.
    operator: Client,
    _shutdown: Shutdown,
    directory: InodeId,
    /// By their paths, also those in snapshots.
    files: BTreeMap<String, Vec<u8>>,
    /// The numbers of the present files.
    present: [u64; FILES as usize],
    snapshots: usize,
    next: u64,
}

fn path_of(number: u64) -> String {
    format!("{TOP}/{number}")
}

/// Random bytes. Some have blocks of zeros, which shards do not store at their ends.
fn content(env: &Env, length: u64) -> Vec<u8> {
    let (mut state, zeros) = (env.random_u64(), env.random_below(3 * length + 1));
    let word = |at: u64| {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        let is_zero = (zeros..zeros + 80_000).contains(&(8 * at));
        if is_zero { [0; 8] } else { state.to_be_bytes() }
    };
    let mut bytes = Vec::from_iter((0..length.div_ceil(8)).map(word)).into_flattened();
    bytes.truncate(index(length));
    bytes
}

fn index(offset: u64) -> usize {
    usize::try_from(offset).unwrap_or(usize::MAX)
}

async fn read_to_buffer(
    files: &FileSystem,
    handle: HandleId,
    offset: u64,
    length: u32,
) -> Result<Vec<u8>, Status> {
    Ok(files
        .read(handle, offset, length)
        .await?
        .bytes
        .map(|it| it.to_vec())
        .unwrap_or_default())
}

/// Reads as a ring does, into the memory of a program (protocol ZC2). Also returns how many bytes
/// were copied.
pub(crate) async fn land(
    files: &FileSystem,
    handle: HandleId,
    range: Range<u64>,
) -> Result<(Vec<u8>, usize), Status> {
    let (size, mut start) = (u64::from(CHUNK_SIZE), range.start);
    let ((memory, _file), mut bytes, mut copied) = (sealed_memory(index(size)), Vec::new(), 0);
    while start < range.end && start == range.start + bytes.len() as u64 {
        let length = (size - start % size).min(range.end - start);
        let loan = memory
            .lend(0..index(length), false, Arc::new(Unwatched))
            .expect("it fits");
        let read = files
            .read(handle, start, ReadInto::Program(loan.buf()))
            .await?;
        if read.landed == Landed::There {
            loan.buf()
                .load(0..index(length), |landed| bytes.extend_from_slice(landed));
        }
        let buffered = read.bytes.as_deref().unwrap_or_default();
        copied += buffered.len() + loan.copied_bytes();
        bytes.extend(buffered);
        start += length;
    }
    Ok((bytes, copied))
}

impl Archive {
    /// Makes the directory.
    pub(crate) async fn new(context: &Context, mounts: Vec<Mount>) -> Result<Self, Status> {
        let (files, root) = (&mounts[0].files, Identity::root());
        let directory = files
            .mkdir(&root, files.top(), &TOP.as_bytes()[1..], MODE)
            .await?
            .inode
            .id;
        let shutdown = Shutdown::new();
        Ok(Self {
            operator: context.connect(keys::OPERATOR, shutdown.signal()).await?,
            _shutdown: shutdown,
            context: context.clone(),
            mounts,
            directory,
            files: BTreeMap::new(),
            present: [0; _],
            snapshots: 0,
            next: 1,
        })
    }

    /// Begins the work if the load is the one for it. All other files are coded too.
    pub(crate) async fn start(
        world: &World,
        mut stop: ShutdownSignal,
    ) -> Result<Option<Task<Self>>, String> {
        if world.scenario.load != Load::Coded {
            return Ok(None);
        }
        let mounts = world.clients.iter().map(|it| it.mount().clone()).collect();
        let prepared = async {
            let mut archive = Self::new(&world.context, mounts).await?;
            archive.code_all().await?;
            for slot in 0..archive.present.len() {
                archive.present[slot] = archive.create(1 + archive.below(LENGTH_MAX)).await?;
            }
            Ok::<_, Status>(archive)
        };
        let mut archive = prepared
            .await
            .map_err(|status| format!("no archive: {status}"))?;
        let env = world.context.env.clone();
        Ok(Some(world.context.env.spawn("sim-archive", async move {
            let pause = || Duration::from_millis(env.random_below(PAUSE_MAX.as_millis() as u64));
            while env.timeout(pause(), stop.wait()).await.is_err() {
                let done = archive.step().await;
                archive.context.log.add(format_args!("archive: {done:?}"));
            }
            archive
        })))
    }

    fn below(&self, limit: u64) -> u64 {
        self.context.env.random_below(limit)
    }

    fn mount(&self) -> &Mount {
        &self.mounts[index(self.below(self.mounts.len() as u64))]
    }

    /// Has all files of the mounts coded that are unchanged for a second.
    pub(crate) async fn code_all(&self) -> Result<(), Status> {
        self.convert(self.mounts[0].files.top(), CODED_TABLE).await
    }

    async fn convert(&self, directory: InodeId, table: ChainTableId) -> Result<(), Status> {
        let (meta, root, what) = (
            &self.operator.meta,
            Identity::root(),
            (FilesetChange::default(), String::new()),
        );
        meta.call::<SetFileset>(&root, &At { directory, what })
            .await?;
        let what = Some(Destination {
            table,
            after_seconds: 1,
        });
        meta.call::<SetConversion>(&root, &At { directory, what })
            .await
    }

    async fn step(&mut self) -> Result<String, Status> {
        let slot = index(self.below(FILES));
        let path = path_of(self.present[slot]);
        let known = self.files.get(&path).map(|it| it.len() as u64);
        match (self.below(16), known) {
            (_, None) | (0, _) => {
                self.remove(&path).await?;
                self.present[slot] = self.create(1 + self.below(LENGTH_MAX)).await?;
                Ok(format!("{path} is replaced by {}", self.present[slot]))
            }
            (1..=3, Some(length)) => {
                let offset = [self.below(length + 1), length, 0][index(self.below(3))];
                let bytes = content(
                    &self.context.env,
                    1 + self.below([100, LENGTH_MAX / 2][index(self.below(2))]),
                );
                self.write(&path, offset.min(LENGTH_MAX), &bytes).await?;
                Ok(format!("{path} gets {} bytes at {offset}", bytes.len()))
            }
            (4, Some(length)) => {
                let length = self.below(length + 1000);
                self.truncate(&path, length).await?;
                Ok(format!("{path} is cut to {length}"))
            }
            (5, _) if self.snapshots < SNAPSHOTS_MAX => self.snapshot().await,
            (6, _) => {
                let table = [TABLE, CODED_TABLE, CODED_TABLE][index(self.below(3))];
                self.convert(self.directory, table)
                    .await
                    .map(|()| format!("the table is {table}"))
            }
            _ => {
                let (path, bytes) = self
                    .files
                    .iter()
                    .nth(index(self.below(self.files.len() as u64)))
                    .expect("one file is known");
                let start = self.below(bytes.len() as u64 + 1) * self.below(2);
                let range = start..start + 1 + self.below(LENGTH_MAX);
                self.compare(path, range.clone())
                    .await
                    .map(|()| format!("{path} is read in {range:?}"))
            }
        }
    }

    /// Returns the number of the new file.
    pub(crate) async fn create(&mut self, length: u64) -> Result<u64, Status> {
        self.create_with(&content(&self.context.env, length)).await
    }

    pub(crate) async fn create_with(&mut self, bytes: &[u8]) -> Result<u64, Status> {
        self.next += 1;
        let path = path_of(self.next);
        self.files.insert(path.clone(), Vec::new());
        self.write(&path, 0, bytes).await.map(|()| self.next)
    }

    pub(crate) async fn write(
        &mut self,
        path: &str,
        offset: u64,
        bytes: &[u8],
    ) -> Result<(), Status> {
        let mut known = self.files.remove(path).unwrap_or_default();
        let (mount, root, name) = (
            self.mount(),
            Identity::root(),
            &path.as_bytes()[TOP.len() + 1..],
        );
        let (files, options) = (
            &mount.files,
            CreateOptions {
                access: Access::Write,
                is_exclusive: false,
                truncates: false,
            },
        );
        let written = files.operation(async {
            let handle = files
                .create(&root, self.directory, name, MODE, options)
                .await?
                .handle;
            let sent = files
                .write_behind(handle, offset, files.buffers().copy_from(bytes), false)
                .await;
            let synced = files.sync(handle).await;
            mount.close(handle).await.and(sent).and(synced)
        });
        written.expect("the client is connected").await?;
        let range = index(offset)..index(offset) + bytes.len();
        known.resize(known.len().max(range.end), 0);
        known[range].copy_from_slice(bytes);
        self.files.insert(path.to_owned(), known);
        Ok(())
    }

    async fn truncate(&mut self, path: &str, length: u64) -> Result<(), Status> {
        let (mut known, mount) = (self.files.remove(path).unwrap_or_default(), self.mount());
        let (change, root) = (
            AttrChange {
                length: Some(length),
                ..AttrChange::default()
            },
            Identity::root(),
        );
        let cut = mount
            .files
            .set_attributes(&root, self.find(mount, path).await?.id, change, None);
        mount
            .files
            .operation(cut)
            .expect("the client is connected")
            .await?;
        known.resize(index(length), 0);
        self.files.insert(path.to_owned(), known);
        Ok(())
    }

    pub(crate) async fn remove(&mut self, path: &str) -> Result<(), Status> {
        self.files.remove(path);
        let (files, root) = (&self.mount().files, Identity::root());
        let removed =
            files.operation(files.unlink(&root, self.directory, &path.as_bytes()[TOP.len() + 1..]));
        match removed.expect("the client is connected").await {
            Err(status) if status.code != StatusCode::NotFound => Err(status),
            _ => Ok(()),
        }
    }

    pub(crate) async fn snapshot(&mut self) -> Result<String, Status> {
        self.snapshots += 1;
        let (name, filesets) = (
            self.snapshots.to_string(),
            self.mount().files.filesets(Identity::root()),
        );
        filesets
            .create_snapshot(Path::new(TOP), name.as_bytes())
            .await?;
        for number in self.present {
            if let Some(bytes) = self.files.get(&path_of(number)).cloned() {
                self.files
                    .insert(format!("{TOP}/.snapshots/{name}/{number}"), bytes);
            }
        }
        Ok(format!("snapshot {name}"))
    }

    async fn find(&self, mount: &Mount, path: &str) -> Result<Inode, Status> {
        let root = Identity::root();
        let found = mount.files.operation(mount.files.locate(
            &root,
            path.as_bytes(),
            LastName::Followed,
        ));
        let found = found.expect("the client is connected").await?.inode;
        found.ok_or_else(|| Status::new(StatusCode::DataLost, format!("{path} is gone")))
    }

    async fn read(&self, path: &str, range: &Range<u64>) -> Result<Vec<u8>, Status> {
        let (mount, root) = (self.mount(), Identity::root());
        let (files, inode) = (&mount.files, self.find(mount, path).await?.id);
        let read = files.operation(async {
            let handle: HandleId = files.open(&root, inode, Access::Read).await?.handle;
            let length = u32::try_from(range.end - range.start).unwrap_or(u32::MAX);
            let read = match length % 2 {
                0 => read_to_buffer(files, handle, range.start, length).await,
                _ => land(files, handle, range.clone())
                    .await
                    .map(|(bytes, _)| bytes),
            };
            files.close(handle);
            read
        });
        read.expect("the client is connected").await
    }

    /// Reads a range. Wrong bytes and a loss are violations, and other errors are not.
    async fn compare(&self, path: &str, range: Range<u64>) -> Result<(), Status> {
        let (known, read) = (&self.files[path], self.read(path, &range).await);
        let expected =
            &known[index(range.start).min(known.len())..index(range.end).min(known.len())];
        self.context.violated(match &read {
            Ok(bytes) if bytes != expected => {
                let first = bytes
                    .iter()
                    .zip(expected)
                    .position(|(one, other)| one != other);
                Some(format!(
                    "{path} has {} bytes in {range:?} instead of {}, and differs at {first:?}",
                    bytes.len(),
                    expected.len()
                ))
            }
            Err(status) if status.code == StatusCode::DataLost => Some(format!("{path}: {status}")),
            _ => None,
        });
        read.map(drop)
    }

    /// Compares all files. Returns how many cannot be read.
    pub(crate) async fn compare_all(&self) -> usize {
        let mut failed = 0;
        for (path, bytes) in &self.files {
            failed += usize::from(self.compare(path, 0..bytes.len() as u64 + 1).await.is_err());
        }
        failed
    }

    /// The path, the inode and the content of one of the files.
    pub(crate) async fn any(&self) -> Result<(String, InodeId, Vec<u8>), Status> {
        let (path, bytes) = self.files.first_key_value().expect("one file is known");
        Ok((
            path.clone(),
            self.find(self.mount(), path).await?.id,
            bytes.clone(),
        ))
    }

    /// The coded layers of all files, and how many files are not coded.
    pub(crate) async fn layers(&self) -> Result<(Vec<Layer>, usize), String> {
        let (mut coded, mut others) = (Vec::new(), 0);
        for path in self.files.keys() {
            let file = self
                .find(self.mount(), path)
                .await
                .map_err(|status| status.to_string())?;
            match file.stack().frozen.pop().filter(|it| it.layout.is_coded()) {
                Some(layer) => coded.push(layer),
                None => others += 1,
            }
        }
        Ok((coded, others))
    }

    /// Waits until at most so many files are not coded, and returns the coded layers.
    pub(crate) async fn until_coded(&self, others_max: usize) -> Result<Vec<Layer>, String> {
        let (env, end) = (&self.context.env, self.context.env.now() + LIMIT);
        loop {
            match self.layers().await? {
                (layers, others) if others <= others_max => return Ok(layers),
                (_, others) if env.now() > end => {
                    return Err(format!("{others} files are not coded after {LIMIT:?}"));
                }
                _ => env.sleep(Duration::from_millis(500)).await,
            }
        }
    }

    /// Checks that the layers have all shards that the files have before and after that look.
    pub(crate) async fn check_shards(&self, world: &World) -> Result<(), String> {
        let (before, _) = self.layers().await?;
        world.wait_until_recovered().await?;
        let wrong = Vec::from_iter(
            before
                .iter()
                .map(|layer| (layer, incomplete_stripes(world, layer))),
        );
        let (after, _) = self.layers().await?;
        let lasting = wrong.into_iter().filter(|(layer, _)| after.contains(layer));
        self.context
            .violated(lasting.flat_map(|(_, stripes)| stripes));
        Ok(())
    }

    /// After the faults: all shards exist, a new file is coded, and all coded files can be read
    /// without as many nodes as the code allows.
    pub(crate) async fn finish(
        task: Task<Self>,
        world: &mut World,
        limit: Duration,
    ) -> Result<(), String> {
        let (env, text) = (world.context.env.clone(), |status: Status| {
            format!("the archive fails after the repair: {status}")
        });
        let ended = env.timeout(limit, task.join()).await.ok().flatten();
        let mut archive = ended.ok_or("the archive is not done after the repair")?;
        if archive.compare_all().await > 0 {
            return Err("a file of the archive cannot be read after the repair".to_owned());
        }
        archive.check_shards(world).await?;
        archive.files.clear();
        archive
            .convert(archive.directory, CODED_TABLE)
            .await
            .map_err(text)?;
        let path = path_of(archive.create(LENGTH_MAX).await.map_err(text)?);
        let layers = archive.until_coded(0).await?;
        archive.check_shards(world).await?;
        let (hosts, parity) = (
            world.hosts.len(),
            world
                .scenario
                .groups
                // There, each replica that stops serving during a move counts as a mistake of that.
                .filter(|_| !world.scenario.is_calm())
                .map_or(0, |(code, _)| code.parity.into()),
        );
        let first = index(env.random_below(hosts as u64));
        let stopped = Vec::from_iter(
            (first..first + hosts)
                .map(|it| it % hosts)
                .filter(|it| !world.hosts[*it].is_gone)
                .take(parity),
        );
        stopped
            .iter()
            .for_each(|it| world.hosts[*it].end(End::Killed, Gone::Reset));
        if archive.compare_all().await > 0 {
            return Err(format!(
                "a coded file cannot be read without the nodes with the indices {stopped:?}"
            ));
        }
        for host in stopped {
            world.hosts[host].start().await?;
        }
        world.wait_until_recovered().await?;
        archive.remove(&path).await.map_err(text)?;
        let end = env.now() + LIMIT;
        while shards(world, &world.routing.current())
            .keys()
            .any(|it| it.inode == layers[0].id)
        {
            if env.now() > end {
                return Err(format!("a removed file has shards after {LIMIT:?}"));
            }
            env.sleep(Duration::from_secs(1)).await;
        }
        Ok(())
    }
}

/// For each stripe, the nodes whose serving members have a shard, and the length of that.
pub(crate) type Shards = BTreeMap<ChunkId, BTreeMap<u32, u32>>;

pub(crate) fn shards(world: &World, map: &RoutingInfo) -> Shards {
    let mut found = BTreeMap::<_, BTreeMap<_, _>>::new();
    let members = map.chains.values().filter(|chain| chain.group().is_some());
    for target in members.filter_map(|chain| map.targets.get(&chain.head()?)) {
        let engine = world.hosts[target.node.0 as usize - 1].engine();
        let listed = engine.and_then(|it| {
            it.list(
                target.id,
                ChunkId {
                    inode: InodeId(0),
                    index: 0,
                },
                100_000,
            )
            .ok()
        });
        for shard in listed.into_iter().flatten().filter(|it| it.exists) {
            found
                .entry(shard.id)
                .or_default()
                .insert(target.node.0, shard.length);
        }
    }
    found
}

/// The stripes of a coded layer that lack a shard. All members have to serve.
fn incomplete_stripes(world: &World, layer: &Layer) -> Vec<String> {
    let (found, coding) = (
        shards(world, &world.routing.current()),
        layer.layout.coding().expect("it is coded"),
    );
    let stripes = (0..coding.stripes()).map(|index| ChunkId {
        inode: layer.id,
        index,
    });
    let wrong = stripes.filter_map(|stripe| {
        let nodes = Vec::from_iter(found.get(&stripe).into_iter().flat_map(BTreeMap::keys));
        (nodes.len() != coding.code.width())
            .then(|| format!("stripe {stripe} has shards only on the nodes {nodes:?}"))
    });
    wrong.collect()
}
