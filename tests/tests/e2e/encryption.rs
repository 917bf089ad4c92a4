//! What can be read on the links of a cluster, and how that changes while it runs (protocol AU16).

use std::{
    fs::{self, File},
    io::{Read as _, Write as _},
    net::{Shutdown, TcpListener, TcpStream},
    sync::Arc,
    time::Duration,
};

use common::{env::Env, sync::Mutex};
use rustix::fs::{XattrFlags, fsetxattr};
use tests::{cluster::Cluster, prober::Prober, run, wait};

const LIMIT: Duration = Duration::from_secs(60);
const SERVERS: [&str; 3] = ["storage-1", "storage-2", "meta-1"];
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

/// Starts a cluster in which each connection to a storage node or metadata server passes a relay.
fn behind_relays(more: &[&str]) -> (Cluster, Wire) {
    let cluster = Cluster::up(&[&["--storage", "2", "--transport", "tcp"], more].concat());
    let wire = Wire::default();
    let addresses = SERVERS.map(|name| cluster.service(name).address);
    cluster.dev(&["down"]).expect_ok("dev down");
    for (name, address) in SERVERS.into_iter().zip(addresses) {
        cluster.configure(name, "advertise", &format!("[{:?}]", relay(address, &wire)));
    }
    cluster.dev_up(&[]).expect_ok("dev up");
    cluster.wait_all_serving();
    (cluster, wire)
}

/// Makes a file while both storage nodes serve, and another one that a node gets by a resync. A
/// metadata server then reads the whole namespace from the chains. Returns which parts of these
/// files the relays have seen.
fn parts_on_the_wire(cluster: &Cluster, wire: &Wire) -> Vec<&'static str> {
    let parts @ [name, attribute, content] = [
        "name-of-a-file",
        "value-of-an-attribute",
        "content-of-a-file",
    ];
    let make = |directory: &str| {
        let directory = cluster.mount().join(directory);
        fs::create_dir(&directory).expect("a directory can be made");
        let mut file = File::create(directory.join(name)).expect("a file can be made");
        file.write_all(content.repeat(FILE_BYTES / 16).as_bytes())
            .expect("it can be written");
        fsetxattr(
            &file,
            "user.note",
            attribute.as_bytes(),
            XattrFlags::empty(),
        )
        .expect("it can have attributes");
        file.sync_all().expect("it can be synced");
    };
    make("forwarded");
    cluster.kill("storage-2");
    make("resynced");
    cluster.start("storage-2");
    cluster.wait_all_serving();
    cluster.kill("meta-1");
    fs::remove_dir_all(cluster.dir().join("meta-1/data")).expect("it has a directory");
    cluster.start("meta-1");
    cluster.remount();
    let read = fs::read_to_string(cluster.mount().join("resynced").join(name));
    assert!(read.expect("it can be read").starts_with(content));
    let seen = String::from_utf8_lossy(&wire.lock()).into_owned();
    assert!(seen.len() >= 4 * FILE_BYTES, "the relays were bypassed");
    Vec::from_iter(parts.into_iter().filter(|part| seen.contains(part)))
}

#[test]
fn a_new_cluster_sends_no_name_attribute_or_content_in_plain_text() {
    let (cluster, wire) = behind_relays(&[]);
    assert_eq!(parts_on_the_wire(&cluster, &wire), [""; 0]);
    let status = cluster.command(&["status"]).stdout;
    assert!(status.contains("encrypted: all"), "{status}");
}

#[test]
fn a_trusted_network_sees_content_but_no_name_or_attribute() {
    let (cluster, wire) = behind_relays(&["--trusted-network"]);
    assert_eq!(parts_on_the_wire(&cluster, &wire), ["content-of-a-file"]);
}

#[test]
fn the_content_of_files_leaves_the_wire_and_returns_while_the_cluster_is_used() {
    let (cluster, wire) = behind_relays(&["--trusted-network"]);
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
