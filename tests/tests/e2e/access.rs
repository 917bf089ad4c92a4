//! Who can use a protected cluster, and what each role may do (protocol section 15).

use std::{
    fs,
    os::unix::fs::FileExt as _,
    path::PathBuf,
    process::{Child, Command, Stdio},
    time::Duration,
};

use common::{buf::BufPool, env::Env};
use discovery::ClusterConfig;
use net::{Bulk, EncodedRequest, Endpoint, NetConfig, Transports, protection::SecretKey};
use serde_json::Value;
use tests::{binary, cluster::Cluster, run, second_mount::SecondMount, wait};
use types::{
    access::Role,
    envelope::RequestFields,
    id::RequestId,
    rpc::{self, Caller, Method, Service},
    status::StatusCode,
    user::Identity,
};

/// How long an answer may take.
const LIMIT: Duration = Duration::from_secs(10);

/// Makes a key, and returns the cluster file with it.
fn create(cluster: &Cluster, name: &str, role: &str) -> String {
    let file = cluster.local(name).with_extension("toml");
    fs::create_dir_all(cluster.local("")).expect("a directory can be made");
    let file = file.display().to_string();
    let args = ["admin", "access", "create", name, &file, "--role", role];
    cluster.command(&args).expect_ok("access create");
    file
}

fn with_file(file: &str, args: &[&str]) -> run::Ended {
    run::penstock(args.iter().copied().chain(["--cluster", file]))
}

fn load(file: &str) -> ClusterConfig {
    ClusterConfig::load(&PathBuf::from(file)).expect("the file is complete")
}

fn names(cluster: &Cluster) -> Vec<String> {
    let listed = cluster
        .command(&["admin", "access", "list", "--json"])
        .expect_ok("access list");
    let listed: Vec<Value> = serde_json::from_str(&listed.stdout).expect("JSON");
    let name = |entry: &Value| entry["name"].as_str().map(str::to_owned);
    listed.iter().filter_map(name).collect()
}

#[test]
fn a_process_without_a_key_of_the_cluster_can_do_nothing() {
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    fs::write(cluster.mount().join("secret"), "secret").expect("a file can be written");
    let own = load(&cluster.dir().join("cluster.toml").display().to_string());
    let key = SecretKey::generate().expect("random numbers");
    let strangers = [
        // As if the cluster were open.
        ClusterConfig {
            mgmtd: own
                .mgmtd
                .iter()
                .map(|address| types::access::without_key(address).to_owned())
                .collect(),
            key: None.into(),
        },
        ClusterConfig {
            key: Some(key.clone()).into(),
            ..own.clone()
        },
    ];
    fs::create_dir_all(cluster.local("mnt")).expect("a directory can be made");
    let mount = cluster.local("mnt").display().to_string();
    for (number, config) in strangers.iter().enumerate() {
        let file = cluster.local(&format!("{number}.toml"));
        config.save(&file).expect("a file can be written");
        let file = file.display().to_string();
        for command in [
            &["status"][..],
            &["admin", "manager", "add", "77", "127.0.0.1:9"],
            &[
                "admin",
                "access",
                "create",
                "me",
                "/dev/null/me",
                "--role",
                "admin",
            ],
            &["admin", "file", "remove-tree", "/"],
            &["mount", &mount],
        ] {
            let refused = with_file(&file, command);
            assert_eq!(refused.code, Some(1), "{command:?}: {refused:?}");
            assert!(refused.stderr.contains("key"), "{command:?}: {refused:?}");
        }
    }
    // A storage node with a key of its own choice.
    let key_file = cluster.local("key");
    fs::write(&key_file, key.to_secret_text()).expect("a file can be written");
    let config = cluster.local("storage.toml");
    let text = format!(
        "node_id = 9\nmgmtd = {:?}\nkey = {key_file:?}\ndata = {:?}\n",
        own.mgmtd,
        cluster.local("storage")
    );
    fs::write(&config, text).expect("a file can be written");
    let before = refusals(&cluster);
    let mut node = serve(&["storage", "--config", &config.display().to_string()]);
    wait::until("the node to be refused", Duration::from_secs(30), || {
        let is_refused = refusals(&cluster) > before;
        is_refused.then_some(()).ok_or_else(String::new)
    });
    let nodes = cluster
        .command(&["admin", "node", "list", "--json"])
        .expect_ok("node list");
    assert!(!nodes.stdout.contains("\"id\": 9,"), "{}", nodes.stdout);
    end(&mut node);
    let kept = fs::read_to_string(cluster.mount().join("secret"));
    assert_eq!(kept.expect("the file is there"), "secret");
}

