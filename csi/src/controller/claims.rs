//! The requests of the controller to the metadata servers.
//!
//! It connects at the first call, and again after its key was refused. So it starts without the
//! cluster, and takes a new key from its file.

use std::{path::PathBuf, sync::Arc, time::Duration};

use client::{Client, ClientOptions};
use common::{
    env::{Env, Instant},
    shutdown::Shutdown,
};
use discovery::ClusterConfig;
use tokio::sync::Mutex;
use tonic::Status;
use types::{
    fileset::{Destination, SNAPSHOTS},
    id::{ChainTableId, InodeId},
    inode::{FileKind, InodeData},
    rpc::{
        Rpc,
        meta::{
            At, CreateSnapshot, FilesetChange, FindInnerTree, GetAttr, GetFileset, InnerTree,
            InodeRequest, ListSnapshots, Lookup, Mkdir, MkdirRequest, NameRequest, ProvideClone,
            ProvideCloneRequest, ProvideTree, ProvideTreeRequest, RaiseLimits, RaiseLimitsRequest,
            RemoveInnerTree, RemoveSnapshot, SetConversion, SetFileset, Symlink, SymlinkRequest,
            Unlink, UnlinkRequest,
        },
    },
    status::{self, StatusCode},
    user::Identity,
};

use super::snapshots::Source;
use crate::{
    grpc::CALL_LIMIT,
    identity::Health,
    volume::{CLAIMS, Parameters, Volume, wrong_key},
};

/// A call that waits for the connection of another one has at least this time for its own attempt,
/// so that it learns the reason too.
const CONNECT_MIN: Duration = Duration::from_millis(200);

/// This directory has a symbolic link for each name of a snapshot, with the name of its claim.
const SNAPSHOT_NAMES: &str = "snapshot-names";

/// The controller's connection to the metadata servers, which is made when a call needs it.
pub(super) struct Claims {
    env: Env,
    file: PathBuf,
    connection: Mutex<Option<Arc<Connection>>>,
}

struct Connection {
    client: Client,
    /// Its tasks end when this is dropped.
    _end: Shutdown,
}

/// The requests of one call.
struct Call<'a> {
    claims: &'a Claims,
    connection: Arc<Connection>,
    deadline: Instant,
}

fn named(parent: InodeId, name: &str) -> NameRequest {
    let name = name.into();
    NameRequest { parent, name }
}

fn is_about_key(code: StatusCode) -> bool {
    use StatusCode::{AccessDenied, NotListed, ReadOnly, Unauthorized};
    [NotListed, Unauthorized, ReadOnly, AccessDenied].contains(&code)
}

fn to_grpc(status::Status { code, message, .. }: status::Status) -> Status {
    match code {
        _ if is_about_key(code) => wrong_key(&message),
        StatusCode::NotPermitted | StatusCode::NotDirectory | StatusCode::NotEmpty => {
            Status::failed_precondition(message)
        }
        StatusCode::Stale => Status::failed_precondition(format!(
            "the tree of the driver, or its directory {CLAIMS}, was removed: {message}"
        )),
        StatusCode::Exists => {
            Status::already_exists(format!("{CLAIMS} has this name, but it is no volume"))
        }
        StatusCode::InvalidArgument | StatusCode::NameTooLong => Status::invalid_argument(message),
        StatusCode::NoSpace | StatusCode::QuotaExceeded => Status::resource_exhausted(message),
        _ => Status::unavailable(format!("{message}; see `penstock status`")),
    }
}

impl Connection {
    fn check_grant(&self) -> Result<(), Status> {
        match self.client.meta.granted().grant() {
            Some(grant) if grant.read_only => Err(wrong_key("it is read-only")),
            Some(grant) if !grant.has_user(0) => Err(wrong_key("it cannot act as root")),
            Some(grant) if grant.tree.is_some() => Ok(()),
            _ => Err(wrong_key("it is not limited to a tree")),
        }
    }
}

impl Claims {
    pub(super) fn new(env: &Env, file: PathBuf) -> Self {
        let (env, connection) = (env.clone(), Mutex::default());
        Self {
            env,
            file,
            connection,
        }
    }

