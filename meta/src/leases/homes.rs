//! Keeps the record of each client in the store: with which server it has its term
//! (protocol MS1 and MS9).
//!
//! That server answers for all write leases of the client, also for those that others have given.
//! **A write lease ends by silence only when the record is removed.** A client that finds no record
//! is told that it was cut off. So no server ends a lease of a client that another one hears. If
//! the server of a record is gone, each server that needs the client adopts it, and counts its
//! silence from then on.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use common::{
    env::{Instant, Mistake},
    worker::{Next, Worker},
};
use kv::{Kv, ReadMode, Transaction, transact_urgently};
use types::{
    id::ClientId,
    rpc::meta::{FollowReply, FollowRequest},
    status::{Status, StatusCode},
};

use super::{
    LeaseServer,
    earlier::Earlier,
    table::{Known, Table},
};
use crate::{
    error::MetaError,
    store::server::{leased, leased::Home},
};

/// How often the records of clients without a term are looked at.
const CHECK_EVERY: Duration = Duration::from_millis(250);
/// The time limit for that. Clients that come meanwhile may have to wait.
const CHECK_LIMIT: Duration = Duration::from_secs(1);
/// The most records of one transaction.
const BATCH: usize = 4096;

impl LeaseServer {
    /// Renews the term of a client, and returns what changes.
    ///
    /// # Errors
    /// `NotReady` when this server may not grant terms; `Conflict` when the client has turned to
    /// another server since; the error of the store.
    pub(crate) async fn follow(
        &self,
        kv: &dyn Kv,
        client: ClientId,
        request: FollowRequest,
        deadline: Instant,
    ) -> Result<FollowReply, MetaError> {
        if request.ends {
            let _noting = self.noting.write().await;
            let reply = self.poll(client, &request).await.unwrap_or_default();
            self.unsettle(&[client]);
            transact_urgently(&self.env, kv, deadline, |txn| {
                Box::pin(async move {
                    leased::store(txn, client, None);
                    Ok::<_, MetaError>(())
                })
            })
            .await?;
            self.table.lock().homes.remove(&client);
            return Ok(reply);
        }
        if !self.table.lock().is_home(client, request.moves) {
            self.settle(kv, client, request.moves, deadline).await?;
        }
        self.poll(client, &request).await.ok_or_else(not_ready)
    }

    /// Stores that a client has its term here. It gets no leases before that, so that other servers
    /// know of them.
    async fn settle(
        &self,
        kv: &dyn Kv,
        client: ClientId,
        moves: u64,
        deadline: Instant,
    ) -> Result<(), MetaError> {
        let _noting = self.noting.read().await;
        let process = self.granting_process().ok_or_else(not_ready)?;
        let home = Home {
            process,
            moves,
            has_ended: false,
        };
        transact_urgently(&self.env, kv, deadline, |txn| {
            Box::pin(async move {
                let before = leased::load(txn, &[client], ReadMode::Serializable)
                    .await?
                    .pop()
                    .flatten();
                if before.is_some_and(|before| before.moves > moves) {
                    let message =
                        "the client has turned to another metadata server since this request";
                    return Err(Status::new(StatusCode::Conflict, message).into());
                }
                // Before the commit, because other servers may ask as soon as it has taken effect.
                let mut table = self.table.lock();
                if table
                    .homes
                    .get(&client)
                    .is_none_or(|known| known.home.moves <= moves)
                    && before != Some(home)
                {
                    table.arrived(client, before, self.env.now());
                    table.homes.insert(
                        client,
                        Known {
                            home,
                            is_stored: false,
                        },
                    );
                }
                leased::store(txn, client, Some(&home));
                Ok::<_, MetaError>(())
            })
        })
        .await?;
        let mut table = self.table.lock();
        if !table.homes.contains_key(&client) {
            table.arrived(client, Some(home), self.env.now());
        }
        let known = table.homes.entry(client).or_insert(Known {
            home,
            is_stored: true,
        });
        known.is_stored |= known.home == home;
        Ok(())
    }

    /// The next request of these clients stores their records again.
    fn unsettle(&self, clients: &[ClientId]) {
        let homes = &mut self.table.lock().homes;
        for client in clients {
            homes
                .entry(*client)
                .and_modify(|known| known.is_stored = false);
        }
    }

    /// Answers for a client whose server is gone, unless it has come here since.
    pub(super) fn adopt(&self, client: ClientId, home: Home) {
        let mut table = self.table.lock();
        if table
            .homes
            .get(&client)
            .is_none_or(|known| known.home.moves < home.moves)
        {
            table.arrived(client, Some(home), self.env.now());
            table.homes.insert(
                client,
                Known {
                    home,
                    is_stored: true,
                },
            );
        }
    }

    /// Takes over from the previous server of a store that has one at a time. That server has ended
    /// before this call.
    pub(crate) fn take_over(&self, records: &[(ClientId, Home)]) {
        let now = self.env.now();
        let mut table = self.table.lock();
        // This server may have waited for long, and what it knows from an earlier time is over.
        // Requests that are running have tickets.
        let (recent, valid_until) = (std::mem::take(&mut table.recent), table.valid_until);
        let held_max = table.held_max;
        *table = Table::new(self.new_process(), now);
        (table.recent, table.valid_until, table.held_max) = (recent, valid_until, held_max);
        let is_stored = true;
        table.homes.extend(records.iter().map(|(client, home)| {
            (
                *client,
                Known {
                    home: *home,
                    is_stored,
                },
            )
        }));
        if !self.env.makes_mistake(Mistake::ForgetTerms) {
            let clients = records
                .iter()
                .map(|(client, home)| (*client, home.has_ended));
            table.earlier = Earlier::new(clients.collect(), now);
        }
    }

