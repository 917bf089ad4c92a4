//! A cluster with a bucket and movers.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use common::{env::Env, shutdown::Shutdown, sync::Mutex};
use mover::local_bucket::{LocalBucket, Seen, Trouble};
use serde_json::Value;
use tests::{binary, cluster::Cluster, run::Ended, wait};
use tokio::runtime::Runtime;

/// How long a command of a test may take.
const LIMIT: Duration = Duration::from_secs(60);

/// The setting of all movers. Mounts report every 5 s what they read.
pub(crate) const EVICT_AFTER_S: u64 = 12;

/// What follows in the configuration of a mover was added by a test.
const OWN_SETTINGS: &str = "\n# Added by a test.\n";

type Judge = dyn Fn(Seen<'_>) -> Trouble + Send + Sync;

/// What the bucket has seen.
#[derive(Default)]
pub(crate) struct Counts {
    pub(crate) gets: AtomicU64,
    pub(crate) lists: AtomicU64,
    /// Requests of other kinds, for example HEAD.
    pub(crate) others: AtomicU64,
    /// The bytes that were asked for.
    pub(crate) bytes: AtomicU64,
    /// The bytes that were uploaded.
    pub(crate) uploaded: AtomicU64,
    judge: Mutex<Option<Arc<Judge>>>,
}

impl Counts {
    fn see(&self, seen: Seen<'_>) -> Trouble {
        let (counter, bytes) = match (seen.method.as_str(), seen.key) {
            ("GET", Some(_)) => (&self.gets, seen.range.map_or(0, length_of)),
            ("GET", None) => (&self.lists, 0),
            _ => (&self.others, 0),
        };
        counter.fetch_add(1, Ordering::Relaxed);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        let length = seen
            .headers
            .get(http::header::CONTENT_LENGTH)
            .and_then(|it| it.to_str().ok()?.parse().ok());
        self.uploaded
            .fetch_add(length.unwrap_or(0), Ordering::Relaxed);
        let judge = self.judge.lock().clone();
        judge.map_or(Trouble::default(), |judge| judge(seen))
    }

    /// Disturbs requests from now on.
    pub(crate) fn disturb(&self, judge: impl Fn(Seen<'_>) -> Trouble + Send + Sync + 'static) {
        *self.judge.lock() = Some(Arc::new(judge));
    }

    /// The requests for content, for lists and others, and the bytes.
    pub(crate) fn now(&self) -> [u64; 4] {
        [&self.gets, &self.lists, &self.others, &self.bytes]
            .map(|counter| counter.load(Ordering::Relaxed))
    }
}

/// The length of `bytes=FIRST-LAST`.
fn length_of(range: &str) -> u64 {
    let (first, last) = range.trim_start_matches("bytes=").split_once('-').unwrap();
    last.parse::<u64>().unwrap() + 1 - first.parse::<u64>().unwrap()
}

/// A cluster with a local bucket, and the movers between them.
pub(crate) struct World {
    pub(crate) bucket: Arc<LocalBucket>,
    pub(crate) counts: Arc<Counts>,
    endpoint: String,
    movers: Mutex<BTreeMap<u32, Child>>,
    runtime: Option<Runtime>,
    end: Shutdown,
    // Last, because the cluster is stopped when it is dropped.
    pub(crate) cluster: Cluster,
}

impl World {
    /// A cluster with one mover and an empty bucket.
    pub(crate) fn new(args: &[&str]) -> Self {
        let world = Self::without_mover(args);
        world.start_mover(300);
        world
    }

    pub(crate) fn without_mover(args: &[&str]) -> Self {
        let cluster = Cluster::up(args);
        let (counts, end) = (Arc::<Counts>::default(), Shutdown::new());
        let seen = counts.clone();
        let bucket = LocalBucket::in_memory("lake", move |request| seen.see(request));
        let runtime = Runtime::new().unwrap();
        let address = runtime
            .block_on(bucket.serve(&Env::real(), "127.0.0.1:0", end.signal()))
            .unwrap();
        Self {
            bucket,
            counts,
            endpoint: format!("http://{address}"),
            movers: Mutex::default(),
            runtime: Some(runtime),
            end,
            cluster,
        }
    }

    /// Another cluster with a mover, for the same bucket.
    pub(crate) fn beside(&self, args: &[&str]) -> Self {
        let world = Self {
            bucket: self.bucket.clone(),
            counts: self.counts.clone(),
            endpoint: self.endpoint.clone(),
            movers: Mutex::default(),
            runtime: None,
            end: Shutdown::new(),
            cluster: Cluster::up(args),
        };
        world.start_mover(300);
        world
    }

    /// Gives the disks of these storage nodes a capacity.
    pub(crate) fn limit_disks(&self, nodes: u32, bytes: u64) {
        for name in (1..=nodes).map(|node| format!("storage-{node}")) {
            self.cluster
                .configure(&name, "capacity_bytes", &bytes.to_string());
            self.cluster.kill(&name);
            self.cluster.start(&name);
        }
        self.cluster.wait_all_serving();
    }

    /// Lets every answer of the bucket begin this much later.
    pub(crate) fn delay(&self, ms: u64) {
        self.counts.disturb(move |_| Trouble {
            delay: Duration::from_millis(ms),
            ..Trouble::default()
        });
    }

    /// Waits until `penstock status` has this text, and returns all of it.
    pub(crate) fn until_status(&self, wanted: &str) -> String {
        wait::until(wanted, LIMIT, || {
            let text = self.cluster.command(&["status"]).stdout;
            if text.contains(wanted) {
                Ok(text)
            } else {
                Err(text)
            }
        })
    }

    pub(crate) fn until_healthy(&self) {
        wait::until("a healthy cluster", LIMIT, || {
            let status =
                serde_json::from_str::<Value>(&self.cluster.command(&["status", "--json"]).stdout)
                    .unwrap_or_default();
            (status["healthy"] == true)
                .then_some(())
                .ok_or_else(|| status.to_string())
        });
    }

    /// Waits until the bucket has had no request for content during a second, and returns their
    /// number.
    pub(crate) fn settled_gets(&self) -> u64 {
        wait::until("the end of the fetches", LIMIT, || {
            let before = self.counts.now()[0];
            wait::pause(Duration::from_secs(1));
            (self.counts.now()[0] == before)
                .then_some(before)
                .ok_or_else(String::new)
        })
    }

    /// The content of an object as text.
    pub(crate) fn text(&self, key: &str) -> Option<String> {
        self.bucket
            .get(key)
            .map(|object| String::from_utf8_lossy(&object).into_owned())
    }

    /// Starts a mover, and waits until the cluster knows it.
    pub(crate) fn start_mover(&self, node: u32) {
        let settings = format!("{{ endpoint = \"{}\", anonymous = true }}", self.endpoint);
        self.start_mover_with(node, &settings);
    }

    pub(crate) fn start_mover_with(&self, node: u32, bucket: &str) {
        let directory = self.cluster.dir().join(format!("mover-{node}"));
        fs::create_dir_all(&directory).unwrap();
        let config = directory.join("config.toml");
        if !config.exists() {
            self.join(node, &directory);
        }
        let text = fs::read_to_string(&config).unwrap();
        let (joined, _) = text.split_once(OWN_SETTINGS).unwrap_or((&text, ""));
        let text = format!(
            "{joined}{OWN_SETTINGS}upload_after_s = 1\nupload_logs = [\"*.log\"]\nupload_logs_s = 1\nevict_after_s = {EVICT_AFTER_S}\nbuckets = {{ \"s3://lake\" = {bucket} }}\n"
        );
        fs::write(&config, text).unwrap();
        let log = self.cluster.dir().join(format!("logs/mover-{node}.log"));
        // `penstock mover` starts the program beside it.
        assert!(PathBuf::from(env!("CARGO_BIN_EXE_penstock-mover")).exists());
        let mover = Command::new(binary::path())
            .arg("mover")
            .arg("--config")
            .arg(&config)
            .stdin(Stdio::null())
            .stderr(File::create(&log).unwrap())
            .spawn()
            .unwrap();
        self.movers.lock().insert(node, mover);
        wait::until("the mover to be known", LIMIT, || {
            // The map shows a killed mover as alive for some seconds, even at the same address.
            // Then it fails, and only then can the new one take its place.
            let logged = fs::read_to_string(&log).unwrap();
            if !logged.contains(r#": ready part="mgmtd""#) {
                return Err(logged);
            }
            let nodes = self.json(&["admin", "node", "list"]);
            let nodes = nodes.as_array().unwrap();
            let found = nodes
                .iter()
                .find(|found| found["id"] == node && found["status"] == "alive");
            let found =
                found.filter(|found| logged.contains(found["addresses"][0].as_str().unwrap()));
            found.map(drop).ok_or_else(|| format!("{nodes:?}"))
        });
    }

    /// Lets a new mover join the cluster, which writes its configuration, and ends it.
    fn join(&self, node: u32, directory: &Path) {
        let node = node.to_string();
        let invited = self.json(&["admin", "access", "invite", "mover", "--node", &node]);
        let mut mover = Command::new(binary::path())
            .arg("mover")
            .arg("--data")
            .arg(directory)
            .env("PENSTOCK_JOIN", invited["token"].as_str().unwrap())
            .stdin(Stdio::null())
            .stderr(Stdio::null())
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        let config = directory.join("config.toml");
        wait::until("the mover to join", LIMIT, || {
            let missing = || String::from("there is no config.toml");
            config.exists().then_some(()).ok_or_else(missing)
        });
        mover.kill().unwrap();
        mover.wait().unwrap();
    }

    pub(crate) fn signal_mover(&self, node: u32, signal: rustix::process::Signal) {
        tests::process::signal(self.movers.lock()[&node].id(), signal);
    }

    /// Kills a mover as in a crash.
    pub(crate) fn kill_mover(&self, node: u32) {
        let mut mover = self.movers.lock().remove(&node).unwrap();
        mover.kill().unwrap();
        mover.wait().unwrap();
    }

    pub(crate) fn dataset(&self, args: &[&str]) -> Ended {
        let all: Vec<&str> = ["admin", "dataset"].iter().chain(args).copied().collect();
        self.cluster.command(&all)
    }

    /// The address of the service.
    pub(crate) fn endpoint(&self) -> &str {
        &self.endpoint
    }

    /// Adds the whole bucket as /data.
    pub(crate) fn add(&self, options: &[&str]) {
        let add = ["add", "s3://lake", "/data"].iter().chain(options);
        self.dataset(&add.copied().collect::<Vec<_>>())
            .expect_ok("dataset add");
    }

    pub(crate) fn json(&self, args: &[&str]) -> Value {
        let all: Vec<&str> = args.iter().chain(&["--json"]).copied().collect();
        let ended = self.cluster.command(&all).expect_ok(args[1]);
        serde_json::from_str(&ended.stdout).unwrap()
    }

    pub(crate) fn show(&self) -> Value {
        self.json(&["admin", "dataset", "show", "/data"])
    }

    /// A file of the data set in the mount.
    pub(crate) fn path(&self, key: &str) -> PathBuf {
        self.cluster.mount().join("data").join(key)
    }
}

impl Drop for World {
    fn drop(&mut self) {
        for mover in self.movers.lock().values_mut() {
            // One that has failed has ended already.
            let _killed = mover.kill().is_ok() && mover.wait().is_ok();
        }
        self.end.trigger();
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Content that differs in every place and for every seed.
pub(crate) fn content(seed: u64, length: usize) -> Vec<u8> {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let words = std::iter::repeat_with(|| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state.to_le_bytes()
    });
    let mut bytes: Vec<u8> = words.take(length.div_ceil(8)).flatten().collect();
    bytes.truncate(length);
    bytes
}
