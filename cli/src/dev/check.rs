//! Checks that the mount works: writes a small file, flushes it to stable storage, reads it and
//! removes it.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, bail};
use common::env::Env;

use crate::out;

const NAME: &str = ".penstock-dev-check";

/// Performs the check within `limit`.
pub(crate) async fn works(env: &Env, mount: &Path, limit: Duration) -> anyhow::Result<()> {
    let path = mount.join(NAME);
    let content = format!("penstock {:016x}\n", env.random_u64());
    let work = env.blocking(move || write_and_read(&path, &content));
    match env.timeout(limit, work).await {
        // The mount is needed to make space.
        Ok(Err(error)) if is_full(&error) => {
            out::say("the cluster is full; remove files from it, or from the disk that it is on");
            Ok(())
        }
        Ok(done) => done.with_context(|| format!("the mount {} does not work", mount.display())),
        Err(_) => bail!(
            "the mount {} did not respond within {} s; see `penstock dev status` and the logs",
            mount.display(),
            limit.as_secs()
        ),
    }
}

fn is_full(error: &anyhow::Error) -> bool {
    error.downcast_ref().map(io::Error::kind) == Some(io::ErrorKind::StorageFull)
}

fn write_and_read(path: &PathBuf, content: &str) -> anyhow::Result<()> {
    let mut file = File::create(path).context("create a file")?;
    file.write_all(content.as_bytes()).context("write a file")?;
    file.sync_all().context("sync a file")?;
    drop(file);
    let found = fs::read_to_string(path).context("read the file back")?;
    if found != content {
        bail!("the content of the file differs from what was written");
    }
    fs::remove_file(path).context("remove the file")
}
