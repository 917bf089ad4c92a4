//! Records which snapshots `penstock snapshot send` has copied to other sites (protocol CP4).

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    fileset::Transfer,
    rpc::meta::{At, RecordTransfer},
};

use crate::{
    error::MetaError,
    filesets::{settings, snapshots},
    operation::{Context, Operation},
    rules::permission,
    store::filesets::fileset,
};

/// The most destinations of one fileset. Those of root count separately.
const TRANSFERS_MAX: usize = 8;

#[async_trait]
impl Operation for RecordTransfer {
    const RECORDED: bool = true;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &At<[Option<Transfer>; 2]>,
    ) -> Result<Option<Transfer>, MetaError> {
        let ([old, new], user) = (&request.what, ctx.identity().author());
        let top = settings::directory(txn, ctx, request.directory, ReadMode::Snapshot).await?;
        permission::check_owner(ctx.identity(), &top)?;
        let id = top.rare.top_of.ok_or(snapshots::NO_FILESET)?;
        let refused = |reason| Err(MetaError::InvalidArgument { reason });
        let Some(Transfer { name, .. }) = new
            .as_ref()
            .or(old.as_ref())
            .filter(|it| Transfer::is_name(&it.name))
        else {
            return refused("the name of the destination is not valid");
        };
        let mut all = fileset::state(txn, id).await?.transfers;
        if all.iter().find(|it| it.name == *name) != old.as_ref() {
            return refused("another run has sent the directory meanwhile");
        }
        if old.as_ref().is_some_and(|it| ![0, it.user].contains(&user)) {
            return Err(MetaError::NotPermitted {
                reason: "another user sends the directory under this name",
            });
        }
        all.retain(|it| it.name != *name);
        let new = new.clone().map(|it| Transfer { user, ..it });
        all.extend(new.clone());
        if all
            .iter()
            .filter(|it| (it.user == 0) == (user == 0))
            .count()
            > TRANSFERS_MAX
        {
            return refused("a directory can be sent to at most 8 destinations");
        }
        fileset::change_state(txn, id, |it| it.transfers = all).await?;
        Ok(new)
    }
}
