//! What the server that serves does: it appends the commits to the log, and writes new images
//! (protocol NL2 to NL5).

use std::{convert::Infallible, time::Duration};

use common::env::Instant;
use kv::logged::{Batch, Cache, Commits};
use tokio::sync::watch;
use types::{
    chunk::NEW_CHUNK_PERCENT,
    codec,
    status::StatusCode,
    stored_namespace::{NamespaceFile, StoredNamespace},
};

use super::{
    AGAIN_AFTER, Activity, Applied, Failure, HEARTBEAT, LogKeeper, VALID,
    files::Files,
    frames::{Cursor, Head, Position},
};

/// How often the space of the log is looked at.
const SPACE_INTERVAL: Duration = Duration::from_secs(1);
/// The disks are also looked at whenever the log has grown by this much.
const SPACE_STEP_BYTES: u64 = 512 << 10;
/// A log is replaced when it has this part of a small disk, but at least `LOG_BYTES_MIN`.
const DISK_PARTS: u64 = 16;
const LOG_BYTES_MIN: u64 = 1 << 20;

/// The end of the log.
struct Appender<'a> {
    keeper: &'a LogKeeper,
    cache: &'a dyn Cache,
    commits: Commits,
    log: NamespaceFile,
    end: Cursor,
    /// This server in the log.
    own: u64,
    /// When the last append began that has succeeded.
    appended: Option<Instant>,
    /// How far the cache has applied the log.
    applied: &'a watch::Sender<Cursor>,
}

impl Appender<'_> {
    async fn append(&mut self, head: Head, changes: &[u8]) -> Result<(), Failure> {
        let (env, files) = (&self.keeper.env, &self.keeper.files);
        let begun = env.now();
        let (end, has_created) = match files.append(&self.log, self.end, head, changes).await {
            Err(status) if status.code == StatusCode::NotAtEnd => return Err(Failure::Overtaken),
            Err(status) if status.code == StatusCode::NoSpace => {
                // The transactions run again when this server is back. They must not be in its way
                // then.
                self.keeper
                    .kv
                    .set_short_until(env.now() + 10 * SPACE_INTERVAL);
                return Err(status.into());
            }
            appended => appended?,
        };
        // In a log that was removed, an append can create a chunk, or continue one that another
        // late server has created.
        let is_doubtful = has_created
            || self
                .appended
                .is_none_or(|before| env.now() >= before + VALID);
        if is_doubtful && !files.exists(&self.log).await? {
            return Err(files.lost(&self.log, 0, "data is missing"));
        }
        (self.end, self.appended) = (end, Some(begun));
        Ok(())
    }

    async fn apply(&mut self, batch: Batch, writer: Option<u64>) -> Result<(), Failure> {
        let applied = Applied {
            position: Position {
                cursor: self.end,
                writer,
            },
            own: Some(self.own),
        };
        self.commits.apply(batch, &codec::encode(&applied)).await?;
        self.applied.send_replace(self.end);
        Ok(())
    }

    async fn commit(&mut self, batch: Batch) -> Result<(), Failure> {
        let writer = Some(self.own);
        self.append(Head::Batch { writer }, &batch.entry()).await?;
        // Heartbeats must not use up the last space.
        if batch.is_awaited() || !self.cache.store().is_full() {
            self.apply(batch, writer).await?;
        }
        if let Some(until) = self.appended.map(|begun| begun + VALID) {
            self.commits.set_valid_until(until);
            self.keeper.namespace.leases.set_valid_until(until);
        }
        Ok(())
    }

    /// Stops serving, and says so in the log.
    async fn resign(&mut self) -> Result<(), Failure> {
        let now = self.keeper.env.now();
        self.commits.set_valid_until(now);
        self.keeper.namespace.leases.set_valid_until(now);
        self.append(Head::Batch { writer: None }, &[]).await?;
        self.apply(Batch::default(), None).await
    }

    /// Appends what comes, until this server leaves.
    async fn run(
        &mut self,
        mut next_log: watch::Receiver<Option<NamespaceFile>>,
    ) -> Result<(), Failure> {
        let (env, mut leave) = (&self.keeper.env, self.keeper.leave.lock().await);
        let mut is_set_aside = self.keeper.files.mgmtd.watch_set_aside();
        loop {
            let heartbeat = self
                .appended
                .map_or_else(|| env.now(), |begun| begun + HEARTBEAT);
            tokio::select! {
                biased;
                done = leave.recv() => {
                    self.resign().await?;
                    drop(done);
                    return Ok(());
                }
                // Only a change counts, so this server goes on if no other one has taken over.
                Ok(()) = is_set_aside.changed() => if *is_set_aside.borrow() {
                    self.resign().await?;
                    return Err(Failure::Overtaken);
                },
                Ok(()) = next_log.changed() => {
                    let next = next_log.borrow_and_update().clone();
                    if let Some(next) = next.filter(|next| next.id > self.log.id) {
                        self.append(Head::Next(next.id), &[]).await?;
                        (self.end, self.log) = (Files::begin_of(&next), next);
                        self.apply(Batch::default(), Some(self.own)).await?;
                    }
                }
                batch = self.commits.next() => self.commit(batch).await?,
                () = env.sleep_until(heartbeat) => self.commit(Batch::default()).await?,
            }
        }
    }
}

