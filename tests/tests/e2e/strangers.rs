//! What processes without a key can do to a protected server, and to its clients (protocol AU17).

use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use common::{
    buf::BufPool,
    descriptors,
    env::{Env, Task},
    testing::by_effort,
};
use discovery::ClusterConfig;
use net::{Endpoint, NetConfig, Transports};
use tests::{cluster::Cluster, process, run};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpSocket, TcpStream},
    runtime::Runtime,
};
use types::{
    access::without_key,
    envelope::RequestFields,
    id::{ClientId, RequestId},
    rpc::{Caller, mgmtd::GetManagers},
    user::Identity,
};

/// How long a client may try to get an answer.
const LIMIT: Duration = Duration::from_secs(120);
/// How many connections send greetings at a time.
const SENDERS: u64 = 100;
/// How long a stranger waits for an answer.
const PATIENCE: Duration = Duration::from_millis(20);
/// Without limits, the strangers of this test make a server hold about twice as much.
const GROWTH_MAX: u64 = 24 << 20;

/// The manager of a cluster, and the key of a client.
#[derive(Clone)]
struct Server {
    env: Env,
    config: ClusterConfig,
    pid: u32,
    /// The longest pause of a client between two attempts.
    pause_ms_max: u64,
}

impl Server {
    fn of(cluster: &Cluster) -> Self {
        descriptors::raise_limit();
        let config = ClusterConfig::load(&cluster.dir().join("cluster.toml"));
        Self {
            env: Env::real(),
            config: config.expect("the file is complete"),
            pid: cluster.pid("mgmtd-1"),
            pause_ms_max: 200,
        }
    }

    fn client(&self) -> Endpoint {
        let transports = Transports::tcp().protected(self.config.protection().expect("a key"));
        Endpoint::new(&self.env, transports, BufPool::new(0), NetConfig::default())
    }

    async fn ask_at(&self, client: &Endpoint, address: &str) -> Result<(), String> {
        let caller = Caller {
            client: ClientId(1),
            request: RequestId(1),
            identity: Identity::root(),
            grant: None,
            fields: RequestFields::default(),
        };
        let answer = client.ask::<GetManagers>(address, &caller, &(), self.env.now() + LIMIT);
        answer.await.map(drop).map_err(|status| status.message)
    }

    /// Asks until there is an answer. Returns how long that took.
    async fn ask(&self, client: &Endpoint) -> Duration {
        let begin = self.env.now();
        while let Err(reason) = self.ask_at(client, &self.config.mgmtd[0]).await {
            assert!(self.env.now() < begin + LIMIT, "locked out: {reason}");
            // Random pauses keep thousands of clients from retrying at the same moment.
            let pause = self.env.random_below(self.pause_ms_max);
            self.env.sleep(Duration::from_millis(pause)).await;
        }
        self.env.now() - begin
    }

    /// The first message of a real client.
    async fn record_greeting(&self) -> Vec<u8> {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let own = listener.local_addr().expect("an address").to_string();
        let real = &self.config.mgmtd[0];
        let (client, address) = (self.client(), real.replace(without_key(real), &own));
        let recording = async {
            let (mut stream, _) = listener.accept().await.expect("the client connects");
            let mut bytes = Vec::with_capacity(4096);
            stream.read_buf(&mut bytes).await.expect("it greets");
            bytes
        };
        tokio::join!(recording, self.ask_at(&client, &address)).0
    }

    /// Connects from 127.0.0.`from`, and sends the bytes. Clients come from 127.0.0.1.
    async fn send(&self, from: u8, bytes: &[u8]) -> TcpStream {
        let socket = TcpSocket::new_v4().expect("a descriptor");
        // Otherwise closed connections would use up the ports.
        rustix::net::sockopt::set_socket_linger(&socket, Some(Duration::ZERO)).expect("an option");
        let own = SocketAddr::from((Ipv4Addr::new(127, 0, 0, from), 0));
        socket.bind(own).expect("a port");
        let server = without_key(&self.config.mgmtd[0]).parse();
        let connected = socket.connect(server.expect("an address")).await;
        let mut stream = connected.expect("the server listens");
        let _closed = stream.write_all(bytes).await.is_err();
        stream
    }

    /// Opens connections that send the same bytes, and keeps them for a second.
    fn hold(&self, count: u64, from: &'static [u8], bytes: Vec<u8>) -> Vec<Task<()>> {
        let server = self.clone();
        let holding = async move {
            let mut held = Vec::new();
            for from in from.iter().cycle().take(count as usize) {
                held.push(server.send(*from, &bytes).await);
            }
            // Holding the connections is the attack; `watch` measures meanwhile.
            server.env.sleep(Duration::from_secs(1)).await;
            for stream in held {
                let mut answer = Vec::with_capacity(4096);
                let _nothing = stream.try_read_buf(&mut answer).is_err();
                check_answer(&answer);
            }
        };
        vec![self.env.spawn("stranger", holding)]
    }

