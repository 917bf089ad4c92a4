//! The service `Node`: binds directories of the one mount of this node into pods
//! (protocol KU7 to KU12).
//!
//! A system call on the mount waits while no process serves it. So these run on threads that a call
//! can abandon, and such a thread never changes a target. Otherwise it could publish a volume after
//! the kubelet has given up.

mod bind;
mod group;
mod holding;
mod registration;
mod source;
mod stats;

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::Context as _;
use common::{env::Env, private, sync::Mutex};
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};

use self::{bind::Bound, holding::Holding, source::Source, stats::Stats};
use crate::{
    grpc::{self, CALL_LIMIT, Reply},
    identity::{self, Health},
    proto::v1::{
        self as csi,
        node_server::{self, NodeServer},
        node_service_capability::{self, rpc},
    },
    volume::{Capability, KUBERNETES, Volume, missing},
};

/// The threads that may wait for the mount. Others remain for the calls that need no mount.
const THREADS_MAX: usize = 128;

#[derive(Debug, clap::Args)]
pub(crate) struct NodeArgs {
    /// The name of this node in Kubernetes.
    #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    node_id: String,
    /// The directory of the driver on this node. The other pod runs `penstock mount DIR/mount
    /// --foreground --holders DIR/holders`, and has DIR/rings at /run/penstock.
    #[arg(long, value_name = "DIR")]
    directory: PathBuf,

    /// Register with the kubelet in this directory, its `plugins_registry`. The endpoint must have
    /// the same path for the kubelet.
    #[arg(long, value_name = "DIR")]
    registry: Option<PathBuf>,
    /// End the mount if pods use it and no process has served it for so long. Programs then get
    /// errors, and data that they have not synced can be lost.
    #[arg(long, value_name = "SECONDS", default_value_t = 600, value_parser = clap::value_parser!(u32).range(1..))]
    give_up_after: u32,
}

struct Node {
    env: Env,
    args: NodeArgs,
    holding: Holding,
    stats: Stats,
    threads: Arc<Semaphore>,
    /// Held while a target is changed, which waits for no server. Otherwise simultaneous calls
    /// would stack their mounts.
    targets: Arc<Mutex<()>>,
}

/// Serves until this process is asked to end.
pub(crate) async fn run(
    env: &Env,
    endpoint: &Path,
    name: String,
    args: NodeArgs,
) -> anyhow::Result<()> {
    let unusable = || format!("cannot use the directory {}", args.directory.display());
    private::make_directory(&args.directory.join(source::RINGS), private::PASS_THROUGH)
        .with_context(unusable)?;
    let (point, holders) = (
        args.directory.join(source::MOUNT),
        args.directory.join("holders"),
    );
    let node = Arc::new(Node {
        env: env.clone(),
        holding: Holding::new(env, &holders, point).with_context(unusable)?,
        stats: Stats::new(env),
        threads: Arc::new(Semaphore::new(THREADS_MAX)),
        targets: Arc::default(),
        args,
    });
    let services = (
        identity::service(name.clone(), node.clone()),
        NodeServer::from_arc(node.clone()),
    );
    let registered = async {
        match &node.args.registry {
            Some(registry) => registration::serve(env, registry, name, endpoint).await,
            None => Ok(()),
        }
    };
    let both = futures::future::try_join(
        grpc::serve(env, endpoint, services.0, services.1),
        registered,
    );
    let served = tokio::select! {
        served = both => served.map(drop),
        error = node.holding.watch(Duration::from_secs(node.args.give_up_after.into())) => return Err(error),
    };
    node.holding.leave().await;
    served
}

fn target_of(path: &str) -> Result<PathBuf, Status> {
    match path {
        "" => Err(missing("target_path")),
        _ if path.starts_with('/') && !path.contains('\0') => {
            Ok(Path::new(path).components().collect())
        }
        _ => Err(Status::invalid_argument(format!(
            "target_path is {path:?}; it must be an absolute path"
        ))),
    }
}