/// How often the manager has logged a stranger.
fn refusals(cluster: &Cluster) -> usize {
    let log = fs::read_to_string(cluster.dir().join("logs/mgmtd-1.log"));
    let log = log.expect("the manager has a log");
    log.matches("its key is not on the list").count()
}

fn serve(args: &[&str]) -> Child {
    let mut command = Command::new(binary::path());
    command
        .args(args)
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    command.spawn().expect("the program starts")
}

fn end(child: &mut Child) {
    child.kill().expect("it is our own process");
    child.wait().expect("it is our own process");
}

/// The keys of a cluster with one server of each role, and their addresses.
struct Keys<'a> {
    cluster: &'a Cluster,
    own: ClusterConfig,
}

impl Keys<'_> {
    fn of_server(&self, name: &str) -> SecretKey {
        super::attacker::key_of(self.cluster, name)
    }

    /// `None` for a mover, because this cluster has none.
    fn of_role(&self, role: Role) -> Option<SecretKey> {
        match role {
            Role::Storage => Some(self.of_server("storage-1")),
            Role::Meta => Some(self.of_server("meta-1")),
            Role::Mgmtd => Some(self.of_server("mgmtd-1")),
            Role::Admin => self.own.key.0.clone(),
            Role::Client | Role::Viewer => {
                load(&create(self.cluster, role.word(), role.word())).key.0
            }
            Role::Mover => None,
        }
    }

    fn address(&self, name: &str) -> String {
        let key = self.of_server(name).public().expect("a key");
        format!("{}#{key}", self.cluster.service(name).address)
    }
}

/// Each role calls each method of a running cluster. The requests are empty, so nothing changes if
/// they are allowed.
#[test]
fn a_role_can_call_the_methods_of_the_table_and_no_others() {
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let keys = Keys {
        cluster: &cluster,
        own: load(&cluster.dir().join("cluster.toml").display().to_string()),
    };
    let servers = ["mgmtd-1", "meta-1", "storage-1"].map(|name| keys.address(name));
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let env = Env::real();
    let mut calls = 0;
    for role in Role::ALL {
        let Some(key) = keys.of_role(role) else {
            continue;
        };
        let config = ClusterConfig {
            key: Some(key).into(),
            ..keys.own.clone()
        };
        let transports = Transports::tcp().protected(config.protection().expect("a key"));
        let endpoint = Endpoint::new(&env, transports, BufPool::new(0), NetConfig::default());
        for method in rpc::all_methods() {
            let server = match method.service {
                Service::Mgmtd => &servers[0],
                Service::Meta => &servers[1],
                Service::Storage => &servers[2],
                _ => continue,
            };
            calls += 1;
            let refused = runtime.block_on(call(&env, &endpoint, server, method, calls));
            assert_eq!(
                refused == Some(StatusCode::Unauthorized),
                !method.callers.contains(role),
                "{} by {role:?}: {refused:?}",
                method.name,
            );
        }
    }
    assert!(calls > 400, "{calls}");
}

/// Sends an empty request. Returns the code of the error.
async fn call(
    env: &Env,
    endpoint: &Endpoint,
    server: &str,
    method: &Method,
    number: u64,
) -> Option<StatusCode> {
    let request = EncodedRequest {
        name: method.name,
        service: method.service as u16,
        method: method.number,
        body: Vec::new(),
    };
    let caller = Caller {
        client: endpoint.new_client_id(),
        request: RequestId(number),
        identity: Identity::root(),
        grant: None,
        fields: RequestFields::default(),
    };
    let deadline = env.now() + LIMIT;
    let answer = endpoint.call_encoded(server, &caller, &request, Bulk::default(), deadline);
    answer.await.result.err().map(|status| status.code)
}

/// Detaches a mount at the end, also if the test has failed: it may not be able to end by itself.
struct Detached(String);