    /// Sends random, changed and replayed greetings.
    fn flood(&self, count: u64, from: &'static [u8], recorded: &[u8]) -> Vec<Task<()>> {
        let recorded: Arc<[u8]> = recorded.into();
        let start = |sender| {
            let (server, recorded) = (self.clone(), recorded.clone());
            self.env.spawn("stranger", async move {
                let random = Env::seeded(sender);
                for from in from.iter().cycle().take(count.div_ceil(SENDERS) as usize) {
                    let mut stream = server.send(*from, &greeting(&random, &recorded)).await;
                    let mut answer = Vec::with_capacity(4096);
                    let reading = stream.read_buf(&mut answer);
                    let _nothing = server.env.timeout(PATIENCE, reading).await.is_err();
                    check_answer(&answer);
                }
            })
        };
        (0..SENDERS).map(start).collect()
    }

    /// Uses the server until the strangers have ended, and prints what they have cost.
    async fn watch(&self, what: &str, connected: &Endpoint, strangers: Vec<Task<()>>) {
        let (begin, cpu) = (self.env.now(), process::cpu_time(self.pid));
        let before = process::memory_bytes(self.pid);
        let (mut requests, mut connections, mut most) = (Vec::new(), Vec::new(), before);
        while requests.len() < 10 || !strangers.iter().all(Task::is_finished) {
            let asked = self.env.now();
            let answer = self.ask_at(connected, &self.config.mgmtd[0]).await;
            answer.expect("a client that is connected is served");
            requests.push(self.env.now() - asked);
            connections.push(self.ask(&self.client()).await);
            most = most.max(process::memory_bytes(self.pid));
            // Without a pause, the measurements would be a load of their own.
            self.env.sleep(Duration::from_millis(50)).await;
        }
        for stranger in strangers {
            stranger.join().await.expect("the answers are harmless");
        }
        run::note(&format!(
            "{what}: request {}, new connection {}; the server grew by {} KiB and computed for {:.1?} of {:.1?}",
            summary(requests),
            summary(connections),
            (most - before) >> 10,
            process::cpu_time(self.pid) - cpu,
            self.env.now() - begin,
        ));
        assert!(most - before < GROWTH_MAX, "{what}");
    }
}

fn summary(mut times: Vec<Duration>) -> String {
    times.sort_unstable();
    let (median, longest) = (times[times.len() / 2], times[times.len() - 1]);
    format!("{median:.1?} (longest {longest:.1?})")
}

fn greeting(random: &Env, recorded: &[u8]) -> Vec<u8> {
    let byte = || random.random_u64().to_le_bytes()[0];
    let mut bytes = recorded.to_vec();
    let position = random.random_below(bytes.len() as u64) as usize;
    match random.random_below(4) {
        0 => bytes[position] = byte(),
        1 => bytes[position..].fill_with(byte),
        2 => bytes.fill_with(byte),
        _ => {}
    }
    bytes
}

/// Accepts only the few short records of a handshake, or an alert.
fn check_answer(answer: &[u8]) {
    assert!(answer.len() < 1024, "{answer:?}");
    let mut rest = answer;
    while let [kind, version, _, high, low, body @ ..] = rest {
        assert!((0x14..=0x17).contains(kind) && *version == 3, "{answer:?}");
        let length = usize::from(u16::from_be_bytes([*high, *low]));
        rest = body.get(length..).unwrap_or_default();
    }
}

/// The beginning of a ClientHello of 64 KiB, in short records.
fn endless_greeting() -> Vec<u8> {
    let record = [&[0x16, 3, 1, 4, 0, 1, 0, 0xff, 0xff][..], &[0; 1020]].concat();
    record.repeat(60)
}

#[test]
fn strangers_get_nothing_and_lock_no_client_out() {
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let server = Server::of(&cluster);
    let greetings = by_effort::<u64>(1000, 10_000, 1_000_000);
    Runtime::new().expect("a runtime").block_on(async {
        let (client, recorded) = (server.client(), server.record_greeting().await);
        server.ask(&client).await;
        server.watch("undisturbed", &client, Vec::new()).await;
        let silent = server.hold(5000, &[1], Vec::new());
        server.watch("5000 silent", &client, silent).await;
        let endless = server.hold(1000, &[2], endless_greeting());
        server.watch("1000 endless", &client, endless).await;
        let held = server.hold(3000, &[2, 3, 4], recorded.clone());
        server.watch("3000 replayed and held", &client, held).await;
        let flood = server.flood(greetings, &[2, 3, 4], &recorded);
        let what = format!("{greetings} greetings");
        server.watch(&what, &client, flood).await;
        let flood = server.flood(5000, &[1], &recorded);
        let what = "5000 greetings from the address of the client";
        server.watch(what, &client, flood).await;
    });
}

#[test]
fn clients_that_connect_at_once_after_a_restart_all_get_in() {
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    cluster.kill("mgmtd-1");
    cluster.start("mgmtd-1");
    let clients = by_effort::<u64>(100, 600, 10_000);
    // Real clients have processors of their own. These share one, and could not answer in time if
    // all retried at once.
    let server = Server {
        pause_ms_max: (4 * clients).max(5000),
        ..Server::of(&cluster)
    };
    Runtime::new().expect("a runtime").block_on(async {
        let endpoints: Vec<Endpoint> = (0..clients).map(|_| server.client()).collect();
        let connect = |client| {
            let own = server.clone();
            let asking = async move { own.ask(&client).await };
            server.env.spawn("client", asking)
        };
        let mut times = Vec::new();
        for client in endpoints.into_iter().map(connect).collect::<Vec<_>>() {
            times.push(client.join().await.expect("the client gets in"));
        }
        run::note(&format!("{clients} clients: {}", summary(times)));
    });
}
