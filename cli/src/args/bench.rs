//! The arguments of `penstock bench`.

use std::path::PathBuf;

use clap::{Args as ClapArgs, Subcommand, ValueEnum};

use super::Transport;

#[derive(Debug, ClapArgs)]
pub(crate) struct BenchArgs {
    #[command(subcommand)]
    pub(crate) command: BenchCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum BenchCommand {
    /// Measure one replication chain: three storage nodes, with the client library in this process.
    #[command(after_help = CHAIN_HELP)]
    Chain(CompareArgs),
    /// Measure the ring of a mount, through which programs read and write without system calls for
    /// each operation.
    #[command(after_help = RING_HELP)]
    Ring(RingArgs),
    /// Measure the namespace: a metadata server on the embedded store, with clients in this
    /// process.
    Meta(MetaArgs),
    /// Measure a mounted directory, and compare it with the raw disk.
    #[command(after_help = MOUNT_HELP)]
    Mount(MountBenchArgs),
    /// Measure what keys, grants and encryption cost, and compare it with an open cluster.
    Access(AccessBenchArgs),
}

const CHAIN_HELP: &str = "\
Starts a temporary cluster on this machine: a manager and three storage nodes, with one chain of
three replicas. The client library runs in this process, without a mount. fio
(io_uring, O_DIRECT) performs the same operations on the same disk, alternating with Penstock.
Without fio, no ratios are printed. The command succeeds even if a result misses its goal. At the
end, and after Ctrl-C, all servers are stopped and all files are removed.

Run nothing else at the same time. Compare ratios rather than absolute numbers, because the speed of
virtual disks varies.

Examples:
  penstock bench chain                                     all loads, about two minutes
  penstock bench chain --only read-4k,overwrite-4k --depth 1 --seconds 10
  penstock bench chain --dir /mnt/nvme/tmp --json          measure another disk and print JSON
  penstock bench chain --peer /mnt/gluster                 compare with another mounted file system

Large writes are compared with a third of fio's speed, because each byte is written to the same disk
three times. JSON: {fio, size_bytes, seconds, rounds, figures: {read_1m, read_1m_cpu, read_1m_p50,
...}}; each figure has unit, penstock, raw, ratio, ratios, goal, goal_kind, and with --peer also
peer, peer_ratio, peer_ratios.";

const RING_HELP: &str = "\
Performs the same operations as `penstock bench chain`, but through a ring of a mount, as programs
with the C library do: one thread uses one ring. The temporary cluster also has a metadata server and
a mount, which needs FUSE and either root or fusermount3. The processor time of the client includes
the mount.

At the end, small files are opened, registered, read and closed one after the other. They are
compared with the same work on the mount without a ring, not with fio.

Examples:
  penstock bench ring                                      everything, about three minutes
  penstock bench ring --only read-4k-single --seconds 10   the latency of single reads
  penstock bench ring --files 10000 --only read-1m         one load, and 10,000 small files

The output is that of `penstock bench chain`; see its --help.";

const MOUNT_HELP: &str = "\
fio and small programs perform the same operations in both directories in turn: large and small reads
and writes, and creating, looking up and removing small files. Root empties the caches of the kernel
before files are read; without root, some reads find their data there. All files are removed at the
end, and after Ctrl-C.

Run nothing else at the same time. Compare ratios rather than absolute numbers, because the speed of
virtual disks varies.

Examples:
  penstock bench mount penstock-data/mnt --raw penstock-data     all loads, about three minutes
  penstock bench mount /mnt/data --raw /mnt/nvme --rounds 1 --json

JSON: {fio, size_bytes, seconds, rounds, figures: {write_1m, write_1m_cached, read_1m, read_1m_cached,
read_4k_single, read_4k, overwrite_4k, create_1, stat_1, remove_1, create_4, ...}}; each figure has unit,
penstock, raw, ratio, ratios.";

/// A kind of load on a chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Load {
    /// 1 MiB reads, depth 16.
    #[value(name = "read-1m")]
    LargeReads,
    /// 4 KiB random reads, depth 64.
    #[value(name = "read-4k")]
    SmallReads,
    /// 4 KiB random reads, one at a time.
    #[value(name = "read-4k-single")]
    SingleReads,
    /// 1 MiB durable writes to existing chunks, depth 16.
    #[value(name = "write-1m")]
    LargeWrites,
    /// 4 KiB durable random overwrites, depth 64.
    #[value(name = "overwrite-4k")]
    SmallWrites,
}

