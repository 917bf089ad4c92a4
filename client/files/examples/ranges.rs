//! Reads many small ranges of several files with one call: the first 16 bytes of each MiB, in
//! hexadecimal.
//!
//! `cargo run -p penstock-files --example ranges -- cluster.toml /samples/1 /samples/2`
#![allow(clippy::print_stdout, reason = "this is what the program is for")]

use std::{env::args_os, error::Error, ffi::OsString, os::unix::ffi::OsStrExt as _, path::PathBuf};

use client::ClientOptions;
use common::env::Env;
use discovery::ClusterConfig;
use files::{Access, FileRange, FileSystem, LastName};
use types::user::Identity;

const STEP: u64 = 1 << 20;
const BYTES: usize = 16;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut arguments = args_os().skip(1);
    let cluster = arguments.next().map(PathBuf::from);
    let cluster =
        cluster.ok_or("give the path of the cluster's cluster.toml, then paths of files")?;
    let config = ClusterConfig::load(&cluster)?;
    let files = FileSystem::connect(&Env::real(), config, ClientOptions::default()).await?;
    let printed = print(&files, arguments.collect()).await;
    files.disconnect().await;
    printed
}

async fn print(files: &FileSystem, paths: Vec<OsString>) -> Result<(), Box<dyn Error>> {
    let user = Identity::root();
    // The file and the offset of each range.
    let mut wanted = Vec::new();
    for path in &paths {
        let found = files.locate(&user, path.as_bytes(), LastName::Followed);
        let inode = found.await?.inode;
        let inode = inode.ok_or_else(|| format!("there is no {}", path.display()))?;
        let opened = files.open(&user, inode.id, Access::Read).await?;
        let offsets = (0..opened.inode.length()).step_by(STEP as usize);
        wanted.extend(offsets.map(|offset| (opened.handle, offset, path)));
    }
    let mut memory = vec![[0; BYTES]; wanted.len()];
    let ranges = wanted.iter().zip(&mut memory);
    let ranges = ranges.map(|((handle, offset, _), into)| FileRange {
        handle: *handle,
        offset: *offset,
        into,
    });
    let results = files.read_ranges(ranges.collect(), None).await;
    for (((_, offset, path), bytes), read) in wanted.iter().zip(memory).zip(results) {
        let bytes = u128::from_be_bytes(bytes);
        // At the end of a file there may be fewer bytes.
        let digits = 2 * read?;
        println!(
            "{} {offset:12} {:.digits$}",
            path.display(),
            format!("{bytes:032x}")
        );
    }
    // `disconnect` closes the files.
    Ok(())
}