    /// Ends the write leases of evicted clients, whose terms are over.
    pub(crate) fn end_write_leases(&self, clients: &[ClientId]) {
        let mut table = self.table.lock();
        table.writers.end_all(|it| clients.contains(&it));
        for client in clients {
            table.earlier.forget(*client);
        }
    }

    /// Stores that all clients of this server besides these have given up their leases, so that the
    /// next server need not wait for them.
    pub(crate) async fn note_ended(
        &self,
        kv: &dyn Kv,
        except: &BTreeSet<ClientId>,
        deadline: Instant,
    ) -> Result<(), MetaError> {
        let _noting = self.noting.write().await;
        let (homes, now) = (self.table.lock().homes.clone(), self.env.now());
        // Terms of the predecessor may not be over either.
        if self
            .table
            .lock()
            .earlier
            .terms_end(None, false, now)
            .is_some()
        {
            return Ok(());
        }
        let homes = &homes;
        transact_urgently(&self.env, kv, deadline, |txn| {
            Box::pin(async move {
                for (client, known) in homes.iter().filter(|(client, _)| !except.contains(client)) {
                    leased::store(
                        txn,
                        *client,
                        Some(&Home {
                            has_ended: true,
                            ..known.home
                        }),
                    );
                }
                Ok::<_, MetaError>(())
            })
        })
        .await
    }

    /// Looks at the records of the clients without a term. Removes those of silent clients, and
    /// stops answering for clients whose records have changed.
    async fn check_homes(&self, kv: &dyn Kv) -> Result<(), MetaError> {
        if self.absent_clients().is_empty() {
            return Ok(());
        }
        let _noting = self.noting.write().await;
        let absent = &self.absent_clients();
        let silent: Vec<ClientId> = absent
            .iter()
            .filter(|it| it.is_silent)
            .map(|it| it.client)
            .collect();
        self.unsettle(&silent);
        let deadline = self.env.now() + CHECK_LIMIT;
        let left = transact_urgently(&self.env, kv, deadline, |txn| {
            Box::pin(find_left(txn, absent))
        })
        .await?;
        let mut table = self.table.lock();
        for Absent { client, home, .. } in left {
            if table
                .homes
                .get(&client)
                .is_some_and(|known| known.home == home)
            {
                table.homes.remove(&client);
                table.end_write_leases(client);
            }
        }
        self.confirmed.notify_waiters();
        Ok(())
    }

    fn absent_clients(&self) -> Vec<Absent> {
        let (table, now) = (self.table.lock(), self.env.now());
        let absent = table
            .homes
            .iter()
            .filter(|(client, _)| !table.has_term(**client, now));
        let absent = absent.map(|(client, known)| Absent {
            client: *client,
            home: known.home,
            is_silent: table.is_silent(*client),
        });
        // Only other servers can change a record.
        absent
            .filter(|it| it.is_silent || table.marks.is_some())
            .take(BATCH)
            .collect()
    }
}

/// A client without a term for which this server answers.
#[derive(Clone, Copy, Debug)]
struct Absent {
    client: ClientId,
    home: Home,
    is_silent: bool,
}

/// Removes the records of silent clients. Returns those clients whose records are not the known
/// ones any more.
async fn find_left(txn: &mut dyn Transaction, absent: &[Absent]) -> Result<Vec<Absent>, MetaError> {
    let clients: Vec<ClientId> = absent.iter().map(|it| it.client).collect();
    let stored = leased::load(txn, &clients, ReadMode::Serializable).await?;
    let mut left = Vec::new();
    for (absent, stored) in absent.iter().zip(stored) {
        let is_known = stored == Some(absent.home);
        if is_known && absent.is_silent {
            leased::store(txn, absent.client, None);
        }
        // A commit of this server with an unknown result may still store the known record. Writing
        // the present one prevents that.
        if !is_known && stored.is_none_or(|stored| stored.moves <= absent.home.moves) {
            leased::store(txn, absent.client, stored.as_ref());
        }
        left.extend((!is_known || absent.is_silent).then_some(*absent));
    }
    Ok(left)
}

fn not_ready() -> MetaError {
    let message = "this metadata server grants no terms, because its store has not answered for a while; its /healthz says more";
    Status::new(StatusCode::NotReady, message).into()
}

/// The background worker that removes the records of clients that are gone.
#[derive(Debug)]
pub(crate) struct HomeKeeper {
    pub(crate) leases: Arc<LeaseServer>,
    pub(crate) kv: Arc<dyn Kv>,
}

impl Worker for HomeKeeper {
    fn name(&self) -> &'static str {
        "client-records"
    }

    async fn step(&mut self) -> Next {
        if let Err(error) = self.leases.check_homes(&*self.kv).await {
            // The readiness report says that the store fails.
            tracing::debug!(%error, "cannot look at the records of clients");
        }
        Next::Wait(CHECK_EVERY)
    }

    fn status(&self) -> String {
        format!("{} clients", self.leases.table.lock().homes.len())
    }
}
