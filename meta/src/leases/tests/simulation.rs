//! Three clients look at three names of a directory and change them. Messages take time, and
//! clients hang for longer than their terms.

use std::{pin::pin, sync::Arc};

use super::*;

/// The most milliseconds that a message takes.
const MESSAGE_MS: u64 = 20;

/// The rules are those of the mount: a client keeps what it has read if the server says so and no
/// notice has arrived since it asked. It uses it until its term is over.
#[tokio::test(start_paused = true)]
async fn no_client_uses_what_was_there_before_a_change_that_has_ended() {
    for seed in 0..300 {
        let env = Env::seeded(seed);
        let world = Arc::new(World {
            leases: LeaseServer::new(&env),
            values: Mutex::new([0; 3]),
            returned: Mutex::new([0; 3]),
            env: env.clone(),
        });
        let clients = (1..=3).map(|id| {
            let world = world.clone();
            env.spawn("client", async move { world.run(ClientId(id)).await })
        });
        for client in clients.collect::<Vec<_>>() {
            assert!(client.join().await.is_some(), "seed {seed}");
        }
    }
}

struct World {
    leases: LeaseServer,
    /// The store.
    values: Mutex<[u64; 3]>,
    /// The newest value of each name whose change has returned. Each look that begins from now on
    /// must see it.
    returned: Mutex<[u64; 3]>,
    env: Env,
}

/// What a client knows.
#[derive(Default)]
struct Knowledge {
    values: [Option<u64>; 3],
    /// How many notices the client has handled, for each name.
    notices: [u64; 3],
    until: Option<Instant>,
    last: FollowReply,
}

impl Knowledge {
    fn forget(&mut self, place: usize) {
        self.values[place] = None;
        self.notices[place] += 1;
    }

    /// Takes the reply to a poll that was sent at `sent`.
    fn take(&mut self, reply: FollowReply, sent: Instant) {
        for place in 0..3 {
            let own = name(&place.to_string());
            let is_named = reply
                .notices
                .iter()
                .any(|fact| *fact == own || *fact == own.lease());
            if is_named || reply.term != self.last.term {
                self.forget(place);
            }
        }
        self.until = Some(sent + TERM);
        self.last = reply;
    }
}

impl World {
    async fn pause(&self, most_ms: u64) {
        let pause = Duration::from_millis(self.env.random_below(most_ms + 1));
        self.env.sleep(pause).await;
    }

    async fn run(&self, id: ClientId) {
        let knows = Mutex::new(Knowledge::default());
        let polls = pin!(self.poll(id, &knows));
        let work = pin!(async {
            for _ in 0..60 {
                self.pause(300).await;
                let place = usize::try_from(self.env.random_below(3)).unwrap();
                match self.env.random_below(3) {
                    0 => self.change(id, &knows, place).await,
                    _ => self.look(id, &knows, place).await,
                }
            }
        });
        futures::future::select(polls, work).await;
    }

    async fn poll(&self, id: ClientId, knows: &Mutex<Knowledge>) {
        loop {
            let sent = self.env.now();
            let last = knows.lock().last.clone();
            let request = FollowRequest {
                term: last.term,
                confirmed: last.last,
                open: Vec::new(),
                ends: false,
                has_reported: false,
                ..FollowRequest::default()
            };
            self.pause(MESSAGE_MS).await;
            let reply = self.leases.renew(id, request).await;
            let hangs = self.env.random_below(10) == 0;
            self.pause(if hangs { 4000 } else { MESSAGE_MS }).await;
            knows.lock().take(reply, sent);
        }
    }

    async fn change(&self, id: ClientId, knows: &Mutex<Knowledge>, place: usize) {
        self.pause(MESSAGE_MS).await;
        let fact = name(&place.to_string());
        let announced = self.leases.change(author(id), vec![fact]).await;
        let value = {
            let mut values = self.values.lock();
            values[place] += 1;
            values[place]
        };
        self.pause(5).await;
        drop(announced);
        self.pause(MESSAGE_MS).await;
        // Its own change makes wrong what it knew, and what it is reading now.
        knows.lock().forget(place);
        let mut returned = self.returned.lock();
        returned[place] = returned[place].max(value);
    }

    async fn look(&self, id: ClientId, knows: &Mutex<Knowledge>, place: usize) {
        let least = self.returned.lock()[place];
        let (known, notices) = {
            let knows = knows.lock();
            let is_valid = knows.until.is_some_and(|until| until > self.env.now());
            (
                knows.values[place].filter(|_| is_valid),
                knows.notices[place],
            )
        };
        let seen = match known {
            Some(known) => known,
            None => {
                let (value, is_kept) = self.read(id, place).await;
                let mut knows = knows.lock();
                if is_kept && knows.notices[place] == notices {
                    knows.values[place] = Some(value);
                }
                value
            }
        };
        assert!(
            seen >= least,
            "client {id} saw {seen} after {least} had returned"
        );
    }

    /// Asks the server. Also returns whether the client may keep the answer.
    async fn read(&self, id: ClientId, place: usize) -> (u64, bool) {
        self.pause(MESSAGE_MS).await;
        let ticket = self.leases.ticket();
        self.pause(2).await;
        let value = self.values.lock()[place];
        self.pause(2).await;
        let is_kept = self.leases.lends(id, ticket, &[name(&place.to_string())]);
        self.pause(MESSAGE_MS).await;
        (value, is_kept)
    }
}
