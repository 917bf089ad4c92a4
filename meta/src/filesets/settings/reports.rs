//! Tells the managers of the filesets that need attention or keep the most data, for their health
//! checks and their dashboard.

use std::{sync::Arc, time::Duration};

use common::worker::{Next, Worker};
use discovery::MgmtdClient;
use kv::Kv as _;
use types::{
    fileset::{FilesetId, FilesetInfo, Schedule},
    report::FILESETS_MAX,
    rpc::mgmtd::SendFilesets,
};

use crate::{
    error::MetaError,
    filesets::settings,
    service::{Namespace, duty},
    store::filesets::fileset,
};

/// The shortest and the longest time between two reports. Within these, reading the filesets takes
/// a hundredth of the time.
const PAUSE_MIN: Duration = Duration::from_secs(5);
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// The filesets that one transaction reads.
const PAGE: usize = 128;

/// The worker that reports the largest filesets, and those with problems, to the managers.
pub(crate) struct FilesetReports {
    namespace: Arc<Namespace>,
    mgmtd: MgmtdClient,
    /// How many filesets the managers have got last.
    reported: usize,
}

impl FilesetReports {
    pub(crate) fn new(namespace: &Arc<Namespace>, mgmtd: &MgmtdClient) -> Self {
        Self {
            namespace: namespace.clone(),
            mgmtd: mgmtd.clone(),
            reported: 0,
        }
    }

    async fn notable(&self) -> Result<Vec<FilesetInfo>, MetaError> {
        let (mut found, mut last, now_ns) = (
            Vec::<FilesetInfo>::new(),
            FilesetId(0),
            self.namespace.env.wall().0,
        );
        loop {
            let txn = &mut *self.namespace.kv.begin();
            let page = fileset::list(txn, last, PAGE).await?;
            let Some((id, _)) = page.last() else {
                if let Some(first) = found.first_mut().filter(|_| {
                    self.namespace.cluster.routing().version.0 > super::snapshots::VERSIONS_MAX / 2
                }) {
                    first.warnings.push(
                        "the cluster has used half of the inode ids that fit into snapshots"
                            .to_owned(),
                    );
                }
                return Ok(found);
            };
            last = *id;
            for (id, it) in page {
                // Most others are clones.
                if it.top.is_some()
                    && (it.stamp() > 0
                        || it.trash_seconds > 0
                        || it.schedule != Schedule::default())
                {
                    found.push(settings::describe(txn, now_ns, id, it).await?);
                }
            }
            found.sort_by_key(FilesetInfo::rank);
            found.truncate(FILESETS_MAX);
            tokio::task::yield_now().await;
        }
    }
}

impl Worker for FilesetReports {
    fn name(&self) -> &'static str {
        "fileset-reports"
    }

    async fn step(&mut self) -> Next {
        let (env, begun) = (&self.namespace.env, self.namespace.env.now());
        if !self.namespace.is_in_charge(duty::FILESETS) {
            crate::metrics::send_age(0);
            return Next::Wait(PAUSE_MIN);
        }
        // `StoreCheck` reports a store that fails.
        let found = self.notable().await.ok();
        let pause = (100 * (env.now() - begun)).clamp(PAUSE_MIN, PAUSE_MAX);
        if let Some(found) = found.filter(|it| !it.is_empty() || self.reported > 0) {
            crate::metrics::send_age(
                found
                    .iter()
                    .flat_map(|it| &it.transfers)
                    .map(|it| it.age_seconds(env.wall().0))
                    .fold(0, u64::max),
            );
            let request = (self.namespace.cluster.node(), found);
            match self
                .mgmtd
                .call_within::<SendFilesets>(&request, env.now() + PAUSE_MIN, PAUSE_MIN / 5)
                .await
            {
                Ok(()) => self.reported = request.1.len(),
                Err(status) => tracing::debug!(%status, "cannot report the filesets"),
            }
        }
        Next::Wait(pause)
    }

    fn status(&self) -> String {
        format!("{} filesets reported", self.reported)
    }
}
