//! Runs the conformance suite of openraft with our log and state machine.

use std::sync::Arc;

use common::env::Env;
use openraft::{
    StorageError,
    testing::log::{StoreBuilder, Suite},
};
use tempfile::TempDir;

use super::{
    TypeConfig, log_store::LogStore, snapshot_store::SnapshotStore, state_machine::StateMachine,
};

struct Builder;

impl StoreBuilder<TypeConfig, LogStore, StateMachine, Arc<TempDir>> for Builder {
    async fn build(
        &self,
    ) -> Result<(Arc<TempDir>, LogStore, StateMachine), StorageError<TypeConfig>> {
        let dir = Arc::new(tempfile::tempdir().unwrap());
        let env = Env::real();
        let log = LogStore::open(&env, dir.path()).await.unwrap();
        log.allow_gaps();
        let snapshots = SnapshotStore::open(&env, dir.path()).await.unwrap();
        let machine = StateMachine::open(snapshots).await.unwrap();
        Ok((dir, log, machine))
    }
}

#[tokio::test(start_paused = true)]
async fn the_store_passes_the_suite_of_openraft() {
    Suite::test_all(Builder).await.unwrap();
}
