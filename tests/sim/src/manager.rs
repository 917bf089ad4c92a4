//! A member of the manager group, which can be disconnected and stopped, and started again with its
//! directory.

use std::{collections::BTreeMap, path::PathBuf};

use common::shutdown::Shutdown;
use mgmtd::{JobSettings, MgmtdConfig, Running};
use net::Gone;

use crate::context::Context;

/// The first node id of the managers. It is above those of the storage nodes, also in the largest
/// clusters.
const FIRST_ID: u32 = 10_001;

pub(crate) struct Manager {
    context: Context,
    index: u32,
    data: PathBuf,
    jobs: JobSettings,
    /// The first manager creates the cluster at its first start.
    bootstraps: bool,
    running: Option<(Running, Shutdown)>,
}

/// The name of a manager on the network.
pub(crate) fn name(index: u32) -> String {
    format!("manager-{index}")
}

/// The addresses of the managers in a group.
pub(crate) fn addresses(group: u32) -> Vec<String> {
    (0..group)
        .map(|index| format!("mem://{}", name(index)))
        .collect()
}

impl Manager {
    pub(crate) fn new(context: &Context, index: u32, data: PathBuf, jobs: JobSettings) -> Self {
        let mut context = context.clone();
        if let Some(meter) = context.meter.clone() {
            context.env = context.env.with_meter(meter);
        }
        Self {
            context,
            index,
            data,
            jobs,
            bootstraps: index == 0,
            running: None,
        }
    }

    pub(crate) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    pub(crate) async fn start(&mut self) -> Result<(), String> {
        let name = name(self.index);
        self.context.network.bring_back(&name);
        let members = (FIRST_ID..).map(|id| id.to_string());
        let members: BTreeMap<_, _> = members.zip(self.context.managers.clone()).collect();
        let config = MgmtdConfig {
            node_id: FIRST_ID + self.index,
            listen: format!("mem://{name}"),
            members: if members.len() == 1 {
                BTreeMap::new()
            } else {
                members
            },
            data: self.data.clone(),
            access: self.context.first_list.clone().unwrap_or_default(),
            bootstrap: std::mem::take(&mut self.bootstraps),
            jobs: self.jobs,
            ..MgmtdConfig::default()
        };
        let (env, endpoint) = (self.context.env.clone(), self.context.endpoint(&name));
        let shutdown = Shutdown::new();
        let served = mgmtd::serve_on(config, env, endpoint, shutdown.clone()).await;
        let running = served.map_err(|error| format!("{name} does not start: {error}"))?;
        self.running = Some((running, shutdown));
        Ok(())
    }

    /// First disconnects the manager, and then stops it. The content of its log stays, because
    /// every append is one complete write.
    pub(crate) async fn end(&mut self, gone: Gone) {
        if let Some((running, shutdown)) = self.running.take() {
            self.context.network.remove(&name(self.index), gone);
            shutdown.trigger();
            running.join().await;
        }
    }
}