    /// Makes the claim, or returns the one that has this name.
    pub(super) async fn provide(
        &self,
        name: &str,
        label: String,
        parameters: Parameters,
        bytes: Option<u64>,
        source: Option<Source>,
    ) -> Result<InnerTree, Status> {
        let limits = parameters.limits(bytes)?;
        let call = self.begin().await?;
        // Kubernetes does not delete a volume that was refused, so the claim must not exist by
        // then.
        let map = call.connection.client.routing.current();
        if let Some(table) = parameters
            .table
            .filter(|it| map.newest_table(ChainTableId(*it)).is_none())
        {
            return Err(Status::invalid_argument(format!(
                "there is no chain table {table}; `penstock admin table list` shows all"
            )));
        }
        let request = ProvideTreeRequest {
            parent: call.directory().await?,
            name: name.into(),
            mode: parameters.mode,
            limits,
            label,
            note: parameters.note(),
        };
        // The source may be gone when a call is repeated.
        if let Some(source) = source
            && call
                .ask::<FindInnerTree>(&named(request.parent, name))
                .await?
                .is_none()
        {
            let (source, tree) = (
                call.find(&source)
                    .await?
                    .ok_or_else(|| source.not_found())?,
                request.clone(),
            );
            call.ask::<ProvideClone>(&ProvideCloneRequest { tree, source })
                .await?;
        }
        // This fills a clone. If that takes too long, the next call of Kubernetes continues.
        let claim = call.ask::<ProvideTree>(&request).await?;
        // A claim that exists with other parameters stays as it is.
        if let Some(table) = parameters.table.filter(|_| claim.note == request.note) {
            let what = Some(Destination {
                table: ChainTableId(table),
                after_seconds: Destination::AFTER_SECONDS,
            });
            call.ask::<SetConversion>(&At {
                directory: claim.top,
                what,
            })
            .await?;
        }
        tracing::info!(
            volume = name,
            claim = request.label,
            bytes = claim.limits.bytes,
            "provided"
        );
        Ok(claim)
    }

    /// Raises the limits to those of this size. `None` if the claim does not exist.
    pub(super) async fn expand(&self, name: &str, bytes: u64) -> Result<Option<InnerTree>, Status> {
        let call = self.begin().await?;
        let parent = call.directory().await?;
        let Some(claim) = call.ask::<FindInnerTree>(&named(parent, name)).await? else {
            return Ok(None);
        };
        let request = RaiseLimitsRequest {
            parent,
            name: name.into(),
            limits: Parameters::of_note(&claim.note).limits(Some(bytes))?,
        };
        call.ask::<RaiseLimits>(&request).await
    }

    /// Removes the claim with all its files, if it exists.
    pub(super) async fn remove(&self, name: &str) -> Result<(), Status> {
        let call = self.begin().await?;
        if call
            .ask::<RemoveInnerTree>(&named(call.directory().await?, name))
            .await?
        {
            tracing::info!(volume = name, "deleted");
        }
        Ok(())
    }

    /// Takes a snapshot, unless it exists. Returns its time in nanoseconds since 1970.
    pub(super) async fn provide_snapshot(&self, wanted: &Source) -> Result<u64, Status> {
        let call = self.begin().await?;
        let at = call
            .at_claim(wanted)
            .await?
            .ok_or_else(|| wanted.not_found())?;
        if call
            .ask::<GetFileset>(&At {
                directory: at.directory,
                what: (),
            })
            .await?
            .is_none()
        {
            // Only a fileset has snapshots. If the claim cannot become one, the error says why.
            let what = (FilesetChange::default(), wanted.claim.clone());
            call.ask::<SetFileset>(&At {
                directory: at.directory,
                what,
            })
            .await?;
        }
        match call.release_name(&at.what).await? {
            Some(other) if other != wanted.claim => {
                return Err(Status::already_exists(format!(
                    "the volume {other} has a snapshot with this name"
                )));
            }
            Some(_) => {}
            None => {
                let link = SymlinkRequest {
                    parent: call.provide_directory(SNAPSHOT_NAMES).await?,
                    name: at.what.clone(),
                    target: wanted.claim.clone().into(),
                };
                call.ask_unless::<Symlink>(&link, StatusCode::Exists)
                    .await?;
            }
        }
        if let Some(taken) = call
            .ask_unless::<CreateSnapshot>(&at, StatusCode::Exists)
            .await?
        {
            tracing::info!(snapshot = wanted.id(), "taken");
            return Ok(taken.created_ns);
        }
        let mut request = At {
            directory: at.directory,
            what: Vec::new(),
        };
        loop {
            let page = call.ask::<ListSnapshots>(&request).await?.snapshots;
            if let Some(found) = page.iter().find(|it| it.name == at.what) {
                return Ok(found.created_ns);
            }
            let removed = || Status::aborted("the snapshot is being deleted");
            request
                .what
                .clone_from(&page.last().ok_or_else(removed)?.name);
        }
    }

