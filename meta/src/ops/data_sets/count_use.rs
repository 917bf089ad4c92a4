//! count_use: adds to what is known about the use of a data set. Clients report what programs have
//! read, and movers what that has cost.

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    data_set::DataSetUse,
    rpc::meta::{CountUse, CountUseRequest},
};

use crate::{
    error::MetaError,
    operation::{Context, Operation},
    store,
};

#[async_trait]
impl Operation for CountUse {
    const RECORDED: bool = true;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &CountUseRequest,
    ) -> Result<(), MetaError> {
        let set = request.data_set;
        // Without conflict, because a data set that is busy has many processes that count.
        let key = store::data_set::key(set);
        if txn.get(&key, ReadMode::Snapshot).await?.is_some() {
            // The clocks of clients may be wrong.
            let used_s = match request.added.read_bytes {
                0 => 0,
                _ => ctx.now_ns / 1_000_000_000,
            };
            // The other numbers come from movers, and decide what is kept.
            let others = match ctx.caller.grant {
                Some(_) => DataSetUse::default(),
                None => request.added,
            };
            let added = DataSetUse {
                read_bytes: request.added.read_bytes,
                missed_bytes: request.added.missed_bytes,
                used_s,
                ..others
            };
            store::data_set::count(txn, set, &added);
        }
        Ok(())
    }
}
