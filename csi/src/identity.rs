//! The service `Identity`, which the controller and the nodes both have.

use std::sync::Arc;

use common::sync::Mutex;
use tonic::{Request, Response, Status};

use crate::{
    grpc::Reply,
    proto::v1::{
        self as csi, identity_server,
        plugin_capability::{self, service, volume_expansion},
    },
};

/// The longest name of a driver, according to the specification.
const NAME_BYTES_MAX: usize = 63;

/// What `Probe` asks.
#[tonic::async_trait]
pub(crate) trait Health: Send + Sync + 'static {
    /// Returns why calls would fail.
    async fn check(&self) -> Result<(), Status>;
}

pub(crate) struct Identity {
    name: String,
    health: Arc<dyn Health>,
    /// Why it was not ready at the last probe. The reply has no field for that, so each change is
    /// logged.
    reason: Mutex<Option<String>>,
}

pub(crate) fn service(
    name: String,
    health: Arc<dyn Health>,
) -> identity_server::IdentityServer<Identity> {
    let reason = Mutex::default();
    identity_server::IdentityServer::new(Identity {
        name,
        health,
        reason,
    })
}

pub(crate) fn parse_name(text: &str) -> Result<String, &'static str> {
    let is_plain = text
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte));
    let is_valid = is_plain
        && (1..=NAME_BYTES_MAX).contains(&text.len())
        && text.trim_matches(['-', '.']) == text;
    is_valid
        .then(|| text.to_owned())
        .ok_or("give a domain name of up to 63 characters, like csi.penstock.io")
}

#[tonic::async_trait]
impl identity_server::Identity for Identity {
    async fn get_plugin_info(&self, _: Request<csi::Empty>) -> Reply<csi::GetPluginInfoResponse> {
        Ok(Response::new(csi::GetPluginInfoResponse {
            name: self.name.clone(),
            vendor_version: types::release::RELEASE.to_owned(),
        }))
    }

    async fn get_plugin_capabilities(
        &self,
        _: Request<csi::Empty>,
    ) -> Reply<csi::GetPluginCapabilitiesResponse> {
        let all = [
            plugin_capability::Type::Service(plugin_capability::Service {
                r#type: service::Type::ControllerService.into(),
            }),
            plugin_capability::Type::VolumeExpansion(plugin_capability::VolumeExpansion {
                r#type: volume_expansion::Type::Online.into(),
            }),
        ];
        let capabilities = all
            .map(|it| csi::PluginCapability { r#type: Some(it) })
            .into();
        Ok(Response::new(csi::GetPluginCapabilitiesResponse {
            capabilities,
        }))
    }

    async fn probe(&self, _: Request<csi::Empty>) -> Reply<csi::ProbeResponse> {
        let reason = self
            .health
            .check()
            .await
            .err()
            .map(|status| status.message().to_owned());
        let ready = Some(reason.is_none());
        if std::mem::replace(&mut *self.reason.lock(), reason.clone()) != reason {
            match reason {
                Some(reason) => tracing::warn!(reason, "not ready"),
                None => tracing::info!("ready"),
            }
        }
        Ok(Response::new(csi::ProbeResponse { ready }))
    }
}
