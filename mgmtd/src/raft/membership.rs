//! The cluster that this manager belongs to. Only a manager that belongs to a cluster may vote.
//!
//! A manager that has lost its data directory must not vote: committed entries could be lost. A
//! vote counts only because the voter keeps its promises, which are on its disk: which leader it
//! has voted for in a term, and which entries it has stored. The file `CLUSTER` in the data
//! directory shows that the promises are there. It is written when the manager becomes a member,
//! before its first vote, and it is lost together with the log. A manager without the file refuses
//! every message of the other members. Only `enlist` and `bootstrap` write it: `enlist` is called
//! by the other members after they have agreed to treat this manager as a new one.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use common::{
    data_dir::{DataDir, DataDirError},
    env::Env,
    sync::Mutex,
};
use types::{
    id::{BootId, ClusterId, NodeId},
    rpc::mgmtd::EnlistManagerRequest,
    status::{Status, StatusCode},
};

/// The bytes of the receiver's id, which comes first in a message between members. Without it, two
/// members that are configured with the same address would count as two votes.
const RECEIVER_BYTES: usize = 4;
/// The bytes of the cluster's id, which follows.
const CLUSTER_BYTES: usize = 16;

/// Why the data directory of a manager cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum MembershipError {
    /// The file `CLUSTER` cannot be read.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The directory belongs to a cluster, but its log is gone.
    #[error(
        "{} is missing or empty, although the directory belongs to cluster {cluster}: restore it. If it is lost, empty the directory, run \
         `penstock admin manager remove {id}`, start this manager again, and run `penstock admin manager add {id} HOST:PORT`",
        log.display()
    )]
    LostLog {
        /// This manager.
        id: NodeId,
        /// The file of the log.
        log: PathBuf,
        /// The cluster.
        cluster: ClusterId,
    },
    /// There is a log, but the file `CLUSTER` is gone.
    #[error(
        "{} holds the log of a manager, but no CLUSTER file: restore that file from a copy of the directory, or from another manager",
        path.display()
    )]
    LostId {
        /// The directory.
        path: PathBuf,
    },
}

/// The durable record of the cluster that this manager belongs to. Without it, the manager does not
/// vote.
#[derive(Debug)]
pub(crate) struct Membership {
    env: Env,
    id: NodeId,
    boot: BootId,
    path: PathBuf,
    state: Arc<Mutex<OpenDirectory>>,
}

#[derive(Debug)]
struct OpenDirectory {
    /// `None` once the manager has ended. Then another process may open the directory.
    data: Option<DataDir>,
    cluster: Option<ClusterId>,
}

impl Membership {
    /// Reads which cluster the data directory belongs to.
    ///
    /// # Errors
    /// `LostLog` when it belongs to a cluster but holds no log.
    pub(crate) fn open(env: &Env, id: NodeId, data: DataDir) -> Result<Self, MembershipError> {
        let cluster = data.cluster()?;
        let path = data.path().to_owned();
        let log = path.join("raft.log");
        let has_log = log.metadata().is_ok_and(|log| log.len() > 0);
        if let Some(cluster) = cluster.filter(|_| !has_log) {
            return Err(MembershipError::LostLog { id, log, cluster });
        }
        Ok(Self {
            env: env.clone(),
            id,
            boot: BootId(env.random_u64()),
            path,
            state: Arc::new(Mutex::new(OpenDirectory {
                data: Some(data),
                cluster,
            })),
        })
    }

    /// The data directory.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Identifies this start of the process.
    pub(crate) fn boot(&self) -> BootId {
        self.boot
    }

