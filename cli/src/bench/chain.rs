//! `penstock bench chain`: measures one chain through the client library in this process, without a
//! mount.

use std::path::Path;

use anyhow::Context as _;
use client::{Client, ClientOptions};
use common::{env::Env, shutdown::Shutdown};
use measure::{
    Failure, LARGE_BYTES,
    load::{Done, Payloads, Random, drive},
    table::Goal,
};
use types::{
    id::{ChainTableId, InodeId},
    layout::Layout,
    rare::Rare,
    version::ChainTableVersion,
};

use super::{
    compare::{self, Access, Operations},
    load::{File, Reader, Writer},
};
use crate::{
    args::{CompareArgs, Load},
    cluster,
    dev::temporary::Servers,
};

/// Runs the command.
pub(crate) async fn run(env: &Env, args: &CompareArgs) -> anyhow::Result<()> {
    let open = async |servers: &Servers, _: &Path| Library::open(env, args, servers).await;
    compare::run(env, args, 0, open).await
}

/// The client library.
struct Library {
    env: Env,
    client: Client,
    end: Shutdown,
    file: File,
    payloads: Payloads,
}

impl Library {
    async fn open(env: &Env, args: &CompareArgs, servers: &Servers) -> anyhow::Result<Self> {
        let config = cluster::load(&servers.cluster_file())?;
        let options = ClientOptions {
            description: format!("bench chain, process {}", std::process::id()),
            transports: args.transport.transports(env).await?,
            ..ClientOptions::default()
        };
        let end = Shutdown::new();
        let client = Client::connect(env, config, options, end.signal())
            .await
            .context("connect to the cluster")?;
        let file = File {
            // The file has no name: storage nodes know files only by their inode numbers.
            inode: InodeId(1),
            storage: client.storage.clone(),
            layout: Layout {
                table: ChainTableId(1),
                table_version: ChainTableVersion(1),
                chunk_size: LARGE_BYTES,
                stripe_size: 1,
                base: 0,
                seed: 0,
                rare: Rare::NONE,
            },
            chunks: args.size,
        };
        Ok(Self {
            env: env.clone(),
            payloads: Payloads::new(env, client.endpoint.buffers()),
            client,
            end,
            file,
        })
    }
}

impl Access for Library {
    fn goal(&self, load: Load) -> Option<Goal> {
        match load {
            Load::LargeReads => Some(Goal::Ratio(0.8)),
            Load::SmallReads => Some(Goal::Ratio(0.5)),
            Load::SingleReads => None,
            Load::LargeWrites => Some(Goal::Ratio(0.7)),
            Load::SmallWrites => Some(Goal::OfPeer(10.0)),
        }
    }

    fn client_pids(&self) -> Vec<u32> {
        vec![std::process::id()]
    }

    async fn read(&self, operations: Operations) -> Result<Done, Failure> {
        let buffers = self.client.endpoint.buffers();
        let reader = |_| {
            Reader::new(
                &self.file,
                buffers,
                operations.length,
                Random::new(&self.env),
            )
        };
        let readers = (0..operations.depth).map(reader);
        drive(&self.env, readers, operations.limit).await
    }

    async fn write(&self, operations: Operations) -> Result<Done, Failure> {
        let writer = |_| Writer {
            file: self.file.clone(),
            payloads: self.payloads.clone(),
            length: operations.length,
            order: operations.order.clone(),
            random: Random::new(&self.env),
        };
        let writers = (0..operations.depth).map(writer);
        drive(&self.env, writers, operations.limit).await
    }

    async fn close(self) -> anyhow::Result<()> {
        self.client.end_session().await;
        self.end.trigger();
        Ok(())
    }
}
