//! One pass through the source, with all threads.

use std::{path::Path, sync::Arc, thread};

use rustix::fs::FileType;

use crate::{
    directory::{Counterpart, Directory},
    entry::{self, Copier},
    job::{Job, Pass},
    links::Links,
    problem::{OrProblem as _, Problem, Side, Tried},
    queue::Queue,
    remove,
    staging::Staging,
    system::{self, Listed, Stat},
};

/// Enough for the recursion through the deepest tree, also without optimisation.
const STACK_BYTES: usize = 16 << 20;

/// Runs a pass, and makes its changes durable.
pub(crate) fn run<'a>(job: &'a Job<'a>, pass: Pass, links: &'a Links) {
    let walk = Walk {
        job,
        pass,
        queue: Queue::new(),
        copier: Copier {
            job,
            pass,
            links,
            staging: Staging::new(job),
        },
    };
    let report = |problem| job.reporter.failed(problem, Path::new(""));
    let started = thread::scope(|scope| spawn(scope, || walk.lead()));
    started.unwrap_or_else(report);
    if pass == Pass::Delete || job.reporter.has_source_failed() {
        for (directory, name) in job.take_all_obstructed() {
            job.reporter
                .failed(entry::obstructed(), &system::join(&directory, &name));
        }
    }
    if !job.args.dry_run {
        job.volumes
            .sync()
            .in_destination("store")
            .unwrap_or_else(report);
    }
}

fn spawn<'s>(scope: &'s thread::Scope<'s, '_>, work: impl FnOnce() + Send + 's) -> Tried<()> {
    let builder = thread::Builder::new().name("sync".to_owned());
    let started = builder.stack_size(STACK_BYTES).spawn_scoped(scope, work);
    started.map(drop).map_err(|error| {
        let reason = format!("no thread starts: {error}; raise the limit of `ulimit -u`");
        Problem::new(Side::Source, "read", &reason)
    })
}

struct Walk<'a> {
    job: &'a Job<'a>,
    pass: Pass,
    queue: Queue<Directory<'a>>,
    copier: Copier<'a>,
}

impl<'a> Walk<'a> {
    /// The first thread. It starts the others, and ends after them.
    fn lead(&self) {
        match Directory::top(self.job, self.pass) {
            Ok(top) => drop(self.enter(&top, &mut Vec::new())),
            Err(problem) => self.job.reporter.failed(problem, Path::new("")),
        }
        let work = || {
            let mut buffer = Vec::new();
            self.queue
                .serve(&mut |directory| self.drain(&directory, &mut buffer));
        };
        thread::scope(|scope| {
            // Fewer threads only take longer.
            let _are_fewer = (1..self.job.args.jobs).any(|_| spawn(scope, work).is_err());
            work();
        });
        self.copier.staging.commit();
    }

    /// Does the work for a directory itself, and offers its names to all threads. Returns false if
    /// they need no visit.
    fn enter(&self, directory: &Arc<Directory<'a>>, buffer: &mut Vec<u8>) -> bool {
        if self.job.args.shard.has_directory(&directory.path) {
            match (directory.counterpart(), self.pass) {
                (Counterpart::Failed, _) | (Counterpart::Missing, Pass::Delete) => return false,
                (Counterpart::Open(destination), Pass::Delete) => {
                    remove::surplus(self.job, directory, destination);
                }
                _ => {}
            }
        }
        if self.pass == Pass::Delete {
            self.replace_directories(directory, buffer);
        }
        self.queue.offer(directory);
        true
    }

    /// Copies the files that have waited for the removal of a directory with their name.
    fn replace_directories(&self, directory: &Arc<Directory<'a>>, buffer: &mut Vec<u8>) {
        for name in self.job.take_obstructed(&directory.path) {
            let Counterpart::Open(destination) = directory.counterpart() else {
                return;
            };
            match Stat::at(directory.source(), &name).in_source("read") {
                Ok(stat) if stat.kind == FileType::Directory => {
                    directory.report(&name, Problem::source_has_changed());
                }
                Ok(stat) if remove::tree(self.job, directory, destination, &name) => {
                    self.copier.copy(directory, &name, &stat, buffer);
                }
                Ok(_) => directory.report(&name, entry::obstructed()),
                Err(problem) => directory.report(&name, problem),
            }
        }
    }

    /// Takes names of a directory until it has no more.
    fn drain(&self, directory: &Arc<Directory<'a>>, buffer: &mut Vec<u8>) {
        while !self.job.reporter.is_stopped()
            && let Some(listed) = directory.next()
        {
            if let Err(problem) = self.visit(directory, &listed, buffer) {
                directory.report(&listed.name, problem);
            }
        }
        self.queue.withdraw(directory);
    }

    fn visit(
        &self,
        directory: &Arc<Directory<'a>>,
        listed: &Listed,
        buffer: &mut Vec<u8>,
    ) -> Tried<()> {
        let Listed { name, kind } = listed;
        let is_deleting = self.pass == Pass::Delete;
        if is_deleting && !matches!(kind, FileType::Directory | FileType::Unknown) {
            return Ok(());
        }
        if *kind != FileType::Directory {
            let stat = Stat::at(directory.source(), name).in_source("read")?;
            if stat.kind != FileType::Directory {
                let shard = self.job.args.shard;
                if !is_deleting && shard.has_file(&directory.path, directory.is_large, name, &stat)
                {
                    self.copier.copy(directory, name, &stat, buffer);
                }
                return Ok(());
            }
        }
        let child = directory.child(name)?;
        if self.enter(&child, buffer) {
            self.drain(&child, buffer);
        }
        Ok(())
    }
}
