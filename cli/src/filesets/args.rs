//! The arguments of these commands.

use std::{
    ffi::OsString,
    path::PathBuf,
    time::{Duration, SystemTime},
};

use clap::{Args as ClapArgs, Subcommand};
use types::fileset::Transfer;

use crate::{cluster::ClusterArgs, units};

#[derive(Debug, ClapArgs)]
#[command(after_help = "\
A snapshot keeps a directory as it is at one moment, with all that programs have synced or closed by
then. It copies nothing, and takes space only for what changes later. Its files are in
DIRECTORY/.snapshots/NAME, which listings do not show. Paths are those of a mount.

Examples:
  penstock snapshot create /mnt/lab before-cleanup
  penstock snapshot diff /mnt/lab before-cleanup
  penstock snapshot restore /mnt/lab/src before-cleanup
  penstock snapshot schedule /mnt/lab --hourly 24 --daily 7 --weekly 4")]
pub(crate) struct SnapshotArgs {
    /// Print JSON.
    #[arg(long, global = true)]
    pub(super) json: bool,
    #[command(subcommand)]
    pub(super) verb: SnapshotVerb,
}

#[derive(Debug, Subcommand)]
pub(super) enum SnapshotVerb {
    /// Take a snapshot of a directory that you own. The first one visits all files below it.
    Create {
        /// The directory. It becomes a fileset if it is none.
        directory: PathBuf,
        /// The name of the snapshot [default: the time].
        name: Option<OsString>,
    },
    /// List the snapshots of a directory, the oldest one first.
    List {
        /// The directory.
        directory: PathBuf,
    },
    /// Remove snapshots. Their clones stay.
    Remove {
        /// The directory.
        directory: PathBuf,
        /// The names of the snapshots.
        #[arg(required = true)]
        names: Vec<OsString>,
    },
    /// Have snapshots taken regularly, and old ones removed. Without options, this ends the
    /// schedule.
    Schedule {
        /// The directory. It becomes a fileset if it is none.
        directory: PathBuf,
        /// Take one in each hour, and keep so many.
        #[arg(long, value_name = "COUNT", default_value_t = 0)]
        hourly: u16,
        /// Take one on each day (UTC), and keep so many.
        #[arg(long, value_name = "COUNT", default_value_t = 0)]
        daily: u16,
        /// Take one in each week, and keep so many.
        #[arg(long, value_name = "COUNT", default_value_t = 0)]
        weekly: u16,
    },
    /// List what was added (+), removed (-) or changed (M) since a snapshot.
    Diff {
        /// The directory that has the snapshot, or one below it.
        directory: PathBuf,
        /// The name of the snapshot.
        from: OsString,
        /// Compare it with this snapshot instead of the present.
        to: Option<OsString>,
        /// Print the names unchanged, and end each with a null byte instead of a newline.
        #[arg(long, short = '0', conflicts_with = "json")]
        null: bool,
    },
    /// Give a file or directory the content that it has in a snapshot. Takes another snapshot
    /// first.
    ///
    /// Only what differs is changed. What programs change meanwhile, and what you may not change,
    /// stays and is listed, with the exit code 1. Run an interrupted restore again.
    Restore {
        /// What is restored. It need not exist any more.
        path: PathBuf,
        /// The name of a snapshot of this directory or of one above it.
        snapshot: OsString,
    },
    /// Take a snapshot, and let a command copy what has changed to another site.
    Send(SendArgs),
}

#[derive(Debug, ClapArgs)]
#[command(after_help = "\
The command runs with your rights, and gets these variables. Only its exit code 0 makes the snapshot the base of the next run.
  PENSTOCK_SNAPSHOT   the directory of the snapshot
  PENSTOCK_REMOVED    a file with the names that are gone, children first
  PENSTOCK_CHANGED    a file with the names that are new or changed, parents first
  PENSTOCK_FULL       1 if there is no base; the command then also has to find what is gone
  PENSTOCK_BASE       the name of the snapshot that was sent last, or nothing
  PENSTOCK_NAME       the name of the destination
Each name begins with ./ and ends with a null byte, and that of a directory with / before that.

Examples:
  penstock snapshot send /mnt/lab offsite --expect-every 1d -- penstock-rsync host:/mnt/lab
  penstock snapshot send /mnt/lab archive -- penstock-restic
  penstock snapshot send /mnt/lab offsite --off")]
pub(super) struct SendArgs {
    /// A directory that you own.
    pub(super) directory: PathBuf,
    /// Your name for the destination. Use another one for each destination.
    #[arg(value_parser = parse_destination)]
    pub(super) name: String,
    /// Let `penstock status` warn when the copy is twice as old as this, like 1d, or `off`.
    #[arg(long, value_name = "TIME", value_parser = parse_time_or_off)]
    pub(super) expect_every: Option<u64>,
    /// Go on although there are caches or data sets below the directory, which no snapshot has.
    #[arg(long)]
    pub(super) allow_left_out: bool,
    /// Forget the destination, and remove its snapshots here. The copy stays.
    #[arg(long, conflicts_with = "command")]
    pub(super) off: bool,
    /// The command that copies, with its arguments.
    #[arg(last = true, required_unless_present = "off")]
    pub(super) command: Vec<OsString>,
}

