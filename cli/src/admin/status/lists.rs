//! `penstock admin client list` and `penstock admin events`.

use clap::{Args as ClapArgs, Subcommand};
use common::{env::Env, text};
use types::{
    rpc::mgmtd::{ListClients, ListEvents},
    usage::ListedClient,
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
            it.description,
        ]
        .map(or_dash)
        .into()
    });
    out::table(
        &["KEY", "HOST", "MOUNT POINT", "RELEASE", "DESCRIPTION"],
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
