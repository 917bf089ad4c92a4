//! Tells the kubelet of the driver (protocol HS16).

use std::path::Path;

use common::env::Env;
use tonic::{Request, Response};

use crate::{
    grpc::{self, Reply},
    proto::kubelet::{
        Empty, PluginInfo, RegistrationStatus,
        registration_server::{Registration, RegistrationServer},
    },
};

/// Answers the kubelet in its directory `registry`, until this process is asked to end.
pub(super) async fn serve(
    env: &Env,
    registry: &Path,
    name: String,
    endpoint: &Path,
) -> anyhow::Result<()> {
    // The kubelet sends the escaped path as the authority of HTTP/2. Its percent signs are valid
    // only before an `@` (RFC 3986), and the library refuses other requests.
    let socket = registry.join(format!("{name}@node.sock"));
    let service = RegistrationServer::new(PluginInfo {
        r#type: String::from("CSIPlugin"),
        name,
        endpoint: endpoint.display().to_string(),
        supported_versions: vec![String::from("1.0.0")],
    });
    grpc::serve(env, &socket, service.clone(), service).await
}

#[tonic::async_trait]
impl Registration for PluginInfo {
    async fn get_info(&self, _: Request<Empty>) -> Reply<Self> {
        Ok(Response::new(self.clone()))
    }

    async fn notify_registration_status(
        &self,
        status: Request<RegistrationStatus>,
    ) -> Reply<Empty> {
        let RegistrationStatus {
            plugin_registered,
            error,
        } = status.into_inner();
        if plugin_registered {
            tracing::info!("registered with the kubelet");
        } else {
            tracing::error!(
                error,
                "the kubelet has refused the driver, and will try again"
            );
        }
        Ok(Response::new(Empty {}))
    }
}
