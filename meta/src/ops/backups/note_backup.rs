//! note_backup and last_backup: store and return the time of the newest backup.

use async_trait::async_trait;
use kv::Transaction;
use types::rpc::meta::{LastBackup, NoteBackup};

use crate::{
    error::MetaError,
    operation::{Context, Operation},
    store,
};

#[async_trait]
impl Operation for NoteBackup {
    const RECORDED: bool = false;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        taken_ns: &u64,
    ) -> Result<(), MetaError> {
        // A time in the future would hide all later backups.
        if !ctx.identity().is_root() || *taken_ns > ctx.now_ns {
            return Err(MetaError::NotPermitted {
                reason: "only the superuser can record a backup, and its time cannot be in the future",
            });
        }
        store::server::last_backup::note(txn, *taken_ns);
        Ok(())
    }
}

#[async_trait]
impl Operation for LastBackup {
    const RECORDED: bool = false;

    async fn run(
        txn: &mut dyn Transaction,
        _ctx: &Context<'_>,
        _request: &(),
    ) -> Result<Option<u64>, MetaError> {
        store::server::last_backup::load(txn).await
    }
}
