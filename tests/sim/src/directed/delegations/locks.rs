//! A mount that manages the locks of a file alone gives that right to another one (protocol LE9).
//!
//! Its own unlock waits for nothing, so the return of the right must wait for its writes.

use std::time::Duration;

use common::env::Mistake;

use super::{Setup, ensure, run_with_mistake};
use crate::{
    history::{Action, cell_bytes},
    load::is_locked,
    run::Report,
};

/// The files, of which each has one return.
const FILES: usize = 8;

/// Runs one seed.
pub fn run(seed: u64, setup: Setup, mistake: Option<Mistake>) -> Report {
    run_with_mistake(seed, setup, Duration::ZERO, mistake, async |cluster| {
        let [writer, reader] = &cluster.mounts;
        for file in (0..).filter(|file| is_locked(*file)).take(FILES) {
            let value = u64::from(file);
            let write = Action::Write {
                first: 0,
                count: 1,
                value,
            };
            Box::pin(writer.perform(file, write)).await?;
            let read = Box::pin(reader.perform(file, Action::Read)).await?;
            ensure(read.starts_with(&cell_bytes(value)), || {
                format!("the next owner of the lock of file {file} misses a write")
            })?;
        }
        Ok(())
    })
}
