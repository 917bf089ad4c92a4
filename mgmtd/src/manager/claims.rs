//! Decides which process holds the id of a node (protocol M13).

use common::env::Instant;
use net::protection::Identified;
use types::{
    claim::{Claim, ClaimReply},
    status::Status,
};

use super::{Manager, Paced, check_node};

impl Manager {
    /// See `ClaimNode`.
    pub(crate) async fn claim(
        &self,
        client: Option<&Identified>,
        claim: Claim,
        deadline: Instant,
    ) -> Result<ClaimReply, Status> {
        check_node(client, claim.node, claim.kind)?;
        self.membership.check(claim.cluster)?;
        self.pace(client, Paced::Heartbeat).await?;
        let command =
            self.lead_if_current(|memory, cluster, now| memory.leases.claim(now, &claim, cluster))?;
        if let Some(command) = command {
            self.pace(client, Paced::Claim).await?;
            self.propose(command, deadline).await?;
        }
        self.lead(|memory, cluster, _| memory.leases.claim_reply(&claim, cluster))
    }
}