fn parse_destination(text: &str) -> Result<String, &'static str> {
    Transfer::is_name(text)
        .then(|| text.to_owned())
        .ok_or("write up to 64 letters, digits, `-` and `_`")
}

#[derive(Debug, ClapArgs)]
#[command(after_help = "\
A clone can be changed like a copy, but shares all data with its source until then.
It keeps hard links, and gets its name when it is complete. Paths are those of a mount.

Examples:
  penstock clone /mnt/base /mnt/agents/17
  penstock clone /mnt/base/.snapshots/v3 /mnt/agents/18 --owner 1018:100
  penstock clone /mnt/run/model.pt /mnt/run/best.pt")]
pub(crate) struct CloneArgs {
    /// A file, a directory that you own, or one of them in a snapshot.
    pub(super) source: PathBuf,
    /// The path of the clone. It must not exist.
    pub(super) destination: PathBuf,
    /// Return at once, and fill each directory at its first use. Each hard link becomes a
    /// separate file.
    #[arg(long)]
    pub(super) lazy: bool,
    /// The default. Scripts for release 0.3.0 pass it.
    #[arg(long = "full", hide = true, conflicts_with = "lazy")]
    _full: bool,
    /// Give all files to this user and group, as numbers. Only root can do this.
    #[arg(long, value_name = "UID:GID", value_parser = parse_owner)]
    pub(super) owner: Option<(u32, u32)>,
    /// Print JSON.
    #[arg(long)]
    pub(super) json: bool,
}

fn parse_owner(text: &str) -> Result<(u32, u32), String> {
    let numbers = text
        .split_once(':')
        .and_then(|(user, group)| user.parse().ok().zip(group.parse().ok()));
    numbers.ok_or_else(|| "write two numbers, like 1000:100".to_owned())
}

#[derive(Debug, ClapArgs)]
#[command(after_help = "\
In a fileset with a trash, removed and replaced files are kept for some time. Root turns it on with
`penstock fileset set DIRECTORY --trash 3d`. Paths are those of a mount.
The oldest files are deleted early if a disk is more than 90 % full, or if the trash exceeds a quota.

Examples:
  penstock trash list /mnt/home/ann
  penstock trash restore /mnt/home/ann/thesis
  penstock trash restore /mnt/home/ann --since 10min
  penstock trash empty /mnt/home/ann")]
pub(crate) struct TrashArgs {
    /// Print JSON.
    #[arg(long, global = true)]
    pub(super) json: bool,
    #[command(subcommand)]
    pub(super) verb: TrashVerb,
}

#[derive(Debug, Subcommand)]
pub(super) enum TrashVerb {
    /// List what was removed below a directory. Give the path of a removed directory to see its
    /// content.
    List {
        /// The directory.
        #[arg(default_value = ".")]
        directory: PathBuf,
    },
    /// Bring a path back, with what was removed together with it. This replaces no file.
    ///
    /// Removals belong together if one user has made them with no pause above 10 s. For a directory
    /// that exists, this lists such runs, and you choose with --since. The exit code is 1 if
    /// something could not be restored.
    Restore {
        /// A file or directory that was removed, or a directory that has lost some.
        path: PathBuf,
        /// Restore all that was removed below it since then, like 10min or 2027-01-31T08:00:00Z.
        #[arg(long, value_name = "TIME", value_parser = parse_since)]
        since: Option<Since>,
        /// Also restore the files that programs removed just after writing them. An old journal can
        /// damage its database.
        #[arg(long)]
        temporary: bool,
    },
    /// Delete what was removed below a directory for good.
    Empty {
        /// The directory.
        directory: PathBuf,
    },
}

#[derive(Debug, ClapArgs)]
#[command(after_help = "\
A fileset is a directory with policies for all that lies below it: a quota, a cache, snapshots, a trash, or a table for erasure coding.
A path in a mount is used with your rights. Any other path starts at the root of the file system, and needs the cluster file of an operator.

Examples:
  penstock fileset set /mnt/teams/vision --max-bytes 50TiB --max-files 10000000
  penstock fileset set /mnt/kv --cache 10TiB --max-age 7d
  penstock fileset set /mnt/home --trash 3d
  penstock fileset set /mnt/archive --table 2
  penstock fileset show /mnt/home
  penstock fileset list")]
pub(crate) struct FilesetArgs {
    #[command(flatten)]
    pub(super) cluster: ClusterArgs,
    /// Print JSON.
    #[arg(long, global = true)]
    pub(super) json: bool,
    #[command(subcommand)]
    pub(super) verb: FilesetVerb,
}

