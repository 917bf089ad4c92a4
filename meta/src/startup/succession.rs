//! Decides which of several metadata servers on one store serves (protocol LE8).
//!
//! Leases need one server that knows them all. The others stand by: they refuse requests, and clients ask the next server. The one that
//! serves renews a record in the store. If the record stands still, another server takes over.
//!
//! | server | record | does |
//! | --- | --- | --- |
//! | stands by | renewed by another one | looks again |
//! | stands by | has stood still for `SILENT` | takes over, waits for the terms of the clients (LE7), and serves |
//! | serves | its own | renews it |
//! | serves | that of another one | stands by. Its commits have failed since then (`Serving::check`) |

use std::{sync::Arc, time::Duration};

use common::{
    env::{Env, Instant},
    worker::{Next, Worker},
};
use kv::{Kv, transact};
use net::{Endpoint, protection::Protection};
use types::{
    id::ClientId,
    timeouts::{OPERATION_LIMIT, exceeds},
};

use crate::{
    background::prune::LeaseForgetter,
    error::MetaError,
    leases::{SILENT, Serving},
    service::Namespace,
    store::server::{serving, serving::Record},
};

/// How often the record is renewed, or looked at.
const INTERVAL: Duration = Duration::from_millis(500);
/// The time limit for this.
const LIMIT: Duration = Duration::from_secs(1);
// One renewal may fail without a takeover.
const _: () = assert!(exceeds(SILENT, &[INTERVAL, LIMIT, INTERVAL]));
// A takeover is a pause, also if a writer dies with the server.
const _: () = assert!(exceeds(
    OPERATION_LIMIT,
    &[SILENT, INTERVAL, LIMIT, types::lease::SILENCE_LIMIT]
));

/// See the module documentation.
#[derive(Debug)]
pub(crate) struct Succession {
    namespace: Arc<Namespace>,
    candidate: Candidate,
}

impl Succession {
    pub(crate) fn new(
        namespace: &Arc<Namespace>,
        kv: Arc<dyn Kv>,
        serving: Arc<Serving>,
        endpoint: &Endpoint,
    ) -> Self {
        let env = namespace.env.clone();
        Self {
            namespace: namespace.clone(),
            candidate: Candidate {
                protection: endpoint.protection().cloned(),
                env,
                kv,
                serving,
                seen: None,
            },
        }
    }

    async fn renew(&mut self) -> Result<(), MetaError> {
        let serving = self.candidate.serving.clone();
        if !self.candidate.stand_for_election().await? {
            serving.ends();
            return Ok(());
        }
        if !serving.serves() {
            let clients = self.namespace.follow().await?;
            tracing::info!("this metadata server serves from now on");
            serving.begins();
            self.forget_later(clients);
        }
        Ok(())
    }

    /// Runs beside the renewals, which must not wait for it.
    fn forget_later(&self, clients: Vec<ClientId>) {
        let (env, serving) = (self.namespace.env.clone(), self.candidate.serving.clone());
        let mut forgetter = LeaseForgetter::new(&self.namespace, clients);
        self.namespace
            .env
            .spawn_detached("lease-forgetter", async move {
                while let Next::Wait(pause) = forgetter.step().await
                    && serving.serves()
                {
                    env.sleep(pause).await;
                }
            });
    }
}

impl Worker for Succession {
    fn name(&self) -> &'static str {
        "succession"
    }

    async fn step(&mut self) -> Next {
        if let Err(error) = self.renew().await {
            // The readiness report says that the store fails.
            tracing::debug!(%error, "cannot find out which metadata server serves");
            self.candidate.seen = None;
        }
        Next::Wait(INTERVAL)
    }

    fn status(&self) -> String {
        let serves = self.candidate.serving.serves();
        let status = if serves { "serving" } else { "standing by" };
        status.to_owned()
    }
}

/// A server that wants to serve.
#[derive(Debug)]
struct Candidate {
    env: Env,
    /// Without leases, because clients know nothing of the record.
    kv: Arc<dyn Kv>,
    serving: Arc<Serving>,
    protection: Option<Protection>,
    /// The record of another server, and since when it stands still.
    seen: Option<(Record, Instant)>,
}