    /// Removes a snapshot, if it exists.
    pub(super) async fn remove_snapshot(&self, snapshot: &Source) -> Result<(), Status> {
        let call = self.begin().await?;
        if let Some(at) = call.at_claim(snapshot).await?
            && call
                .ask_unless::<RemoveSnapshot>(&at, StatusCode::NotFound)
                .await?
                .is_some()
        {
            tracing::info!(snapshot = snapshot.id(), "deleted");
        }
        call.release_name(snapshot.snapshot.as_deref().unwrap_or_default().as_bytes())
            .await
            .map(drop)
    }

    /// The parameters of a volume that must exist.
    pub(super) async fn parameters(&self, volume: &Volume) -> Result<Parameters, Status> {
        let call = self.begin().await?;
        match volume {
            Volume::Claim(name) => {
                let claim = call
                    .ask::<FindInnerTree>(&named(call.directory().await?, name))
                    .await?;
                Ok(Parameters::of_note(
                    &claim.ok_or_else(|| volume.not_found())?.note,
                ))
            }
            Volume::Static(names) => {
                let mut at = call.top();
                for name in names {
                    let found = call
                        .ask_unless::<Lookup>(&named(at, name), StatusCode::NotFound)
                        .await?;
                    let found = Some(found.ok_or_else(|| volume.not_found())?)
                        .filter(|it| it.kind() == FileKind::Directory);
                    at = found.ok_or_else(|| volume.not_directory())?.id;
                }
                Ok(Parameters::default())
            }
        }
    }

    /// Ends the session. The next call connects again.
    pub(super) async fn disconnect(&self) {
        if let Some(connection) = self.connection.try_lock().ok().and_then(|mut it| it.take()) {
            connection.client.end_session().await;
        }
    }

    async fn begin(&self) -> Result<Call<'_>, Status> {
        let deadline = self.env.now() + CALL_LIMIT;
        let known = self.env.timeout_at(deadline, self.connection.lock()).await;
        let mut known =
            known.map_err(|_| Status::unavailable("no manager answers; see `penstock status`"))?;
        if let Some(old) = known.take_if(|it| it.check_grant().is_err()) {
            old.client.end_session().await;
        }
        let connection = match &*known {
            Some(connection) => connection.clone(),
            None => known.insert(self.connect(deadline).await?).clone(),
        };
        connection.check_grant()?;
        Ok(Call {
            claims: self,
            connection,
            deadline,
        })
    }

    async fn connect(&self, deadline: Instant) -> Result<Arc<Connection>, Status> {
        let config = ClusterConfig::load(&self.file);
        let config = config.map_err(|error| {
            wrong_key(&format!(
                "{}: {:#}",
                self.file.display(),
                anyhow::Error::new(error)
            ))
        })?;
        let options = ClientOptions {
            description: String::from("controller of the CSI driver"),
            connect_limit: deadline
                .saturating_duration_since(self.env.now())
                .max(CONNECT_MIN),
            ..ClientOptions::default()
        };
        let end = Shutdown::new();
        let client = Client::connect(&self.env, config, options, end.signal())
            .await
            .map_err(to_grpc)?;
        Ok(Arc::new(Connection { client, _end: end }))
    }
}

#[tonic::async_trait]
impl Health for Claims {
    async fn check(&self) -> Result<(), Status> {
        let call = self.begin().await?;
        match call
            .ask::<GetAttr>(&InodeRequest { inode: call.top() })
            .await?
            .outer_tree()
        {
            Some(_) => Err(wrong_key("its tree lies in another one")),
            None => Ok(()),
        }
    }
}

