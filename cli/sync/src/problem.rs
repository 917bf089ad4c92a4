//! What can go wrong with one name, with its cause and its remedy.

use std::{io, path::PathBuf};

use rustix::io::Errno;

/// A name that could not be handled. Its message is `cannot ACTION PATH: REASON`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// What was tried, for example `set the owner of`.
    pub action: &'static str,
    /// The name in the source or in the destination. It can have any bytes.
    pub path: PathBuf,
    /// Why it failed, and what to do. It is one line of text.
    pub reason: String,
}

/// The tree in which a problem lies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    Source,
    Destination,
}

/// A failure whose path the caller knows.
#[derive(Clone, Debug)]
pub(crate) struct Problem {
    pub(crate) side: Side,
    pub(crate) action: &'static str,
    pub(crate) reason: String,
}

pub(crate) type Tried<T> = Result<T, Problem>;

pub(crate) const SET_OWNER: &str = "set the owner of";
pub(crate) const SET_XATTR: &str = "set the extended attributes of";
pub(crate) const MAKE_SPECIAL: &str = "make the special file";

impl Problem {
    pub(crate) fn new(side: Side, action: &'static str, reason: &str) -> Self {
        Self {
            side,
            action,
            reason: reason.to_owned(),
        }
    }

    pub(crate) fn of_error(side: Side, action: &'static str, error: &io::Error) -> Self {
        let text = error.to_string();
        let cause = text.split(" (os error").next().unwrap_or_default();
        let remedy = remedy(action, Errno::from_io_error(error));
        Self::new(side, action, &format!("{cause}; {remedy}"))
    }

    pub(crate) fn source_has_changed() -> Self {
        let reason = "it changed during the copy; run the command again when it is finished";
        Self::new(Side::Source, "copy", reason)
    }

    pub(crate) fn at(self, path: PathBuf) -> Failure {
        Failure {
            action: self.action,
            path,
            reason: self.reason,
        }
    }
}

fn remedy(action: &str, errno: Option<Errno>) -> &'static str {
    match errno {
        Some(Errno::PERM | Errno::INVAL) if action == SET_OWNER => {
            "use a mount that trusts root (--keep-root), or run the command as the owner"
        }
        Some(Errno::PERM) if action == MAKE_SPECIAL => "only root can make device files",
        Some(Errno::NOSPC | Errno::TOOBIG | Errno::RANGE) if action == SET_XATTR => {
            "free some space, or use a file system that takes larger attributes"
        }
        Some(Errno::ACCESS | Errno::PERM) => "check its owner and mode, and those of its directory",
        Some(Errno::NOENT) => "check the path, and whether another program is changing the tree",
        Some(Errno::NOTDIR) => "both trees must be directories; copy a single file with cp",
        Some(Errno::NOSPC) => "free some space, and run the command again",
        Some(Errno::DQUOT) => "raise the quota, and run the command again",
        Some(Errno::ROFS) => "choose a destination that can be written",
        Some(Errno::MFILE | Errno::NFILE) => "lower --jobs, or raise the limit of `ulimit -Hn`",
        Some(Errno::OPNOTSUPP | Errno::MLINK | Errno::FBIG | Errno::NAMETOOLONG) => {
            "the file system of the destination cannot store this, so choose another one"
        }
        Some(Errno::XDEV) => "the names of one file must lie in one file system and one quota",
        _ => "check the file system and its log, and run the command again",
    }
}

/// Turns the error of a system call into a `Problem`.
pub(crate) trait OrProblem<T> {
    fn or_problem(self, side: Side, action: &'static str) -> Tried<T>;

    fn in_source(self, action: &'static str) -> Tried<T>
    where
        Self: Sized,
    {
        self.or_problem(Side::Source, action)
    }

    fn in_destination(self, action: &'static str) -> Tried<T>
    where
        Self: Sized,
    {
        self.or_problem(Side::Destination, action)
    }
}

impl<T, E: Into<io::Error>> OrProblem<T> for Result<T, E> {
    fn or_problem(self, side: Side, action: &'static str) -> Tried<T> {
        self.map_err(|error| Problem::of_error(side, action, &error.into()))
    }
}
