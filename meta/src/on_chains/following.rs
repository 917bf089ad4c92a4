//! What a server does until it serves: it gets a store that is a cache of the log, and applies the
//! log (protocol NL4, NL6 and NL8).

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use kv::{Kv, logged::Cache, mem::MemKv};
use types::{
    codec,
    id::{ClusterId, NamespaceId},
    routing::RoutingInfo,
    status::StatusCode,
    stored_namespace::{NamespaceFile, StoredNamespace},
};

use super::{
    Activity, Applied, Failure, LogKeeper, TAKEOVER_AFTER,
    caches::EndOfLog,
    files::Files,
    frames::{Cursor, Head, Position, Reader},
};
use crate::{
    startup::settling,
    store::{bootstrap, server::format::Owner},
};

/// How often a server that stands by looks at the log.
pub(super) const POLL: Duration = Duration::from_millis(100);
/// How long one attempt waits for a newer map.
const MAP_LIMIT: Duration = Duration::from_secs(1);
/// A server that is this far behind is not ready.
const BEHIND_BYTES: u64 = 16 << 20;

/// A store, and what it holds.
struct Found {
    cache: Arc<dyn Cache>,
    /// `None` if it is empty.
    owner: Option<Owner>,
    applied: Option<Applied>,
}

impl LogKeeper {
    /// Returns a store whose position is in a log of the record.
    pub(super) async fn find_cache(&mut self) -> Result<(Arc<dyn Cache>, Applied), Failure> {
        loop {
            let map = self.files.routing.current();
            let Some(cluster) = map.cluster else {
                self.files
                    .routing
                    .refresh(map.version, self.env.now() + MAP_LIMIT)
                    .await;
                continue;
            };
            let found = self.open().await?;
            let owner = found.as_ref().and_then(|it| it.owner);
            if owner.is_some() || map.stored.is_none() {
                settling::check(&self.location, owner, cluster, map.namespace)
                    .map_err(Failure::Other)?;
            }
            self.permit.claim().await.map_err(Failure::Other)?;
            let found = found.filter(|it| it.owner.is_some());
            let Some(stored) = &map.stored else {
                self.begin(&map, cluster, found).await?;
                continue;
            };
            match found {
                Some(found) if self.caches.choice().is_some() => self.replace_stored(stored, found).await?,
                None if self.caches.choice().is_some() => return Err(self.other("is empty or damaged, so the namespace cannot continue from it. Remove the file CONTINUE in it")),
                Some(Found { applied: None, .. }) => {
                    return Err(self.other(
                        "was restored from a backup, or is an old copy, and the chains have a namespace that is probably newer. To use that one, \
                         stop this server and remove the directory. To replace it, stop all metadata servers and run `penstock admin backup continue`",
                    ));
                }
                Some(Found { cache, applied: Some(applied), .. }) if applied.position.cursor.file >= stored.log.id => {
                    return match stored.log_with(applied.position.cursor.file) {
                        Some(_) => Ok((cache, applied)),
                        None => Err(Failure::Lost(format!("{} is newer than the namespace that the managers know", self.location))),
                    };
                }
                behind => {
                    drop(behind);
                    self.load(stored).await?;
                }
            }
        }
    }

    fn other(&self, problem: &str) -> Failure {
        Failure::Other(format!("{} {problem}", self.location))
    }

    /// `None` if the store is damaged.
    async fn open(&mut self) -> Result<Option<Found>, Failure> {
        if self.cache.is_none() && !std::mem::take(&mut self.is_damaged) {
            self.namespace.versions.clear();
            self.cache = self.caches.open().await.map_err(Failure::Other)?;
        }
        let Some(cache) = self.cache.clone() else {
            return match self.files.routing.current().stored {
                Some(_) => Ok(None),
                None => Err(self.other("is damaged (see the log). Restore a backup into a new directory with `penstock admin backup restore`")),
            };
        };
        let (owner, applied) = (
            bootstrap::owner(&self.env, &*cache.store()).await?,
            Applied::of(&*cache).await?.1,
        );
        Ok(Some(Found {
            cache,
            owner,
            applied,
        }))
    }

