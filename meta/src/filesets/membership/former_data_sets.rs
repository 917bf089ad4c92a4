//! Adds the directories that release 0.3.0 has left after the removal of a data set to the filesets
//! above them (protocol VO5).
//!
//! The path to a policy stays recorded until its directory is moved, and a move adds the filesets
//! anyway. So these few records lead to all such directories, and no tree has to be searched.

use kv::Kv as _;
use types::fileset::Policy;

use crate::{
    error::MetaError, filesets::freezer::TRANSACTION_TIME, service::Namespace,
    store::filesets::inner,
};

/// The records that are read at once.
const PAGE: usize = 1024;

impl Namespace {
    /// Begins the walks that former data sets lack. Writes nothing if there are none.
    ///
    /// # Errors
    /// When the store fails.
    pub async fn rejoin_former_data_sets(&self) -> Result<(), MetaError> {
        let mut last = None;
        loop {
            let (directories, next) =
                inner::everywhere(&mut *self.kv.begin(), Policy::DataSet, last, PAGE).await?;
            for id in directories {
                let joined = self.run_own(self.env.now() + TRANSACTION_TIME, move |txn, ctx| {
                    Box::pin(super::rejoin(txn, ctx, id))
                });
                match joined.await {
                    Err(error @ MetaError::TooManyFilesets { .. }) => {
                        tracing::warn!(%error, "a former data set cannot join its filesets");
                    }
                    other => other?,
                }
            }
            if next.is_none() {
                return Ok(());
            }
            last = next;
            // With a store in memory, nothing else lets requests run.
            tokio::task::yield_now().await;
        }
    }
}
