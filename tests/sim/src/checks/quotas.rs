//! Files in two nearly full quotas inside of a third one, which are changed, moved and restored
//! while the faults last. In the end, each counter must equal the sum of its files (protocol QU1).

use std::{path::Path, time::Duration};

use client::{Client, TrashOptions};
use common::{
    env::Task,
    shutdown::{Shutdown, ShutdownSignal},
};
use files::{Access, CreateOptions, NewMode};
use types::{
    dentry::Name,
    id::InodeId,
    limit::{Amount, LimitId, LimitKind, Limits},
    rpc::meta::{
        At, AttrChange, FilesetChange, GetLimits, ListHeld, Lookup, NameRequest, RenameMode,
        SetFileset, SetLimitsRequest,
    },
    status::{Status, StatusCode},
    user::Identity,
};

use crate::{context::Context, keys, load::Mount, scenario::Load, world::World};

const TOP: &str = "/teams";
/// The names that files can have in each directory.
const NAMES: u64 = 4;
const LIMIT: Amount = Amount {
    bytes: 200_000,
    files: 4,
};
/// Creates reserve their first bytes only under the larger one (protocol CC5).
const OUTER_LIMITS: [Option<Amount>; 3] = [
    None,
    Some(Amount {
        bytes: 300_000,
        files: 8,
    }),
    Some(Amount {
        bytes: 1 << 30,
        files: 1 << 20,
    }),
];
const WRITE_MAX: u64 = 90_000;
const PAUSE_MS_MAX: u64 = 500;
/// How long reserved space and removed files may still count after the faults.
const SETTLE_LIMIT: Duration = Duration::from_secs(240);
const MODE: NewMode = NewMode {
    mode: 0o755,
    umask: 0,
};

/// The task that uses the quotas, and checks them.
pub(crate) struct Quotas {
    context: Context,
    mounts: Vec<Mount>,
    /// In a protected cluster, the mounts cannot act as root.
    operator: Client,
    _shutdown: Shutdown,
    /// The directories `0` and `1` in `TOP`.
    directories: Vec<InodeId>,
    /// `TOP`.
    outer: InodeId,
}

impl Quotas {
    /// Begins the work if the load is the one for it.
    pub(crate) async fn start(
        world: &World,
        stop: ShutdownSignal,
    ) -> Result<Option<Task<()>>, String> {
        if world.scenario.load != Load::Quotas {
            return Ok(None);
        }
        let quotas = Self::new(world)
            .await
            .map_err(|status| format!("no quotas: {status}"))?;
        Ok(Some(world.context.env.spawn("sim-quotas", async move {
            tokio::join!(quotas.work(stop.clone()), quotas.work(stop));
            let wrong = quotas.check().await.unwrap_or_else(|status| {
                Some(format!("the quotas fail after the repair: {status}"))
            });
            quotas.context.violated(wrong);
        })))
    }

    async fn new(world: &World) -> Result<Self, Status> {
        let (files, root, shutdown) = (
            &world.clients[0].mount().files,
            Identity::root(),
            Shutdown::new(),
        );
        let mut quotas = Self {
            context: world.context.clone(),
            mounts: world.clients.iter().map(|it| it.mount().clone()).collect(),
            operator: world
                .context
                .connect(keys::OPERATOR, shutdown.signal())
                .await?,
            _shutdown: shutdown,
            directories: Vec::new(),
            outer: InodeId(0),
        };
        let directory = files
            .mkdir(&root, files.top(), &TOP.as_bytes()[1..], MODE)
            .await?
            .inode
            .id;
        let what = (
            FilesetChange {
                trash_seconds: Some(20),
                schedule: None,
            },
            String::new(),
        );
        quotas
            .operator
            .meta
            .call::<SetFileset>(&root, &At { directory, what })
            .await?;
        quotas.outer = directory;
        for name in [b"0", b"1"] {
            let top = files.mkdir(&root, directory, name, MODE).await?.inode.id;
            quotas.limit(top, Some(LIMIT)).await?;
            quotas.directories.push(top);
        }
        Ok(quotas)
    }

    async fn limit(&self, top: InodeId, most: Option<Amount>) -> Result<(), Status> {
        let limits = most.map(|it| Limits {
            bytes: Some(it.bytes),
            files: Some(it.files),
            ..Limits::default()
        });
        let request = SetLimitsRequest {
            top,
            limits,
            includes_content: true,
        };
        client::set_limits(
            &self.operator.meta,
            &Identity::root(),
            LimitKind::Quota,
            request,
            drop,
        )
        .await
    }

    fn below(&self, limit: u64) -> u64 {
        self.context.env.random_below(limit)
    }

