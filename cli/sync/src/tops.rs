//! Opens the two directories that the user has named, and refuses those that would harm each other.
//!
//! Only these two paths may lead through symbolic links.

use std::{
    os::fd::{AsFd as _, BorrowedFd, OwnedFd},
    path::Path,
};

use rustix::{
    fs::{self, FileType, Mode, OFlags},
    io::{Errno, Result},
};

use crate::{
    args::SyncArgs,
    problem::{Failure, OrProblem as _, Problem, Side, Tried},
    system::{self, FileId, OWNER_RIGHTS, Stat},
    volume::{self, Durability},
};

/// The top of a tree. It is open with `O_PATH`.
#[derive(Debug)]
pub(crate) struct Top {
    pub(crate) directory: OwnedFd,
    pub(crate) id: FileId,
}

#[derive(Debug)]
pub(crate) struct Tops {
    pub(crate) source: Top,
    /// It is missing only in a dry run.
    pub(crate) destination: Option<Top>,
    pub(crate) was_destination_missing: bool,
}

impl Top {
    fn open(path: &Path) -> Result<Self> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let directory = fs::open(path, flags, Mode::empty())?;
        let id = Stat::of(&directory)?.id;
        Ok(Self { directory, id })
    }

    fn is_empty(&self) -> Result<bool> {
        let directory = system::open_to_read(self.directory.as_fd(), c".", FileType::Directory)?;
        Ok(system::list_page(directory.as_fd())?.is_empty())
    }

    /// Whether this directory is `outer`, or lies below it.
    fn is_within(&self, outer: &Self, mount_table: &str) -> Result<bool> {
        let outer = Stat::of(&outer.directory)?;
        let is_penstock =
            |it: &Stat| Durability::of(it.id.device, mount_table) == Durability::Ordered;
        // Two mounts of one cluster show the same directory with different devices.
        let is_outer = |it: &Stat| {
            it.id == outer.id
                || (it.id.inode, it.changed) == (outer.id.inode, outer.changed)
                    && is_penstock(it)
                    && is_penstock(&outer)
        };
        let up = |it: BorrowedFd<'_>| system::open(it, c"..", OFlags::PATH);
        let mut stat = Stat::of(&self.directory)?;
        let mut parent = up(self.directory.as_fd());
        while !is_outer(&stat) {
            let directory = match parent {
                // No walk from above can pass a directory that the user cannot search.
                Err(Errno::ACCESS) => return Ok(false),
                other => other?,
            };
            let above = Stat::of(&directory)?;
            if above.id == stat.id {
                return Ok(false);
            }
            (stat, parent) = (above, up(directory.as_fd()));
        }
        Ok(true)
    }
}

impl Tops {
    /// Makes the destination if it is missing, unless the run is refused.
    pub(crate) fn open(args: &SyncArgs) -> std::result::Result<Self, Failure> {
        let mount_table = volume::load_mount_table().map_err(|error| Failure {
            action: "read",
            path: volume::MOUNT_TABLE.into(),
            reason: format!("{error}; mount /proc"),
        })?;
        Self::open_checked(args, &mount_table).map_err(|problem| match problem.side {
            Side::Source => problem.at(args.source.clone()),
            Side::Destination => problem.at(args.destination.clone()),
        })
    }

    fn open_checked(args: &SyncArgs, mount_table: &str) -> Tried<Self> {
        let refuse = |reason| Err(Problem::new(Side::Destination, "copy to", reason));
        let source = Top::open(&args.source).in_source("open")?;
        let is_source_empty = source.is_empty().in_source("list")?;
        let (nearest, is_missing) = match Top::open(&args.destination) {
            Err(Errno::NOENT) => (open_parent(&args.destination)?, true),
            other => (other.in_destination("open")?, false),
        };
        if nearest
            .is_within(&source, mount_table)
            .in_destination("open")?
        {
            return refuse("it is the source, or lies inside it; choose another directory");
        }
        if !is_missing && source.is_within(&nearest, mount_table).in_source("open")? {
            return refuse("the source lies inside it; choose another directory");
        }
        // A mount point without its file system is an empty directory.
        if args.delete && is_source_empty && !is_missing && nearest.is_empty() != Ok(true) {
            return refuse(
                "the source is empty, so --delete would remove everything; check that the source \
                 is mounted, or use rm",
            );
        }
        let destination = if !is_missing {
            Some(nearest)
        } else if args.dry_run {
            None
        } else {
            match fs::mkdir(&args.destination, Mode::from_raw_mode(OWNER_RIGHTS)) {
                // Another shard has just made it.
                Err(Errno::EXIST) => {}
                other => other.in_destination("make the directory")?,
            }
            Some(Top::open(&args.destination).in_destination("open")?)
        };
        Ok(Self {
            source,
            destination,
            was_destination_missing: is_missing,
        })
    }
}

fn open_parent(path: &Path) -> Tried<Top> {
    let parent = path.parent().filter(|it| !it.as_os_str().is_empty());
    match Top::open(parent.unwrap_or(Path::new("."))) {
        Err(Errno::NOENT) => {
            let reason = "its parent does not exist; check the path, or make the parent with mkdir";
            Err(Problem::new(
                Side::Destination,
                "make the directory",
                reason,
            ))
        }
        other => other.in_destination("make the directory"),
    }
}
