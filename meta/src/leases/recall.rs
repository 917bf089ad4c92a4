//! Waits until mounts of 0.3.0 have given back the write leases that servers of 0.3.0 have granted
//! (protocol CL17). This server grants none. At level 2 none is left, and nothing here runs.
//!
//! **A request that has waited long enough fails or gets no attributes, but it never ends a
//! lease.** The client would send its data later, and replace what others have written since.

use std::{sync::atomic::Ordering, time::Duration};

use common::env::Instant;
use kv::KvError;
use types::{
    id::{ClientId, InodeId, SessionId},
    rpc::meta::{RecallReply, RecallRequest, RecallWait},
    timeouts::{META_ATTEMPT_LIMIT, exceeds},
};

use super::LeaseServer;
use crate::leases::Opened;

/// How long a request waits for a write lease. Then it goes on without attributes, or its client
/// sends it again.
pub(super) const RECALL_LIMIT: Duration = Duration::from_secs(5);
/// How often a request that waits checks whether the client is gone.
pub(super) const CHECK_EVERY: Duration = Duration::from_millis(200);

// An attempt must not end before the server has said why it waits.
const _: () = assert!(exceeds(META_ATTEMPT_LIMIT, &[RECALL_LIMIT]));

/// How much an operation needs of what other clients have written to the files that it reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reading {
    /// It lists a directory. After a while, a client with leases gets the names without the
    /// attributes of files.
    Names,
    /// Everything that was written before the request.
    Attributes,
    /// It opens a file, so no other client may have the write lease when it ends.
    Content,
}

/// What a request does if a write lease is not given back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Patience {
    /// It goes on without what was written when others have waited for this client for
    /// `RECALL_LIMIT`.
    Looks,
    /// It shows, opens or changes the file, and fails before this deadline.
    Needs(Instant),
}

/// Sessions that a client is about to commit. Until this is dropped, no other client gets the
/// leases of their files.
#[derive(Debug)]
pub(super) struct Opening<'a> {
    leases: &'a LeaseServer,
    client: ClientId,
    inodes: Vec<InodeId>,
}

impl Drop for Opening<'_> {
    fn drop(&mut self) {
        let writers = &mut self.leases.table.lock().writers;
        for inode in &self.inodes {
            writers.note_open(*inode, self.client);
        }
    }
}

impl LeaseServer {
    /// Whether clients may still have write leases.
    pub(crate) fn recalls(&self) -> bool {
        !self.has_no_write_leases.load(Ordering::Relaxed)
    }

    /// Notes that no server of 0.3.0 can run any more, and that all of their leases are over.
    pub fn end_recalls(&self) {
        self.has_no_write_leases.store(true, Ordering::Relaxed);
    }

    /// To be called before a transaction reads. See `were_written`.
    pub(crate) fn ended_leases(&self) -> u64 {
        self.table.lock().writers.ended()
    }

    /// Whether another client has the write lease of one of these files, or had it when
    /// `ended_leases` returned this number.
    pub(super) fn were_written(&self, inodes: &[InodeId], client: ClientId, number: u64) -> bool {
        self.table
            .lock()
            .writers
            .were_written(inodes, client, number)
    }

    /// Whether another client has the write lease of a file, or may have it from the previous
    /// server.
    pub(crate) fn has_other_writer(&self, inode: InodeId, client: ClientId) -> bool {
        let has_lease = self.table.lock().writers.other(inode, client).is_some();
        self.recalls() && (has_lease || self.has_earlier(client))
    }

