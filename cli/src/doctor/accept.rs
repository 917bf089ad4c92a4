//! `penstock doctor --accept`: writes and reads files through a mount, one chunk at a time. A write
//! takes as long as the slowest node of its chain, which shows the slow nodes.

use std::{
    collections::BTreeSet,
    fs::File,
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::Path,
    time::Duration,
};

use anyhow::{Context as _, Result, anyhow, ensure};
use common::{buf::BufPool, env::Env};
use handover::mount_table;
use rustix::fs::{OFlags, fcntl_setfl};
use types::{
    id::{InodeId, NodeId},
    layout::Layout,
    routing::RoutingInfo,
    rpc::meta::{GetAttr, InodeRequest},
};

use super::finding::{
    Finding,
    Verdict::{Failure, Warning},
};
use crate::{
    cluster::{ANSWER_LIMIT, Cluster},
    out,
};

/// The chunks of each file. Each new file has other chains.
const CHUNKS: u32 = 32;
/// A file that takes longer counts as an outage.
const FILE_LIMIT: Duration = Duration::from_secs(60);
/// A node is compared only if so many writes went to it, and as many did not.
const SAMPLES_MIN: usize = 8;

/// What was measured for one chunk.
struct Sample {
    nodes: BTreeSet<NodeId>,
    bytes: u32,
    write: Duration,
    read: Duration,
}

pub(super) async fn run(env: &Env, directory: &Path, seconds: u32) -> Result<Vec<Finding>> {
    let not_mounted = || format!("{} is not in a mount of Penstock", directory.display());
    let point =
        mount_table::containing(&mount_table::absolute(directory)?)?.with_context(not_mounted)?;
    let mounted = mount_table::mounted_at(&point)?.with_context(not_mounted)?;
    let cluster = Cluster::open(env, Path::new(&mounted.source)).context(
        "--accept needs the cluster file of the mount, so run it as the user who has mounted",
    )?;
    out::progress(&format!(
        "writing and reading in {} for {seconds} s",
        directory.display()
    ));
    let (end, mut samples) = (env.now() + Duration::from_secs(seconds.into()), Vec::new());
    while samples.is_empty() || env.now() < end {
        let measured = env
            .timeout(FILE_LIMIT, measure_file(env, &cluster, directory))
            .await;
        match measured.unwrap_or_else(|_| Err(anyhow!("a file has taken more than a minute"))) {
            Ok(more) => samples.extend(more),
            Err(error) => {
                return Ok(vec![Failure.unless(
                    "I/O",
                    Err(error),
                    "see `penstock status` and the log of the mount",
                )]);
            }
        }
    }
    let bytes: u64 = samples.iter().map(|it| u64::from(it.bytes)).sum();
    let rate = |time: fn(&Sample) -> Duration| {
        bytes as f64 / 1e6 / samples.iter().map(time).sum::<Duration>().as_secs_f64()
    };
    let text = format!(
        "{} verified; one request at a time writes {:.0} MB/s and reads {:.0} MB/s",
        out::bytes(bytes),
        rate(|it| it.write),
        rate(|it| it.read)
    );
    Ok(vec![
        Failure.unless("I/O", Ok(text), ""),
        Warning.unless(
            "slow nodes",
            compare(&samples),
            "see `penstock admin disk list`, and run `penstock admin net check` for them",
        ),
    ])
}

async fn measure_file(env: &Env, cluster: &Cluster, directory: &Path) -> Result<Vec<Sample>> {
    let (map, directory, own) = (cluster.routing().await?, directory.to_owned(), env.clone());
    // It has no name, so nothing is left after Ctrl-C.
    let create =
        move || tempfile::tempfile_in(directory).and_then(|it| Ok((it.metadata()?.ino(), it)));
    let (number, file) = env.blocking(create).await.context("cannot create a file")?;
    let request = InodeRequest {
        inode: InodeId(number),
    };
    let inode = cluster
        .ask_meta::<GetAttr>(&map, &request, ANSWER_LIMIT)
        .await?;
    let layout = inode.layout().context("the file has no layout")?.clone();
    env.blocking(move || write_and_verify(&own, &file, &layout, &map))
        .await
}

fn write_and_verify(
    env: &Env,
    file: &File,
    layout: &Layout,
    map: &RoutingInfo,
) -> Result<Vec<Sample>> {
    fcntl_setfl(file, OFlags::DIRECT)?;
    let (pool, bytes) = (BufPool::new(0), layout.chunk_size.min(1 << 20));
    let [mut content, mut found] = [(); 2].map(|()| pool.allocate(bytes as usize));
    let measure = |index| {
        content
            .as_chunks_mut::<8>()
            .0
            .iter_mut()
            .for_each(|it| it.copy_from_slice(&env.random_u64().to_le_bytes()));
        let (offset, began) = (u64::from(index) * u64::from(layout.chunk_size), env.now());
        file.write_all_at(&content, offset)
            .and_then(|()| file.sync_data())
            .context("cannot write")?;
        let written = env.now();
        file.read_exact_at(&mut found, offset)
            .context("cannot read")?;
        let (write, read) = (written - began, env.now() - written);
        let nodes = nodes_of(map, layout, index).unwrap_or_default();
        ensure!(
            content[..] == found[..],
            "other bytes were read than written, on the nodes {nodes:?}"
        );
        Ok(Sample {
            nodes,
            bytes,
            write,
            read,
        })
    };
    (0..CHUNKS).map(measure).collect()
}

fn nodes_of(map: &RoutingInfo, layout: &Layout, index: u32) -> Option<BTreeSet<NodeId>> {
    let chain = layout.chain_of(map, index)?;
    chain
        .targets
        .iter()
        .map(|it| Some(map.targets.get(&it.id)?.node))
        .collect()
}

/// A node is slow if even its fast writes take twice as long as the fast ones of other chains.
fn compare(samples: &[Sample]) -> Result<String> {
    let (mut compared, mut slow) = (0, Vec::new());
    for node in BTreeSet::from_iter(samples.iter().flat_map(|it| &it.nodes)) {
        let fast = |has_node| {
            let chosen = samples
                .iter()
                .filter(|it| it.nodes.contains(node) == has_node);
            let mut times = Vec::from_iter(chosen.map(|it| it.write));
            times.sort_unstable();
            (times.len() >= SAMPLES_MIN).then(|| times[times.len() / SAMPLES_MIN])
        };
        if let (Some(own), Some(others)) = (fast(true), fast(false)) {
            compared += 1;
            slow.extend(
                (own > 2 * others)
                    .then(|| format!("node {node} writes in {own:.1?}, others in {others:.1?}")),
            );
        }
    }
    ensure!(slow.is_empty(), "{}", slow.join("; "));
    Ok(match compared {
        0 => String::from("not compared, because each write goes to all nodes"),
        _ => format!("none of {compared}"),
    })
}
