//! The metadata servers, used by paths as a client does.

use std::{path::Path, sync::Arc, time::Duration};

use client::{FilesetRequest, FilesetTransport, Filesets};
use common::{env::Mistake, shutdown::Shutdown};
use futures::future::BoxFuture;
use meta::{
    filesets::keeper::{Keeper, KeeperTiming},
    remote::chunks::Chunks as _,
    store::filesets::tasks::Lane,
};
use types::{
    chain::{Chain, ChainTarget},
    codec,
    id::{ChainId, InodeId, SessionId, TargetId},
    inode::{FileKind, Inode},
    rare::Rare,
    routing::RoutingInfo,
    rpc::{
        Rpc as _,
        meta::{self as rpc, At, CloneRequest, Thaw, ThawRequest},
    },
    status::{Status, StatusCode},
    user::Identity,
    version::ChainVersion,
};

use super::plain::{Shown, Tree};
use crate::support::{CHUNK_SIZE, ROOT, World, report};

/// See `KeeperTiming::delay`.
pub(super) const DELAY: Duration = Duration::from_secs(60);

#[derive(Clone, Debug)]
pub(super) struct Real {
    pub(super) world: Arc<World>,
    pub(super) who: Identity,
}

impl FilesetTransport for Real {
    fn user(&self) -> u32 {
        self.who.uid
    }

    fn send<'a>(
        &'a self,
        path: &'a Path,
        request: FilesetRequest,
    ) -> BoxFuture<'a, Result<Vec<u8>, Status>> {
        Box::pin(async move {
            let answer = self.answer(path, request).await;
            if answer == Err(StatusCode::InProgress) {
                self.world.collect().await;
            }
            answer.map_err(|code| Status::new(code, ""))
        })
    }
}

impl Real {
    pub(super) async fn new(mistake: Option<Mistake>) -> Self {
        Self::of(World::mistaken(crate::store::open(), mistake).await)
    }

    pub(super) fn of(world: World) -> Self {
        let world = Arc::new(world);
        let chain = |id| Chain {
            id: ChainId(id),
            version: ChainVersion(1),
            targets: vec![ChainTarget {
                id: TargetId(id.into()),
                state: types::target::PublicState::Serving,
            }],
            preferred: Vec::new(),
            rare: Rare::NONE,
        };
        let chains = (1..=3).map(|id| (ChainId(id), chain(id))).collect();
        *world.cluster.routing.lock() = Arc::new(RoutingInfo {
            chains,
            ..crate::support::routing()
        });
        Self {
            world,
            who: Identity::root(),
        }
    }

    pub(super) fn filesets(&self) -> Filesets {
        Filesets::new(&self.world.env, self.clone())
    }

    async fn answer(&self, path: &Path, request: FilesetRequest) -> Result<Vec<u8>, StatusCode> {
        let found = self.find(path.to_str().unwrap()).await?;
        if found.kind() != FileKind::Directory && request.method != FilesetRequest::NAME_SOURCE {
            return Err(StatusCode::NotDirectory);
        }
        let (directory, world, who) = (found.id, &self.world, &self.who);
        macro_rules! pass_on {
            ($($method:ident),*) => {
                match request.method {
                    FilesetRequest::NAME_SOURCE => codec::encode_body(&u128::from(directory.0)),
                    rpc::BeginClone::METHOD => {
                        let source = InodeId(request.source.try_into().unwrap());
                        let what = CloneRequest { source, ..codec::decode_body(&request.body).unwrap() };
                        codec::encode_body(&world.run_as::<rpc::BeginClone>(who, At { directory, what }).await?)
                    }
                    $(rpc::$method::METHOD => {
                        let what = codec::decode_body(&request.body).unwrap();
                        codec::encode_body(&world.run_as::<rpc::$method>(who, At { directory, what }).await?)
                    })*
                    other => panic!("method {other}"),
                }
            };
        }
        Ok(pass_on!(
            SetFileset,
            GetFileset,
            RemoveFileset,
            SetConversion,
            GetConversion,
            CreateSnapshot,
            RemoveSnapshot,
            ListSnapshots,
            DiffSnapshots,
            RestoreSnapshot,
            ContinueClone,
            ListTrash,
            RestoreTrash,
            EmptyTrash,
            ListPolicies,
            GetOwnLimits,
            RecordTransfer
        ))
    }

