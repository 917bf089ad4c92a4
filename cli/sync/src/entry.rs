//! Makes one name that is no directory equal to its source: it is left alone, updated, linked or
//! copied.

use std::{
    ffi::{CStr, CString},
    os::fd::{AsFd as _, BorrowedFd, OwnedFd},
    sync::Arc,
};

use rustix::{
    fs::{self, AtFlags, FileType, Mode, OFlags},
    io::Errno,
};

use crate::{
    attributes::{Handle, PRIVATE_MODE},
    content::Source,
    directory::{Counterpart, Destination, Directory},
    job::{Job, Pass},
    links::{Links, Original},
    problem::{MAKE_SPECIAL, OrProblem as _, Problem, Side, Tried},
    report::Change,
    staging::{Staged, Staging},
    system::{self, FileId, Stat},
    temporary::Temporary,
    volume::Durability,
};

/// What the entries of one pass share.
pub(crate) struct Copier<'a> {
    pub(crate) job: &'a Job<'a>,
    pub(crate) pass: Pass,
    pub(crate) links: &'a Links,
    pub(crate) staging: Staging<'a>,
}

impl<'a> Copier<'a> {
    /// Handles a name of the source that has `stat`, and reports what has happened.
    pub(crate) fn copy(
        &self,
        directory: &Arc<Directory<'a>>,
        name: &CStr,
        stat: &Stat,
        buffer: &mut Vec<u8>,
    ) {
        let destination = match directory.counterpart() {
            Counterpart::Open(destination) => Some(destination),
            Counterpart::Missing => None,
            Counterpart::Failed => return,
        };
        let entry = Entry {
            copier: self,
            job: self.job,
            directory,
            destination,
            name,
            stat,
        };
        if let Err(problem) = entry.sync(buffer) {
            directory.report(name, problem);
        }
    }
}

/// The problem of a file whose name is a directory with content in the destination.
pub(crate) fn obstructed() -> Problem {
    let reason = "it is a directory with content, but not in the source; remove it, or let a run \
                  with --delete read the whole source";
    Problem::new(Side::Destination, "replace", reason)
}

struct Entry<'e, 'a> {
    copier: &'e Copier<'a>,
    job: &'a Job<'a>,
    directory: &'e Arc<Directory<'a>>,
    /// It is missing in a dry run, or if another program has removed it after the copy.
    destination: Option<&'e Destination>,
    name: &'e CStr,
    stat: &'e Stat,
}

impl Entry<'_, '_> {
    fn sync(&self, buffer: &mut Vec<u8>) -> Tried<()> {
        let mut existing = match self.destination.filter(|it| !it.is_new) {
            Some(it) => Stat::find(it.descriptor(), self.name).in_destination("open")?,
            None => None,
        };
        if self.copier.pass == (Pass::Verify { is_complete: false })
            && !existing.is_some_and(|it| it.has_version_of(self.stat))
        {
            return Ok(());
        }
        if existing
            .take_if(|it| it.kind == FileType::Directory)
            .is_some()
            && !self.clear()?
        {
            return Ok(());
        }
        if self.stat.link_count <= 1 {
            return self.sync_first_name(existing, buffer).map(drop);
        }
        let copy = self.copier.links.copy_of(self.stat.id);
        let mut copy = copy.lock();
        match &*copy {
            Some(original) => self.link(original, existing),
            None => self.sync_first_name(existing, buffer).map(|it| *copy = it),
        }
    }

    /// Removes an empty directory that has this name. Returns false if the name has to wait for the
    /// pass that deletes.
    fn clear(&self) -> Tried<bool> {
        let (args, pass) = (self.job.args, self.copier.pass);
        let destination = self.destination.expect("it has the directory");
        if args.dry_run && pass == Pass::Delete {
            return Ok(true);
        }
        let removed = if args.dry_run {
            system::open_to_read(destination.descriptor(), self.name, FileType::Directory)
                .and_then(|it| system::list_page(it.as_fd()))
                .and_then(|names| names.is_empty().then_some(()).ok_or(Errno::NOTEMPTY))
        } else {
            destination.change(|it| fs::unlinkat(it, self.name, AtFlags::REMOVEDIR))
        };
        match removed {
            Err(Errno::NOTEMPTY | Errno::EXIST) => {
                let path = &self.directory.path;
                let waits =
                    args.delete && pass == Pass::Copy && self.job.add_obstructed(path, self.name);
                waits.then_some(false).ok_or_else(obstructed)
            }
            other => other.map(|()| true).in_destination("replace"),
        }
    }

