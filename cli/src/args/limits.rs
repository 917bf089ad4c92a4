//! The arguments of `admin quota` and `admin file set-cache`.

use clap::{Args, Subcommand};

use super::units;

#[derive(Debug, Subcommand)]
pub(crate) enum QuotaVerb {
    /// Limit the bytes and the number of files in a directory and everything below it.
    Set(QuotaSetArgs),
    /// Show all quotas, and how much of each is used.
    #[command(after_help = "\
Users see their quota with `df DIR` and `df -i DIR`.

Examples:
  penstock admin quota list
  penstock admin quota list --json     [{id: {kind, top}, limits: {bytes, files, path, ...}, used: {bytes, files}, ...}]")]
    List,
    /// Remove the quota of a directory. Its files stay.
    #[command(after_help = "Example:\n  penstock admin quota remove /teams/vision")]
    Remove {
        /// The path of the directory, starting at the root of the file system.
        path: String,
    },
}

#[derive(Debug, Clone, Args)]
#[command(
    group = clap::ArgGroup::new("limits").required(true).multiple(true).args(["bytes", "files"]),
    after_help = "\
A program that would exceed a limit gets the error \"Disk quota exceeded\" (EDQUOT). Bytes are the
data of the files: holes and replicas do not count. Directories and symlinks count as files. A
limit that you do not name stays as it is.

The first command on a directory counts its content, while programs continue to use it. If you
interrupt that, run the command again. A directory below it that has a quota of its own counts only
for that one.

Examples:
  penstock admin quota set /teams/vision --bytes 50TiB --files 10000000
  penstock admin quota set /teams/vision --files none"
)]
pub(crate) struct QuotaSetArgs {
    /// The path of the directory, starting at the root of the file system.
    pub(crate) path: String,
    /// The most bytes, such as 500GiB, or `none`.
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes)]
    pub(crate) bytes: Option<Limit>,
    /// The most files, or `none`.
    #[arg(long, value_name = "NUMBER", value_parser = parse_files)]
    pub(crate) files: Option<Limit>,
}

#[derive(Debug, Clone, Args)]
#[command(after_help = "\
WARNING: the cluster REMOVES FILES from a cache directory and from all directories below it. Use it
only for data that can be made again.

The files that were not read or written for the longest time go first: when a limit is reached, and
when a disk of the directory is more than 90 % full. Programs that store files get no error. A limit
that you do not name stays as it is. `penstock admin file caches` shows all cache directories.

What is open or locked stays. A directory that got its name by a rename goes as a whole.

Examples:
  penstock admin file set-cache /kv --max-bytes 10TiB --max-age 7d
  penstock admin file set-cache /kv --max-age none
  penstock admin file set-cache /kv --off")]
pub(crate) struct SetCacheArgs {
    /// The path of the directory, starting at the root of the file system.
    pub(crate) path: String,
    /// The most bytes, such as 10TiB, or `none`.
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes, required_unless_present_any = ["max_age", "off"])]
    pub(crate) max_bytes: Option<Limit>,
    /// How long a file stays after its last use, such as 12h or 7d, or `none`.
    #[arg(long, value_name = "TIME", value_parser = parse_age)]
    pub(crate) max_age: Option<Limit>,
    /// Allow a directory that is not empty. The files that are in it now can be removed too.
    #[arg(long)]
    pub(crate) include_existing: bool,
    /// Make it an ordinary directory again. Inside of another cache, this needs --include-existing, because that cache gets its files.
    #[arg(long, conflicts_with_all = ["max_bytes", "max_age"])]
    pub(crate) off: bool,
}

/// A limit, or `None` for the word `none`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Limit(pub(crate) Option<u64>);

fn parse(text: &str, number: Option<u64>, example: &str) -> Result<Limit, String> {
    match number.is_some() || text == "none" {
        true => Ok(Limit(number)),
        false => Err(format!("write {example}, or none")),
    }
}

fn parse_bytes(text: &str) -> Result<Limit, String> {
    parse(text, units::size(text), "a size like 500GiB or 10TiB")
}

fn parse_files(text: &str) -> Result<Limit, String> {
    parse(text, text.parse().ok(), "a number like 1000000")
}

fn parse_age(text: &str) -> Result<Limit, String> {
    parse(text, units::seconds(text), "a time like 30min, 12h or 7d")
}