    pub(super) async fn find(&self, path: &str) -> Result<Inode, StatusCode> {
        let mut found = self.world.get(ROOT).await?;
        for name in path.split('/').filter(|it| !it.is_empty()) {
            found = self.world.lookup(found.id, name).await?;
        }
        Ok(found)
    }

    /// The directory of a path, and its last name.
    pub(super) async fn split<'a>(&self, path: &'a str) -> (InodeId, &'a str) {
        let (parent, name) = path.rsplit_once('/').unwrap();
        (self.find(parent).await.unwrap().id, name)
    }

    /// Opens a file, and gives one of its chunks this length. Returns what `close` needs.
    pub(super) async fn write(
        &self,
        path: &str,
        index: u32,
        length: u32,
    ) -> (SessionId, Inode, u64) {
        let (session, mut file) = self
            .world
            .open(self.find(path).await.unwrap().id)
            .await
            .unwrap();
        let sealed = file
            .stack()
            .top
            .filter(|top| self.world.chunks.marker(*top).is_some());
        if file.has_layers() || sealed.is_some() {
            file = self
                .world
                .run::<Thaw>(ThawRequest {
                    inode: file.id,
                    sealed,
                })
                .await
                .unwrap();
        }
        let (top, start) = (
            file.stack().top.unwrap(),
            u64::from(index) * u64::from(CHUNK_SIZE),
        );
        self.world
            .chunks
            .write_at(top, file.layout().unwrap(), start, length.into());
        (session, file, start + u64::from(length))
    }

    pub(super) async fn close(&self, session: SessionId, file: &Inode, end: u64) {
        self.world
            .close(file.id, session, Some(report(end, file)))
            .await
            .unwrap();
    }

    /// All that is at and below a path.
    pub(super) async fn read(&self, top: &str) -> Tree {
        let (mut tree, mut left) = (
            Tree::new(),
            vec![(String::new(), self.find(top).await.unwrap())],
        );
        while let Some((path, inode)) = left.pop() {
            let (is_directory, mut lists, stack) = (
                inode.kind() == FileKind::Directory,
                Vec::new(),
                inode.stack(),
            );
            let mut shown = Shown {
                is_directory,
                mode: inode.mode,
                ..Shown::default()
            };
            if let Some(layout) = inode.layout() {
                for (layer, layout) in stack.all(layout) {
                    lists.push(self.world.chunks.lengths(layer, layout).await.unwrap());
                }
                (shown.length, shown.chunks) = (inode.length(), stack.visible(lists));
            } else {
                for name in self.world.names(inode.id).await {
                    left.push((
                        format!("{path}/{name}"),
                        self.world.lookup(inode.id, &name).await.unwrap(),
                    ));
                }
            }
            tree.insert(path, (0, shown));
        }
        tree
    }

    /// Lets some time pass, and does the background work that is due then.
    pub(super) async fn wait(&self, time: Duration) {
        self.world.env.sleep(time).await;
        self.run_tasks().await;
        self.world.collect().await;
    }

    /// Does the tasks of filesets and layers that are due.
    pub(super) async fn run_tasks(&self) {
        let (timing, shutdown) = (
            KeeperTiming {
                scan: Duration::from_secs(5),
                delay: DELAY,
                coded_bytes_min: 1,
                backup_window: Duration::ZERO,
            },
            Shutdown::new(),
        );
        for lane in [Lane::Filesets, Lane::Merges, Lane::Conversions] {
            let mut keeper = Keeper::new(self.world.namespace(), lane, timing, shutdown.signal());
            for round in 0.. {
                assert!(round < 1000, "the tasks do not end");
                if !keeper.work().await.unwrap().is_zero() {
                    break;
                }
            }
        }
    }
}