    /// To be called before `were_written` by a transaction that stores sessions of these files.
    pub(super) fn opening(&self, client: ClientId, inodes: Vec<InodeId>) -> Opening<'_> {
        for inode in &inodes {
            self.table.lock().writers.opens(*inode, client);
        }
        Opening {
            leases: self,
            client,
            inodes,
        }
    }

    /// Ends what a client has got with this session.
    pub(crate) fn take_back(&self, client: ClientId, opened: Opened) {
        self.table.lock().writers.end(client, opened);
        self.confirmed.notify_waiters();
    }

    /// Whether other clients than this one may have write leases of the previous server.
    pub(super) fn has_earlier(&self, client: ClientId) -> bool {
        self.table.lock().has_earlier(client, || self.env.now())
    }

    /// See `Table::assume_earlier`.
    pub(super) fn assume_earlier(&self, writer: ClientId, inode: InodeId) {
        let fresh = SessionId(self.env.random_u128());
        self.table.lock().assume_earlier(writer, inode, fresh);
    }

    /// Answers for the write leases of a client whose record names this server, or a server that is
    /// gone (protocol MS9). `None` if the record has changed since.
    ///
    /// # Errors
    /// Those of `recall`.
    pub(crate) async fn answer_recall(
        &self,
        request: &RecallRequest,
        deadline: Instant,
    ) -> Result<Option<RecallReply>, KvError> {
        let RecallRequest {
            reader,
            writer,
            files,
            ..
        } = request;
        let patience = match request.wait {
            RecallWait::No => None,
            RecallWait::Looks => Some(Patience::Looks),
            RecallWait::Needs => Some(Patience::Needs(deadline)),
        };
        // Both waits together take no longer than one.
        let begun = self.env.now();
        if let Some(patience) = patience.filter(|_| self.table.lock().hides_earlier(*writer, files))
        {
            self.recall_since(begun, *writer, files, patience).await?;
        }
        let was_written = {
            let mut table = self.table.lock();
            if table
                .homes
                .get(writer)
                .is_none_or(|known| known.home.moves != request.moves)
            {
                return Ok(None);
            }
            for inode in files {
                table.assume_earlier(*writer, *inode, SessionId(self.env.random_u128()));
            }
            table.hides_earlier(*writer, files)
                || request
                    .since
                    .is_none_or(|since| table.writers.were_written(files, *reader, since))
        };
        if let Some(patience) = patience.filter(|_| was_written) {
            self.recall_since(begun, *reader, files, patience).await?;
        }
        let table = self.table.lock();
        // If the client has left meanwhile, its new server has the leases.
        let has_left = was_written
            && table
                .homes
                .get(writer)
                .is_none_or(|known| known.home.moves != request.moves);
        let ended = table.writers.ended();
        Ok((!has_left).then_some(RecallReply { was_written, ended }))
    }

    /// Waits until no other client than this one has the write lease of these files any more.
    ///
    /// # Errors
    /// `Busy` if a request that needs the files has waited long enough. Its client sends it again.
    pub(crate) async fn recall(
        &self,
        client: ClientId,
        inodes: &[InodeId],
        patience: Patience,
    ) -> Result<(), KvError> {
        self.recall_since(self.env.now(), client, inodes, patience)
            .await
    }

    async fn recall_since(
        &self,
        begun: Instant,
        client: ClientId,
        inodes: &[InodeId],
        patience: Patience,
    ) -> Result<(), KvError> {
        loop {
            let mut confirmed = std::pin::pin!(self.confirmed.notified());
            confirmed.as_mut().enable();
            let now = self.env.now();
            let Some(awaited) = self.table.lock().recall(client, inodes, now) else {
                return Ok(());
            };
            let limit = match patience {
                Patience::Looks => awaited.since.min(begun) + RECALL_LIMIT,
                // The reply has to arrive before the deadline.
                Patience::Needs(deadline) => {
                    begun + RECALL_LIMIT.min(deadline.saturating_duration_since(begun) / 2)
                }
            };
            if now >= limit {
                let reason = format!(
                    "client {} has written inode {}, and has not sent the data to the storage nodes yet; `penstock status` shows whether they are away",
                    awaited.client, awaited.inode
                );
                return match patience {
                    Patience::Looks => Ok(()),
                    Patience::Needs(_) => Err(KvError::Busy { reason }),
                };
            }
            let until = limit.min(now + CHECK_EVERY);
            let _confirmed = self.env.timeout_at(until, confirmed).await.is_ok();
        }
    }
}
