//! Large reads of coded files use the memory of the program like those of replicated ones
//! (protocol EC6).

use std::{
    fs::{self, File},
    os::unix::fs::FileExt as _,
    time::Duration,
};

use rustix::process::Signal;
use tests::{cluster::Cluster, metrics, process, wait};

use super::{MIB, Memories, content, damage, of_mount, two_replicas_on};
use crate::e2e::erasure_coding::{convert, create_groups};

/// Codes files in `cold` whose shards are as large as a chunk, smaller, as small as possible, and
/// cut off before their zeros. The first one is changed afterwards. Reads them in ranges that a
/// replicated file would not copy.
fn expect_no_copy_of_shards(cluster: &Cluster, memories: &Memories) {
    create_groups(cluster, "2+1");
    let top = cluster.mount().join("cold");
    fs::create_dir(&top).expect("it can be made");
    let mut files = [4 * MIB, 8 * MIB, 3 * MIB, 3 * MIB / 8, 2 * MIB]
        .map(|length| (top.join(length.to_string()), content(length)));
    files[4].1[MIB / 3..].fill(0);
    for (path, bytes) in &files {
        fs::write(path, bytes).expect("it can be written");
    }
    convert(cluster, "cold", 2);
    let changed = File::options()
        .write(true)
        .open(&files[0].0)
        .expect("it exists");
    changed
        .write_all_at(b"new", 9)
        .and_then(|()| changed.sync_all())
        .expect("it can be written");
    files[0].1[9..12].copy_from_slice(b"new");
    for (path, bytes) in &files {
        let file = memories
            .program
            .register(&File::open(path).expect("it exists"));
        for (memory, start) in memories
            .both()
            .into_iter()
            .flat_map(|it| [(it, 0), (it, bytes.len().min(MIB) / 2 - 7)])
        {
            // What is hedged arrives in a buffer. How often that happens depends on the load of the
            // machine.
            wait::until("a read without a copy", Duration::from_secs(30), || {
                let before = of_mount(cluster, "ring_copied_bytes_total");
                assert!(
                    memories
                        .read(memory, &file, start, bytes.len() - start)
                        .as_deref()
                        == Ok(&bytes[start..])
                );
                let copied = of_mount(cluster, "ring_copied_bytes_total") - before;
                (copied == 0.0)
                    .then_some(())
                    .ok_or(format!("{copied} bytes of {path:?} from {start}"))
            });
        }
    }
}

/// Each node in turn has damaged shards, which are decoded for the reader and then repaired.
fn expect_no_damaged_shard(cluster: &Cluster, memories: &Memories) {
    let mark = b"the data of a coded file, marked";
    let (path, bytes) = (
        cluster.mount().join("cold/marked"),
        mark.repeat(2 * MIB / mark.len()),
    );
    fs::write(&path, &bytes).expect("it can be written");
    wait::until("its shards", Duration::from_secs(60), || {
        let shown = cluster
            .command(&["admin", "file", "show", "/cold/marked"])
            .stdout;
        shown.contains("coded with").then_some(()).ok_or(shown)
    });
    let file = memories
        .program
        .register(&File::open(path).expect("it exists"));
    let mut repaired = 0.0;
    for node in ["storage-1", "storage-2", "storage-3"] {
        damage(cluster, node, mark);
        assert!(
            memories
                .read(&memories.program.memory, &file, 0, bytes.len())
                .as_ref()
                == Ok(&bytes)
        );
        wait::until("the repair", Duration::from_secs(60), || {
            let checked = cluster.command(&["admin", "check", "--data"]);
            (checked.code == Some(0))
                .then_some(())
                .ok_or(checked.stdout)
        });
        repaired += metrics::sum(
            &cluster.service(node).admin_address,
            "penstock_storage_repaired_chunks_total",
        );
    }
    assert!(repaired >= 2.0);
}

/// ZC5. The shards of a suspended node are decoded. It answers when it continues, after the program
/// has used its memory again.
fn expect_no_late_shard(cluster: &Cluster, memories: &Memories) {
    const LENGTH: usize = 8 * MIB;
    let (path, bytes) = (
        cluster.mount().join(format!("cold/{LENGTH}")),
        content(LENGTH),
    );
    let file = memories
        .program
        .register(&File::open(path).expect("it exists"));
    let [sealed, own] = memories.both();
    let decoded = || of_mount(cluster, "client_decoded_bytes_total");
    let before = decoded();
    // One node may have only parity of this file.
    for (node, memory, other) in [("storage-1", sealed, own), ("storage-2", own, sealed)] {
        let is_right = |memory| memories.read(memory, &file, 0, LENGTH).as_ref() == Ok(&bytes);
        let node = cluster.pid(node);
        assert!(is_right(memory));
        process::signal(node, Signal::STOP);
        assert!(is_right(memory));
        memory.write(3, &vec![9; LENGTH]).expect("it fits");
        process::signal(node, Signal::CONT);
        cluster.wait_all_serving();
        // Data takes the same way through the node as its late answers.
        assert!((0..3).all(|_| is_right(other)));
        let mut kept = vec![0; LENGTH];
        memory.read(3, &mut kept).expect("it fits");
        assert!(kept.iter().all(|byte| *byte == 9));
    }
    assert!(decoded() > before);
}

pub(super) fn read_shards_over(transport: &str) -> Cluster {
    let cluster = two_replicas_on("3", transport);
    let memories = Memories::new(&cluster.mount());
    expect_no_copy_of_shards(&cluster, &memories);
    expect_no_late_shard(&cluster, &memories);
    expect_no_damaged_shard(&cluster, &memories);
    cluster
}

#[test]
fn coded_reads_are_not_copied_and_a_late_or_damaged_shard_is_decoded() {
    read_shards_over("tcp");
}
