//! The clients. Each performs one operation after the other, sometimes several at once (`burst`),
//! and records the results.

mod burst;
mod mount;
pub(crate) mod races;
pub(crate) mod snapshots;

use std::time::Duration;

use client::{Content, StorageClient, StorageOptions};
use common::{
    buf::BufPool,
    env::{Env, Task},
    shutdown::{Shutdown, ShutdownSignal},
};
use discovery::{MgmtdClient, RoutingCache};
use net::Endpoint;
use types::{
    id::{ChainTableId, ClientId, InodeId},
    layout::Layout,
    rare::Rare,
    status::{self, Status, StatusCode},
    version::ChainTableVersion,
};

use crate::{
    context::Context,
    history::{Action, Begun, CELL_BYTES, CELLS, Outcome, ROW_BYTES, cell_bytes, row_of},
    notes::Notes,
};

pub(crate) use self::mount::{Mount, is_locked};

/// The table that contains all chains.
pub const TABLE: ChainTableId = ChainTableId(1);
/// The table with groups, if the scenario has one.
pub(crate) const CODED_TABLE: ChainTableId = ChainTableId(2);
/// The size of all chunks.
pub(crate) const CHUNK_SIZE: u32 = 128 << 10;
/// The file of the first chunk. Each chunk is in a file of its own.
const FIRST_INODE: u64 = 1000;

/// The longest pauses between two operations of a client. Half of the pauses are short, so that
/// operations come in bursts.
const PAUSES_MAX: [Duration; 2] = [Duration::from_millis(20), Duration::from_secs(3)];

/// Where the chunks are.
#[derive(Clone, Copy, Debug)]
pub struct Placement {
    /// The version of `TABLE`.
    pub version: ChainTableVersion,
    /// The number of chains in it.
    pub chains: u32,
    /// The number of chunks that the clients share.
    pub chunks: u32,
    /// The file of chunk 0. Each chunk is in a file of its own.
    pub first_inode: u64,
}

impl Placement {
    fn layout(self, chunk: u32) -> Layout {
        Layout {
            table: TABLE,
            table_version: self.version,
            chunk_size: CHUNK_SIZE,
            stripe_size: 1,
            base: chunk % self.chains,
            seed: 0,
            rare: Rare::NONE,
        }
    }
}

/// One client process.
#[derive(Clone, Debug)]
pub struct SimClient {
    env: Env,
    notes: Notes,
    number: u32,
    pub(crate) placement: Placement,
    buffers: BufPool,
    storage: StorageClient,
    /// Set if this client uses files instead of chunks.
    pub(crate) mount: Option<Mount>,
    /// Stops the map subscription that a simulated client has.
    _shutdown: Option<Shutdown>,
}

/// The cluster as a process sees it.
pub(crate) fn view_of(context: &Context, endpoint: Endpoint) -> (MgmtdClient, RoutingCache) {
    let id = ClientId(context.env.random_u128());
    let mgmtd = MgmtdClient::new(&context.env, endpoint, context.managers.clone(), id);
    let routing = RoutingCache::new(&context.env, mgmtd.clone());
    (mgmtd, routing)
}

/// The name of a client on the network.
pub(crate) fn name(number: u32) -> String {
    format!("client-{number}")
}

impl SimClient {
    /// A client on the simulated network.
    pub(crate) fn simulated(context: &Context, number: u32, placement: Placement) -> Self {
        let endpoint = context.endpoint(&name(number));
        let (_, routing) = view_of(context, endpoint.clone());
        let shutdown = Shutdown::new();
        drop(routing.start(shutdown.signal()));
        let env = &context.env;
        let mut options = StorageOptions::default();
        if number.is_multiple_of(2) {
            // Every late read is also sent to a second replica.
            options.hedge_percent = 100;
            options.hedge_delay_min = Duration::from_millis(1);
        }
        let id = ClientId(env.random_u128());
        let buffers = endpoint.buffers().clone();
        let storage = StorageClient::new(env, endpoint, routing, id, options);
        Self {
            _shutdown: Some(shutdown),
            ..Self::new(env, storage, buffers, context.notes(), number, placement)
        }
    }

    /// A client that uses `storage` and records its operations.
    pub fn new(
        env: &Env,
        storage: StorageClient,
        buffers: BufPool,
        notes: Notes,
        number: u32,
        placement: Placement,
    ) -> Self {
        Self {
            env: env.clone(),
            notes,
            number,
            placement,
            buffers,
            storage,
            mount: None,
            _shutdown: None,
        }
    }

    /// A client on the simulated network that uses files.
    ///
    /// # Errors
    /// Why it does not connect.
    pub(crate) async fn mounted(
        context: &Context,
        number: u32,
        placement: Placement,
    ) -> Result<Self, String> {
        let (mount, client) = Mount::connect(context, number).await?;
        let buffers = client.endpoint.buffers().clone();
        Ok(Self {
            mount: Some(mount),
            ..Self::new(
                &context.env,
                client.storage,
                buffers,
                context.notes(),
                number,
                placement,
            )
        })
    }