impl LogKeeper {
    /// Takes over at the end of the log, and serves. Returns `Ok` when this server has left.
    pub(super) async fn serve(
        &self,
        cache: &dyn Cache,
        applied: Applied,
        end: Cursor,
    ) -> Result<(), Failure> {
        let (position, next_log) = (
            watch::Sender::new(applied.position.cursor),
            watch::Sender::new(None),
        );
        let mut appender = Appender {
            keeper: self,
            cache,
            commits: cache.serve(&self.kv),
            log: self.log_of(end)?,
            end,
            own: self.env.random_u64(),
            appended: None,
            applied: &position,
        };
        // Requests of an earlier time may still run. Their transactions must not begin before the
        // leases of other servers are known.
        appender
            .append(
                Head::Batch {
                    writer: Some(appender.own),
                },
                &[],
            )
            .await?;
        appender.apply(Batch::default(), Some(appender.own)).await?;
        self.namespace.take_over(&*cache.store()).await?;
        appender.commit(Batch::default()).await?;
        self.set(Activity::Serving);
        let log_bytes = watch::Sender::new(self.log_bytes);
        tokio::select! {
            biased;
            ended = appender.run(next_log.subscribe()) => ended,
            Err(failure) = self.keep_images(cache, position.subscribe(), &next_log, log_bytes.subscribe()) => Err(failure),
            never = self.watch_space(position.subscribe(), &log_bytes) => match never {},
        }
    }

    /// Keeps the rest of the reserve for removals, which end the lack of space (protocol NL7).
    /// Also lowers `log_bytes`, so that the log alone does not fill a small disk.
    async fn watch_space(
        &self,
        mut applied: watch::Receiver<Cursor>,
        log_bytes: &watch::Sender<u64>,
    ) -> Infallible {
        loop {
            let last = *applied.borrow();
            let log = self.log_of(last);
            if let Ok(log) = log
                && let disks = self.files.disks_of(&log, SPACE_INTERVAL).await
                && !disks.is_empty()
            {
                let limit = |capacity| capacity / 200 * (100 + NEW_CHUNK_PERCENT);
                if disks
                    .iter()
                    .any(|it| it.used_bytes > limit(it.capacity_bytes))
                {
                    self.kv.set_short_until(self.env.now() + 3 * SPACE_INTERVAL);
                }
                let parts = disks
                    .iter()
                    .map(|it| LOG_BYTES_MIN.max(it.capacity_bytes / DISK_PARTS));
                log_bytes.send_replace(parts.fold(self.log_bytes, u64::min));
            }
            let grown = async {
                let has_grown = |it: &Cursor| {
                    it.file != last.file || it.offset > last.offset + SPACE_STEP_BYTES
                };
                if applied.wait_for(has_grown).await.is_err() {
                    std::future::pending::<()>().await;
                }
            };
            self.env.timeout(SPACE_INTERVAL, grown).await.ok();
        }
    }

    async fn keep_images(
        &self,
        cache: &dyn Cache,
        mut applied: watch::Receiver<Cursor>,
        next_log: &watch::Sender<Option<NamespaceFile>>,
        log_bytes: watch::Receiver<u64>,
    ) -> Result<Infallible, Failure> {
        let mut has_removed = false;
        loop {
            self.env.sleep(HEARTBEAT).await;
            let (map, cursor) = (self.files.routing.current(), *applied.borrow());
            let (Some(namespace), Some(stored)) = (
                map.namespace,
                map.stored
                    .as_ref()
                    .filter(|it| it.log_with(cursor.file).is_some()),
            ) else {
                return Err(Failure::Overtaken);
            };
            let log_bytes = stored.image_bytes.max(*log_bytes.borrow());
            let renewed = async {
                let next = match &stored.next_log {
                    Some(next) => next.clone(),
                    None if cursor.offset > log_bytes => self.files.new_log().await?,
                    None if std::mem::replace(&mut has_removed, true) => return Ok(()),
                    None => {
                        // The previous server may have ended before it did this.
                        self.files.record(namespace, Some(stored), stored).await?;
                        return Ok(self.files.remove_others(stored).await?);
                    }
                };
                let both = StoredNamespace {
                    next_log: Some(next.clone()),
                    ..stored.clone()
                };
                self.files.record(namespace, Some(stored), &both).await?;
                next_log.send_replace(Some(next.clone()));
                applied
                    .wait_for(|cursor| cursor.file == next.id)
                    .await
                    .map(drop)
                    .map_err(|_| Failure::Overtaken)?;
                let (frozen, found) = Applied::of(cache).await?;
                let (image, image_bytes) = self
                    .files
                    .new_image(&*frozen, found.ok_or(Failure::Overtaken)?.position)
                    .await?;
                drop(frozen);
                let new = StoredNamespace {
                    image,
                    image_bytes,
                    log: next,
                    next_log: None,
                };
                self.files.record(namespace, Some(&both), &new).await?;
                tracing::info!(
                    bytes = image_bytes,
                    "a new image of the namespace is on the chains"
                );
                crate::metrics::count_image();
                Ok(self.files.remove_others(&new).await?)
            };
            match renewed.await {
                Err(Failure::Cluster(status)) => {
                    tracing::warn!(%status, "cannot renew the image of the namespace, or remove old files; the log stays valid");
                    self.env.sleep(10 * AGAIN_AFTER).await;
                }
                renewed => renewed?,
            }
        }
    }
}
