//! Reads and writes all records of a store that no server uses.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use common::env::Env;
use futures::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use kv::{Frozen, KeyRange, Kv, KvError, RangeOptions, RangePage, ReadMode, Transaction, transact};
use types::{
    id::InodeId,
    inode::Inode,
    routing::RoutingInfo,
    rpc::backup::{BeginBackupReply, ReadBackupReply, ReadBackupRequest},
    status::{Status, StatusCode},
};

use crate::{
    backup::{Progress, source::Source, versions},
    error::MetaError,
    on_chains::moves::{Error, checksum},
    store::server::{
        format, mark, process,
        standing::{self, Standing},
    },
};

const LIMIT: Duration = Duration::from_secs(20);
const COMMITS_AT_ONCE: usize = 16;

/// The records of a namespace, without those that only concern the servers of one store.
#[derive(Clone)]
pub(super) struct Records {
    pub(super) env: Env,
    pub(super) kv: Arc<dyn Kv>,
    pub(super) progress: Progress,
}

#[async_trait]
impl Frozen for Records {
    async fn page(&self, range: &KeyRange) -> Result<RangePage, KvError> {
        self.page_without(range, &[]).await
    }
}

/// Also without the record that makes a store a namespace.
struct Content(Records);

#[async_trait]
impl Frozen for Content {
    async fn page(&self, range: &KeyRange) -> Result<RangePage, KvError> {
        self.0.page_without(range, &format::KEY).await
    }
}

impl Records {
    async fn page_without(&self, range: &KeyRange, left_out: &[u8]) -> Result<RangePage, KvError> {
        let (mut range, options) = (
            range.clone(),
            RangeOptions {
                limit: 4096,
                reverse: false,
            },
        );
        loop {
            let mut page = transact(&self.env, &*self.kv, self.env.now() + LIMIT, |txn| {
                txn.get_range(range.clone(), options, ReadMode::Snapshot)
            })
            .await?;
            let rest = page.rest(&range, false);
            page.items.retain(|(key, _)| {
                key != left_out
                    && ![standing::KEY, mark::PREFIX, process::PREFIX]
                        .iter()
                        .any(|it| key.starts_with(it))
            });
            self.progress
                .add(page.items.len(), 0)
                .map_err(|_| KvError::Closed)?;
            match rest {
                Some(rest) if page.items.is_empty() => range = rest,
                _ => return Ok(page),
            }
        }
    }

    pub(super) async fn standing(&self) -> Result<Standing, MetaError> {
        transact(&self.env, &*self.kv, self.env.now() + LIMIT, |txn| {
            Box::pin(standing::load(txn))
        })
        .await
    }

    pub(super) async fn is_empty(&self) -> Result<bool, KvError> {
        Ok(self.page(&KeyRange::all()).await?.items.is_empty())
    }

    /// Commits a change with the standing `to`, unless another command has replaced `from`.
    pub(super) async fn change(
        &self,
        from: Standing,
        to: Standing,
        write: impl Fn(&mut dyn Transaction) + Sync,
    ) -> Result<(), MetaError> {
        let write = &write;
        transact(&self.env, &*self.kv, self.env.now() + LIMIT, |txn| {
            Box::pin(async move {
                match standing::load(txn).await? {
                    found if found == from => write(txn),
                    // An attempt with an unknown result has succeeded.
                    found if found == to => return Ok(()),
                    _ => {
                        return Err(Status::new(
                            StatusCode::Conflict,
                            "another command or a server uses the store",
                        )
                        .into());
                    }
                }
                if to == Standing::default() {
                    txn.clear(&standing::KEY);
                } else if to != from {
                    standing::store(txn, to);
                }
                Ok(())
            })
        })
        .await
    }

    /// Replaces all records by those of `source`, and compares them. The store is no namespace yet.
    pub(super) async fn fill(&self, before: Standing, source: &Self) -> Result<Standing, Error> {
        let own = Standing {
            is_closed: true,
            filler: Some(self.env.random_u64()),
            ..Standing::default()
        };
        self.change(before, own, |txn| txn.clear_range(KeyRange::all()))
            .await?;
        let (mut left, mut commits) = (Some(KeyRange::all()), FuturesUnordered::new());
        while let Some(range) = left {
            let page = Content(source.clone()).page(&range).await?;
            left = page.rest(&range, false);
            commits.push(
                self.change(own, own, move |txn| {
                    page.items
                        .iter()
                        .for_each(|(key, value)| txn.set(key, value))
                })
                .boxed(),
            );
            while (left.is_none() || commits.len() >= COMMITS_AT_ONCE)
                && let Some(committed) = commits.next().await
            {
                committed?;
            }
        }
        if checksum(&Content(self.clone())).await? != checksum(&Content(source.clone())).await? {
            return Err("the copy in FoundationDB differs from its source".into());
        }
        Ok(own)
    }
}

/// A store as the source of a backup.
pub(super) struct Past<'a> {
    pub(super) records: &'a Records,
    pub(super) map: &'a RoutingInfo,
}

#[async_trait]
impl Source for Past<'_> {
    async fn begin(&self) -> Result<BeginBackupReply, Status> {
        Ok(BeginBackupReply {
            taken_ns: self.records.env.wall().0,
            format: format::FORMAT,
        })
    }

    async fn read(&self, request: &ReadBackupRequest) -> Result<ReadBackupReply, Status> {
        Ok(versions::read_page(self.records, request).await?)
    }

    async fn end(&self) -> Result<(), Status> {
        Ok(())
    }

    async fn note(&self, _taken_ns: u64) -> Result<(), Status> {
        Ok(())
    }

    async fn inode(&self, inode: InodeId) -> Result<Option<Inode>, Status> {
        Ok(
            crate::store::inode::load(&mut *self.records.kv.begin(), inode, ReadMode::Snapshot)
                .await?,
        )
    }

    fn map(&self) -> RoutingInfo {
        self.map.clone()
    }

    fn is_past(&self) -> bool {
        true
    }
}
