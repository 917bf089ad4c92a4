//! Adds an admin for an operator who has lost the only key (protocol AU10).
//!
//! The key of a manager is the authority. That gives it no new power, because it can write to the
//! log of the group anyway.

use common::env::Instant;
use net::protection::Identified;
use types::{
    access::{Principal, Role},
    rpc::access::{AddPrincipalRequest, RecoverAdminRequest},
    status::{Status, StatusCode},
};

use super::Manager;
use crate::state::command::Asked;

impl Manager {
    /// Adds an admin, if the caller is a manager of the group.
    pub(crate) async fn recover_admin(
        &self,
        request: RecoverAdminRequest,
        client: Option<&Identified>,
        asked: Asked,
        deadline: Instant,
    ) -> Result<Principal, Status> {
        // Managers of the configuration can connect for a while, also if they were removed
        // (`access_list`).
        let is_listed = self.lead(|_, cluster, _| {
            let entry = client.and_then(|client| cluster.access.principals.get(&client.key));
            entry.is_some_and(|entry| entry.role == Role::Mgmtd)
        })?;
        if !is_listed {
            let message = "this key is not that of a manager of a protected cluster; use the directory of a present member";
            return Err(Status::new(StatusCode::Unauthorized, message));
        }
        let request = AddPrincipalRequest {
            key: request.key,
            name: request.name,
            role: Role::Admin,
            node: None,
            invited: false,
            grant: None,
        };
        self.add_principal(request, asked, deadline).await
    }
}
