//! `penstock mount --holders DIR`: one mount that holders in several containers keep for each other
//! (protocol KU14 to KU17).
//!
//! A new holder asks the one that serves for the lock, until it has had it. Afterwards it only
//! takes the lock when that is free. So the previous holder continues if the new one fails, and
//! until then it keeps a copy.

use std::{convert::Infallible, fs::File, path::Path, sync::Arc, time::Duration};

use anyhow::Context as _;
use common::env::Env;
use handover::{
    Kept,
    holders::{Holders, Lead, Successor, abort_mount},
    mount_table,
    store::Wish,
};
use rustix::io::Errno;
use tokio::sync::mpsc;

use super::{
    holder::{Leading, MountHolder, Outcome},
    key, waiters,
};
use crate::{cluster, error};

/// How often a holder tries the lock. Programs wait for this long after the end of the previous
/// holder.
const TRY_EVERY: Duration = Duration::from_millis(10);
/// How often it looks again if it cannot continue the mount.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// A mount that is served answers statfs(2) sooner, also without servers (protocol HD5).
const DEAD_LIMIT: Duration = Duration::from_secs(5);

const OTHER_FORMAT: &str = "this version cannot take the mount over, because its format differs; drain this node. It mounts anew when no volume is published";
const OTHER_KEY: &str = "the cluster file has a new key, but the mount keeps the old one; drain this node. It mounts anew when no volume is published";
const UNWRITTEN: &str =
    "the mount is made anew when it has written its data; see `penstock status`";
const LEFT_DATA: &str = "the dead mount may have unwritten data, which this version cannot read; start the previous version again, or give the data up with --discard-unwritten (mount.discardUnwritten in the chart)";
const DETACHED: &str = "the mount was detached from its directory, so no volume can be published; drain this node. It mounts anew when no program uses it";

type Wishes = mpsc::UnboundedSender<(Wish, Successor)>;

/// What a holder does besides serving.
struct Standby<'a> {
    env: &'a Env,
    holders: Holders,
    kept: Kept,
    point: &'a Path,
    cluster: &'a Path,
    /// It has not had the lock yet.
    is_new: bool,
    /// See `--discard-unwritten`.
    may_discard: bool,
    /// What it has logged last, so that each reason appears once.
    logged: String,
}

/// Serves the mount whenever it has the lock, until this process is asked to end or the mount has
/// ended.
pub(super) async fn run(
    env: &Env,
    holder: &mut MountHolder<'_>,
    directory: &Path,
    cluster: &Path,
) -> anyhow::Result<()> {
    let (point, kept) = (holder.point.clone(), holder.kept.clone());
    let holders = Holders::join(env, directory, &kept);
    let mut standby = Standby {
        env,
        holders: holders
            .with_context(|| format!("cannot use the directory {}", directory.display()))?,
        kept,
        point: &point,
        cluster,
        is_new: true,
        may_discard: holder.args.discard_unwritten,
        logged: String::new(),
    };
    // If this fails, it exists, or the serving process says why it cannot mount.
    let _made = std::fs::create_dir(&point).is_ok();
    loop {
        let (wishes, received) = mpsc::unbounded_channel();
        let (lead, is_trial) = tokio::select! {
            lead = standby.until_leading(wishes.clone()) => lead?,
            asked = &mut holder.asked => return asked.context("listen for SIGTERM and SIGINT"),
        };
        if !holder.is_mounted() {
            standby.remove_lost_mount().await?;
        }
        let leading = Leading {
            lead: lead.clone(),
            wishes: received,
            is_trial,
        };
        let outcome = tokio::select! {
            outcome = holder.run(Some(leading)) => outcome?,
            never = standby.watch(wishes) => match never {},
        };
        match outcome {
            Outcome::Lost => abort_mount(&point).context("remove the mount")?,
            Outcome::Ended => return Ok(()),
            Outcome::Passed(successor) => {
                tracing::info!("gave the lock of the mount up");
                lead.pass(&successor);
            }
        }
    }
}

