//! `penstock mount --holders DIR`: one mount that holders in several containers keep for each other (protocol KU14 to KU17).
//!
//! A new holder asks the one that serves for the lock, once. Afterwards it only takes the lock when that is free. So the previous holder
//! continues if the new one fails, and until then it keeps a copy.

use std::{fs::File, path::Path, sync::Arc, time::Duration};

use anyhow::Context as _;
use common::env::Env;
use handover::{
    Kept,
    holders::{Holders, Lead, abort_mount},
    store::Wish,
};
use tokio::sync::mpsc;

use super::holder::{DEVICE_FILE, Holder, Leading, Outcome};
use crate::{cluster, mount_table};

/// How often a holder tries the lock. Programs wait for this long after the end of the previous holder.
const TRY_EVERY: Duration = Duration::from_millis(10);
/// How often it looks again if it cannot continue the mount.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// A holder that does not serve.
struct Standby<'a> {
    env: &'a Env,
    holders: Holders,
    kept: Kept,
    point: &'a Path,
    directory: &'a Path,
    cluster: &'a Path,
    /// It has not asked for the lock yet.
    is_new: bool,
    /// What it has logged last, so that each reason appears once.
    logged: &'static str,
}

/// Serves the mount whenever it has the lock, until this process is asked to end or the mount has ended.
pub(super) async fn run(
    env: &Env,
    holder: &mut Holder<'_>,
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
        directory,
        cluster,
        is_new: true,
        logged: "",
    };
    // If this fails, it exists, or the serving process says why it cannot mount.
    let _made = std::fs::create_dir(&point).is_ok();
    loop {
        let leading = tokio::select! {
            leading = standby.until_leading() => leading?,
            asked = &mut holder.asked => return asked.context("listen for SIGTERM and SIGINT"),
        };
        let lead = leading.lead.clone();
        if !holder.is_mounted() {
            standby.remove_lost_mount()?;
        }
        match holder.run(Some(leading)).await? {
            Outcome::Ended => return Ok(()),
            Outcome::Passed(successor) => {
                tracing::info!("another holder serves the mount from now on");
                lead.pass(&successor);
            }
        }
    }
}

impl Standby<'_> {
    /// Waits for the lock, and for the end of the previous serving process.
    async fn until_leading(&mut self) -> anyhow::Result<Leading> {
        let (mut is_trial, mut drained) = (false, None);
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
                    is_trial = self.ask_for_lock().await?;
                } else {
                    if self.is_drained(&mut drained)? {
                        self.holders.wish(Wish::MountAnew);
                    }
                    pause = LOOK_EVERY;
                }
            }
            self.env.sleep(pause).await;
        };
        self.is_new = false;
        let (sender, wishes) = mpsc::unbounded_channel();
        let (leader, kept) = (lead.clone(), self.kept.clone());
        let begun = self.env.blocking(move || {
            // If the send fails, this holder is about to give the lock up.
            leader.begin(move |wish, successor| drop(sender.send((wish, successor))))?;
            kept.end_earlier_process()
        });
        begun.await.context("take the mount over")?;
        Ok(Leading {
            lead,
            wishes,
            is_trial,
        })
    }

    /// Programs must not wait for a version that cannot even connect.
    async fn ask_for_lock(&mut self) -> anyhow::Result<bool> {
        let connected = cluster::connect(self.env, self.cluster).await;
        let (client, end) =
            connected.context("the previous holder continues, because this one cannot connect")?;
        client.end_session().await;
        end.trigger();
        self.is_new = !self.holders.wish(Wish::TakeOver);
        Ok(!self.is_new)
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
            if !self.is_drained(drained)? {
                return Ok(false);
            }
            self.kept.clear();
        }
        Ok(true)
    }

    /// Whether no directory of the mount is bound elsewhere. Then that stays so until `drained` is closed.
    fn is_drained(&mut self, drained: &mut Option<File>) -> anyhow::Result<bool> {
        let is_used = || -> std::io::Result<bool> {
            mount_table::mounted_at(self.point)?
                .map_or(Ok(false), |mounted| mounted.has_other_mounts())
        };
        if drained.is_none() && !is_used()? {
            let lock = self.holders.stop_publishing()?;
            // Again, because something may have been published before the lock was taken.
            *drained = if is_used()? { None } else { lock };
        }
        if drained.is_none() {
            self.log("this version cannot take the mount over, because its format differs; drain this node. It mounts anew when no volume is published");
        }
        Ok(drained.is_some())
    }

    /// Removes a mount whose holders have all ended. Killed processes that wait for it may still keep it open.
    fn remove_lost_mount(&self) -> anyhow::Result<()> {
        self.kept.clear();
        let own = std::fs::read_to_string(self.directory.join(DEVICE_FILE)).unwrap_or_default();
        if mount_table::mounted_at(self.point)?
            .is_some_and(|it| it.is_penstock() && it.device == own)
        {
            tracing::warn!(
                "the previous mount is replaced; programs that still use it get errors until they are started again"
            );
            abort_mount(self.point).context("remove the previous mount")?;
        }
        Ok(())
    }

    fn log(&mut self, reason: &'static str) {
        if std::mem::replace(&mut self.logged, reason) != reason {
            tracing::warn!("{reason}");
        }
    }
}