    fn any<'a, T>(&self, all: &'a [T]) -> &'a T {
        &all[usize::try_from(self.below(all.len() as u64)).unwrap_or(0)]
    }

    async fn work(&self, mut stop: ShutdownSignal) {
        let pause = || Duration::from_millis(self.below(PAUSE_MS_MAX));
        while self
            .context
            .env
            .timeout(pause(), stop.wait())
            .await
            .is_err()
        {
            let (mount, kind) = (self.any(&self.mounts), self.below(16));
            let step = mount.files.operation(self.step(mount, kind));
            let done = step.expect("the client is connected").await;
            self.context
                .log
                .add(format_args!("quotas: step {kind}: {done:?}"));
        }
    }

    async fn step(&self, mount: &Mount, kind: u64) -> Result<(), Status> {
        let (files, root, top) = (&mount.files, Identity::root(), Path::new(TOP));
        let [name, other] = [(); 2].map(|()| self.below(NAMES).to_string().into_bytes());
        let (directory, filesets) = (
            *self.any(&self.directories),
            files.filesets(Identity::root()),
        );
        match kind {
            0 | 1 => files.unlink(&root, directory, &name).await.map(drop),
            2 | 3 => {
                let to = Name::new(*self.any(&self.directories), &other);
                files
                    .rename(&root, Name::new(directory, &name), to, RenameMode::Replace)
                    .await
                    .map(drop)
            }
            4 => {
                let file = files.lookup(&root, directory, &name).await?.value.id;
                let change = AttrChange {
                    length: Some(self.below(WRITE_MAX)),
                    ..AttrChange::default()
                };
                files
                    .set_attributes(&root, file, change, None)
                    .await
                    .map(drop)
            }
            5 => filesets.create_snapshot(top, &name).await.map(drop),
            6 => filesets.restore(top, &name, drop).await.map(drop),
            7 => {
                let options = TrashOptions {
                    since_ns: Some(0),
                    with_temporary: true,
                };
                filesets.restore_trash(top, options, drop).await.map(drop)
            }
            // The counters of the first quota are never made anew.
            8 => {
                self.limit(self.directories[1], *self.any(&[None, Some(LIMIT)]))
                    .await
            }
            9 => self.limit(self.outer, *self.any(&OUTER_LIMITS)).await,
            _ => {
                let options = CreateOptions {
                    access: Access::Write,
                    is_exclusive: false,
                    truncates: false,
                };
                let handle = files
                    .create(&root, directory, &name, MODE, options)
                    .await?
                    .handle;
                let data = files
                    .buffers()
                    .allocate_zeroed(usize::try_from(1 + self.below(WRITE_MAX)).unwrap_or(1));
                let sent = files
                    .write_behind(handle, self.below(WRITE_MAX), data, false)
                    .await;
                mount.close(handle).await.and(sent).map(drop)
            }
        }
    }

    /// Returns what is wrong.
    async fn check(&self) -> Result<Option<String>, Status> {
        self.limit(self.directories[1], Some(LIMIT)).await?;
        self.limit(self.outer, OUTER_LIMITS[1]).await?;
        let (env, end) = (&self.context.env, self.context.env.now() + SETTLE_LIMIT);
        for &top in self.directories.iter().chain([&self.outer]) {
            loop {
                let (counted, sum) = self.usage(top).await?;
                if counted == Some(sum) {
                    break;
                } else if env.now() > end {
                    let clients = self.mounts.iter().map(|it| it.files.client().id).collect();
                    let held = self
                        .operator
                        .meta
                        .call::<ListHeld>(&Identity::root(), &clients)
                        .await?;
                    return Ok(Some(format!(
                        "the quota of {top} counts {counted:?}, and has {sum:?}; the mounts hold {held:?}"
                    )));
                }
                env.sleep(Duration::from_secs(2)).await;
            }
        }
        Ok(None)
    }

    /// The counters of a quota, and the sum of its files.
    async fn usage(&self, top: InodeId) -> Result<(Option<Amount>, Amount), Status> {
        let (meta, root, mut sum) = (
            &self.operator.meta,
            Identity::root(),
            Amount { bytes: 0, files: 1 },
        );
        for name in 0..NAMES {
            let request = NameRequest {
                parent: top,
                name: name.to_string().into_bytes(),
            };
            match meta.call::<Lookup>(&root, &request).await {
                Err(status) if status.code == StatusCode::NotFound => {}
                Ok(inner) if top == self.outer => {
                    sum = sum.plus(Box::pin(self.usage(inner.id)).await?.1)
                }
                file => {
                    sum = sum.plus(Amount {
                        bytes: file?.used(),
                        files: 1,
                    })
                }
            }
        }
        let shown = meta
            .call::<GetLimits>(
                &root,
                &LimitId {
                    kind: LimitKind::Quota,
                    top,
                },
            )
            .await?;
        Ok((shown.map(|it| it.used), sum))
    }
}
