//! Works with files of a running cluster, without a mount: creates, writes, renames, lists and
//! reads a file.
//!
//! `cargo run -p penstock-files --example files -- cluster.toml`
#![allow(clippy::print_stdout, reason = "this is what the program is for")]

use std::{env::args_os, error::Error, path::PathBuf};

use client::ClientOptions;
use common::env::Env;
use discovery::ClusterConfig;
use files::{Access, CreateOptions, FileSystem, ListContent, NewMode, WriteOptions};
use types::{dentry::Name, rpc::meta::RenameMode, user::Identity};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let cluster = args_os().nth(1).map(PathBuf::from);
    let cluster = cluster.ok_or("give the path of the cluster's cluster.toml")?;
    let config = ClusterConfig::load(&cluster)?;
    let files = FileSystem::connect(&Env::real(), config, ClientOptions::default()).await?;
    let used = use_files(&files).await;
    files.disconnect().await;
    used
}

async fn use_files(files: &FileSystem) -> Result<(), Box<dyn Error>> {
    // Permissions are checked for this user.
    let user = Identity::root();
    let mode = NewMode {
        mode: 0o644,
        umask: 0o022,
    };
    let options = CreateOptions {
        access: Access::Write,
        is_exclusive: false,
        truncates: true,
    };
    let created = files.create(&user, files.top(), b"draft", mode, options);
    let file = created.await?.handle;
    let text = files
        .buffers()
        .copy_from(b"Hello from a program.\n")
        .freeze();
    files.write(file, 0, text, WriteOptions::default()).await?;
    // The text, its length and its name survive a power failure from here on.
    files.sync(file).await?;
    files.sync_dir(&user, files.top()).await?;
    files.close(file);

    let (from, to) = (
        Name::new(files.top(), b"draft"),
        Name::new(files.top(), b"hello.txt"),
    );
    files.rename(&user, from, to, RenameMode::Replace).await?;

    let directory = files.open_dir(&user, files.top());
    let mut number = 0;
    loop {
        let listing = files.readdir(directory, number, ListContent::Names);
        let entries = listing.await?.entries;
        let Some(last) = entries.last() else { break };
        number = last.next;
        for entry in &entries {
            println!("{}", String::from_utf8_lossy(&entry.name));
        }
    }
    files.close_dir(directory);

    let inode = files.lookup(&user, files.top(), b"hello.txt").await?.value;
    let file = files.open(&user, inode.id, Access::Read).await?.handle;
    let text = files.read(file, 0, 4096).await?.bytes;
    files.close(file);
    print!(
        "{}",
        String::from_utf8_lossy(text.as_deref().unwrap_or_default())
    );
    Ok(())
}
