//! Races between a change and the first use of its file on other hosts (protocol MS2 to MS9).
//!
//! Marks are decided when a host uses a directory or a file for the first time,
//! which long-lived clients rarely do. So each race has new clients, a new file and mostly a new
//! directory. The others read at the moment at which a change returns, so that they use what they
//! have cached.

use std::{collections::BTreeSet, time::Duration};

use common::sync::Mutex;
use futures::future::{join, join_all, try_join_all};
use net::Gone;

use super::{Placement, SimClient, is_locked, name};
use crate::{
    context::Context,
    history::{Action, CELLS},
};

/// The races that run at a time, and the clients of each.
pub(crate) const LANES: u32 = 3;
const CLIENTS: u32 = 3;
/// The races of a lane.
const RACES: u32 = 3;
/// The most lookups of a client beside one change.
const LOOKUPS_MAX: u32 = 24;
/// A client discards no data after a pause of this length, also if servers are away after it.
const PAUSE_MAX: Duration = Duration::from_secs(8);

/// How many clients the races add to those of the scenario.
pub(crate) const ALL_CLIENTS: u32 = LANES * CLIENTS;

/// The numbers of the clients whose changes have not returned.
type Running = Mutex<BTreeSet<u32>>;

/// The races of one lane, one after the other.
pub(crate) struct Races {
    pub(crate) context: Context,
    pub(crate) placement: Placement,
    pub(crate) lane: u32,
    /// The number of clients that the scenario has.
    pub(crate) other_clients: u32,
    pub(crate) has_short_faults: bool,
}

/// The files of all races, which follow those of the scenario.
pub(crate) fn files(others: u32) -> impl Iterator<Item = u32> {
    let files = (others..).filter(|file| !is_locked(*file));
    files.take((LANES * RACES) as usize)
}

impl Races {
    pub(crate) async fn run(self) {
        let files = files(self.placement.chunks).skip(self.lane as usize);
        for file in files.step_by(LANES as usize) {
            if let Err(error) = self.race(file).await {
                let log = &self.context.log;
                log.add(format_args!("no race for file {file}: {error}"));
            }
        }
    }

    fn one_in(&self, count: u64) -> bool {
        self.context.env.random_below(count) == 0
    }

    /// Each order of magnitude is as likely as the next.
    fn up_to(&self, longest: Duration) -> Duration {
        let env = &self.context.env;
        let micros = (longest.as_micros() as u64) >> env.random_below(6);
        Duration::from_micros(env.random_below(micros + 1))
    }

    async fn race(&self, file: u32) -> Result<(), String> {
        let (context, first) = (&self.context, self.other_clients + self.lane * CLIENTS + 1);
        let clients = (first..first + CLIENTS)
            .map(|number| SimClient::mounted(context, number, self.placement));
        let mut clients = try_join_all(clients).await?;
        // Servers have older marks on the top directory.
        if !self.one_in(4) {
            let maker = clients[context.env.random_below(2) as usize].mount();
            let directory = maker.make_directory(file).await;
            let directory = directory.map_err(|status| status.to_string())?;
            for mount in clients.iter_mut().filter_map(|it| it.mount.as_mut()) {
                mount.directory = Some(directory);
            }
        }
        // Until then, only the first client uses the file.
        let shared_from = [0, 1, 1, 2][context.env.random_below(4) as usize];
        for cell in 0..CELLS {
            if cell > shared_from {
                clients.rotate_left(self.context.env.random_below(3) as usize);
            }
            let users = if cell < shared_from { 1 } else { usize::MAX };
            self.step(&clients[..clients.len().min(users)], file, cell)
                .await;
            let longest = Duration::from_millis(if self.one_in(4) { 3000 } else { 100 });
            context.env.sleep(self.up_to(longest)).await;
        }
        self.read(&clients, file, 1).await;
        join_all(clients.iter().map(|it| it.mount().files.disconnect())).await;
        Ok(())
    }

    /// The first client changes the file, and sometimes the second one too. The others look it up
    /// meanwhile.
    async fn step(&self, clients: &[SimClient], file: u32, cell: usize) {
        let changers = clients.len().min(1 + usize::from(self.one_in(3)));
        let running: &Running =
            &Mutex::new(clients[..changers].iter().map(|it| it.number).collect());
        let changes = clients[..changers].iter().map(|client| async move {
            let env = &self.context.env;
            env.sleep(self.up_to(Duration::from_millis(30))).await;
            let _written_down = client.run(file, self.change(client, cell)).await;
            // A client that is still writing reads its own buffer, also if the chain has a later
            // write by now.
            let others = clients
                .iter()
                .filter(|it| !running.lock().contains(&it.number));
            let others: Vec<SimClient> = others.cloned().collect();
            running.lock().remove(&client.number);
            join(self.pause(client), self.read(&others, file, 2)).await;
        });
        let lookups = clients[changers..].iter().filter(|_| !self.one_in(3));
        let lookups = lookups.map(|client| self.look_up(client, file, running));
        join(join_all(changes), join_all(lookups)).await;
        self.read(clients, file, 2).await;
    }

    /// Most changes give the file another length or its name another inode, because clients cache
    /// these.
    fn change(&self, client: &SimClient, cell: usize) -> Action {
        match client.below(8) {
            0 | 1 if cell > 0 => client.write(0, CELLS),
            2 if cell > 0 => client.draw(),
            _ => client.write(cell, 1),
        }
    }

    /// Sometimes takes a client away just after it has closed a file.
    async fn pause(&self, client: &SimClient) {
        if self.has_short_faults && self.one_in(8) {
            let (network, name) = (&self.context.network, name(client.number));
            let length = PAUSE_MAX - self.up_to(PAUSE_MAX);
            let log = &self.context.log;
            log.add(format_args!("{name} pauses for {length:?}"));
            network.remove(&name, Gone::Silent);
            self.context.env.sleep(length).await;
            network.bring_back(&name);
        }
    }

    /// Fills the cache of a client again and again while changes are running.
    async fn look_up(&self, client: &SimClient, file: u32, running: &Running) {
        let env = &self.context.env;
        env.sleep(self.up_to(Duration::from_millis(200))).await;
        for count in (1..=LOOKUPS_MAX).take_while(|_| !running.lock().is_empty()) {
            client.mount().look_up(file).await;
            env.sleep(self.up_to(Duration::from_millis(4) * count))
                .await;
        }
    }

    /// One in so many of these clients reads the file now.
    async fn read(&self, clients: &[SimClient], file: u32, one_in: u64) {
        let readers = clients.iter().filter(|_| self.one_in(one_in));
        join_all(readers.map(|client| client.run(file, Action::Read))).await;
    }
}