#[derive(Debug, Subcommand)]
pub(super) enum FilesetVerb {
    /// Give a directory a quota, a cache, a trash or a table. What you do not name stays as it is.
    Set(SetArgs),
    /// Show all policies of a directory, and its space.
    Show {
        /// Its top directory.
        directory: PathBuf,
    },
    /// End the policies of a directory that has no snapshots and an empty trash. Its files stay.
    Remove {
        /// Its top directory.
        directory: PathBuf,
    },
    /// List all filesets of the cluster. This needs the cluster file of an operator, and no mount.
    List {
        /// List only those with warnings.
        #[arg(long, group = "only")]
        warnings: bool,
        /// List the quotas, and how much of each is used. Users see theirs with `df`.
        #[arg(long, group = "only")]
        quotas: bool,
        /// List the caches. If OLDEST, the time since the last use of the next file to go, is
        /// short, the cache is too small.
        #[arg(long, group = "only")]
        caches: bool,
    },
}

#[derive(Debug, ClapArgs)]
#[command(after_help = "\
A program that would exceed a quota gets the error \"Disk quota exceeded\" (EDQUOT). A file counts for all quotas above it.
Existing files are counted while programs go on. If you interrupt that, the cluster finishes it.

WARNING: the cluster REMOVES FILES from a cache. Use it only for data that can be made again. The files that were not used for the longest
time go first: at its limit, and when one of its disks is more than 85 % full. What is open or locked stays.

Quotas and caches need the cluster file of an operator.")]
pub(super) struct SetArgs {
    /// The directory.
    pub(super) directory: PathBuf,
    /// Keep removed files for this time, like 3d, or `off`. Only root can change this.
    #[arg(long, value_name = "TIME", value_parser = parse_time_or_off)]
    pub(super) trash: Option<u64>,
    /// Convert its files to this chain table in the background: a coded one, or one with
    /// replicas to turn them back. With `off`, they stay as they are. Only root can change
    /// this.
    #[arg(long, value_name = "ID", value_parser = parse_table)]
    pub(super) table: Option<Table>,
    /// Convert a file when it has been unchanged for this time [default: 1h].
    #[arg(long, value_name = "TIME", value_parser = units::parse_time, requires = "table")]
    pub(super) after: Option<u64>,

    /// The quota for data, like 500GiB, or `off`. Holes and replicas do not count.
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes)]
    pub(super) max_bytes: Option<Limit>,
    /// The quota for files, directories and symbolic links, or `off`.
    #[arg(long, value_name = "NUMBER", value_parser = parse_files)]
    pub(super) max_files: Option<Limit>,
    /// Make it a cache of this size, like 10TiB. With `on`, only the disks limit it. `off` ends it.
    #[arg(long, value_name = "SIZE", value_parser = parse_cache)]
    pub(super) cache: Option<Cache>,
    /// How long a file of the cache stays after its last use, like 7d, or `off`.
    #[arg(long, value_name = "TIME", value_parser = parse_age)]
    pub(super) max_age: Option<Limit>,
    /// Let the cache remove the files that are there now. With `--cache off`, an outer cache gets
    /// them.
    #[arg(long, requires = "cache")]
    pub(super) include_existing: bool,
}

/// A limit, or `None` for `off`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limit(pub(super) Option<u64>);

fn parse_limit(text: &str, number: Option<u64>, example: &str) -> Result<Limit, String> {
    (number.is_some() || text == "off")
        .then_some(Limit(number))
        .ok_or_else(|| format!("write {example}, or `off`"))
}

fn parse_bytes(text: &str) -> Result<Limit, String> {
    parse_limit(text, units::size(text), "a size like 500GiB")
}

fn parse_files(text: &str) -> Result<Limit, String> {
    parse_limit(text, text.parse().ok(), "a number like 1000000")
}

fn parse_age(text: &str) -> Result<Limit, String> {
    parse_limit(text, units::seconds(text), "a time like 30min, 12h or 7d")
}

/// The value of `--cache`.
#[derive(Clone, Copy, Debug)]
pub(super) enum Cache {
    Off,
    On(Limit),
}

fn parse_cache(text: &str) -> Result<Cache, String> {
    match text {
        "off" => Ok(Cache::Off),
        "on" => Ok(Cache::On(Limit(None))),
        _ => parse_limit(text, units::size(text), "a size like 10TiB, `on`").map(Cache::On),
    }
}

/// `None` for `off`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Table(pub(super) Option<u32>);

fn parse_table(text: &str) -> Result<Table, &'static str> {
    match text {
        "off" => Ok(Table(None)),
        id => id
            .parse()
            .map(|id| Table(Some(id)))
            .map_err(|_| "write the number of a chain table, or `off`"),
    }
}

fn parse_time_or_off(text: &str) -> Result<u64, String> {
    match text {
        "off" => Ok(0),
        time => units::parse_time(time),
    }
}

/// A moment in the past.
#[derive(Clone, Copy, Debug)]
pub(super) enum Since {
    Ago(Duration),
    At(SystemTime),
}

fn parse_since(text: &str) -> Result<Since, &'static str> {
    let ago = units::seconds(text).map(|it| Since::Ago(Duration::from_secs(it)));
    ago.or(humantime::parse_rfc3339(text).ok().map(Since::At))
        .ok_or("write a duration like 10min, or a time in UTC like 2027-01-31T08:00:00Z")
}
