//! The service `Controller`: a claim is a tree with a quota, in the tree of the driver's key
//! (protocol KU1 to KU6).

mod claims;
mod snapshots;

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use common::env::Env;
use tonic::{Request, Response, Status};

use self::{claims::Claims, snapshots::Source};
use crate::{
    grpc::{self, Reply},
    identity,
    proto::v1::{
        self as csi,
        controller_server::{self, ControllerServer},
        controller_service_capability::{self, rpc},
        validate_volume_capabilities_response::Confirmed,
    },
    volume::{self, Capability, KUBERNETES, Parameters, Sizes, Volume, missing},
};

struct Controller(Arc<Claims>);

/// Serves until this process is asked to end.
pub(crate) async fn run(
    env: &Env,
    endpoint: &Path,
    name: String,
    cluster: PathBuf,
) -> anyhow::Result<()> {
    let claims = Arc::new(Claims::new(env, cluster));
    let controller = ControllerServer::new(Controller(claims.clone()));
    let served = grpc::serve(
        env,
        endpoint,
        identity::service(name, claims.clone()),
        controller,
    )
    .await;
    claims.disconnect().await;
    served
}

/// The size of a claim in a reply. 0 means that it is not known.
fn capacity(bytes: Option<u64>) -> i64 {
    bytes.map_or(0, |bytes| i64::try_from(bytes).unwrap_or(i64::MAX))
}

fn check_all(capabilities: &[csi::VolumeCapability]) -> Result<(), Status> {
    capabilities
        .iter()
        .try_for_each(|it| Capability::parse(it).map(drop))
}

/// Checks all but the parameters and the size.
fn check_new(request: &csi::CreateVolumeRequest) -> Result<(), Status> {
    if request.name.is_empty() {
        return Err(missing("name"));
    }
    if request.volume_capabilities.is_empty() {
        return Err(missing("volume_capabilities"));
    }
    if !request.mutable_parameters.is_empty() {
        return Err(Status::invalid_argument(
            "mutable_parameters are not supported; use the parameters of the storage class",
        ));
    }
    check_all(&request.volume_capabilities)
}

#[tonic::async_trait]
impl controller_server::Controller for Controller {
    async fn create_volume(
        &self,
        request: Request<csi::CreateVolumeRequest>,
    ) -> Reply<csi::CreateVolumeResponse> {
        let request = request.into_inner();
        check_new(&request)?;
        let (parameters, sizes) = (
            Parameters::parse(&request.parameters)?,
            Sizes::parse(request.capacity_range.as_ref())?,
        );
        let volume_id = volume::id_of(&request.name);
        let label = match ["pvc/namespace", "pvc/name"]
            .map(|key| request.parameters.get(&format!("{KUBERNETES}{key}")))
        {
            [Some(namespace), Some(claim)] => format!("{namespace}/{claim}"),
            _ => volume_id.clone(),
        };
        let source = request
            .volume_content_source
            .as_ref()
            .map(Source::of_content)
            .transpose()?;
        let claim = self
            .0
            .provide(&volume_id, label, parameters, sizes.wanted(), source)
            .await?;
        let capacity_bytes = capacity(claim.limits.bytes);
        if !sizes.contain(claim.limits.bytes) || Parameters::of_note(&claim.note) != parameters {
            let message = format!(
                "the volume {volume_id} exists with another size or other parameters: {capacity_bytes} bytes, {}",
                claim.note
            );
            return Err(Status::already_exists(message));
        }
        let volume = Some(csi::Volume {
            capacity_bytes,
            volume_id,
            content_source: request.volume_content_source,
        });
        Ok(Response::new(csi::CreateVolumeResponse { volume }))
    }

    async fn delete_volume(&self, request: Request<csi::DeleteVolumeRequest>) -> Reply<csi::Empty> {
        if let Volume::Claim(name) = Volume::parse(&request.get_ref().volume_id)? {
            self.0.remove(&name).await?;
        }
        Ok(Response::new(csi::Empty {}))
    }

