//! The command line of `penstock sync`.

use std::path::PathBuf;

use crate::shard::Shard;

const EXAMPLES: &str = "\
DESTINATION becomes a copy of SOURCE, with or without a slash at the end. Both are directories of
this machine, on a mount or on any other file system. The copy has the same modes, times, hard
links, holes, ACLs and extended attributes. If root runs the command, it also has the same owners.

A file is skipped if its size and its modification time are equal on both sides. A file has its
final name only when it is whole. After an interruption, run the same command to continue.
The command names each file that it cannot copy, continues with the others, and then fails.

Examples:
  penstock sync /srv/corpus /mnt/data/corpus               copy into the cluster
  penstock sync /mnt/data/run-7 /srv/run-7 --verify        copy out of it, and compare each byte
  penstock sync /srv/corpus /mnt/data/corpus --delete --dry-run     list what would change
  penstock sync /nfs/corpus /mnt/data/corpus --shard 2/8   the part of the second of eight hosts";

/// The arguments of a run.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
#[expect(clippy::struct_excessive_bools, reason = "flags of a command")]
pub struct SyncArgs {
    /// The directory to copy.
    pub source: PathBuf,
    /// The directory that becomes its copy. It is made if it is missing, but its parent must exist.
    pub destination: PathBuf,
    /// Afterwards, delete the names that SOURCE does not have. Deletes nothing if a part of SOURCE
    /// could not be read.
    #[arg(long)]
    pub delete: bool,
    /// Afterwards, read both trees again and compare each byte. A file that differs is copied
    /// again, and the command fails.
    #[arg(long)]
    pub verify: bool,
    /// List what would change, and change nothing.
    #[arg(long, short = 'n')]
    pub dry_run: bool,
    /// Do only this part of the work, for example 2/8. Run all parts, on any hosts and in any
    /// order, while SOURCE does not change.
    #[arg(long, value_name = "PART/PARTS", default_value = "1/1")]
    pub shard: Shard,
    /// How many files to copy at the same time.
    #[arg(long, short = 'j', value_name = "COUNT", default_value_t = 32)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=256))]
    pub jobs: u16,
    /// Print the result as JSON.
    #[arg(long)]
    pub json: bool,
}
