//! The arguments of `penstock admin dataset`.

use clap::{Args as ClapArgs, Subcommand};
use types::data_set::PREFETCH_USUAL;

use crate::{admin::file::parse_chunk_size, units};

#[derive(Debug, Subcommand)]
pub(crate) enum DatasetVerb {
    /// Make the objects of a bucket appear as files. Nothing is copied until a program reads them.
    Add(DatasetAddArgs),
    /// List all data sets: what is here, how often it was read, and what it has cost.
    List {
        /// List the directories that are uploaded instead.
        #[arg(long)]
        uploads: bool,
    },
    /// Show everything about a data set, also which objects have no file, and why.
    Show {
        /// A path in the data set, starting at the root of the file system.
        path: String,
    },
    /// Fetch files before programs read them.
    #[command(after_help = "\
The movers fetch the files while the command runs. If it is interrupted, the same command fetches the rest. It
fails if there is no room for everything. Any key that may read the files will do.

Examples:
  penstock admin dataset load /data/imagenet
  penstock admin dataset load /data/imagenet/train")]
    Load {
        /// The data set, or a file or directory in it.
        path: String,
    },
    /// Remove the data of files from the disks. The files stay, and are fetched again when a
    /// program reads them.
    Evict {
        /// The data set, or a file or directory in it.
        path: String,
    },
    /// List the bucket or a part of it again, and apply what has changed.
    #[command(after_help = "\
New objects get files, changed ones replace their files, and files of vanished ones are removed. A program
that has a file open keeps reading the old version, as long as its data is here.

If more than a tenth of the objects has vanished, no file is removed: the bucket may be damaged or the wrong
one. Use --force if this is right.

A data set that was added with --upload can be refreshed with the key of a client too. Files that programs
have written here also go with their objects, unless they were changed since. That needs --force only if no
object is left.")]
    Refresh {
        /// The data set, or a file or directory in it.
        path: String,
        /// Only show what has changed.
        #[arg(long)]
        dry_run: bool,
        /// Also remove the files if many objects have vanished.
        #[arg(long, conflicts_with = "dry_run")]
        force: bool,
    },
    /// Let the finished files of a directory appear in a bucket.
    #[command(after_help = "\
A file is uploaded when no program has it open for writing and it was not changed for 10 s. If its writer
has died, it is unfinished: `penstock status` names it, and `touch` lets it be uploaded. Objects appear as
a whole. Files of checkpoints, markers such as `latest` and `_SUCCESS`, and the newest file of a directory
appear only after all older files below their directory. So a checkpoint is complete when its last
file is there. The newest checkpoint goes first. Symbolic links are not uploaded, and `wait` names them.

An object that was not uploaded from here is never replaced. Removing a file here leaves its object, and a
renamed file is uploaded again under its new name.

Examples:
  penstock admin dataset upload /checkpoints s3://lake/checkpoints
  penstock admin dataset wait /checkpoints/step-900       the last line of a job
  penstock admin dataset list --uploads                   show what is in the bucket
  penstock admin dataset upload /checkpoints --off")]
    Upload {
        /// The directory, starting at the root of the file system. It is created if it is missing.
        path: String,
        /// The bucket, or a prefix in it: s3://BUCKET/PREFIX.
        #[arg(required_unless_present = "stop")]
        target: Option<String>,
        /// End the upload. The objects stay in the bucket.
        #[arg(long = "off", conflicts_with = "target")]
        stop: bool,
    },

    /// Wait until everything below a path is in the bucket. Any key that may list the files will
    /// do.
    Wait {
        /// A path in a directory that is uploaded.
        path: String,
    },
    /// Remove the files of a data set. The objects in the bucket stay, and so do files that users
    /// have created there.
    Remove {
        /// The data set.
        path: String,
    },
}

#[derive(Debug, Clone, ClapArgs)]
#[command(after_help = "\
The bucket is listed once. When the command returns, all files are there. Each byte is fetched when the first
program on any machine reads it, and then comes from the disks of the cluster.

The files cannot be changed, not even by root. Programs can create files beside them. Keys that cannot be paths are
left out; `show` lists them.

With --upload, the directory is also written to the same prefix, and programs can replace its files. So a job can
stop in one cluster, and continue in another one.

The keys of the bucket belong into the configuration of the movers: see `penstock mover --print-config`. Users
need none. When the command is repeated, it changes only the options.

Examples:
  penstock admin dataset add s3://lake/imagenet /data/imagenet
  penstock admin dataset add s3://lake/imagenet /data/imagenet --owner ml:ml --mode 0440 --refresh 1h
  penstock admin dataset add s3://lake/runs/7 /runs/7 --upload --owner ml:ml")]
pub(crate) struct DatasetAddArgs {
    /// The bucket, or a prefix in it: s3://BUCKET/PREFIX.
    pub(crate) source: String,
    /// The new directory, starting at the root of the file system. Missing directories above it are
    /// created.
    pub(crate) path: String,
    /// The owner of all files: USER or USER:GROUP, by name or number.
    #[arg(long, value_name = "USER:GROUP", default_value = "0:0")]
    pub(crate) owner: String,
    /// The permissions of all files. Who may read a file may also list its directory.
    #[arg(long, value_name = "MODE", default_value = "0644", value_parser = parse_mode)]
    pub(crate) mode: u32,
    /// The size of a chunk. An object that fits into one costs a single request.
    #[arg(long, value_name = "SIZE", default_value = "4MiB", value_parser = parse_chunk_size)]
    pub(crate) chunk_size: u32,
    /// The chain table of the files. One replica is enough for data that can be fetched again.
    #[arg(long, value_name = "ID")]
    pub(crate) table: Option<u32>,
    /// The most data that is stored here. The rest is fetched each time.
    #[arg(long = "max-bytes", value_name = "SIZE", value_parser = parse_size)]
    pub(crate) limit: Option<u64>,
    /// List the bucket again after this time: 30min, 1h, 1d.
    #[arg(long, value_name = "TIME", value_parser = units::parse_time)]
    pub(crate) refresh: Option<u64>,
    /// Remove the data from the disks only if ordinary files need the space.
    #[arg(long)]
    pub(crate) keep: bool,
    /// Fetch files in advance, up to this multiple of what programs need. 1 fetches nothing in
    /// advance.
    #[arg(long, value_name = "MULTIPLE", default_value_t = PREFETCH_USUAL, value_parser = clap::value_parser!(u32).range(1..=256))]
    pub(crate) prefetch: u32,
    /// Also upload what programs write in the directory, to the same prefix. Removing a file then
    /// removes its object.
    #[arg(long)]
    pub(crate) upload: bool,
    /// Add the data set although the prefix has no objects yet.
    #[arg(long)]
    pub(crate) allow_empty: bool,
}

fn parse_mode(text: &str) -> Result<u32, String> {
    let mode = u32::from_str_radix(text, 8).ok();
    let mode = mode.filter(|mode| *mode <= 0o777);
    mode.ok_or_else(|| "the mode must be an octal number up to 0777, for example 0440".to_owned())
}

fn parse_size(text: &str) -> Result<u64, String> {
    units::size(text).ok_or_else(|| "write a size like 500GiB or 2TiB".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_are_octal() {
        assert_eq!(parse_mode("0440"), Ok(0o440));
        for wrong in ["0888", "4755", "rw", ""] {
            assert!(parse_mode(wrong).is_err(), "{wrong}");
        }
    }
}