impl Standby<'_> {
    /// Waits for the lock, and for the end of the previous serving process. Also returns whether it
    /// has asked another holder for it.
    async fn until_leading(&mut self, wishes: Wishes) -> anyhow::Result<(Arc<Lead>, bool)> {
        let (mut asked, mut drained) = (None, None);
        let lead = loop {
            let mut pause = TRY_EVERY;
            if let Some(lead) = self
                .holders
                .try_lead()
                .context("lock the directory of the holders")?
            {
                let lead = Arc::new(lead);
                if self.can_continue(&lead, &mut drained).await? {
                    break lead;
                }
                pause = LOOK_EVERY;
            } else if self.is_new && self.holders.has_leader() {
                if self.kept.has_own_format() && drained.is_none() {
                    if asked.is_none() {
                        self.connect().await.context(
                            "the previous holder continues, because this one cannot connect",
                        )?;
                    }
                    // Again, because a third holder may have got the lock first.
                    if asked.is_none_or(|asked| self.env.now() >= asked + LOOK_EVERY) {
                        self.holders.wish(Wish::TakeOver);
                        asked = Some(self.env.now());
                    }
                } else {
                    if self.is_drained(&mut drained, OTHER_FORMAT).await? {
                        self.holders.wish(Wish::MountAnew);
                    }
                    pause = LOOK_EVERY;
                }
            }
            self.env.sleep(pause).await;
        };
        self.is_new = false;
        let (leader, kept) = (lead.clone(), self.kept.clone());
        let begun = self.env.blocking(move || {
            // If the send fails, this holder is about to give the lock up.
            leader.begin(move |wish, successor| drop(wishes.send((wish, successor))))?;
            kept.end_earlier_process()
        });
        begun.await.context("take the mount over")?;
        Ok((lead, asked.is_some()))
    }

    /// Tries the cluster file. Programs must not wait for a version or a key that cannot even
    /// connect.
    async fn connect(&self) -> anyhow::Result<()> {
        let (client, end) = cluster::connect(self.env, self.cluster).await?;
        client.end_session().await;
        end.trigger();
        Ok(())
    }

    /// While this holder leads: lets it mount anew for a new key, looks for a fence, and logs if
    /// the mount is not at its directory.
    async fn watch(&mut self, wishes: Wishes) -> Infallible {
        let mut drained = None;
        loop {
            self.env.sleep(LOOK_EVERY).await;
            if !self.kept.is_served() {
                drained = None;
                continue;
            }
            if let Err(error) = self.watch_fence().await {
                tracing::debug!(%error, "cannot look for a fence");
            }
            if key::is_outdated(&self.kept, self.cluster) {
                match self.can_change_key(&mut drained).await {
                    // If this fails, the mount has ended.
                    Ok(true) => drop(wishes.send((Wish::MountAnew, self.holders.own()))),
                    Ok(false) => {}
                    Err(error) => self.log(&format!(
                        "the mount keeps its key, because the new one cannot be used: {}",
                        error::text(&error)
                    )),
                }
            } else if matches!(mount_table::mounted_at(self.point), Ok(None)) {
                self.log(DETACHED);
            }
        }
    }

    /// Lifts a fence that no pod needs any more, and notes any other one for the driver, which is
    /// in another network namespace and cannot ask the serving process.
    async fn watch_fence(&self) -> anyhow::Result<()> {
        let point = self.point.to_owned();
        let cause = self
            .env
            .blocking(move || waiters::lift_unused_fence(&point))
            .await?;
        Ok(self.holders.note_fence(cause.as_deref())?)
    }

    async fn can_change_key(&mut self, drained: &mut Option<File>) -> anyhow::Result<bool> {
        if drained.is_none() && !mount_table::is_bound_elsewhere(self.point)? {
            self.connect().await?;
        }
        self.is_drained(drained, OTHER_KEY).await
    }

    /// Takes the newest copy. If it has another format and no program uses the mount, ends that.
    async fn can_continue(
        &mut self,
        lead: &Arc<Lead>,
        drained: &mut Option<File>,
    ) -> anyhow::Result<bool> {
        let leader = lead.clone();
        if self.env.blocking(move || leader.collect()).await.is_err() {
            self.log("waiting for another holder that does not answer, because it may have the mount; if it is suspended, continue or kill it");
            return Ok(false);
        }
        if !self.kept.has_own_format() {
            if !self.is_drained(drained, OTHER_FORMAT).await? {
                return Ok(false);
            }
            self.kept.clear();
        }
        Ok(true)
    }

    /// Whether the mount can end without harm. Then nothing is published until `drained` is closed.
    /// Logs the `reason` while volumes are.
    async fn is_drained(
        &mut self,
        drained: &mut Option<File>,
        reason: &str,
    ) -> anyhow::Result<bool> {
        if drained.is_none() && self.is_idle(reason).await? {
            let lock = self.holders.stop_publishing()?;
            // Again, because something may have been published before the lock was taken.
            *drained = if self.is_idle(reason).await? {
                lock
            } else {
                None
            };
        }
        Ok(drained.is_some())
    }

    /// Whether nothing is published, and the serving process has written all data. An unmount would
    /// give that up after a minute.
    async fn is_idle(&mut self, reason: &str) -> anyhow::Result<bool> {
        if mount_table::is_bound_elsewhere(self.point)? {
            self.log(reason);
            return Ok(false);
        }
        if !self.kept.is_served() {
            let may_end = self.may_discard || self.kept.is_written();
            if !may_end {
                self.log(LEFT_DATA);
            }
            return Ok(may_end);
        }
        let point = self.point.to_owned();
        let unwritten = self.env.blocking(move || waiters::write_all(&point)).await;
        let is_written = unwritten.is_ok_and(|files| files.iter().all(|file| file.is_lost));
        if !is_written {
            self.log(UNWRITTEN);
        }
        Ok(is_written)
    }

    /// Removes a mount whose holders have all ended. Killed processes that wait for it may still
    /// keep it open.
    async fn remove_lost_mount(&self) -> anyhow::Result<()> {
        self.kept.clear();
        if !mount_table::mounted_at(self.point)?.is_some_and(|it| it.is_penstock()) {
            return Ok(());
        }
        // One that answers belongs to other processes. Then the serving process says that the
        // directory is busy.
        let point = self.point.to_owned();
        let asked = self.env.blocking(move || rustix::fs::statfs(&point));
        if matches!(
            self.env.timeout(DEAD_LIMIT, asked).await,
            Err(_) | Ok(Err(Errno::NOTCONN))
        ) {
            tracing::warn!(
                "the previous mount is replaced; programs that still use it get errors until they are started again"
            );
            abort_mount(self.point).context("remove the previous mount")?;
        }
        Ok(())
    }

    fn log(&mut self, reason: &str) {
        if self.logged != reason {
            tracing::warn!("{reason}");
            reason.clone_into(&mut self.logged);
        }
    }
}
