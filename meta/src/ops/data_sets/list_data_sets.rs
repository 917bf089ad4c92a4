//! list_data_sets: all data sets, and how much they were used.

use async_trait::async_trait;
use kv::Transaction;
use types::{
    data_set::{DataSet, DataSetUse},
    rpc::meta::ListDataSets,
};

use crate::{
    error::MetaError,
    operation::{Context, Operation},
    ops::check_superuser,
    store,
};

#[async_trait]
impl Operation for ListDataSets {
    const RECORDED: bool = false;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        _request: &(),
    ) -> Result<Vec<(DataSet, DataSetUse)>, MetaError> {
        check_superuser(ctx)?;
        let mut sets = Vec::new();
        for set in store::data_set::all(txn).await? {
            let used = store::data_set::used(txn, set.directory).await?;
            sets.push((set, used));
        }
        Ok(sets)
    }
}
