//! The arguments of these commands.

use std::{
    ffi::OsString,
    path::PathBuf,
    time::{Duration, SystemTime},
};

use clap::{Args as ClapArgs, Subcommand};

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
}

#[derive(Debug, ClapArgs)]
#[command(after_help = "\
A clone can be changed like a copy, but shares all data with its source until then. It is there at
once, whatever its size. Paths are those of a mount.

Examples:
  penstock clone /mnt/base /mnt/agents/17
  penstock clone /mnt/base/.snapshots/v3 /mnt/agents/18 --owner 1018:100
  penstock clone /mnt/run/model.pt /mnt/run/best.pt")]
pub(crate) struct CloneArgs {
    /// A file, a directory that you own, or one of them in a snapshot.
    pub(super) source: PathBuf,
    /// The path of the clone. It must not exist.
    pub(super) destination: PathBuf,
    /// Fill all directories now instead of at their first use. This keeps hard links together.
    #[arg(long)]
    pub(super) full: bool,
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
A fileset is a directory that can have snapshots, a trash, and a table for erasure coding. `penstock
snapshot` and `penstock clone` make one when they need it. Paths are those of a mount.

Examples:
  penstock fileset set /mnt/home --trash 3d
  penstock fileset set /mnt/archive --table 2
  penstock fileset show /mnt/home
  penstock fileset list")]
pub(crate) struct FilesetArgs {
    /// Print JSON.
    #[arg(long, global = true)]
    pub(super) json: bool,
    #[command(subcommand)]
    pub(super) verb: FilesetVerb,
}

#[derive(Debug, Subcommand)]
pub(super) enum FilesetVerb {
    /// Make a directory that you own a fileset, or change its trash or its table.
    Set {
        /// The directory.
        directory: PathBuf,
        /// Keep removed files for this time, like 3d, or `off`. Only root can change this.
        #[arg(long, value_name = "TIME", value_parser = parse_trash)]
        trash: Option<u64>,
        /// Convert its files to this chain table in the background: a coded one, or one with
        /// replicas to turn them back. With `off`, they stay as they are. Only root can change
        /// this.
        #[arg(long, value_name = "ID", value_parser = parse_table)]
        table: Option<Table>,
        /// Convert a file when it has been unchanged for this time [default: 1h].
        #[arg(long, value_name = "TIME", value_parser = units::parse_time, requires = "table")]
        after: Option<u64>,
    },
    /// Show the schedule, the trash, the table and the space of a fileset.
    Show {
        /// Its top directory.
        directory: PathBuf,
    },
    /// Make a fileset without snapshots and trash an ordinary directory again. Its files stay.
    Remove {
        /// Its top directory.
        directory: PathBuf,
    },
    /// List all filesets of the cluster. This needs the cluster file of an operator, and no mount.
    List {
        #[command(flatten)]
        cluster: ClusterArgs,
        /// List only those with warnings.
        #[arg(long)]
        warnings: bool,
    },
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

fn parse_trash(text: &str) -> Result<u64, String> {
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