impl Node {
    /// Runs system calls that can wait for the mount.
    async fn on_mount<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        let permit = self.threads.clone().acquire_owned().await;
        let work = move || {
            let _held = permit;
            work()
        };
        self.env.blocking(work).await
    }

    async fn on_target<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        let targets = self.targets.clone();
        let work = move || {
            let _held = targets.lock();
            work()
        };
        self.env.blocking(work).await
    }

    async fn publish(
        &self,
        source: Source,
        capability: Capability,
        target: PathBuf,
    ) -> Result<(), Status> {
        // A new pod could not write, and would keep the fence from being lifted.
        if let Some(fence) = self.holding.fence()
            && matches!(source, Source::Volume(_))
            && !capability.is_read_only()
            && !bind::mounted_at(&target).is_ok_and(|it| it.is_some())
        {
            return Err(Status::unavailable(fence));
        }
        let publishing = self.holding.begin_publishing()?;
        let directory = self.args.directory.clone();
        let exclusive = match &source {
            Source::Volume(it) if capability.is_exclusive => Some(Path::new("/").join(it.path())),
            _ => None,
        };
        let detached = Arc::new(
            self.on_mount(move || source.detach(&directory, capability))
                .await?,
        );
        let (mount, at) = (detached.clone(), target.clone());
        let bound = self.on_target(move || {
            let _held = publishing;
            bind::attach(&mount, &at, exclusive.as_deref())
        });
        match bound.await? {
            Bound::Now => Ok(()),
            Bound::Before => {
                self.on_mount(move || bind::compare_flags(&detached, &target))
                    .await
            }
        }
    }
}

#[tonic::async_trait]
impl Health for Node {
    async fn check(&self) -> Result<(), Status> {
        self.holding.check()
    }
}

#[tonic::async_trait]
impl node_server::Node for Node {
    async fn node_publish_volume(
        &self,
        request: Request<csi::NodePublishVolumeRequest>,
    ) -> Reply<csi::Empty> {
        let request = request.into_inner();
        let (volume, target) = (
            Volume::parse(&request.volume_id)?,
            target_of(&request.target_path)?,
        );
        let mut capability = Capability::parse(
            request
                .volume_capability
                .as_ref()
                .ok_or_else(|| missing("volume_capability"))?,
        )?;
        if request.readonly {
            capability.flags |= rustix::mount::MountAttrFlags::MOUNT_ATTR_RDONLY;
        }
        // The author of a pod chooses the attributes of an inline volume, so none of them selects
        // files.
        let source = if request
            .volume_context
            .get(&format!("{KUBERNETES}ephemeral"))
            .is_some_and(|it| it == "true")
        {
            Source::Rings
        } else {
            Source::Volume(volume)
        };
        let published = self
            .env
            .timeout(CALL_LIMIT, self.publish(source, capability, target))
            .await;
        published.map_err(|_| self.holding.silence())??;
        tracing::info!(
            volume = request.volume_id,
            target = request.target_path,
            "published"
        );
        Ok(Response::new(csi::Empty {}))
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<csi::NodeUnpublishVolumeRequest>,
    ) -> Reply<csi::Empty> {
        let request = request.into_inner();
        if request.volume_id.is_empty() {
            return Err(missing("volume_id"));
        }
        let target = target_of(&request.target_path)?;
        self.on_target(move || bind::remove(&target)).await?;
        tracing::info!(
            volume = request.volume_id,
            target = request.target_path,
            "unpublished"
        );
        Ok(Response::new(csi::Empty {}))
    }

    async fn node_get_volume_stats(
        &self,
        request: Request<csi::NodeGetVolumeStatsRequest>,
    ) -> Reply<csi::NodeGetVolumeStatsResponse> {
        let request = request.into_inner();
        for (field, value) in [
            ("volume_id", &request.volume_id),
            ("volume_path", &request.volume_path),
        ] {
            if value.is_empty() {
                return Err(missing(field));
            }
        }
        let stats = self
            .stats
            .of(request.volume_path.into(), self.holding.fence(), || {
                self.holding.silence()
            });
        stats.await.map(Response::new)
    }

    async fn node_get_capabilities(
        &self,
        _: Request<csi::Empty>,
    ) -> Reply<csi::NodeGetCapabilitiesResponse> {
        let all = [
            rpc::Type::GetVolumeStats,
            rpc::Type::VolumeCondition,
            rpc::Type::SingleNodeMultiWriter,
            rpc::Type::VolumeMountGroup,
        ];
        let all = all.map(|it| node_service_capability::Rpc { r#type: it.into() });
        let capabilities = all.map(|it| csi::NodeServiceCapability {
            r#type: Some(node_service_capability::Type::Rpc(it)),
        });
        Ok(Response::new(csi::NodeGetCapabilitiesResponse {
            capabilities: capabilities.into(),
        }))
    }

    async fn node_get_info(&self, _: Request<csi::Empty>) -> Reply<csi::NodeGetInfoResponse> {
        Ok(Response::new(csi::NodeGetInfoResponse {
            node_id: self.args.node_id.clone(),
        }))
    }
}
