//! Changes what applies to all connections of a cluster, for operators (protocol section 15).

use common::env::Instant;
use types::{access::Encryption, id::NodeId, status::Status};

use super::{Manager, operate};
use crate::command::{Acted, Action, Asked};

impl Manager {
    /// Chooses what is encrypted. Returns the servers that have not confirmed it in time.
    pub(crate) async fn set_encryption(
        &self,
        encryption: Encryption,
        asked: Asked,
        deadline: Instant,
    ) -> Result<Vec<NodeId>, Status> {
        self.decide(Action::Encrypt(encryption), asked, deadline)
            .await
    }

    async fn decide(
        &self,
        action: Action,
        asked: Asked,
        deadline: Instant,
    ) -> Result<Vec<NodeId>, Status> {
        match self.act(action, asked, deadline).await? {
            Acted::Decided(version) => self.until_confirmed(version, deadline).await,
            other => Err(operate::unexpected(&other)),
        }
    }
}