    /// Keeps the existing file, or makes a new one. `None` if there is none afterwards.
    fn sync_first_name(
        &self,
        existing: Option<Stat>,
        buffer: &mut Vec<u8>,
    ) -> Tried<Option<Original>> {
        if let Some((destination, existing)) = self.destination.zip(existing)
            && self.keep(destination, &existing, buffer)?
        {
            return Ok(Some(self.original(None, Some(existing.id))));
        }
        if matches!(self.copier.pass, Pass::Verify { .. }) {
            self.report_difference();
        }
        let is_file = self.stat.kind == FileType::RegularFile;
        let source = is_file.then(|| Source::open(self.directory.source(), self.name, self.stat));
        let source = source.transpose()?;
        let Some(destination) = self.destination.filter(|_| !self.job.args.dry_run) else {
            self.report_unmade(Change::Copy);
            return Ok(Some(self.original(None, None)));
        };
        let Some(source) = source else {
            return self.copy_special(destination, existing).map(Some);
        };
        let Some(written) = source.copy(self.job, destination, self.name, buffer)? else {
            return Ok(None);
        };
        self.report_refused(written.refused);
        self.publish(written.temporary, Change::Copy);
        Ok(Some(
            self.original(Some(written.temporary), Some(written.id)),
        ))
    }

    /// Whether an existing file can stay. If so, it gets the attributes of the source.
    fn keep(
        &self,
        destination: &Destination,
        existing: &Stat,
        buffer: &mut Vec<u8>,
    ) -> Tried<bool> {
        // A file with more names than its source shares one of them with another file.
        if !existing.has_version_of(self.stat)
            || existing.special_device != self.stat.special_device
            || existing.link_count > self.stat.link_count.max(1)
            || existing.link_count > 1 && !self.copier.links.claim(existing.id)
        {
            return Ok(false);
        }
        let source = self.open_source()?;
        let copy = system::open(destination.descriptor(), self.name, OFlags::PATH);
        let copy = copy.in_destination("open")?;
        if !existing.is_current(copy.as_fd()).in_destination("open")? {
            return Ok(false);
        }
        if self.stat.kind == FileType::Symlink
            && target_of(source.as_fd()).in_source("read")?
                != target_of(copy.as_fd()).in_destination("read")?
        {
            return Ok(false);
        }
        let (user, inode) = (&self.job.user, Handle::Path(copy.as_fd()));
        let wanted = user.wanted(self.stat, Handle::Path(source.as_fd()))?;
        let xattrs = user
            .load_xattrs(inode)
            .in_destination("read the extended attributes of")?;
        let is_met = wanted.is_met_by(existing, &xattrs);
        if let Pass::Verify { is_complete } = self.copier.pass {
            return Ok((is_met || !is_complete) && self.has_same_content(destination, buffer));
        }
        if is_met {
            self.job.reporter.count(|it| it.unchanged += 1);
            return Ok(true);
        }
        // Its other names may lie outside of the destination, and must not change.
        if existing.link_count > 1 {
            return Ok(false);
        }
        if !self.job.args.dry_run {
            self.report_refused(wanted.apply(inode, existing, xattrs)?);
        }
        self.report_change(Change::Update);
        Ok(true)
    }

    /// Returns false only for a copy that is known to be wrong. Reports a failure to compare.
    fn has_same_content(&self, destination: &Destination, buffer: &mut Vec<u8>) -> bool {
        if self.stat.kind != FileType::RegularFile {
            return true;
        }
        let compared =
            Source::open(self.directory.source(), self.name, self.stat).and_then(|source| {
                let copy =
                    system::open_to_read(destination.descriptor(), self.name, self.stat.kind);
                source.matches(self.job, &copy.in_destination("read")?.into(), buffer)
            });
        match compared {
            Ok(is_equal) => {
                self.job
                    .reporter
                    .count(|it| it.verified += u64::from(is_equal));
                is_equal
            }
            Err(problem) => {
                self.job
                    .reporter
                    .failed(problem, &self.directory.path_of(self.name));
                true
            }
        }
    }

    /// Opens the source with `O_PATH`.
    fn open_source(&self) -> Tried<OwnedFd> {
        let source = system::open(self.directory.source(), self.name, OFlags::PATH);
        let source = source.in_source("read")?;
        let is_current = self.stat.is_current(source.as_fd()).in_source("read")?;
        is_current
            .then_some(source)
            .ok_or_else(Problem::source_has_changed)
    }

    /// Copies a symbolic link, a fifo, a socket or a device file.
    fn copy_special(&self, destination: &Destination, existing: Option<Stat>) -> Tried<Original> {
        let source = self.open_source()?;
        let wanted = self
            .job
            .user
            .wanted(self.stat, Handle::Path(source.as_fd()))?;
        let temporary = self.temporary_unless_safe(destination, existing);
        let name = temporary.map_or_else(|| self.name.to_owned(), |it| it.name());
        let Stat {
            kind,
            special_device,
            ..
        } = *self.stat;
        if kind == FileType::Symlink {
            let target = target_of(source.as_fd()).in_source("read")?;
            destination
                .change(|it| fs::symlinkat(&target, it, &name))
                .in_destination("create")?;
        } else {
            let mode = Mode::from_raw_mode(PRIVATE_MODE);
            let made = destination.change(|it| fs::mknodat(it, &name, kind, mode, special_device));
            made.in_destination(MAKE_SPECIAL)?;
        }
        let set_attributes = || {
            let copy = system::open(destination.descriptor(), &name, OFlags::PATH);
            let copy = copy.in_destination("create")?;
            let (stat, inode) = (
                Stat::of(&copy).in_destination("create")?,
                Handle::Path(copy.as_fd()),
            );
            if stat.kind != kind || stat.link_count > 1 {
                return Err(replaced_meanwhile());
            }
            let xattrs = self.job.user.load_xattrs(inode).in_destination("create")?;
            self.report_refused(wanted.apply(inode, &stat, xattrs)?);
            Ok(stat.id)
        };
        let id = set_attributes().inspect_err(|_| destination.discard(&name))?;
        self.complete(temporary, Change::Copy);
        Ok(self.original(temporary, Some(id)))
    }