/// Options of the benchmarks that run alternately with fio.
#[derive(Clone, Debug, ClapArgs)]
pub(crate) struct CompareArgs {
    /// The directory for all files, on the disk to be measured.
    #[arg(long, value_name = "DIR", default_value = "penstock-bench")]
    pub(crate) dir: PathBuf,
    /// The number of alternating rounds of Penstock and fio.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub(crate) rounds: u32,
    /// The duration of each measurement in seconds.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=600))]
    pub(crate) seconds: u64,
    /// The amount of data in MiB. Three replicas are stored, and fio's file has the same size.
    #[arg(long, value_name = "MIB", default_value_t = 1024, value_parser = clap::value_parser!(u32).range(64..=65536))]
    pub(crate) size: u32,
    /// Measure only these loads, separated by commas.
    #[arg(long, value_name = "LOADS", value_delimiter = ',')]
    pub(crate) only: Vec<Load>,
    /// The number of concurrent operations, instead of 16 and 64.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub(crate) depth: Option<u32>,
    /// A directory on a mount of another file system, where fio performs the same operations.
    #[arg(long, value_name = "DIR")]
    pub(crate) peer: Option<PathBuf>,
    /// How to transfer data to and from the storage nodes.
    #[arg(long, value_enum, default_value_t)]
    pub(crate) transport: Transport,
    /// Print JSON.
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Clone, Debug, ClapArgs)]
pub(crate) struct RingArgs {
    #[command(flatten)]
    pub(crate) compare: CompareArgs,
    /// The number of small files (160 KB) [default: as many as have the size of --size; with
    /// --only, none].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(0..=1_000_000))]
    pub(crate) files: Option<u32>,
}

#[derive(Clone, Debug, ClapArgs)]
#[command(after_help = "\
Starts a temporary cluster on this machine: a manager, a metadata server and a storage node. Clients
run in this process and use TCP, without a mount. Each client has its own connection and one request
in flight. The clients create empty files (one request each, like mknod), list the directories, look
up random names (like stat on a name that is not cached), and remove the files. The command succeeds
even if a result misses its goal. At the end, and after Ctrl-C, all servers are stopped and all
files are removed.

Examples:
  penstock bench meta                                          1 and 16 clients, about a minute
  penstock bench meta --files 1000000 --directories 1 --clients 16 --rounds 1
  penstock bench meta --json                                   print JSON for programs

JSON: {files, directories, seconds, rounds, figures: {create_1, list_1, stat_1, remove_1, create_16,
..., memory}}; each figure has unit, penstock, goal, goal_kind.")]
pub(crate) struct MetaArgs {
    /// The directory for all files, on the disk to be measured.
    #[arg(long, value_name = "DIR", default_value = "penstock-bench")]
    pub(crate) dir: PathBuf,
    /// The number of clients. Several numbers, separated by commas, are measured one after the
    /// other.
    #[arg(long, value_name = "N", value_delimiter = ',', default_value = "1,16", value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub(crate) clients: Vec<u32>,
    /// Where the namespace is stored.
    #[arg(long, value_enum, default_value_t = super::BenchStore::Chains)]
    pub(crate) store: super::BenchStore,
    /// The number of metadata servers; more than one need FoundationDB.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=64))]
    pub(crate) servers: u32,
    /// The cluster file for --store fdb. The benchmark leaves keys there that begin with
    /// "penstock-".
    #[arg(
        long,
        value_name = "FILE",
        env = "FDB_CLUSTER_FILE",
        default_value = "/etc/foundationdb/fdb.cluster"
    )]
    pub(crate) fdb_cluster_file: PathBuf,
    /// The total number of files that the clients create.
    #[arg(long, value_name = "N", default_value_t = 20_000, value_parser = clap::value_parser!(u32).range(1..=100_000_000))]
    pub(crate) files: u32,
    /// The number of directories that contain the files [default: one per client].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub(crate) directories: Option<u32>,
    /// The number of rounds.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub(crate) rounds: u32,
    /// The duration of the lookups in each round, in seconds.
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=600))]
    pub(crate) seconds: u64,
    /// Print JSON.
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Clone, Debug, ClapArgs)]
pub(crate) struct MountBenchArgs {
    /// A directory on the mount.
    #[arg(value_name = "DIR")]
    pub(crate) dir: PathBuf,
    /// A directory on the disk to compare with, usually that of the storage nodes.
    #[arg(long, value_name = "DIR")]
    pub(crate) raw: PathBuf,
    /// The number of alternating rounds.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub(crate) rounds: u32,
    /// The duration of each measurement with random requests, in seconds.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=600))]
    pub(crate) seconds: u64,
    /// The size of the file in MiB.
    #[arg(long, value_name = "MIB", default_value_t = 512, value_parser = clap::value_parser!(u32).range(64..=65536))]
    pub(crate) size: u32,
    /// Print JSON.
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Clone, Debug, ClapArgs)]
#[command(after_help = "\
Starts two temporary clusters on this machine, an open one and a protected one, each with one storage
node. Clients in this process read a file of 256 MiB at random offsets, through shared memory and over
TCP. They alternate every half second, so that all of them see the same disturbances. The figures are
medians over the rounds. The processor time is that of the client and the storage node together, for
one read. At the end, and after Ctrl-C, all servers are stopped and all files are removed.

Examples:
  penstock bench access                        about three minutes
  penstock bench access --rounds 60 --json     less noise, and JSON for programs

JSON: a list of {transport, bytes, protection, reads_per_second, ratio, cpu_microseconds}. The
protection is open, key, grant or encrypted, and the ratio compares with the open cluster.")]
pub(crate) struct AccessBenchArgs {
    /// The directory for all files. On a tmpfs, the disk does not hide the cost.
    #[arg(long, value_name = "DIR", default_value = "penstock-bench")]
    pub(crate) dir: PathBuf,
    /// The number of rounds. In each round, every client reads once.
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(crate) rounds: u32,
    /// Print JSON.
    #[arg(long)]
    pub(crate) json: bool,
}
