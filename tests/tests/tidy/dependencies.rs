//! Which crate may depend on which. The commit that adds a dependency gives its reason.

use std::{
    collections::{BTreeMap, BTreeSet},
    process::Command,
};

use serde::Deserialize;
use tests::{binary, run};

use super::files;

/// For each crate, the crates of this workspace that it may use. All crates may use `types` and
/// `common`, except these two themselves.
const ALLOWED: [(&str, &[&str]); 37] = [
    ("types", &[]),
    // Memory that is shared with other processes. `ring` uses it too.
    ("mapping", &[]),
    // A data directory belongs to a cluster, whose id is defined in `types`.
    ("common", &["types", "mapping"]),
    // What a process leaves to the next process.
    ("handover", &["common", "mapping"]),
    // Shared code of the benchmarks, for `penstock bench` and for benches.
    ("measure", &["types", "common"]),
    // Checks the journals of fjall, for the two crates that use fjall.
    ("journal", &["common"]),
    // Reed-Solomon codes, for those who read, write and rebuild shards.
    ("erasure", &["types"]),
    ("kv", &["common", "journal"]),
    // They need the client library of FoundationDB. No other program may link them.
    ("kv-fdb", &["common", "kv"]),
    ("meta-fdb", &["common", "kv", "kv-fdb", "meta", "role"]),
    // The interface to RDMA cards. It can be replaced without changing another crate than `net`.
    ("rdma", &[]),
    ("net", &["types", "common", "mapping", "rdma"]),
    // How clients and servers find the servers of their cluster.
    ("discovery", &["types", "common", "net"]),
    // What all servers have in common. It knows none of them.
    ("role", &["types", "common", "net", "discovery"]),
    ("engine", &["types", "common", "journal"]),
    (
        "client",
        &["types", "common", "net", "discovery", "handover", "erasure"],
    ),
    // Files, directories and locks. No server knows them.
    (
        "files",
        &["types", "common", "client", "discovery", "handover"],
    ),
    (
        "storage",
        &[
            "types",
            "common",
            "engine",
            "discovery",
            "net",
            "role",
            "erasure",
        ],
    ),
    (
        "meta",
        &[
            "types",
            "common",
            "kv",
            "client",
            "discovery",
            "net",
            "role",
        ],
    ),
    ("mgmtd", &["types", "common", "net", "role"]),
    // For the rest of the cluster it is a client.
    (
        "mover",
        &["types", "common", "client", "discovery", "net", "role"],
    ),
    // The driver for Kubernetes: a client, and a holder of the mount.
    (
        "csi",
        &["types", "common", "client", "discovery", "handover", "ring"],
    ),
    // Loaded into programs of other people, which share memory with the mount.
    ("ring", &["mapping"]),
    (
        "ring-server",
        &[
            "mapping",
            "types",
            "common",
            "client",
            "discovery",
            "files",
            "ring",
            "handover",
        ],
    ),
    // The protocol of the kernel. It knows nothing of files.
    ("fuse-session", &["common", "handover"]),
    (
        "fuse",
        &[
            "types",
            "common",
            "client",
            "discovery",
            "handover",
            "files",
            "ring-server",
            "fuse-session",
        ],
    ),
    // The library for C programs. It is loaded into programs of other people, so it uses as few
    // crates as possible.
    ("capi", &["ring"]),
    // The compiled module of the Python wheel.
    (
        "python",
        &["types", "common", "client", "discovery", "files", "ring"],
    ),
    // `penstock sync`. It uses only system calls, so that it works on any file system.
    ("tree-sync", &[]),
    // The `penstock` program: the roles, and the code to connect to a cluster.
    (
        "cli",
        &[
            "types",
            "common",
            "measure",
            "net",
            "role",
            "discovery",
            "client",
            "files",
            "storage",
            "meta",
            "mgmtd",
            "fuse",
            "ring",
            "handover",
            "tree-sync",
        ],
    ),
    // A substitute for an external library.
    ("fdb", &[]),
    // It has no code, and only chooses the features of libraries.
    ("features", &["mover"]),
    // Only tests use it.
    ("test-peers", &["types", "common", "net"]),
    (
        "fuzz",
        &["types", "common", "net", "engine", "mgmtd", "fuse-session"],
    ),
    // Whole clusters in one process.
    (
        "sim",
        &[
            "types",
            "common",
            "net",
            "engine",
            "discovery",
            "client",
            "files",
            "storage",
            "kv",
            "meta",
            "mgmtd",
        ],
    ),
    // Real processes, checked with the rules of the simulation.
    (
        "campaign",
        &[
            "types",
            "common",
            "net",
            "engine",
            "discovery",
            "client",
            "sim",
            "tests",
        ],
    ),
    (
        "tests",
        &[
            "types",
            "common",
            "measure",
            "discovery",
            "kv",
            "net",
            "engine",
            "client",
            "storage",
            "meta",
            "mgmtd",
            "fuse",
            "ring",
        ],
    ),
];

