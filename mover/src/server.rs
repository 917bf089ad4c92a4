//! A running mover. What all roles have in common is in the crate `role`.

use std::{collections::BTreeMap, path::Path, sync::Arc, time::Duration};

use client::{Client, ClientOptions, StorageClient};
use common::{
    data_dir::DataDir, env::Env, http::Readiness, logging::LogFormat, shutdown::Shutdown,
};
use discovery::{ClusterConfig, follow_principals};
use futures::future::BoxFuture;
use net::Router;
use role::{
    Addresses, DataDisk, Directory, KeyStore, Presence, Reports, Role, Running, StartError,
    Starting,
};
use types::{
    id::NodeId,
    node::NodeKind,
    rpc::mover::{Encode, Fetch, RunTask},
    status::Status,
};

use crate::{
    config::{BucketConfig, MoverConfig},
    data_sets::{DataSetWorker, DataSets},
    duty::Duty,
    eviction::Evictor,
    fetch::Fetches,
    files::Files,
    jobs::Jobs,
    local_bucket::LocalBucket,
    memory::Memory,
    refresh::Refresher,
    space::Space,
    tasks::Tasks,
    uploads::{UploadWorker, Uploads},
    uses::Uses,
};

/// How long background tasks have to end. Then they are aborted: everything that they do can be
/// repeated.
const TASK_LIMIT: Duration = Duration::from_secs(2);
/// How long one attempt to reach the managers takes. The mover waits for them forever.
const CONNECT_LIMIT: Duration = Duration::from_secs(30);

/// Why a mover does not start.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// The configuration or an address cannot be used.
    #[error(transparent)]
    Start(#[from] StartError),
    /// It was asked to end before it had reached a manager.
    #[error("the mover has reached no manager: {0}")]
    Connect(Status),
}

impl Role for MoverConfig {
    const NAME: &'static str = "mover";
    const DESCRIPTION: &'static str = "the mover";
    const FORMAT: u32 = 2;
    const LIVE_KEYS: &'static [&'static str] = &[];
    const START_KEYS: &'static [&'static str] = &[
        "memory_bytes",
        "upload_after_s",
        "upload_logs_s",
        "evict_after_s",
    ];
    type Error = ServeError;

    fn logging(&self) -> (&str, LogFormat) {
        (&self.log, self.log_format)
    }

    fn data(&self) -> &Path {
        &self.data
    }

    fn has_key_or_is_open(&self) -> bool {
        self.open || !self.key.as_os_str().is_empty()
    }

    fn check_values(&self) -> Result<(), StartError> {
        self.check()
    }

    fn serve(
        self,
        env: Env,
        shutdown: Shutdown,
    ) -> BoxFuture<'static, Result<Running, ServeError>> {
        Box::pin(async move {
            self.check()?;
            let data = if self.data.as_os_str().is_empty() {
                None
            } else {
                let opened = role::open_data_dir::<Self>(&env, &self.data);
                Some(opened.await.map_err(StartError::from)?)
            };
            let client = connect(&self, &env, &shutdown).await?;
            let directory = Directory::without_data(data.as_ref().and_then(DataDir::lock_id));
            let starting = start(&self, &client, directory, &shutdown).await?;
            Ok(starting.run(async move {
                client.end_session().await;
                drop(data);
            }))
        })
    }
}

async fn connect(
    config: &MoverConfig,
    env: &Env,
    shutdown: &Shutdown,
) -> Result<Client, ServeError> {
    let keys = KeyStore::new(&config.key, &config.data);
    let (key, managers) = (keys.load()?, keys.managers(&config.mgmtd)?);
    loop {
        let options = ClientOptions {
            description: format!("mover {}", config.node_id),
            connect_limit: CONNECT_LIMIT,
            free_buffer_bytes: usize::try_from(config.memory_bytes / 4).unwrap_or(usize::MAX),
            ..ClientOptions::default()
        };
        let cluster = ClusterConfig {
            mgmtd: managers.clone(),
            key: key.clone().into(),
        };
        match Client::connect(env, cluster, options, shutdown.signal()).await {
            Ok(client) => return Ok(client),
            Err(status) if shutdown.signal().is_triggered() => {
                return Err(ServeError::Connect(status));
            }
            Err(status) => tracing::warn!(%status, "no manager answers; trying again"),
        }
    }
}

