//! Keeps the list of those who may connect to this server current, by a long poll at the manager
//! (protocol section 15).

use std::{pin::pin, time::Duration};

use common::{
    backoff::Backoff,
    env::{Env, Task},
    shutdown::ShutdownSignal,
    trace,
};
use net::{
    Endpoint,
    protection::{Grants, Principals, Protection},
};
use types::{
    rpc::{access::WatchPrincipalsRequest, mgmtd::WatchPrincipals},
    status::StatusCode,
    version::RoutingVersion,
};

use crate::mgmtd::MgmtdClient;

/// How long a poll waits at the manager for a newer list. A server that does not confirm a removal
/// gets no new lease. So it must find out before its lease ends that the manager of its poll does
/// not respond.
const POLL: Duration = Duration::from_millis(1000);
/// A manager that takes this much longer to answer does not respond.
const POLL_MARGIN: Duration = Duration::from_millis(300);

/// After this many refusals without an answer in between, a server believes that its key was
/// removed. One manager with an old list could cause fewer.
const REFUSALS_MAX: u32 = 4;

/// Starts to follow the list of those who may connect to this server, until shutdown. An open
/// cluster may get a list later.
pub fn follow_principals(
    env: &Env,
    endpoint: &Endpoint,
    mgmtd: &MgmtdClient,
    mut shutdown: ShutdownSignal,
) -> Option<Task<()>> {
    let protection = endpoint.protection()?.clone();
    let (clock, mgmtd) = (env.clone(), mgmtd.clone());
    Some(env.spawn("principals", async move {
        tokio::select! {
            () = watch(&clock, &mgmtd, &protection) => {}
            () = shutdown.wait() => {}
        }
    }))
}

async fn watch(env: &Env, mgmtd: &MgmtdClient, protection: &Protection) {
    let first = || Backoff::new(Duration::from_millis(20), Duration::from_millis(500));
    let (mut known, mut backoff) = (RoutingVersion(0), first());
    let mut refusals = 0;
    loop {
        let request = WatchPrincipalsRequest {
            known,
            wait_ms: u64::try_from(POLL.as_millis()).unwrap_or(u64::MAX),
        };
        let limit = POLL + POLL_MARGIN;
        let asked = mgmtd.call_within::<WatchPrincipals>(&request, env.now() + limit, limit);
        // Otherwise every poll would be logged as a slow request.
        let answer = trace::untraced(pin!(asked)).await;
        refusals = match &answer {
            Err(status) if status.code == StatusCode::NotListed => (refusals + 1).min(REFUSALS_MAX),
            Err(_) => refusals,
            Ok(_) => 0,
        };
        if refusals == REFUSALS_MAX && known > RoutingVersion(0) {
            // It would never learn of later removals.
            tracing::error!(
                "the key of this server was removed, so it accepts no client any more; stop it"
            );
            protection.set_principals(Principals::new(), Grants::new());
            known = RoutingVersion(0);
        }
        match answer {
            Ok(Some(list)) => {
                protection.set_policy(Some(list.policy));
                // The next request confirms that removed keys are not accepted any more.
                known = list.version;
                protection.set_list(list.clone());
                mgmtd.learn_principals(list);
                backoff = first();
            }
            Ok(None) => backoff = first(),
            Err(status) => {
                tracing::debug!(%status, "cannot get the list of those who may connect; trying again");
                backoff.wait(env).await;
            }
        }
    }
}