impl Drop for Detached {
    fn drop(&mut self) {
        let ended = run::penstock(["umount", "--lazy", &self.0]);
        run::note(&format!("umount: {:?}", ended.code));
    }
}

#[test]
fn a_removed_client_is_refused_everywhere_and_others_notice_nothing() {
    let cluster = Cluster::up(&["--storage", "3", "--replicas", "2"]);
    let file = create(&cluster, "gpu-7", "client");
    let dir = cluster.local("gpu-7");
    fs::create_dir_all(&dir).expect("a directory can be made");
    let dir = dir.display().to_string();
    let log = cluster.dir().join("logs/gpu-7.log").display().to_string();
    with_file(
        &file,
        &["mount", &dir, "--transport=tcp", "--log-file", &log],
    )
    .expect_ok("mount");
    let theirs = PathBuf::from(&dir);
    let _detached = Detached(dir);
    let change = ["admin", "access", "change", "gpu-7", "--keep-root"];
    cluster.command(&change).expect_ok("access change");
    let other = SecondMount::new(&cluster);
    let shared = fs::File::create(theirs.join("shared")).expect("a file can be made");
    shared
        .write_all_at(&[7; 3 << 20], 0)
        .expect("it can be written");
    // What a removed mount has not synced is lost.
    shared.sync_all().expect("it can be synced");
    with_file(
        &file,
        &[
            "admin",
            "chain",
            "create",
            "--count",
            "1",
            "--replicas",
            "1",
        ],
    )
    .expect_error(1, &["role client"]);
    let removed = cluster.command(&["admin", "access", "remove", "gpu-7"]);
    removed.expect_ok("access remove");
    assert!(!names(&cluster).contains(&"gpu-7".to_owned()));
    let begin = wait::now();
    let refused = fs::metadata(theirs.join("never asked for")).expect_err("it is removed");
    assert_ne!(refused.kind(), std::io::ErrorKind::NotFound);
    assert!(fs::write(theirs.join("late"), "x").is_err());
    let took = wait::now().duration_since(begin);
    run::note(&format!(
        "two operations of a removed mount failed after {:.1} s",
        took.as_secs_f64()
    ));
    assert!(took < 3 * LIMIT, "{took:?}");
    let seen = fs::read(other.path().join("shared")).expect("others can read");
    assert_eq!(seen.len(), 3 << 20);
    assert!(!other.path().join("late").exists());
}

#[test]
fn a_storage_node_joins_with_one_command_and_leaves_with_another() {
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let invite = [
        "admin", "access", "invite", "storage", "--name", "new", "--json",
    ];
    let invited = cluster.command(&invite).expect_ok("access invite");
    let invited: Value = serde_json::from_str(&invited.stdout).expect("JSON");
    let token = invited["token"].as_str().expect("a token");
    let (dir, other) = (cluster.local("new"), cluster.local("other"));
    let (dir, other) = (dir.display().to_string(), other.display().to_string());
    let nodes = |expected: &str| {
        wait::until(expected, LIMIT, || {
            let status = cluster.command(&["status"]).stdout;
            status.contains(expected).then_some(()).ok_or(status)
        });
    };
    let mut node = serve(&["storage", "--data", &dir, "--join", token]);
    nodes("storage 2/2 alive");
    // While the node is stopped, the kernel must not give its port to an outgoing connection.
    let config = fs::read_to_string(format!("{dir}/config.toml")).expect("it has joined");
    let port = config.split_once("\nlisten = \"127.0.0.1:");
    let port = port.and_then(|(_, rest)| rest.split('"').next()?.parse::<u16>().ok());
    assert!(matches!(port, Some(17_000..30_000)), "{config}");
    // The invitation was used.
    let again = run::penstock(["storage", "--data", &other, "--join", token]);
    again.expect_error(1, &["cannot join"]);
    end(&mut node);
    let mut node = serve(&["storage", "--data", &dir]);
    nodes("storage 2/2 alive");
    cluster
        .command(&["admin", "access", "remove", "new"])
        .expect_ok("access remove");
    nodes("storage 1/2 alive");
    end(&mut node);
}

#[test]
fn a_viewer_lists_the_data_sets() {
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let file = create(&cluster, "ada", "viewer");
    run::penstock(["admin", "dataset", "list", "--cluster", &file]).expect_ok("dataset list");
}
