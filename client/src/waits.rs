//! Tells the managers what this client waits for (protocol GR7). That only informs operators: no
//! report of a client sets anything aside.

use std::time::Duration;

use common::{
    env::Env,
    shutdown::ShutdownSignal,
    worker::{Next, Worker, Workers},
};
use discovery::{MgmtdClient, Prober, RoutingCache};
use types::{
    id::ClientId,
    rpc::mgmtd::{ReportWaits, Waits},
    timeouts::REPORT_INTERVAL,
};

use crate::Client;

/// A request is stuck if it has been repeated for this long.
const STUCK_AFTER: Duration = Duration::from_secs(10);
/// A server that has just died counts as alive until it has failed about so many times.
const FAILURES_MIN: u8 = 3;

struct WaitReports {
    env: Env,
    id: ClientId,
    mgmtd: MgmtdClient,
    routing: RoutingCache,
    prober: Prober,
    reported: Waits,
}

/// Probes and reports until shutdown.
pub(crate) fn start(client: &Client, shutdown: ShutdownSignal) {
    let Client {
        env,
        endpoint,
        mgmtd,
        routing,
        id,
        ..
    } = client.clone();
    let prober = Prober::new(&env, &endpoint, &routing);
    drop(env.spawn("probes", prober.clone().run(None, shutdown.clone())));
    let reports = WaitReports {
        env,
        id,
        mgmtd,
        routing,
        prober,
        reported: Waits::default(),
    };
    drop(Workers::default().start(&client.env, shutdown, reports));
}

impl Worker for WaitReports {
    fn name(&self) -> &'static str {
        "waits"
    }

    async fn step(&mut self) -> Next {
        let (now, probes) = (self.env.now(), self.prober.report().into_iter());
        let failing = probes.filter(|it| it.result.is_err_and(|count| count >= FAILURES_MIN));
        let stuck = self
            .routing
            .oldest_wait()
            .filter(|it| now >= it.since + STUCK_AFTER);
        let waits = Waits {
            failed_paths: self.prober.failed_paths(),
            unreachable: failing.map(|probe| probe.peer).collect(),
            stuck: stuck.map(|it| {
                format!(
                    "{} for {} s ({})",
                    it.operation,
                    (now - it.since).as_secs(),
                    it.status.message
                )
            }),
        };
        if waits != Waits::default() || waits != self.reported {
            let report = (self.id, waits);
            match self
                .mgmtd
                .call::<ReportWaits>(&report, now + REPORT_INTERVAL)
                .await
            {
                Ok(()) => self.reported = report.1,
                Err(status) => tracing::debug!(%status, "cannot report what this client waits for"),
            }
        }
        Next::Wait(REPORT_INTERVAL / 2)
    }

    fn status(&self) -> String {
        self.reported.stuck.clone().unwrap_or_default()
    }
}