/// Serves the buckets that are directories of this machine. Returns how to reach all buckets.
async fn serve_directories(
    config: &MoverConfig,
    env: &Env,
    shutdown: &Shutdown,
) -> Result<BTreeMap<String, BucketConfig>, StartError> {
    let mut buckets = config.buckets.clone();
    for (url, bucket) in &mut buckets {
        if bucket.directory.as_os_str().is_empty() {
            continue;
        }
        let name = url.trim_start_matches("s3://");
        let local = LocalBucket::of_directory(name, &bucket.directory);
        let served = local.serve(env, "127.0.0.1:0", shutdown.signal()).await;
        let address = served.map_err(|error| StartError::Config {
            reason: format!("cannot serve the directory of {url}: {error}"),
        })?;
        bucket.endpoint = format!("http://{address}");
        bucket.anonymous = true;
    }
    Ok(buckets)
}

fn router(storage: StorageClient, fetches: Arc<Fetches>, tasks: Arc<Tasks>) -> Router {
    let encode = Router::with_state(&storage).on::<Encode, _>(|storage, request, incoming| {
        let storage = storage.until(incoming.deadline);
        async move { storage.encode(&request).await }
    });
    let fetch = Router::with_state(&fetches).on::<Fetch, _>(async |fetches, request, incoming| {
        fetches.answer(request, &incoming).await
    });
    let run_task = Router::with_state(&tasks)
        .on::<RunTask, _>(async |tasks, request, incoming| tasks.answer(request, &incoming).await);
    Router::new().merge(encode).merge(fetch).merge(run_task)
}

fn uploads(
    config: &MoverConfig,
    duty: Duty,
    files: Arc<Files>,
    memory: Arc<Memory>,
) -> Result<Uploads, StartError> {
    Ok(Uploads {
        duty,
        files,
        memory,
        after_s: config.upload_after_s,
        logs: config.log_patterns()?,
        logs_s: config.upload_logs_s,
        markers: config.upload_markers.clone(),
    })
}

async fn start(
    config: &MoverConfig,
    client: &Client,
    directory: Directory,
    shutdown: &Shutdown,
) -> Result<Starting, StartError> {
    let env = &client.env;
    let readiness = Readiness::default();
    readiness.not_ready("mgmtd", "the manager has not answered yet");
    let (uses, space) = (Arc::<Uses>::default(), Arc::<Space>::default());
    let buckets = serve_directories(config, env, shutdown).await?;
    let files = Arc::new(Files::new(client, &buckets, &uses));
    let node = NodeId(config.node_id);
    let duty = Duty {
        client: client.clone(),
        node,
    };
    let lists = Refresher {
        duty: duty.clone(),
        files: files.clone(),
        space: space.clone(),
    };
    let memory = Arc::new(Memory::new(config.memory_bytes / 4));
    let addresses = Addresses {
        listen: &config.listen,
        advertise: &config.advertise,
        managers: &config.mgmtd,
        admin: &config.admin_listen,
        name: &config.name,
        pages: &[],
    };
    let routes = Arc::new(router(
        client.storage.clone(),
        Fetches::new(&lists, &uses, config.memory_bytes),
        Tasks::new(&lists, &memory),
    ));
    let (endpoint, mgmtd) = (&client.endpoint, &client.mgmtd);
    let mut starting =
        Starting::listen(env, endpoint, addresses, routes, &readiness, shutdown).await?;
    starting.limit_tasks(TASK_LIMIT);
    starting.add(follow_principals(env, endpoint, mgmtd, shutdown.signal()));
    let keys = KeyStore::new(&config.key, &config.data);
    starting.add(keys.keep(env, endpoint, mgmtd, shutdown.signal()));
    let presence = Presence {
        env: env.clone(),
        mgmtd: client.mgmtd.clone(),
        routing: client.routing.clone(),
        readiness,
        disk: DataDisk::default(),
        answered: None,
    };
    starting.claim(node, NodeKind::Mover, directory, mgmtd, &client.routing);
    let heartbeats = starting.heartbeats(node, NodeKind::Mover, Vec::new(), presence);
    starting.spawn("heartbeat", heartbeats);
    starting.report(Reports::new(node, NodeKind::Mover, mgmtd.clone()));
    starting.start(Evictor::new(&duty, &space, &uses, config.evict_after_s));
    starting.start(UploadWorker {
        tools: uploads(config, duty, files, memory)?,
        jobs: Jobs::default(),
        states: BTreeMap::new(),
    });
    starting.start(DataSetWorker {
        tools: DataSets { lists, uses },
        jobs: Jobs::default(),
    });
    Ok(starting)
}