    /// Writes the first image of a cluster: that of the store, or of a new namespace.
    async fn begin(
        &self,
        map: &RoutingInfo,
        cluster: ClusterId,
        found: Option<Found>,
    ) -> Result<(), Failure> {
        if map
            .newest_table(self.files.table)
            .is_none_or(|table| table.chains.is_empty())
        {
            self.permit
                .verdict
                .send_modify(|verdict| verdict.is_member = true);
            let table = self.files.table;
            self.set(Activity::StandingBy(format!("the namespace will be stored on chain table {table}, which does not exist yet; create chains")));
            self.files
                .routing
                .refresh(map.version, self.env.now() + MAP_LIMIT)
                .await;
            return Ok(());
        }
        // The map of a process that starts may be old.
        if self.files.fresh_map().await?.stored.is_some() {
            return Ok(());
        }
        crate::startup::fence::check_not_moved(&self.env, &self.files.mgmtd)
            .await
            .map_err(Failure::Other)?;
        let found = match found {
            Some(found) => found,
            None => {
                let (root, namespace) = (
                    MemKv::with_clock(&self.env),
                    NamespaceId(self.env.random_u128()),
                );
                let owner = bootstrap::ensure_root(
                    &self.env,
                    &*root as &dyn Kv,
                    Owner { cluster, namespace },
                )
                .await?;
                Found {
                    cache: root.as_cache(),
                    owner: Some(owner),
                    applied: None,
                }
            }
        };
        self.publish(None, &found).await
    }

    /// Replaces the namespace on the chains by the store that an operator has chosen.
    async fn replace_stored(&self, stored: &StoredNamespace, found: Found) -> Result<(), Failure> {
        self.set(Activity::Loading(
            "checking that no other metadata server serves".to_owned(),
        ));
        self.env.sleep(TAKEOVER_AFTER).await;
        let (end, map, own) = (
            EndOfLog::find(&self.files.storage, stored).await?,
            self.files.fresh_map().await?,
            self.namespace.cluster.node(),
        );
        let chosen = self.caches.choice().unwrap_or_default();
        let is_current = found
            .applied
            .as_ref()
            .is_some_and(|it| it.position.cursor.file == stored.log.id);
        if is_current && end.has_replaced(&chosen) {
            // An earlier attempt was killed just after its record.
            return self.caches.end_choice().map_err(Failure::Other);
        }
        if !end.is_as_chosen(&chosen) || map.metadata_servers_for(0).iter().any(|it| it.id != own) {
            return Err(self.refuse_choice());
        }
        tracing::warn!(
            "this store replaces the namespace on the chains, as `penstock admin backup continue` has asked"
        );
        self.publish(Some((stored, &end)), &found).await?;
        self.caches.end_choice().map_err(Failure::Other)
    }

    /// For good, because a later pause of the other server must not make this one replace all that
    /// it has stored since.
    fn refuse_choice(&self) -> Failure {
        let refusal = "does not replace the namespace, because another metadata server runs, or the log has changed since the command. Stop all \
                       of them, and run `penstock admin backup continue` again";
        let ended = self.caches.end_choice();
        ended.map_or_else(Failure::Other, |()| self.other(refusal))
    }

    /// Writes an image of a store and an empty log, and records them. They replace `before` if its
    /// log still has this end.
    async fn publish(
        &self,
        before: Option<(&StoredNamespace, &EndOfLog)>,
        found: &Found,
    ) -> Result<(), Failure> {
        self.set(Activity::Loading(
            "writing the namespace to the chains".to_owned(),
        ));
        let namespace = found.owner.ok_or_else(|| self.other("is empty"))?.namespace;
        let log = self.files.new_log().await?;
        let position = Position {
            cursor: Files::begin_of(&log),
            writer: None,
        };
        let (image, image_bytes) = self
            .files
            .new_image(&*Applied::of(&*found.cache).await?.0, position)
            .await?;
        // The image can take long, and another server may begin to serve at any time before the
        // record.
        for (old, length) in before.iter().flat_map(|(_, end)| &end.0) {
            match self.files.seal(old, *length).await {
                Err(status) if status.code == StatusCode::NotAtEnd => {
                    return Err(self.refuse_choice());
                }
                sealed => sealed?,
            }
        }
        // Before the record, because a store without a position is not used once there is one.
        found
            .cache
            .apply(
                &[],
                &codec::encode(&Applied {
                    position,
                    own: None,
                }),
            )
            .await?;
        found.cache.store().sync().await?;
        match self
            .files
            .record(
                namespace,
                before.map(|(stored, _)| stored),
                &StoredNamespace {
                    image,
                    image_bytes,
                    log,
                    next_log: None,
                },
            )
            .await
        {
            Err(status) if status.code == StatusCode::Conflict => Err(Failure::Overtaken),
            recorded => Ok(recorded?),
        }
    }