    async fn controller_expand_volume(
        &self,
        request: Request<csi::ControllerExpandVolumeRequest>,
    ) -> Reply<csi::ControllerExpandVolumeResponse> {
        let request = request.into_inner();
        let volume = Volume::parse(&request.volume_id)?;
        let bytes = Sizes::parse(request.capacity_range.as_ref())?.wanted();
        let bytes = bytes.ok_or_else(|| missing("capacity_range"))?;
        check_all(request.volume_capability.as_slice())?;
        let Volume::Claim(name) = &volume else {
            return Err(Status::invalid_argument(
                "a static volume cannot be expanded; use `penstock fileset set`",
            ));
        };
        let claim = self
            .0
            .expand(name, bytes)
            .await?
            .ok_or_else(|| volume.not_found())?;
        Ok(Response::new(csi::ControllerExpandVolumeResponse {
            capacity_bytes: capacity(claim.limits.bytes.or(Some(bytes))),
            node_expansion_required: false,
        }))
    }

    async fn validate_volume_capabilities(
        &self,
        request: Request<csi::ValidateVolumeCapabilitiesRequest>,
    ) -> Reply<csi::ValidateVolumeCapabilitiesResponse> {
        let request = request.into_inner();
        let volume = Volume::parse(&request.volume_id)?;
        if request.volume_capabilities.is_empty() {
            return Err(missing("volume_capabilities"));
        }
        let stored = self.0.parameters(&volume).await?;
        let checked = check_all(&request.volume_capabilities)
            .and_then(|()| Parameters::parse(&request.parameters));
        let message = match checked {
            Err(status) => status.message().to_owned(),
            Ok(given) if !request.parameters.is_empty() && given != stored => {
                format!("the volume has other parameters: {}", stored.note())
            }
            Ok(_) => String::new(),
        };
        let confirmed = message.is_empty().then_some(Confirmed {
            volume_context: request.volume_context,
            volume_capabilities: request.volume_capabilities,
            parameters: request.parameters,
        });
        Ok(Response::new(csi::ValidateVolumeCapabilitiesResponse {
            confirmed,
            message,
        }))
    }

    async fn controller_get_capabilities(
        &self,
        _: Request<csi::Empty>,
    ) -> Reply<csi::ControllerGetCapabilitiesResponse> {
        let all = [
            rpc::Type::CreateDeleteVolume,
            rpc::Type::CreateDeleteSnapshot,
            rpc::Type::CloneVolume,
            rpc::Type::ExpandVolume,
            rpc::Type::SingleNodeMultiWriter,
        ];
        let all = all.map(|it| controller_service_capability::Rpc { r#type: it.into() });
        let capabilities = all.map(|it| csi::ControllerServiceCapability {
            r#type: Some(controller_service_capability::Type::Rpc(it)),
        });
        Ok(Response::new(csi::ControllerGetCapabilitiesResponse {
            capabilities: capabilities.into(),
        }))
    }

    async fn create_snapshot(
        &self,
        request: Request<csi::CreateSnapshotRequest>,
    ) -> Reply<csi::CreateSnapshotResponse> {
        let wanted = Source::of_new(request.get_ref())?;
        let created = Duration::from_nanos(self.0.provide_snapshot(&wanted).await?);
        let mut snapshot = csi::Snapshot {
            snapshot_id: wanted.id(),
            source_volume_id: wanted.claim,
            ready_to_use: true,
            ..Default::default()
        };
        let time = snapshot.creation_time.get_or_insert_default();
        (time.seconds, time.nanos) = (
            created.as_secs().cast_signed(),
            created.subsec_nanos().cast_signed(),
        );
        Ok(Response::new(csi::CreateSnapshotResponse {
            snapshot: Some(snapshot),
        }))
    }

    async fn delete_snapshot(
        &self,
        request: Request<csi::DeleteSnapshotRequest>,
    ) -> Reply<csi::Empty> {
        if let Some(snapshot) = Source::of_snapshot(&request.get_ref().snapshot_id)? {
            self.0.remove_snapshot(&snapshot).await?;
        }
        Ok(Response::new(csi::Empty {}))
    }
}
