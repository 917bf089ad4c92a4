//! `penstock admin client` and `penstock admin events`.

use anyhow::Context;
use clap::{Args as ClapArgs, Subcommand};
use common::{env::Env, text};
use types::{
    id::ClientId,
    rpc::{
        access::EVICTED_MAX,
        meta::ListHeld,
        mgmtd::{ListClients, ListEvents},
    },
    usage::ListedClient,
    user::Identity,
};

use crate::{cluster::Cluster, out, units::parse_time};

#[derive(Debug, Clone, Copy, Subcommand)]
pub(crate) enum ClientVerb {
    /// List the mounts and the other clients that have a session.
    #[command(after_help = "\
A client that has died stays in the list for a minute. A new leading manager knows all clients after
10 s. `penstock top` shows what they do.

Examples:
  penstock admin client list
  penstock admin client list --json     [{id, key, host, mount_point, release, description, load}]")]
    List,
    /// Shut a client out, so that others get its files and locks. DATA LOSS: what it has not sent
    /// is lost.
    #[command(after_help = "\
This is for a client that cannot write, but still holds files for which others wait. `penstock status`
names it. Its programs get EIO from then on, and it has to be mounted again. Without --accept-loss,
this only lists the files. `find DIR -inum NUMBER` finds their names.

Examples:
  penstock admin client list
  penstock admin client evict 7c1e4a90d2b35f68a1c04e7d9b2f6a35
  penstock admin client evict 7c1e4a90d2b35f68a1c04e7d9b2f6a35 --accept-loss")]
    Evict {
        /// The id, as `penstock admin client list` shows it.
        #[arg(value_parser = parse_client)]
        id: ClientId,
        /// Evict it, and give up what it has not sent.
        #[arg(long)]
        accept_loss: bool,
    },
}

#[derive(Debug, Clone, Copy, ClapArgs)]
#[command(after_help = "\
The managers keep the last 2,000 events: problems that have begun or ended, jobs, and new leaders. A
problem ends when its cause has been absent for a minute.

Examples:
  penstock admin events
  penstock admin events --since 2h --json     [{at_ns, kind, subject, is_end, text}]")]
pub(crate) struct EventsArgs {
    /// Only those of the last 30min, 2h or 7d, for example.
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    since: Option<u64>,
}

fn parse_client(text: &str) -> Result<ClientId, String> {
    let id = u128::from_str_radix(text, 16)
        .ok()
        .filter(|_| text.len() == 32);
    id.map(ClientId).ok_or_else(|| {
        "an id has 32 hexadecimal digits; see `penstock admin client list`".to_owned()
    })
}

/// Runs `penstock admin client evict`.
pub(crate) async fn evict(
    cluster: &Cluster,
    id: ClientId,
    accepts_loss: bool,
    json: bool,
) -> anyhow::Result<()> {
    let listed = all_clients(cluster)
        .await?
        .into_iter()
        .find(|it| it.id == ListedClient::id_of(id));
    cluster
        .with_client(async |client| {
            let files = client
                .meta
                .call::<ListHeld>(&Identity::root(), &vec![id])
                .await?;
            anyhow::ensure!(
                listed.is_some() || !files.is_empty(),
                "no such client has a session or holds a file; see `penstock admin client list`"
            );
            let name = listed.map_or_else(|| ListedClient::id_of(id), |it| it.name());
            if json {
                out::json(&files)?;
            } else {
                files.iter().for_each(|it| {
                    out::say(&format!("inode {} is locked or open for writing", it.0))
                });
            }
            anyhow::ensure!(
                accepts_loss,
                "`{name}` was not evicted; add --accept-loss to give up what it has not sent"
            );
            client
                .evict(vec![id])
                .await
                .context("the eviction is not complete; run this again")?;
            if !json {
                out::say(&format!(
                    "`{name}` is evicted, and its files and locks are free"
                ));
            }
            Ok(())
        })
        .await
}

/// Frees the files and locks of the clients whose key was removed.
pub(crate) async fn evict_key(cluster: &Cluster, name: &str) -> anyhow::Result<()> {
    let all = all_clients(cluster)
        .await?
        .into_iter()
        .filter(|it| it.key.as_deref() == Some(name));
    let ids: Vec<_> = all
        .filter_map(|it| parse_client(&it.id).ok())
        .take(EVICTED_MAX)
        .collect();
    if ids.is_empty() {
        return Ok(());
    }
    cluster
        .with_client(async |client| {
            let deadline = client.env.now() + std::time::Duration::from_secs(5);
            if !client
                .meta
                .call_until::<ListHeld>(&Identity::root(), &ids, deadline)
                .await?
                .is_empty()
            {
                client.evict(ids).await?;
            }
            Ok(())
        })
        .await
}

/// All clients that have a session.
pub(crate) async fn all_clients(cluster: &Cluster) -> anyhow::Result<Vec<ListedClient>> {
    let (mut all, mut after) = cluster.ask::<ListClients>(&None).await?;
    while after.is_some() {
        let page;
        (page, after) = cluster.ask::<ListClients>(&after).await?;
        all.extend(page);
    }
    Ok(all)
}

pub(crate) async fn clients(cluster: &Cluster, json: bool) -> anyhow::Result<()> {
    let mut all = all_clients(cluster).await?;
    all.sort_by_key(ListedClient::name);
    if json {
        return out::json(&all);
    }
    let or_dash = |text: String| {
        if text.is_empty() {
            "-".to_owned()
        } else {
            text
        }
    };
    let rows = all.into_iter().map(|it| {
        [
            it.key.unwrap_or_default(),
            it.host,
            it.mount_point,
            it.release,
            it.id,
            it.description,
        ]
        .map(or_dash)
        .into()
    });
    out::table(
        &["KEY", "HOST", "MOUNT POINT", "RELEASE", "ID", "DESCRIPTION"],
        rows.collect(),
    );
    Ok(())
}

pub(crate) async fn events(
    env: &Env,
    cluster: &Cluster,
    args: EventsArgs,
    json: bool,
) -> anyhow::Result<()> {
    let after_ns = args.since.map_or(0, |seconds| {
        env.wall()
            .0
            .saturating_sub(seconds.saturating_mul(1_000_000_000))
    });
    let events = cluster.ask::<ListEvents>(&after_ns).await?;
    if json {
        return out::json(&events);
    }
    for event in events {
        out::say(&format!("{}  {}", text::date(event.at_ns), event.text));
    }
    Ok(())
}