    /// Works until the stop signal, or until this many operations are complete.
    pub(crate) fn start(self, operations: u32, mut stop: ShutdownSignal) -> Task<()> {
        let env = self.env.clone();
        env.clone().spawn("sim-client", async move {
            for _ in 0..operations {
                let longest = PAUSES_MAX[self.below(2) as usize];
                let pause = env.random_below(longest.as_micros() as u64);
                let told = env.timeout(Duration::from_micros(pause), stop.wait());
                if told.await.is_ok() {
                    return;
                }
                if self.mount.is_none() && self.below(4) == 0 {
                    self.burst().await;
                    continue;
                }
                let chunk = self.below(self.placement.chunks);
                // Some files are cut often.
                let action = if self.mount.is_some() && chunk % 3 == 1 && self.below(4) == 0 {
                    self.cut()
                } else {
                    self.draw()
                };
                // The result is recorded in the history.
                let _written_down = self.run(chunk, action).await;
            }
        })
    }

    /// Adds a file of this many full chunks to each chain. No history has them.
    pub(crate) async fn fill_chains(&self, chunks: usize) -> Result<(), Status> {
        for chain in 0..self.placement.chains {
            let data = self
                .buffers
                .allocate_zeroed(chunks * CHUNK_SIZE as usize)
                .freeze();
            let inode = InodeId(2 * self.placement.first_inode + u64::from(chain));
            self.storage
                .write(inode, &self.placement.layout(chain), 0, data)
                .await?;
        }
        Ok(())
    }

    pub(crate) fn mount(&self) -> &Mount {
        self.mount.as_ref().expect("the client uses files")
    }

    fn below(&self, limit: u32) -> u32 {
        u32::try_from(self.env.random_below(u64::from(limit))).unwrap_or(0)
    }

    /// Chooses the next operation.
    pub fn draw(&self) -> Action {
        let cells = CELLS as u32;
        match self.below(20) {
            0 => self.cut(),
            1 => Action::Remove,
            2..10 => {
                let first = self.below(cells);
                let count = 1 + self.below(cells - first);
                self.write(first as usize, count as usize)
            }
            _ => Action::Read,
        }
    }

    fn cut(&self) -> Action {
        Action::Truncate {
            cells: self.below(CELLS as u32) as usize,
        }
    }

    /// A write of a number that was never written before.
    pub fn write(&self, first: usize, count: usize) -> Action {
        Action::Write {
            first,
            count,
            value: self.notes.history.new_value(),
        }
    }

    /// Performs one operation and records it.
    ///
    /// # Errors
    /// If it did not succeed within the time limit of an operation.
    pub async fn run(&self, chunk: u32, action: Action) -> Result<Outcome, Status> {
        let begun = self.begin(chunk, action);
        let done = self.perform(chunk, action).await;
        self.end(&begun, chunk, action, &done);
        done
    }

    fn begin(&self, chunk: u32, action: Action) -> Begun {
        let number = self.number;
        self.notes.log.add(format_args!(
            "client {number} begins {action:?} of chunk {chunk}"
        ));
        self.notes.history.begin(number, chunk, action)
    }

    fn end(&self, begun: &Begun, chunk: u32, action: Action, done: &Result<Outcome, Status>) {
        let number = self.number;
        let outcome = match done {
            Ok(outcome) => *outcome,
            Err(status) => match status.outcome {
                status::Outcome::Refused => Outcome::Refused,
                status::Outcome::Unknown => Outcome::Unknown,
            },
        };
        self.notes.history.end(begun, outcome);
        let code = done.as_ref().err().map(|status| status.code);
        self.notes.log.add(format_args!(
            "client {number} ends {action:?} of chunk {chunk}: {outcome:?} {code:?}"
        ));
    }

    async fn perform(&self, chunk: u32, action: Action) -> Result<Outcome, Status> {
        if let Some(mount) = &self.mount {
            // Each operation has several steps, some of which may have been made.
            let done = mount.perform(chunk, action).await;
            let bytes = done.map_err(Status::unknown)?;
            return match action {
                Action::Read => self.saw(chunk, &bytes),
                _ => Ok(Outcome::Done),
            };
        }
        let layout = self.placement.layout(chunk);
        let inode = InodeId(self.placement.first_inode + u64::from(chunk));
        match action {
            Action::Write {
                first,
                count,
                value,
            } => {
                let bytes = cell_bytes(value).repeat(count);
                let data = self.buffers.copy_from(&bytes).freeze();
                let offset = (first * CELL_BYTES) as u64;
                self.storage.write(inode, &layout, offset, data).await?;
                Ok(Outcome::Done)
            }
            Action::Truncate { cells } => {
                let length = (cells * CELL_BYTES) as u32;
                let id = types::chunk::ChunkId { inode, index: 0 };
                self.storage.truncate_chunk(&layout, id, length).await?;
                Ok(Outcome::Done)
            }
            Action::Remove => {
                self.storage
                    .remove_chunks(inode, &layout, 0..=u32::MAX)
                    .await?;
                Ok(Outcome::Done)
            }
            Action::Read => {
                let buf = self.buffers.allocate(ROW_BYTES);
                let (read, buf) = self
                    .storage
                    .read(Content::Chunks(inode, &layout), 0, buf)
                    .await;
                read?;
                self.saw(chunk, &buf)
            }
        }
    }

    /// Converts the result of a read.
    fn saw(&self, chunk: u32, bytes: &[u8]) -> Result<Outcome, Status> {
        match row_of(bytes) {
            Ok(row) => Ok(Outcome::Saw(row)),
            Err(error) => {
                let text = format!("client {} read chunk {chunk}: {error}", self.number);
                self.notes.strange(bytes.len(), text.clone());
                Err(Status::new(StatusCode::Internal, text))
            }
        }
    }
}
