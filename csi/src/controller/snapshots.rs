//! Snapshots of claims, and the sources of new claims (protocol KU26).

use tonic::Status;

use crate::{
    proto::v1::{self as csi, volume_content_source::Type},
    volume::{self, Volume, missing},
};

/// A claim, or a snapshot of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Source {
    pub(super) claim: String,
    pub(super) snapshot: Option<String>,
}

impl Source {
    /// The snapshot that a request is to take.
    pub(super) fn of_new(request: &csi::CreateSnapshotRequest) -> Result<Self, Status> {
        if request.name.is_empty() {
            return Err(missing("name"));
        }
        if let Some(name) = request
            .parameters
            .keys()
            .find(|it| !it.starts_with(volume::KUBERNETES))
        {
            return Err(Status::invalid_argument(format!(
                "a class of snapshots has no parameters; remove {name:?}"
            )));
        }
        let snapshot = Some(volume::id_of(&request.name).replace('@', "_"));
        Ok(Self {
            snapshot,
            ..Self::of_volume(&request.source_volume_id)?
        })
    }

    fn of_volume(id: &str) -> Result<Self, Status> {
        match Volume::parse(id)? {
            Volume::Claim(claim) => Ok(Self {
                claim,
                snapshot: None,
            }),
            Volume::Static(_) => Err(Status::invalid_argument(
                "a static volume is no source of snapshots and clones; use `penstock snapshot` and `penstock clone`",
            )),
        }
    }

    /// `None` if this driver makes no such id.
    pub(super) fn of_snapshot(id: &str) -> Result<Option<Self>, Status> {
        if id.is_empty() {
            return Err(missing("snapshot_id"));
        }
        let is_name = |name| matches!(Volume::parse(name), Ok(Volume::Claim(_)));
        let names = id
            .rsplit_once('@')
            .filter(|(claim, snapshot)| is_name(claim) && is_name(snapshot));
        Ok(names.map(|(claim, snapshot)| Self {
            claim: claim.to_owned(),
            snapshot: Some(snapshot.to_owned()),
        }))
    }

    /// The `dataSource` of a claim.
    pub(super) fn of_content(given: &csi::VolumeContentSource) -> Result<Self, Status> {
        match given
            .r#type
            .as_ref()
            .ok_or_else(|| missing("volume_content_source.type"))?
        {
            Type::Volume(it) => Self::of_volume(&it.volume_id),
            Type::Snapshot(it) => Self::of_snapshot(&it.snapshot_id)?.ok_or_else(|| {
                Status::not_found(format!("there is no snapshot {:?}", it.snapshot_id))
            }),
        }
    }

    pub(super) fn id(&self) -> String {
        match &self.snapshot {
            Some(snapshot) => format!("{}@{snapshot}", self.claim),
            None => self.claim.clone(),
        }
    }

    pub(super) fn not_found(&self) -> Status {
        Status::not_found(format!(
            "the tree of the driver has no volume or snapshot {}",
            self.id()
        ))
    }
}
