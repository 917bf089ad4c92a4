//! Mount options, as `-o a,b=c` gives them.

use std::{fmt::Write as _, str::FromStr, time::Duration};

use common::{config::memory::BUDGET_MIN, text::parse_bytes};
use types::grant::Grant;

/// How to mount.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "independent options")]
pub struct MountOptions {
    /// Nothing can be changed through this mount; by default if its key is read-only.
    pub read_only: Option<bool>,
    /// What checks permissions on this machine; by default this depends on the grant.
    pub checker: Option<Checker>,
    /// Whether other users may use it; by default when root mounts.
    pub allow_other: Option<bool>,
    /// Whether setuid programs run with the rights of their owner.
    pub suid: bool,
    /// Whether programs can be run from here.
    pub exec: bool,
    /// Whether `.snapshots` and the commands for snapshots, clones and the trash can be used.
    pub history: bool,
    /// Which programs locks (fcntl, flock) apply to.
    pub locks: LockScope,
    /// Whether writes and changes of attributes are durable when their system call returns.
    pub is_synchronous: bool,
    /// Changes of names and attributes are durable when they return.
    pub is_dirsync: bool,
    /// Each close waits until its file is stored, also if other hosts cannot see the file yet.
    pub is_sync_on_close: bool,
    /// The mount has leases, so that names and attributes are cached.
    pub cache: bool,
    /// Threads that take requests from the kernel; 0 chooses by the number of processors.
    pub threads: usize,
    /// Read-aheads and other requests in the background that the kernel has under way.
    pub background_max: u16,
    /// Requests of one user under way: as many that need storage nodes, and as many that do not.
    pub requests_max: usize,
    /// How far the kernel reads ahead of a sequential reader.
    pub readahead_kib: u32,
    /// The most memory for data that the mount reads ahead of the kernel; 0 reads nothing ahead.
    pub prefetch_mib: Option<u32>,
    /// For how many microseconds rings look for work before they sleep; -1 chooses by the number of
    /// processors.
    pub poll_us: i32,
    /// The number of I/O threads; 0 chooses by the number of processors.
    pub ring_threads: u32,
    /// After this time, an operation fails with EIO. `None`: it waits through any outage.
    pub soft: Option<Duration>,
    /// Mounts also if the cluster does not answer yet. Operations wait for it for this long.
    pub wait: Option<Duration>,
    /// The bytes for all buffers and caches.
    pub memory: Option<u64>,
    /// Another file system may be mounted at the directory already.
    pub may_overmount: bool,
    /// The source in the mount table. mount(8) and systemd compare it with that of fstab.
    pub source: String,
}

/// What checks the permissions of programs before the metadata server does (protocol F5).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Checker {
    /// The kernel. It knows the groups and capabilities of each process, but neither grants nor
    /// data sets.
    Kernel,
    /// The process of the mount, with the rules of the metadata server.
    Mount,
}

/// Which programs a lock applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockScope {
    /// The programs of all mounts.
    Cluster,
    /// The programs of this mount. The kernel keeps the locks.
    Mount,
}

impl Default for MountOptions {
    fn default() -> Self {
        Self {
            read_only: None,
            checker: None,
            allow_other: None,
            suid: false,
            exec: true,
            history: true,
            locks: LockScope::Cluster,
            is_synchronous: false,
            is_dirsync: false,
            is_sync_on_close: false,
            cache: true,
            threads: 0,
            background_max: 128,
            requests_max: 512,
            readahead_kib: 1024,
            prefetch_mib: None,
            poll_us: -1,
            ring_threads: 0,
            soft: None,
            wait: None,
            memory: None,
            may_overmount: false,
            source: String::from("penstock"),
        }
    }
}

/// Why options were refused.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum OptionError {
    /// The option does not exist.
    #[error("unknown mount option `{name}`{}; `-o help` lists all", suggest(nearest.as_deref()))]
    Unknown {
        /// The option.
        name: String,
        /// The existing option with the most similar name.
        nearest: Option<String>,
    },
    /// The value is not allowed.
    #[error("mount option `{name}` takes {takes}, not `{value}`")]
    Value {
        /// The option.
        name: String,
        /// The value.
        value: String,
        /// What the option takes.
        takes: &'static str,
    },
    /// The list of options was asked for.
    #[error("mount options:\n{}", help())]
    Help,
}