    /// Replaces the store by the image.
    async fn load(&mut self, stored: &StoredNamespace) -> Result<(), Failure> {
        self.cache = None;
        self.namespace.versions.clear();
        let (image, length, begun) = (&stored.image, stored.image_bytes, self.env.now());
        let next = self.caches.create_next().await.map_err(Failure::Other)?;
        let (mut reader, mut applied) = (Reader::new(Cursor::start(image.id)), None);
        while reader.cursor.offset < length {
            let mib = |bytes: u64| bytes >> 20;
            self.set(Activity::Loading(format!(
                "loading the namespace from the chains: {} of {} MiB",
                mib(reader.cursor.offset),
                mib(length)
            )));
            for entry in self.files.read(image, &mut reader, length).await? {
                if let Head::Image(position) = entry.head {
                    applied = Some(codec::encode(&Applied {
                        position,
                        own: None,
                    }));
                }
                let applied = applied
                    .as_ref()
                    .ok_or_else(|| self.files.lost(image, 0, "the position is missing"))?;
                next.apply(&[entry.changes], applied).await?;
            }
        }
        drop(next);
        self.caches.replace().await.map_err(Failure::Other)?;
        tracing::info!(bytes = length, took = ?self.env.now().duration_since(begun), "the image of the namespace was loaded from the chains");
        Ok(())
    }

    /// The log of the present record in which a cursor is.
    pub(super) fn log_of(&self, cursor: Cursor) -> Result<NamespaceFile, Failure> {
        let map = self.files.routing.current();
        map.stored
            .as_ref()
            .and_then(|it| it.log_with(cursor.file))
            .cloned()
            .ok_or(Failure::Overtaken)
    }

    /// Applies the log until this server may take over. Returns the end of the log, which can be
    /// behind the last entry.
    pub(super) async fn follow(
        &self,
        cache: &dyn Cache,
        mut applied: Applied,
    ) -> Result<(Applied, Cursor), Failure> {
        let (mut reader, mut still_since) = (Reader::new(applied.position.cursor), None);
        loop {
            let (log, asked) = (self.log_of(reader.cursor)?, self.env.now());
            let (length, offset) = (self.files.length(&log).await?, reader.cursor.offset);
            if length < offset {
                return Err(self.files.lost(
                    &log,
                    length,
                    "the log ends before the position of the local store",
                ));
            }
            if length - offset > BEHIND_BYTES {
                self.set(Activity::Loading(format!(
                    "applying the log of the namespace: {} MiB are left",
                    (length - offset) >> 20
                )));
            }
            // The entry may have been appended at any time before the answer.
            let since = *still_since.insert(
                still_since
                    .filter(|_| length == offset)
                    .unwrap_or_else(|| self.env.now()),
            );
            if length > offset {
                self.apply_piece(cache, &log, &mut reader, length, &mut applied)
                    .await?;
                if reader.cursor.offset != length
                    || applied
                        .position
                        .writer
                        .is_none_or(|it| Some(it) == applied.own)
                {
                    continue;
                }
            }
            let is_free = applied
                .position
                .writer
                .is_none_or(|writer| Some(writer) == applied.own);
            let may_serve = if *self.files.mgmtd.watch_set_aside().borrow() {
                asked >= since + 2 * TAKEOVER_AFTER
            } else {
                is_free || asked >= since + TAKEOVER_AFTER
            };
            if may_serve && self.leave.lock().await.is_empty() {
                return Ok((applied, reader.cursor));
            }
            self.set(Activity::StandingBy(
                "another metadata server serves, or has done so a moment ago".to_owned(),
            ));
            self.env.sleep(POLL).await;
        }
    }

    async fn apply_piece(
        &self,
        cache: &dyn Cache,
        log: &NamespaceFile,
        reader: &mut Reader,
        length: u64,
        applied: &mut Applied,
    ) -> Result<(), Failure> {
        let (mut changes, position): (Vec<Bytes>, _) = (Vec::new(), &mut applied.position);
        for entry in self.files.read(log, reader, length).await? {
            match entry.head {
                Head::Batch { writer } => {
                    *position = Position {
                        cursor: entry.end,
                        writer,
                    }
                }
                Head::Next(id) => {
                    let next = match self.log_of(Cursor::start(id)) {
                        Ok(next) => next,
                        Err(_) => {
                            return Err(self.files.lost(
                                log,
                                entry.end.offset,
                                "the next log is unknown",
                            ));
                        }
                    };
                    position.cursor = Files::begin_of(&next);
                    *reader = Reader::new(position.cursor);
                    break;
                }
                Head::Image(_) | Head::Records => {
                    return Err(self
                        .files
                        .lost(log, entry.end.offset, "an entry is out of place"));
                }
            }
            changes.push(entry.changes);
        }
        if cache.store().is_full() {
            return Err(self.other("has too little free space to follow the log"));
        }
        Ok(cache.apply(&changes, &codec::encode(applied)).await?)
    }
}