impl Call<'_> {
    fn top(&self) -> InodeId {
        self.connection.client.meta.granted().top()
    }

    /// The directory of the claims. It is made if it is missing.
    async fn directory(&self) -> Result<InodeId, Status> {
        self.provide_directory(CLAIMS).await
    }

    /// Frees the name of a snapshot that does not exist. Otherwise it returns the claim.
    async fn release_name(&self, name: &[u8]) -> Result<Option<String>, Status> {
        let (parent, name) = (self.provide_directory(SNAPSHOT_NAMES).await?, name.to_vec());
        let request = NameRequest {
            parent,
            name: name.clone(),
        };
        let link = self
            .ask_unless::<Lookup>(&request, StatusCode::NotFound)
            .await?;
        let Some(InodeData::Symlink { target }) = link.map(|it| it.data) else {
            return Ok(None);
        };
        let [claim, snapshot] = [&target, &name].map(|it| String::from_utf8_lossy(it).into_owned());
        let source = Source {
            claim,
            snapshot: Some(snapshot),
        };
        if self.find(&source).await?.is_some() {
            return Ok(Some(source.claim));
        }
        let request = UnlinkRequest {
            parent,
            name,
            hold: None,
            is_temporary: true,
        };
        self.ask_unless::<Unlink>(&request, StatusCode::NotFound)
            .await?;
        Ok(None)
    }

    async fn provide_directory(&self, name: &str) -> Result<InodeId, Status> {
        let name = named(self.top(), name);
        if let Some(found) = self
            .ask_unless::<Lookup>(&name, StatusCode::NotFound)
            .await?
        {
            return Ok(found.id);
        }
        let request = MkdirRequest {
            parent: name.parent,
            name: name.name.clone(),
            mode: 0o755,
            umask: 0,
        };
        self.ask_unless::<Mkdir>(&request, StatusCode::Exists)
            .await?;
        Ok(self.ask::<Lookup>(&name).await?.id)
    }

    /// The top of the claim of a source, with the name of its snapshot.
    async fn at_claim(&self, source: &Source) -> Result<Option<At<Vec<u8>>>, Status> {
        let claim = self
            .ask::<FindInnerTree>(&named(self.directory().await?, &source.claim))
            .await?;
        let what = source.snapshot.clone().unwrap_or_default().into_bytes();
        Ok(claim.map(|it| At {
            directory: it.top,
            what,
        }))
    }

    /// The directory that has the files of a source.
    async fn find(&self, source: &Source) -> Result<Option<InodeId>, Status> {
        let Some(At {
            mut directory,
            what,
        }) = self.at_claim(source).await?
        else {
            return Ok(None);
        };
        for name in [SNAPSHOTS.to_vec(), what]
            .into_iter()
            .filter(|_| source.snapshot.is_some())
        {
            match self
                .ask_unless::<Lookup>(
                    &NameRequest {
                        parent: directory,
                        name,
                    },
                    StatusCode::NotFound,
                )
                .await?
            {
                Some(found) => directory = found.id,
                None => return Ok(None),
            }
        }
        Ok(Some(directory))
    }

    async fn ask<M: Rpc>(&self, request: &M::Request) -> Result<M::Response, Status> {
        match self.send::<M>(request).await {
            Ok(response) => Ok(response),
            Err(status) => Err(self.explain(status).await),
        }
    }

    /// `None` if the server answers with the `expected` error.
    async fn ask_unless<M: Rpc>(
        &self,
        request: &M::Request,
        expected: StatusCode,
    ) -> Result<Option<M::Response>, Status> {
        match self.send::<M>(request).await {
            Ok(response) => Ok(Some(response)),
            Err(status) if status.code == expected => Ok(None),
            Err(status) => Err(self.explain(status).await),
        }
    }

    async fn send<M: Rpc>(&self, request: &M::Request) -> Result<M::Response, status::Status> {
        let meta = &self.connection.client.meta;
        meta.call_until::<M>(&Identity::root(), request, self.deadline)
            .await
    }

    async fn explain(&self, status: status::Status) -> Status {
        if is_about_key(status.code) || status.code == StatusCode::NotPermitted {
            self.claims.disconnect().await;
        }
        // A new connection shows whether the grant has lost root a moment ago.
        if status.code == StatusCode::NotPermitted
            && let Err(refused) = self.claims.begin().await
        {
            return refused;
        }
        to_grpc(status)
    }
}