/// Every option: name, what it takes after `=`, what it does.
const OPTIONS: [(&str, Option<&str>, &str); 33] = [
    ("ro", None, "read-only (default with a read-only key)"),
    ("rw", None, "files can be changed, if the key allows it"),
    (
        "default_permissions",
        None,
        "the kernel checks permissions (default, unless the grant replaces other users than root)",
    ),
    (
        "nodefault_permissions",
        None,
        "the mount checks permissions, so that access(2) knows the grant and data sets",
    ),
    (
        "allow_other",
        None,
        "other users may use the mount (default for root)",
    ),
    (
        "noallow_other",
        None,
        "only the user who mounts may use the mount",
    ),
    (
        "suid",
        None,
        "setuid programs run with the rights of their owner",
    ),
    ("nosuid", None, "the setuid bit has no effect (default)"),
    ("exec", None, "programs can be run (default)"),
    ("noexec", None, "programs cannot be run"),
    (
        "nohistory",
        None,
        "hides `.snapshots`, and refuses the commands for snapshots, clones and the trash",
    ),
    ("nodev", None, "device nodes cannot be used (always so)"),
    (
        "atime",
        None,
        "accepted; reading never changes access times",
    ),
    (
        "noatime",
        None,
        "reading never changes access times (always so)",
    ),
    (
        "local_locks",
        None,
        "locks (fcntl, flock) apply to this mount only, and need no server",
    ),
    (
        "sync_on_close",
        None,
        "each close waits until its file is stored, also if the file is new",
    ),
    (
        "sync",
        None,
        "each write and each change of names or attributes is durable when it returns",
    ),
    (
        "dirsync",
        None,
        "each change of names or attributes is durable when it returns",
    ),
    ("async", None, "the opposite of `sync` (default)"),
    (
        "hard",
        None,
        "programs wait through an outage of any length, and can be killed meanwhile (default)",
    ),
    (
        "soft",
        Some("seconds, 1 to 86400"),
        "an operation fails with EIO after this time; a write that has failed may have run",
    ),
    (
        "wait",
        Some("seconds or `forever`"),
        "mount also before the cluster answers; operations wait for this long, and then fail until it does",
    ),
    (
        "memory",
        Some("a size of 128M or more"),
        "memory for all buffers and caches (half of the cgroup's limit; at most 3G for each 16 processors is used)",
    ),
    (
        "overmount",
        None,
        "mount also on top of another file system (default with mount(8))",
    ),
    (
        "cache",
        Some("0 or 1"),
        "0: the mount has no leases, and asks the metadata server for each name and attribute (1)",
    ),
    (
        "threads",
        Some("a number"),
        "threads that read requests; 0: by the number of processors (0)",
    ),
    (
        "background",
        Some("a number of 1 to 65535"),
        "background requests of the kernel (128)",
    ),
    (
        "requests",
        Some("a number above 0"),
        "requests of one user under way, besides small reads (512)",
    ),
    (
        "readahead",
        Some("KiB"),
        "how far the kernel reads ahead, also around a page fault (1024)",
    ),
    (
        "prefetch",
        Some("MiB"),
        "memory for data that the mount reads ahead of the kernel; 0: none (128)",
    ),
    (
        "poll_us",
        Some("microseconds"),
        "how long rings look for work before they sleep (50 with 16 or more processors, else 0)",
    ),
    (
        "ring_threads",
        Some("a number"),
        "threads for small reads and for rings, up to 64 (one for each processor, up to 8; more on large hosts)",
    ),
    ("defaults", None, "accepted"),
];

impl FromStr for MountOptions {
    type Err = OptionError;

    fn from_str(text: &str) -> Result<Self, OptionError> {
        let mut options = Self::default();
        for option in text
            .split(',')
            .map(str::trim)
            .filter(|option| !option.is_empty())
        {
            let (name, value) = match option.split_once('=') {
                Some((name, value)) => (name, Some(value)),
                None => (option, None),
            };
            options.set(name, value)?;
        }
        Ok(options)
    }
}

impl MountOptions {
    /// Whether `mount -o remount` can change these options to the `wanted` ones.
    pub fn can_become(&self, wanted: &Self) -> bool {
        let Self {
            read_only,
            suid,
            exec,
            wait,
            may_overmount,
            ..
        } = *wanted;
        *wanted
            == Self {
                read_only,
                suid,
                exec,
                wait,
                may_overmount,
                ..self.clone()
            }
    }

    /// Whether other users may use the mount.
    pub(crate) fn allows_others(&self) -> bool {
        let by_default = || rustix::process::geteuid().is_root();
        self.allow_other.unwrap_or_else(by_default)
    }

    /// Whether the mount is read-only with this grant.
    pub(crate) fn is_read_only(&self, grant: Option<&Grant>) -> bool {
        let by_default = grant.is_some_and(|grant| grant.read_only);
        self.read_only.unwrap_or(by_default)
    }

    /// What checks permissions with this grant. The kernel would refuse what a replaced user may
    /// do.
    pub(crate) fn checker(&self, grant: Option<&Grant>) -> Checker {
        self.checker
            .unwrap_or(if grant.is_some_and(Grant::replaces_users) {
                Checker::Mount
            } else {
                Checker::Kernel
            })
    }

    fn set(&mut self, name: &str, value: Option<&str>) -> Result<(), OptionError> {
        if name == "help" {
            return Err(OptionError::Help);
        }
        let Some((name, takes, _)) = OPTIONS.iter().find(|known| known.0 == name) else {
            return Err(unknown(name));
        };
        let refused = |takes| OptionError::Value {
            name: (*name).to_owned(),
            value: value.unwrap_or_default().to_owned(),
            takes,
        };
        let Some(takes) = *takes else {
            if value.is_some() {
                return Err(refused("no value"));
            }
            self.set_flag(name);
            return Ok(());
        };
        self.set_value(name, value.unwrap_or_default())
            .ok_or_else(|| refused(takes))
    }

