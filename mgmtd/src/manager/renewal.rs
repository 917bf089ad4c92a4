//! The requests with which a server replaces its key (protocol AU5). Its next heartbeat does the
//! rest.

use common::env::Instant;
use types::{
    access::PublicKey,
    status::{Status, StatusCode},
};

use super::{Manager, access::serving, operate};
use crate::state::command::{Acted, Action, Asked};

impl Manager {
    /// Asks a server to replace its key. Returns that key.
    pub(crate) async fn renew_key(
        &self,
        name: String,
        asked: Asked,
        deadline: Instant,
    ) -> Result<PublicKey, Status> {
        match self.act(Action::Renew { name }, asked, deadline).await? {
            Acted::Renewing(key) => Ok(key),
            other => Err(operate::unexpected(&other)),
        }
    }

    /// Lists the next key of the server that has shown the key `old`. Returns when the other
    /// servers accept it. A server that does not confirm this in time is not waited for: it accepts
    /// the key when it reaches a manager.
    pub(crate) async fn announce_key(
        &self,
        old: Option<PublicKey>,
        new: PublicKey,
        asked: Asked,
        deadline: Instant,
    ) -> Result<(), Status> {
        let Some(old) = old else {
            let message = "the present key of this server is not on the list";
            return Err(Status::new(StatusCode::Unauthorized, message));
        };
        self.decide(Action::Announce { old, new }, serving, asked, deadline)
            .await
            .map(drop)
    }
}