    /// The cluster that this manager belongs to. `None` means that it has no vote and no log.
    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        self.state.lock().cluster
    }

    /// Makes this manager belong to a cluster. Durable when it returns.
    ///
    /// # Errors
    /// See `DataDirError`.
    pub(crate) async fn join(&self, cluster: ClusterId) -> Result<(), DataDirError> {
        let state = self.state.clone();
        let write = move || {
            let mut state = state.lock();
            if let Some(data) = &state.data {
                data.join_cluster(cluster)?;
                state.cluster = Some(cluster);
            }
            Ok(())
        };
        self.env.blocking(write).await
    }

    /// Makes this manager belong to a cluster whose members have agreed to treat it as a new one.
    ///
    /// # Errors
    /// Conflict when the request is for another manager or for an earlier start of this one, or
    /// when this one belongs to another cluster.
    pub(crate) async fn enlist(&self, request: EnlistManagerRequest) -> Result<(), Status> {
        let conflict = |message: String| Status::new(StatusCode::Conflict, message);
        if request.id != self.id {
            return Err(conflict(format!(
                "manager {} is listed with the address of manager {}: correct it",
                request.id, self.id
            )));
        }
        if request.boot != self.boot {
            // It may have become a member since then, voted, and lost its disk.
            let message = "this manager was restarted in the meantime: add it again";
            return Err(conflict(message.to_owned()));
        }
        let joined = self.join(request.cluster).await;
        joined.map_err(|error| conflict(error.to_string()))?;
        tracing::info!(cluster = %request.cluster, "this manager now belongs to a cluster");
        Ok(())
    }

    /// Checks that a caller belongs to the same cluster. A caller that does not know its cluster
    /// yet is accepted.
    ///
    /// # Errors
    /// Conflict, with both ids.
    pub(crate) fn check(&self, theirs: Option<ClusterId>) -> Result<(), Status> {
        let (Some(theirs), Some(own)) = (theirs, self.cluster()) else {
            return Ok(());
        };
        if theirs == own {
            return Ok(());
        }
        let message = format!(
            "the caller belongs to cluster {theirs}, and this is a manager of cluster {own}: correct the addresses of the managers"
        );
        Err(Status::new(StatusCode::Conflict, message))
    }

    /// Puts the ids of the receiver and of the cluster before a message to another member.
    ///
    /// # Errors
    /// NotReady when this manager belongs to no cluster.
    pub(crate) fn seal(&self, member: NodeId, body: &[u8]) -> Result<Vec<u8>, Status> {
        let cluster = self.cluster().ok_or_else(|| self.without_log())?;
        Ok([&member.0.to_le_bytes()[..], &cluster.0.to_le_bytes(), body].concat())
    }

    /// Checks the ids before a message from another member, and returns its body.
    ///
    /// # Errors
    /// Malformed; InvalidArgument for a message to another member; NotReady when this manager has
    /// no vote; Conflict for a message from another cluster.
    pub(crate) fn unseal<'a>(&self, message: &'a [u8]) -> Result<&'a [u8], Status> {
        let parts = message.split_first_chunk::<RECEIVER_BYTES>();
        let parts =
            parts.and_then(|(id, rest)| Some((id, rest.split_first_chunk::<CLUSTER_BYTES>()?)));
        let Some((receiver, (cluster, body))) = parts else {
            let why =
                "a message between managers is too short for the ids of its receiver and cluster";
            return Err(Status::new(StatusCode::Malformed, why));
        };
        let receiver = NodeId(u32::from_le_bytes(*receiver));
        if receiver != self.id {
            let why = format!(
                "a message for manager {receiver} reached manager {}: correct the address of {receiver}",
                self.id
            );
            return Err(Status::new(StatusCode::InvalidArgument, why));
        }
        if self.cluster().is_none() {
            return Err(self.without_log());
        }
        self.check(Some(ClusterId(u128::from_le_bytes(*cluster))))?;
        Ok(body)
    }

    fn without_log(&self) -> Status {
        let message = format!(
            "manager {} has an empty data directory, so it has no vote until it is added",
            self.id
        );
        Status::new(StatusCode::NotReady, message)
    }

    /// Releases the lock of the data directory.
    pub(crate) fn close(&self) {
        drop(self.state.lock().data.take());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(dir: &Path) -> Membership {
        let data = DataDir::open(dir, "mgmtd", 1).unwrap();
        std::fs::write(dir.join("raft.log"), "log").unwrap();
        Membership::open(&Env::seeded(3), NodeId(202), data).unwrap()
    }

    fn code<T>(result: Result<T, Status>) -> Option<StatusCode> {
        result.err().map(|status| status.code)
    }

    #[tokio::test]
    async fn a_manager_without_a_log_refuses_messages_until_it_is_enlisted() {
        let dir = tempfile::tempdir().unwrap();
        let (own, other) = (ClusterId(1), ClusterId(2));
        let membership = open(dir.path());
        let message = |member: u32, cluster: ClusterId| {
            [&member.to_le_bytes()[..], &cluster.0.to_le_bytes(), b"body"].concat()
        };
        assert_eq!(
            code(membership.unseal(&message(202, own))),
            Some(StatusCode::NotReady)
        );
        assert_eq!(
            code(membership.seal(NodeId(203), b"body")),
            Some(StatusCode::NotReady)
        );
        let request = EnlistManagerRequest {
            id: NodeId(202),
            boot: membership.boot(),
            cluster: own,
        };
        for wrong in [
            EnlistManagerRequest {
                id: NodeId(203),
                ..request
            },
            EnlistManagerRequest {
                boot: BootId(request.boot.0 ^ 1),
                ..request
            },
        ] {
            assert_eq!(
                code(membership.enlist(wrong).await),
                Some(StatusCode::Conflict)
            );
            assert_eq!(membership.cluster(), None);
        }
        membership.enlist(request).await.unwrap();
        let elsewhere = EnlistManagerRequest {
            cluster: other,
            ..request
        };
        assert_eq!(
            code(membership.enlist(elsewhere).await),
            Some(StatusCode::Conflict)
        );
        assert_eq!(membership.unseal(&message(202, own)), Ok(&b"body"[..]));
        assert_eq!(membership.seal(NodeId(203), b"body"), Ok(message(203, own)));
        assert_eq!(
            code(membership.unseal(&message(202, other))),
            Some(StatusCode::Conflict)
        );
        let refused = membership.unseal(&message(203, own)).unwrap_err();
        assert!(
            refused.message.contains("correct the address of 203"),
            "{refused}"
        );
        assert_eq!(code(membership.unseal(b"abc")), Some(StatusCode::Malformed));
    }

    #[tokio::test]
    async fn a_directory_of_a_cluster_without_a_log_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        open(dir.path()).join(ClusterId(1)).await.unwrap();
        std::fs::remove_file(dir.path().join("raft.log")).unwrap();
        let data = DataDir::open(dir.path(), "mgmtd", 1).unwrap();
        let refused = Membership::open(&Env::seeded(3), NodeId(202), data);
        assert!(matches!(refused, Err(MembershipError::LostLog { .. })));
    }
}
