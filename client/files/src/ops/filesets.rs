//! Passes on the requests of [`Filesets`]: snapshots, clones and the trash.
//!
//! A mount takes them from any program that has a directory open. So a request names no other
//! inode: a program could otherwise reach what lies behind a directory that it may not search. For
//! the source of a clone it shows a secret that it has got from that file or directory.

use std::{path::Path, time::Duration};

use client::{FilesetRequest, FilesetTransport, Filesets};
use futures::future::{BoxFuture, join_all};
use serde::de::DeserializeOwned;
use types::{
    codec,
    id::InodeId,
    inode::FileKind,
    rpc::{
        Rpc, meta as rpc,
        meta::{At, CloneRequest},
    },
    status::{Status, StatusCode},
    user::Identity,
};

use crate::{FileSystem, delegations::Order, ops::paths::LastName, tables::under_way::Work};

/// A close can wait for a chain that is away, and belong to any other directory.
const CLOSES_PATIENCE: Duration = Duration::from_secs(3);

impl FileSystem {
    /// Answers a request about a directory.
    ///
    /// # Errors
    /// Those of its method; `Malformed` and `Unsupported` if it cannot be decoded.
    pub fn fileset_request<'a>(
        &'a self,
        identity: &'a Identity,
        directory: InodeId,
        request: FilesetRequest,
    ) -> BoxFuture<'a, Result<Vec<u8>, Status>> {
        Box::pin(async move {
            macro_rules! pass_on {
                ($($method:ident),*) => {
                    match request.method {
                        FilesetRequest::NAME_SOURCE => Ok(codec::encode_body(&self.name_source(directory))),
                        rpc::BeginClone::METHOD => {
                            let what = CloneRequest { source: self.source_of(request.source)?, ..decode(&request.body)? };
                            self.pass_on::<rpc::BeginClone>(identity, At { directory, what }).await
                        }
                        $(rpc::$method::METHOD => self.pass_on::<rpc::$method>(identity, At { directory, what: decode(&request.body)? }).await,)*
                        _ => Err(Status::new(StatusCode::Unsupported, "this mount is older than the program; upgrade it")),
                    }
                };
            }
            if request.method == rpc::SetConversion::METHOD {
                self.finish_closes().await;
            }
            pass_on!(
                SetFileset,
                GetFileset,
                RemoveFileset,
                SetConversion,
                GetConversion,
                CreateSnapshot,
                RemoveSnapshot,
                ListSnapshots,
                DiffSnapshots,
                RestoreSnapshot,
                ContinueClone,
                ListTrash,
                RestoreTrash,
                EmptyTrash,
                ListPolicies,
                GetOwnLimits,
                RecordTransfer
            )
        })
    }

    /// The first sweep begins at once, and would count these files as empty (protocol EC11).
    async fn finish_closes(&self) {
        let under_way = &self.ctx.under_way;
        let closed = under_way.inodes(Work::Release).into_iter();
        let ended = join_all(closed.map(|it| under_way.until_none(Work::Release, it)));
        let _in_time = self.env().timeout(CLOSES_PATIENCE, ended).await.is_ok();
    }

    async fn pass_on<M: Rpc>(
        &self,
        identity: &Identity,
        request: M::Request,
    ) -> Result<Vec<u8>, Status> {
        Ok(codec::encode_body(
            &self
                .ctx
                .send_in_order::<M>(
                    &self.ctx.client.meta,
                    Order::Recalling,
                    identity,
                    &request,
                    |_| Vec::new(),
                )
                .await
                .value?,
        ))
    }

    fn name_source(&self, directory: InodeId) -> u128 {
        let secret = self.env().random_u128();
        self.ctx.clone_sources.add(secret, directory);
        secret
    }

    fn source_of(&self, secret: u128) -> Result<InodeId, Status> {
        let message = "the source and the clone must be in the same mount";
        let found = self.ctx.clone_sources.get(secret);
        found.ok_or_else(|| Status::new(StatusCode::OtherTree, message))
    }

    /// Snapshots, clones and the trash, for a user. Paths begin at the root of the file system.
    pub fn filesets(&self, identity: Identity) -> Filesets {
        Filesets::new(
            self.env(),
            Direct {
                files: self.clone(),
                identity,
            },
        )
    }
}

fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, Status> {
    codec::decode_body(body).map_err(|error| Status::new(StatusCode::Malformed, error.to_string()))
}

#[derive(Debug)]
struct Direct {
    files: FileSystem,
    identity: Identity,
}

impl FilesetTransport for Direct {
    fn user(&self) -> u32 {
        self.identity.uid
    }

    fn send<'a>(
        &'a self,
        directory: &'a Path,
        request: FilesetRequest,
    ) -> BoxFuture<'a, Result<Vec<u8>, Status>> {
        Box::pin(async move {
            let (files, path) = (&self.files, directory.as_os_str().as_encoded_bytes());
            let found = files
                .locate(&self.identity, path, LastName::Followed)
                .await?
                .inode;
            let missing = || {
                Status::new(
                    StatusCode::NotFound,
                    format!("{} does not exist", directory.display()),
                )
            };
            let inode = found.ok_or_else(missing)?;
            if inode.kind() != FileKind::Directory && request.method != FilesetRequest::NAME_SOURCE
            {
                return Err(Status::new(
                    StatusCode::NotDirectory,
                    format!("{} is no directory", directory.display()),
                ));
            }
            let answer = files
                .fileset_request(&self.identity, inode.id, request)
                .await;
            // Without leases, nothing says which names have changed.
            if !files.leases().are_granted() {
                files.cache().names.clear();
            }
            answer
        })
    }
}
