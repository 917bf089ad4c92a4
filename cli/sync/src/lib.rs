//! `penstock sync`: makes one directory tree equal to another one, with many threads.
//!
//! It uses only system calls, so either tree can be on any file system. It keeps these invariants:
//!
//! - A file gets its final name only when it is whole, and a crash cannot undo its content
//!   afterwards (`staging.rs`).
//! - Each call below the two tops names one entry of an open directory, and follows no symbolic
//!   link. A file of the destination that has several names is never changed, only replaced.
//! - Nothing is deleted before the whole source was read without an error (`remove.rs`).
//! - Memory grows with the threads, the depth of the tree and the files that have several names,
//!   but not with other files (`queue.rs`).
//!
//! A run has no state except the destination, so the same command continues it after a crash.

mod args;
mod attributes;
mod content;
mod directory;
mod entry;
mod job;
mod links;
mod problem;
mod queue;
mod remove;
mod report;
mod shard;
mod staging;
mod system;
mod temporary;
#[cfg(test)]
mod tests;
mod tops;
mod volume;
mod walk;

pub use crate::{
    args::SyncArgs,
    problem::Failure,
    report::{Change, Counts, Event, Progress, Summary},
    shard::Shard,
};
use crate::{
    job::{Job, Limits, Pass},
    links::Links,
    report::Reporter,
    tops::Tops,
};

/// Makes the destination equal to the source. Blocks until that is durable. `listener` gets each
/// change and each failure, on any thread. A failure of one name does not end the run.
///
/// It raises the soft limit of this process for open files.
///
/// # Errors
/// When the run cannot begin, for example because one directory lies inside the other.
pub fn run(
    args: &SyncArgs,
    progress: &Progress,
    listener: &(dyn Fn(Event<'_>) + Sync),
) -> Result<Summary, Failure> {
    run_within(Limits::of_process(), args, progress, listener)
}

fn run_within(
    limits: Limits,
    args: &SyncArgs,
    progress: &Progress,
    listener: &(dyn Fn(Event<'_>) + Sync),
) -> Result<Summary, Failure> {
    let reporter = Reporter::new(args, progress, listener);
    let job = Job::new(args, limits, Tops::open(args)?, reporter);
    // The pass that deletes copies some files too, and these can be hard links to earlier ones.
    let links = Links::default();
    walk::run(&job, Pass::Copy, &links);
    if args.delete && !job.reporter.has_source_failed() {
        walk::run(&job, Pass::Delete, &links);
    }
    drop(links);
    let was_delete_skipped = args.delete && job.reporter.has_source_failed();
    if args.verify {
        let is_complete = !args.dry_run && progress.counts().failed == 0;
        walk::run(&job, Pass::Verify { is_complete }, &Links::default());
    }
    Ok(Summary {
        counts: progress.counts(),
        was_delete_skipped,
    })
}
