//! Data that the chains have not taken in time (protocol DG15). Its file is committed with the mark
//! for lost chunks, so that the log goes on. **The mount keeps the data until it is stored or the
//! file is removed,** because the program may have removed its source.

use std::{pin::pin, sync::Arc, time::Duration};

use client::BegunUpdate;
use futures::FutureExt;
use handover::HandoverRecord;
use types::{
    id::InodeId,
    rpc::meta::{RefusedData, RefusedDataRequest},
    status::{Status, StatusCode},
    user::Identity,
};

use super::data::{Storing, write};
use crate::{context::Context, delegations::log::Data};

/// How often the mount asks whether the data is still needed, and sends it again after a refusal.
const EVERY: Duration = Duration::from_secs(2);

/// A file with refused data.
#[derive(Debug)]
pub(super) struct File {
    /// The record of its create, from which the next process gets the data.
    pub(super) _kept: Option<Arc<HandoverRecord>>,
    pub(super) inode: InodeId,
    /// The number of its create.
    pub(super) number: u64,
    pub(super) user: u32,
    /// `None` if the buffers of the previous process are missing.
    pub(super) data: Option<Arc<Data>>,
    /// The updates of the previous process.
    pub(super) begun: Vec<BegunUpdate>,
}

/// Stores the data of a file, and clears its mark. `running` is a write whose outcome is unknown.
pub(super) async fn store(ctx: Arc<Context>, mut file: File, running: Option<Storing>) {
    let (name, delegations) = (ctx.describe(file.inode), &ctx.delegations);
    tracing::warn!(
        file = name,
        "the chains have not taken the data of a new file, so it cannot be opened yet"
    );
    if ctx
        .until_log(|it| Ok(it.log.committed() >= file.number))
        .await
        .is_err()
    {
        return;
    }
    // It has got the mark.
    ctx.cache.invalidate(file.inode);
    if let Some(data) = file.data.clone() {
        if let Err(status) = keep_writing(&ctx, &mut file, data, running).await {
            return tracing::error!(file = name, %status, "data that a program has written is lost");
        }
    } else {
        let message = "the previous process of the mount has not left the data of this file";
        ctx.errors
            .add(file.inode, Status::new(StatusCode::DataLost, message));
    }
    ctx.cache.invalidate(file.inode);
    delegations.lock().refused.remove(&file.inode);
    delegations.progress.notify_waiters();
}

/// # Errors
/// When the client has ended.
async fn keep_writing(
    ctx: &Arc<Context>,
    file: &mut File,
    data: Arc<Data>,
    mut running: Option<Storing>,
) -> Result<(), Status> {
    let (env, inode, mut is_stored) = (ctx.env(), file.inode, false);
    loop {
        ctx.check_connected()?;
        let (losses, next) = (ctx.losses(), env.now() + EVERY);
        match ctx
            .ask::<RefusedData>(
                &Identity::of_client(),
                &RefusedDataRequest { inode, is_stored },
            )
            .await
        {
            Ok(false) => return Ok(()),
            Ok(true) => {
                let begun = std::mem::take(&mut file.begun);
                let writing = running.get_or_insert_with(|| {
                    write(ctx.clone(), data.clone(), file.user, begun).boxed()
                });
                // Others may write the file when the session of this client has ended.
                let has_session = || {
                    (ctx.losses() == losses)
                        .then_some(())
                        .ok_or_else(|| Status::new(StatusCode::BadSession, "the session has ended"))
                };
                let result = env
                    .timeout(EVERY, pin!(ctx.while_certain(has_session, writing)))
                    .await;
                if let Some(result) = result.ok().filter(|_| ctx.losses() == losses) {
                    (running, is_stored) = (None, result.is_ok());
                    let refusal = result.err().filter(Status::is_final_refusal);
                    ctx.delegations.lock().refused.insert(inode, refusal);
                    ctx.delegations.progress.notify_waiters();
                }
            }
            Err(status) => {
                tracing::warn!(%inode, %status, "cannot ask whether refused data is still needed");
                env.sleep(EVERY).await;
            }
        }
        if !is_stored {
            env.sleep_until(next).await;
        }
    }
}