    /// Makes this name a hard link to the copy of an earlier name.
    fn link(&self, original: &Original, existing: Option<Stat>) -> Tried<()> {
        let is_verifying = matches!(self.copier.pass, Pass::Verify { .. });
        if existing.is_some_and(|it| Some(it.id) == original.id) {
            self.job
                .reporter
                .count(|it| it.unchanged += u64::from(!is_verifying));
            return Ok(());
        }
        if self.copier.pass == (Pass::Verify { is_complete: true }) {
            self.report_difference();
        }
        let destination = self.destination.filter(|_| !self.job.args.dry_run);
        let Some((destination, top)) = destination.zip(self.job.tops.destination.as_ref()) else {
            self.report_unmade(Change::Link);
            return Ok(());
        };
        let temporary = self.temporary_unless_safe(destination, existing);
        let name = temporary.map_or_else(|| self.name.to_owned(), |it| it.name());
        original
            .link(top.directory.as_fd(), destination, &name)
            .in_destination("link")?;
        // If the copy did not get its final name, that still leads to an older file.
        let linked = Stat::at(destination.descriptor(), &name).in_destination("link");
        let linked = linked.and_then(|it| {
            (Some(it.id) == original.id)
                .then_some(())
                .ok_or_else(replaced_meanwhile)
        });
        linked.inspect_err(|_| destination.discard(&name))?;
        self.complete(temporary, Change::Link);
        Ok(())
    }

    /// The temporary name for a link or a special file. On Penstock, one call makes it whole, so it
    /// needs none if its name is free. That saves a rename, which the mount could not defer.
    fn temporary_unless_safe(
        &self,
        destination: &Destination,
        existing: Option<Stat>,
    ) -> Option<Temporary> {
        let is_safe = existing.is_none() && destination.volume.durability == Durability::Ordered;
        (!is_safe).then(|| self.job.temporary(self.name, self.stat))
    }

    fn complete(&self, temporary: Option<Temporary>, change: Change) {
        match temporary {
            Some(temporary) => self.publish(temporary, change),
            None => self.report_change(change),
        }
    }

    fn publish(&self, temporary: Temporary, change: Change) {
        self.copier.staging.publish(Staged {
            directory: self.directory.clone(),
            temporary: temporary.name(),
            name: self.name.to_owned(),
            change,
            length: self.bytes_for(change),
        });
    }

    /// About how many bytes a change writes.
    fn bytes_for(&self, change: Change) -> u64 {
        let has_content = change == Change::Copy && self.stat.kind == FileType::RegularFile;
        if has_content {
            self.stat.length.min(self.stat.used_bytes)
        } else {
            0
        }
    }

    fn original(&self, temporary: Option<Temporary>, id: Option<FileId>) -> Original {
        Original {
            directory: self.directory.path.clone(),
            name: self.name.to_owned(),
            temporary,
            id,
        }
    }

    fn report_change(&self, change: Change) {
        self.job
            .reporter
            .changed(change, &self.directory.path_of(self.name));
    }

    /// Reports a change that a dry run would make.
    fn report_unmade(&self, change: Change) {
        if !matches!(self.copier.pass, Pass::Verify { .. }) {
            self.job
                .reporter
                .count(|it| it.copied_bytes += self.bytes_for(change));
            self.report_change(change);
        }
    }

    fn report_refused(&self, refused: Option<Problem>) {
        if let Some(problem) = refused {
            self.directory.report(self.name, problem);
        }
    }

    fn report_difference(&self) {
        let reason = if self.job.args.dry_run || self.destination.is_none() {
            "it differs from its source; a run with --verify that is no dry run copies it again"
        } else {
            "it differs from its source, and is copied again; repeat the command to verify that"
        };
        let problem = Problem::new(Side::Destination, "verify", reason);
        self.job
            .reporter
            .failed(problem, &self.directory.path_of(self.name));
    }
}

fn target_of(link: BorrowedFd<'_>) -> rustix::io::Result<CString> {
    fs::readlinkat(link, c"", Vec::new())
}

fn replaced_meanwhile() -> Problem {
    let reason = "the new file was replaced or removed meanwhile; run the command again";
    Problem::new(Side::Destination, "create", reason)
}