    fn set_value(&mut self, name: &str, value: &str) -> Option<()> {
        match (name, value) {
            ("wait", "forever") => self.wait = Some(Duration::MAX),
            ("memory", _) => self.memory = Some(parse_bytes(value).filter(|it| *it >= BUDGET_MIN)?),
            _ => self.set_number(name, value.parse().ok()?)?,
        }
        Some(())
    }

    fn set_flag(&mut self, name: &str) {
        match name {
            "ro" => self.read_only = Some(true),
            "rw" => self.read_only = Some(false),
            "default_permissions" => self.checker = Some(Checker::Kernel),
            "nodefault_permissions" => self.checker = Some(Checker::Mount),
            "allow_other" => self.allow_other = Some(true),
            "noallow_other" => self.allow_other = Some(false),
            "suid" => self.suid = true,
            "nosuid" => self.suid = false,
            "exec" => self.exec = true,
            "noexec" => self.exec = false,
            "nohistory" => self.history = false,
            "local_locks" => self.locks = LockScope::Mount,
            "sync" => self.is_synchronous = true,
            "dirsync" => self.is_dirsync = true,
            "overmount" => self.may_overmount = true,
            "hard" => self.soft = None,
            "async" => self.is_synchronous = false,
            "sync_on_close" => self.is_sync_on_close = true,
            _ => {}
        }
    }

    /// `None` when the number is out of range.
    fn set_number(&mut self, name: &str, number: u32) -> Option<()> {
        match name {
            "cache" => self.cache = number != 0,
            "threads" => self.threads = usize::try_from(number).ok()?,
            "background" => self.background_max = u16::try_from(number).ok().filter(|n| *n > 0)?,
            "requests" => self.requests_max = usize::try_from(number).ok().filter(|n| *n > 0)?,
            "readahead" => self.readahead_kib = number,
            "soft" => {
                self.soft = Some(
                    (1..=86_400)
                        .contains(&number)
                        .then(|| Duration::from_secs(number.into()))?,
                )
            }
            "prefetch" => self.prefetch_mib = Some(number),
            "wait" => self.wait = Some(Duration::from_secs(number.into())),
            "ring_threads" => self.ring_threads = number,
            "poll_us" => self.poll_us = i32::try_from(number).ok()?,
            _ => {}
        }
        Some(())
    }
}

fn unknown(name: &str) -> OptionError {
    let distances = OPTIONS
        .iter()
        .map(|known| (strsim::levenshtein(name, known.0), known.0));
    let nearest = distances.min().filter(|(distance, _)| *distance <= 3);
    OptionError::Unknown {
        name: name.to_owned(),
        nearest: nearest.map(|(_, name)| name.to_owned()),
    }
}

fn suggest(nearest: Option<&str>) -> String {
    nearest
        .map(|name| format!(" (did you mean `{name}`?)"))
        .unwrap_or_default()
}

fn help() -> String {
    OPTIONS
        .iter()
        .fold(String::new(), |mut text, (name, value, what)| {
            let name = match value {
                Some(value) => format!("{name}={value}"),
                None => (*name).to_owned(),
            };
            writeln!(text, "  {name:<34} {what}").expect("writing to a string succeeds");
            text
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_taken_in_order() {
        let options: MountOptions =
            "ro,noexec,cache=0,rw,,threads=3,background=7,prefetch=0,sync_on_close"
                .parse()
                .unwrap();
        assert_eq!(
            options,
            MountOptions {
                read_only: Some(false),
                exec: false,
                cache: false,
                threads: 3,
                background_max: 7,
                prefetch_mib: Some(0),
                is_sync_on_close: true,
                ..MountOptions::default()
            }
        );
        assert_eq!("".parse(), Ok(MountOptions::default()));
        assert_eq!("defaults,noatime".parse(), Ok(MountOptions::default()));
    }

    #[test]
    fn an_unknown_option_is_refused_with_a_suggestion() {
        let error = "alow_other".parse::<MountOptions>().unwrap_err();
        assert!(error.to_string().contains("`allow_other`"), "{error}");
        let error = "quux_frobnicate".parse::<MountOptions>().unwrap_err();
        assert!(!error.to_string().contains("did you mean"), "{error}");
    }

    #[test]
    fn values_that_are_not_allowed_are_refused() {
        for text in [
            "cache",
            "cache=x",
            "background=0",
            "background=70000",
            "ro=1",
            "requests=0",
        ] {
            let error = text.parse::<MountOptions>().unwrap_err();
            assert!(
                matches!(error, OptionError::Value { .. }),
                "{text}: {error}"
            );
        }
    }

    #[test]
    fn help_lists_every_option() {
        let text = "help".parse::<MountOptions>().unwrap_err().to_string();
        assert!(
            OPTIONS.iter().all(|(name, _, _)| text.contains(name)),
            "{text}"
        );
    }
}
