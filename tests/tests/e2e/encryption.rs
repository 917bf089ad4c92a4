//! The cluster chooses whether chunks are encrypted, while it runs (protocol AU16).

use std::{
    fs::File,
    io::{Read as _, Write as _},
    net::{Shutdown, TcpListener, TcpStream},
    sync::Arc,
    time::Duration,
};

use common::{env::Env, sync::Mutex};
use tests::{cluster::Cluster, prober::Prober, run, wait};

const LIMIT: Duration = Duration::from_secs(60);
const NODES: [&str; 2] = ["storage-1", "storage-2"];
/// The size of the files that the test looks for.
const FILE_BYTES: usize = 256 << 10;

/// The bytes that have passed the relays, in the order of their arrival.
type Wire = Arc<Mutex<Vec<u8>>>;

fn background(work: impl FnOnce() + Send + 'static) {
    let started = Env::real().spawn_thread("relay", work);
    started.expect("the system has room for a thread");
}

/// Forwards connections to a server and records them, like an attacker on the network. Returns its
/// address.
fn relay(server: String, wire: &Wire) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
    let address = listener.local_addr().expect("it listens").to_string();
    let wire = wire.clone();
    background(move || {
        for client in listener.incoming().flatten() {
            let Ok(server) = TcpStream::connect(&server) else {
                continue;
            };
            let (client, server) = (Arc::new(client), Arc::new(server));
            for (from, to) in [(client.clone(), server.clone()), (server, client)] {
                let wire = wire.clone();
                background(move || forward(&from, &to, &wire));
            }
        }
    });
    address
}

fn forward(mut from: &TcpStream, mut to: &TcpStream, wire: &Wire) {
    to.set_nodelay(true).expect("it is a TCP socket");
    let mut bytes = vec![0; 64 << 10];
    while let Ok(count @ 1..) = from.read(&mut bytes) {
        wire.lock().extend_from_slice(&bytes[..count]);
        if to.write_all(&bytes[..count]).is_err() {
            break;
        }
    }
    let _was_open = to.shutdown(Shutdown::Both).is_ok();
}

/// Writes a file that repeats a new text, and reads it from the storage nodes. Returns whether the
/// relays have seen the text.
fn is_readable_on_the_wire(cluster: &Cluster, wire: &Wire, number: &mut u32) -> bool {
    *number += 1;
    let text = format!("the secret {number:05}");
    let content = text.repeat(FILE_BYTES / text.len());
    let path = cluster.mount().join(&text);
    wire.lock().clear();
    let mut file = File::create(&path).expect("a file can be made");
    file.write_all(content.as_bytes())
        .expect("it can be written");
    file.sync_all().expect("it can be synced");
    drop(file);
    let input = format!("if={}", path.display());
    let read = run::ok("dd", [&input, "iflag=direct", "bs=1M", "status=none"]);
    assert!(read.stdout == content, "the file has another content");
    let seen = std::mem::take(&mut *wire.lock());
    // To the head, from there to the tail, and back to the reader.
    assert!(
        seen.len() >= 3 * FILE_BYTES,
        "only {} bytes have passed the relays",
        seen.len()
    );
    seen.windows(text.len())
        .any(|bytes| bytes == text.as_bytes())
}

#[test]
fn the_content_of_files_leaves_the_wire_and_returns_while_the_cluster_is_used() {
    let cluster = Cluster::up(&["--storage", "2", "--replicas", "2", "--transport", "tcp"]);
    let wire = Wire::default();
    let addresses = NODES.map(|node| cluster.service(node).address);
    cluster.dev(&["down"]).expect_ok("dev down");
    for (node, address) in NODES.into_iter().zip(addresses) {
        cluster.configure(node, "advertise", &format!("[{:?}]", relay(address, &wire)));
    }
    cluster.dev_up(&["--transport", "tcp"]).expect_ok("dev up");
    cluster.wait_all_serving();
    let prober = Prober::start(&cluster.mount().join("probe"));
    let mut number = 0;
    assert!(is_readable_on_the_wire(&cluster, &wire, &mut number));
    for (what, is_readable) in [("all", false), ("names", true), ("all", false)] {
        let changed = cluster.command(&["admin", "access", "encrypt", what]);
        changed.expect_ok("access encrypt");
        let listed = cluster.command(&["admin", "access", "list"]).stdout;
        assert!(listed.contains(&format!("encrypted: {what}")), "{listed}");
        // A client may not have read its Goodbye yet.
        wait::until("new connections", LIMIT, || {
            let is_new = is_readable_on_the_wire(&cluster, &wire, &mut number) == is_readable;
            is_new
                .then_some(())
                .ok_or(format!("`{what}` has no effect"))
        });
        // Each connection of the mount has its turn, and the old ones are closed meanwhile.
        for _ in 0..6 {
            assert_eq!(
                is_readable_on_the_wire(&cluster, &wire, &mut number),
                is_readable
            );
            wait::pause(Duration::from_millis(200));
        }
    }
    let longest = prober.expect_no_error(super::jobs::PAUSE_LIMIT);
    run::note(&format!(
        "longest round while the encryption changed: {longest:?}"
    ));
    // The choice is in the log.
    cluster.kill_all();
    cluster.dev_up(&["--transport", "tcp"]).expect_ok("dev up");
    cluster.wait_all_serving();
    assert!(!is_readable_on_the_wire(&cluster, &wire, &mut number));
}