impl Candidate {
    /// Renews the record, or takes over from a server that is silent. Returns false if this one must not serve.
    async fn stand_for_election(&mut self) -> Result<bool, MetaError> {
        // A server whose key was removed must let another one take over.
        if self
            .protection
            .as_ref()
            .is_some_and(Protection::refuses_all)
        {
            return Ok(false);
        }
        let (begun, process) = (self.env.now(), self.serving.process);
        let silent = self.seen.filter(|(_, since)| *since + SILENT <= begun);
        let silent = silent.map(|(record, _)| record);
        // Changes of an earlier time, in which this server served too, conflict.
        let begins = !self.serving.serves();
        let found = transact(&self.env, &*self.kv, begun + LIMIT, |txn| {
            Box::pin(async move {
                let found = serving::load(txn).await?;
                let is_own = found.process == Some(process);
                if is_own || found.process.is_none() || Some(found) == silent {
                    if begins {
                        serving::take_over(txn, process);
                    }
                    serving::renew(txn, found);
                    return Ok(None);
                }
                Ok::<_, MetaError>(Some(found))
            })
        });
        match found.await? {
            None => {
                self.seen = None;
                self.serving.renewed(begun);
                Ok(true)
            }
            Some(found) => {
                if self.seen.is_none_or(|(record, _)| record != found) {
                    self.seen = Some((found, self.env.now()));
                }
                Ok(false)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use kv::mem::MemKv;
    use net::protection::{Afterwards, Grants, Principals, SecretKey};
    use types::access::{Principal, Role};

    use super::*;

    fn candidate(env: &Env, kv: &Arc<MemKv>) -> Candidate {
        Candidate {
            env: env.clone(),
            kv: kv.clone(),
            serving: Arc::new(Serving::new(env)),
            protection: None,
            seen: None,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn another_server_takes_over_from_one_whose_key_was_removed() {
        let (env, kv) = (Env::seeded(1), MemKv::new());
        let [mut first, mut second] = [(); 2].map(|()| candidate(&env, &kv));
        let key = SecretKey::generate().unwrap();
        let protection = Protection::new(&key, Afterwards::Encrypted).unwrap();
        let own = Principal {
            name: "meta-1".to_owned(),
            role: Role::Meta,
            node: None,
            invited: false,
        };
        protection.set_principals([(protection.own_key().unwrap(), own)].into(), Grants::new());
        first.protection = Some(protection.clone());
        assert_eq!(first.stand_for_election().await, Ok(true));
        first.serving.begins();
        // As `follow_principals` does when the managers refuse the key.
        protection.set_principals(Principals::new(), Grants::new());
        let limit = env.now() + 2 * SILENT;
        while !second.stand_for_election().await.unwrap() {
            assert!(env.now() < limit, "the standby does not take over");
            assert_eq!(first.stand_for_election().await, Ok(false));
            env.sleep(INTERVAL).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn another_server_takes_over_from_a_silent_one() {
        let (env, kv) = (Env::seeded(1), MemKv::new());
        let [mut first, mut second] = [(); 2].map(|()| candidate(&env, &kv));
        let mut renewed = env.now();
        for _ in 0..20 {
            renewed = env.now();
            assert_eq!(first.stand_for_election().await, Ok(true));
            first.serving.begins();
            assert_eq!(second.stand_for_election().await, Ok(false));
            env.sleep(INTERVAL).await;
        }
        // The first one is suspended while it changes something.
        let mut late = kv.begin();
        assert_eq!(first.serving.check(&mut *late).await, Ok(()));
        late.set(b"key", b"late");
        while !second.stand_for_election().await.unwrap() {
            env.sleep(INTERVAL).await;
        }
        assert!(env.now() - renewed >= SILENT);
        assert!(!first.serving.may_grant() && !first.serving.may_answer());
        second.serving.begins();
        assert!(second.serving.may_grant() && second.serving.may_answer());
        assert_eq!(late.commit().await.err(), Some(kv::KvError::Conflict));
        let mut later = kv.begin();
        assert!(first.serving.check(&mut *later).await.is_err());
        assert_eq!(first.stand_for_election().await, Ok(false));
        assert_eq!(second.stand_for_election().await, Ok(true));
    }
}