/// External crates that only one of our crates may use, so that they can be replaced.
const CONFINED: [(&str, &[&str]); 9] = [
    ("foundationdb", &["kv-fdb", "features"]),
    ("openraft", &["mgmtd"]),
    ("openraft-rt-tokio", &["mgmtd"]),
    ("fuse-abi", &["fuse-session"]),
    ("io-uring", &["engine"]),
    ("object_store", &["mover"]),
    ("clap", &["cli", "csi", "tree-sync"]),
    ("tonic", &["csi"]),
    ("pyo3", &["python"]),
];

#[derive(Deserialize)]
struct Metadata {
    packages: Vec<Package>,
}

#[derive(Deserialize)]
struct Package {
    name: String,
    dependencies: Vec<Dependency>,
}

#[derive(Deserialize)]
struct Dependency {
    name: String,
    kind: Option<String>,
}

fn packages() -> Vec<Package> {
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo
        .args([
            "metadata",
            "--no-deps",
            "--format-version",
            "1",
            "--offline",
        ])
        .current_dir(binary::workspace());
    let text = run::run(&mut cargo).expect_ok("cargo metadata").stdout;
    let metadata: Metadata = serde_json::from_str(&text).expect("cargo metadata is as documented");
    metadata.packages
}

/// `penstock-net` becomes `net`. The package of the program is `penstock`.
fn short(name: &str) -> Option<&str> {
    if name == "penstock" {
        Some("cli")
    } else {
        name.strip_prefix("penstock-")
    }
}

#[test]
fn crates_depend_only_in_the_allowed_directions() {
    let allowed: BTreeMap<&str, &[&str]> = ALLOWED.into_iter().collect();
    let mut offences = Vec::new();
    for package in packages() {
        let name = short(&package.name).expect("our packages are called penstock or penstock-x");
        let Some(may_use) = allowed.get(name) else {
            offences.push(format!("{name} is not in the list of allowed directions"));
            continue;
        };
        // Tests of a crate may use the same crates as its users.
        let ours = package
            .dependencies
            .iter()
            .filter(|used| used.kind.is_none());
        for used in ours.filter_map(|used| short(&used.name)) {
            if !may_use.contains(&used) {
                offences.push(format!("{name} -> {used}"));
            }
        }
    }
    files::expect_none("dependencies in a direction that is not allowed", &offences);
}

#[test]
fn replaceable_libraries_are_used_by_one_crate() {
    let confined: BTreeMap<&str, BTreeSet<&str>> = CONFINED
        .into_iter()
        .map(|(library, users)| (library, users.iter().copied().collect()))
        .collect();
    let mut offences = Vec::new();
    for package in packages() {
        let name = short(&package.name).expect("our packages are called penstock or penstock-x");
        for used in &package.dependencies {
            let users = confined.get(used.name.as_str());
            if users.is_some_and(|users| !users.contains(name)) {
                offences.push(format!("{name} uses {}", used.name));
            }
        }
    }
    files::expect_none("libraries outside of their crate", &offences);
}
