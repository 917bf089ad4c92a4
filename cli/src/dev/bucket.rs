//! The bucket of `dev up --bucket`: the files of a directory, which appear in the mount.

use std::{fs, path::Path};

use anyhow::Context as _;
use common::{env::Env, private};

use crate::{
    admin::{dataset, dataset::args::DatasetAddArgs},
    cluster, out,
};

/// The URL of the bucket for the mover.
pub(crate) const URL: &str = "s3://local";
/// Where its files appear.
const PATH: &str = "/bucket";
/// How many example files there are, and how long each is.
const SAMPLES: u32 = 16;
const SAMPLE_BYTES: usize = 1 << 20;

const README: &str = "\
This directory plays the role of a bucket. Its files appear in the mount, below bucket/.

Put more files here, then run: penstock admin dataset refresh /bucket
";

/// Creates the directory with some files. Keeps one that exists.
pub(crate) fn create(directory: &Path) -> anyhow::Result<()> {
    if directory.exists() {
        return Ok(());
    }
    let made = || {
        private::make_directory(directory, private::OWNER_ONLY)?;
        fs::write(directory.join("README.txt"), README)?;
        let samples = directory.join("samples");
        fs::create_dir(&samples)?;
        for number in 1..=SAMPLES {
            let line = format!("sample {number:02}\n");
            let content = line.repeat(SAMPLE_BYTES / line.len());
            fs::write(samples.join(format!("{number:02}.txt")), content)?;
        }
        std::io::Result::Ok(())
    };
    made().with_context(|| format!("cannot create the bucket {}", directory.display()))
}

/// Lets the files of the bucket appear in the file system.
pub(crate) async fn add(env: &Env, cluster: &Path) -> anyhow::Result<()> {
    let (client, end) = cluster::connect(env, cluster).await?;
    let args = DatasetAddArgs {
        source: URL.to_owned(),
        path: PATH.to_owned(),
        owner: "0:0".to_owned(),
        mode: 0o644,
        chunk_size: 4 << 20,
        table: None,
        limit: None,
        refresh: None,
        keep: false,
        prefetch: types::data_set::PREFETCH_USUAL,
        upload: false,
        allow_empty: true,
    };
    out::say("  data set     listing the bucket");
    let added = dataset::add(&client, &args, false).await;
    client.end_session().await;
    end.trigger();
    added
}
