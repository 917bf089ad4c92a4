//! The space of the disk on which a server keeps its data directory. Managers and metadata servers
//! report it, because nothing can be changed any more when it is full.

use std::{path::PathBuf, sync::Arc, time::Duration};

use common::{
    data_dir,
    env::Env,
    sync::Mutex,
    worker::{Next, Worker},
};
use types::{id::DiskIndex, rpc::mgmtd::DiskReport};

/// How often the space is determined.
const INTERVAL: Duration = Duration::from_secs(5);

/// The last known space. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct DataDisk(Arc<Mutex<Option<DiskReport>>>);

impl DataDisk {
    /// What a heartbeat reports.
    pub fn report(&self) -> Vec<DiskReport> {
        self.0.lock().iter().cloned().collect()
    }

    /// The worker that determines the space of the disk with the directory `path`.
    pub fn watch(&self, env: &Env, path: PathBuf) -> impl Worker + use<> {
        Watch {
            env: env.clone(),
            path,
            disk: self.clone(),
        }
    }
}

struct Watch {
    env: Env,
    path: PathBuf,
    disk: DataDisk,
}

impl Worker for Watch {
    fn name(&self) -> &'static str {
        "data-disk"
    }

    async fn step(&mut self) -> Next {
        let path = self.path.clone();
        // If the disk hangs, this waits and nothing else does.
        match self.env.blocking(move || data_dir::space(&path)).await {
            Ok(space) => {
                *self.disk.0.lock() = Some(DiskReport {
                    times: types::rpc::mgmtd::DiskTimes::default(),
                    disk: DiskIndex(0),
                    id: None,
                    capacity_bytes: space.capacity_bytes,
                    used_bytes: space.used_bytes,
                    failure: None,
                });
            }
            Err(error) => {
                tracing::debug!(%error, "cannot determine the space of the data directory");
            }
        }
        Next::Wait(INTERVAL)
    }

    fn status(&self) -> String {
        match &*self.disk.0.lock() {
            Some(disk) => format!("{} of {} bytes used", disk.used_bytes, disk.capacity_bytes),
            None => "unknown".to_owned(),
        }
    }
}
