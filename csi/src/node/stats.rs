//! `NodeGetVolumeStats` (protocol KU11). It answers in time also if the mount does not.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use common::{env::Env, sync::Mutex};
use rustix::{
    fs::{AtFlags, CWD, StatxFlags, statfs, statx},
    io::Errno,
};
use tokio::sync::{Semaphore, watch};
use tonic::Status;

use super::{
    bind::{self, DirectoryId},
    source::FUSE,
};
use crate::proto::v1::{
    NodeGetVolumeStatsResponse, VolumeCondition, VolumeUsage, volume_usage::Unit,
};

/// After this time, the mount gives up the quota and reports the numbers of the whole file system
/// (protocol HD5).
const ANSWER_LIMIT: Duration = Duration::from_secs(2);
/// The threads that may wait for the mount.
const THREADS_MAX: usize = 64;

/// The total, free and available amount, of bytes and then of inodes. Less is available than free
/// if the cluster has less than the quota.
type Usage = [[u64; 3]; 2];
/// `None` until the request has ended. Its sender is dropped without a result if it was too late.
type Answer = watch::Receiver<Option<Result<Usage, Errno>>>;

/// Asks the mount for the usage of volumes, on a bounded number of threads that may hang.
pub(super) struct Stats {
    env: Env,
    under_way: Arc<Mutex<BTreeMap<DirectoryId, Answer>>>,
    threads: Arc<Semaphore>,
}

impl Stats {
    pub(super) fn new(env: &Env) -> Self {
        Self {
            env: env.clone(),
            under_way: Arc::default(),
            threads: Arc::new(Semaphore::new(THREADS_MAX)),
        }
    }

    /// `fence` describes the fence of the mount, and `silence` explains why it does not answer.
    pub(super) async fn of(
        &self,
        path: PathBuf,
        fence: Option<String>,
        silence: impl FnOnce() -> Status,
    ) -> Result<NodeGetVolumeStatsResponse, Status> {
        let not_found =
            || Status::not_found(format!("no volume is published at {}", path.display()));
        let mounted = bind::mounted_at(&path)
            .ok()
            .flatten()
            .filter(|_| path.is_absolute());
        let mut answer = self.ask(mounted.ok_or_else(not_found)?, &path);
        let answer = self
            .env
            .timeout(ANSWER_LIMIT, answer.wait_for(Option::is_some))
            .await;
        let message = match answer.ok().and_then(|answer| *answer.ok()?) {
            // The volume for rings has no numbers, and no fence concerns it.
            Some(Ok(usage)) if usage == Usage::default() => return Ok(response(usage, None)),
            Some(Ok(usage)) => return Ok(response(usage, fence)),
            Some(Err(Errno::NOTCONN | Errno::CONNABORTED)) => {
                "the mount of this node was lost; delete the pod, because a restart of its containers does not help".to_owned()
            }
            Some(Err(Errno::STALE | Errno::NOENT)) => {
                "the directory of the volume was removed".to_owned()
            }
            Some(Err(errno)) => {
                format!("the volume cannot be used: {errno}; see the log of the pod of the mount")
            }
            None => silence().message().to_owned(),
        };
        Ok(response(Usage::default(), Some(message)))
    }

    /// Begins a request, unless one is under way for this directory.
    fn ask(&self, directory: DirectoryId, path: &Path) -> Answer {
        let mut under_way = self.under_way.lock();
        let answer = under_way.entry(directory).or_insert_with(|| {
            let (sender, answer) = watch::channel(None);
            let (env, path, threads, all) = (
                self.env.clone(),
                path.to_owned(),
                self.threads.clone(),
                self.under_way.clone(),
            );
            drop(self.env.spawn("stats", async move {
                let (_permit, begun) = (threads.acquire().await, env.now());
                let usage = env.blocking(move || usage(&path)).await;
                all.lock().remove(&directory);
                if env.now() < begun + ANSWER_LIMIT {
                    sender.send_replace(Some(usage));
                }
            }));
            answer
        });
        answer.clone()
    }
}

fn usage(path: &Path) -> Result<Usage, Errno> {
    if statx(CWD, path, AtFlags::STATX_FORCE_SYNC, StatxFlags::NLINK)?.stx_nlink == 0 {
        return Err(Errno::STALE);
    }
    let space = statfs(path)?;
    let bytes = |blocks: u64| blocks.saturating_mul(space.f_frsize.unsigned_abs());
    // The volume for rings has no files.
    Ok(match space.f_type {
        FUSE => [
            [space.f_blocks, space.f_bfree, space.f_bavail].map(bytes),
            [space.f_files, space.f_ffree, space.f_ffree],
        ],
        _ => Usage::default(),
    })
}

/// The kubelet ignores a reply without numbers, so an abnormal one has zeros.
fn response(usage: Usage, trouble: Option<String>) -> NodeGetVolumeStatsResponse {
    let usage = [Unit::Bytes, Unit::Inodes]
        .into_iter()
        .zip(usage)
        .map(|(unit, amounts)| {
            let [total, free, available] =
                amounts.map(|amount| i64::try_from(amount).unwrap_or(i64::MAX));
            VolumeUsage {
                available,
                total,
                used: (total - free).max(0),
                unit: unit.into(),
            }
        });
    NodeGetVolumeStatsResponse {
        usage: usage.collect(),
        volume_condition: Some(VolumeCondition {
            abnormal: trouble.is_some(),
            message: trouble.unwrap_or_else(|| "the volume works".to_owned()),
        }),
    }
}
