//! Answers the batches of write-back logs (protocol DG6), and recalls the directories of a fileset
//! for a snapshot (protocol DG16).

use std::sync::Arc;

use common::{env::Instant, sync::Mutex};
use futures::future::BoxFuture;
use kv::{ReadMode, Transaction};
use net::Router;
use types::{
    envelope::{ReplyFields, encode_reply},
    fileset::FilesetId,
    id::{ClientId, InodeId},
    rpc::{
        Caller,
        meta::{Changer, LOG_BATCH_MAX, LogEntry, WriteBack, WriteBackReply, WriteBackRequest},
    },
};

use super::{Namespace, capabilities::NEW_FILE};
use crate::{
    delegations::batch::Batch,
    error::MetaError,
    leases::Author,
    operation::{
        Context,
        executor::{Attempt, keep_result, own_caller},
    },
    store::{
        self,
        filesets::work::{self, Work},
    },
};

/// The most groups that one batch asks for. A reply has a capability for each of their ids.
const RESERVES_MAX: usize = 16;

impl Namespace {
    /// Commits the next entries of a mount's log, or the first of them.
    ///
    /// # Errors
    /// `InvalidArgument` if no mount sends such a request; those of the store. An entry that fails
    /// is no error, but ends the epoch.
    pub async fn write_back(
        &self,
        caller: &Caller,
        deadline: Instant,
        request: &WriteBackRequest,
    ) -> Result<WriteBackReply, MetaError> {
        let reserves = request
            .entries
            .iter()
            .filter(|it| matches!(it, LogEntry::Reserve(_)))
            .count();
        let is_numbered =
            (1..=request.first).contains(&request.epoch) && request.first < u64::MAX / 2;
        if request.entries.len() > LOG_BATCH_MAX || reserves > RESERVES_MAX || !is_numbered {
            return Err(MetaError::InvalidArgument {
                reason: "the batch has too many entries, or wrong numbers",
            });
        }
        let mut groups = Vec::new();
        for _ in 0..reserves {
            groups.push(self.ids.next_group(deadline).await?);
        }
        let returned = Vec::from_iter(request.entries.iter().filter_map(|it| match it {
            LogEntry::Return(unit) if !request.is_ending => Some(*unit),
            _ => None,
        }));
        let term = caller.fields.term.unwrap_or_default();
        let batch = Batch {
            request,
            groups,
            may_return: returned.is_empty()
                || self
                    .leases
                    .grant_units(caller.client, term, &returned)
                    .await,
            may_begin: !self.leases.recalls(),
            failed: Mutex::default(),
            reply: Mutex::default(),
        };
        let author = Author {
            expected: Some(Changer::EVERY_FILE),
            is_write_back: true,
            ..Author::new(caller.client, deadline)
        };
        self.served
            .fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        *self.last_batch.lock() = Some(self.env.now());
        // Each run ends before the entry that has failed in the previous one.
        let mut failed = None;
        while let Err(error) = self
            .execute_as(caller, Some(author), deadline, &WithoutNeeds(&batch))
            .await
        {
            let last = batch.failed.lock().as_ref().map(|it| it.0);
            if std::mem::replace(&mut failed, last) == last || self.env.now() >= deadline {
                return Err(error);
            }
            tracing::warn!(client = %caller.client, %error, "a change in the log of a mount has failed");
        }
        let reply = batch
            .reply
            .into_inner()
            .expect("only a run with a reply is committed");
        if !returned.is_empty() || reply.ended.is_some() {
            self.leases.note_returned();
        }
        Ok(reply)
    }

    /// Waits until the directories that are delegated in a fileset now are returned, or their
    /// epochs have expired. Returns whether there were some.
    pub(crate) async fn recall_directories(
        &self,
        id: FilesetId,
        deadline: Instant,
    ) -> Result<bool, MetaError> {
        let (caller, author) = (own_caller(ClientId(0)), Author::new(ClientId(0), deadline));
        let mut page = Page {
            fileset: id,
            after: InodeId(0),
            last: Mutex::default(),
            was_delegated: Mutex::default(),
        };
        loop {
            self.execute_as(&caller, Some(author), deadline, &page)
                .await?;
            match page.last.get_mut().take().flatten() {
                Some(last) => page.after = last,
                None => return Ok(page.was_delegated.into_inner()),
            }
        }
    }
}

/// A batch whose entries fail if they need anything from outside of the store.
struct WithoutNeeds<'a>(&'a Batch<'a>);

impl Attempt for WithoutNeeds<'_> {
    fn run<'a>(
        &'a self,
        txn: &'a mut dyn Transaction,
        ctx: &'a Context<'_>,
    ) -> BoxFuture<'a, Result<(), MetaError>> {
        Box::pin(async move {
            self.0.run(txn, ctx).await.map_err(|error| match error {
                MetaError::Needs(_) => MetaError::InvalidArgument {
                    reason: "a deferred change would have to wait",
                },
                error => error,
            })
        })
    }
}

/// Removes a page of the entries `Work::Delegated`. It reads their directories as another client
/// would, so it commits only when no mount has them.
struct Page {
    fileset: FilesetId,
    after: InodeId,
    last: Mutex<Option<Option<InodeId>>>,
    was_delegated: Mutex<bool>,
}

impl Attempt for Page {
    fn run<'a>(
        &'a self,
        txn: &'a mut dyn Transaction,
        _ctx: &'a Context<'_>,
    ) -> BoxFuture<'a, Result<(), MetaError>> {
        let run = async move {
            let limit = txn.batch_size(512);
            let entries = work::list(txn, self.fileset, Work::Delegated, self.after, limit).await?;
            *self.was_delegated.lock() |= !entries.is_empty();
            store::inode::prefetch(txn, entries.iter().map(|it| it.0)).await?;
            for (directory, _) in &entries {
                store::inode::load_unsaved(txn, *directory, ReadMode::Snapshot).await?;
                work::clear_unless_renewed(txn, self.fileset, Work::Delegated, *directory);
            }
            Ok(entries
                .last()
                .map(|it| it.0)
                .filter(|_| entries.len() == limit))
        };
        keep_result(run, &self.last)
    }
}

pub(super) fn routes(namespace: &Arc<Namespace>) -> Router<Arc<Namespace>> {
    Router::with_state(namespace).on_encoded::<WriteBack, _>(
        async |namespace, request, incoming| {
            let reply = namespace
                .write_back(&incoming.caller, incoming.deadline, &request)
                .await?;
            let (mut fields, now) = (ReplyFields::default(), namespace.env.now());
            if let Some(client) = incoming.limited() {
                let ids = reply.reserved.iter().flat_map(|(_, it)| it.ids());
                fields
                    .capabilities
                    .extend(ids.filter_map(|id| Some((id, client.issue(id, NEW_FILE, now)?))));
            }
            Ok(encode_reply(&reply, Some(&fields)))
        },
    )
}
