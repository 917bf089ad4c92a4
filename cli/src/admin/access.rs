//! `penstock admin access`: lists and changes who may use the cluster.

mod recover;

use std::{path::PathBuf, time::Duration};

use anyhow::{Context as _, bail};
use clap::{Args as ClapArgs, Subcommand};
use common::env::Env;
use discovery::ClusterConfig;
use net::protection::SecretKey;
use serde::Serialize;
use types::{
    access::{Admission, Encryption, Principal, PublicKey, Role, has_key},
    grant::Grant,
    id::NodeId,
    rpc::{
        access::{AddPrincipalRequest, RemovePrincipalReply},
        mgmtd::{AddPrincipal, AddStandingInvitation, GetManagers, RemovePrincipal, SetGrant},
    },
    status::Status,
};

use super::{
    grant,
    policy::{self, listed},
    word,
};
use crate::{
    admin::grant::{AccessChangeArgs, GrantArgs},
    cluster::{Cluster, MOUNT_FILE, SERVERS_DIR},
    error::Usage,
    invitation::Invitation,
    out,
};

/// How long a change may take that all servers have to confirm.
const CONFIRM_LIMIT: Duration = Duration::from_secs(10);

#[derive(Debug, Subcommand)]
pub(crate) enum AccessVerb {
    /// List the processes and people that may connect.
    List,
    /// Print the command with which a new server or mount joins the cluster.
    Invite(AccessInviteArgs),
    /// Make a key for a mount or a person, and write the cluster file that contains it.
    Create(AccessCreateArgs),
    /// Replace the grant of a client. Returns when no server uses the old one any more.
    Change(AccessChangeArgs),
    /// Make a key for an operator who has lost the only one. This needs the files of a manager.
    Recover(AccessRecoverArgs),
    /// Remove a process or person. Returns when no server accepts its key any more.
    #[command(after_help = "\
WARNING: a mount whose key is removed LOSES what its programs have written and not synced. Unmount it first.")]
    Remove {
        /// The name; see `penstock admin access list`.
        name: String,
    },
    /// Let a storage node, metadata server or mover replace its key. It is not restarted.
    Renew {
        /// The name; see `penstock admin access list`.
        name: String,
    },
    /// Choose what is encrypted between the machines. No process has to be restarted.
    Encrypt {
        /// `all`: everything, as in a new cluster; RDMA is not used. `names`: everything except the
        /// content of files, for a trusted network.
        what: Encryption,
    },
    /// Let the servers of an open cluster make keys, and write the cluster file of its first admin.
    /// The cluster stays open until `require`.
    Start {
        /// The new cluster file. If the command was interrupted, name the same file again.
        file: PathBuf,
    },
    /// Accept only the keys on the list from now on. This is refused while a process has no key.
    Require {
        /// Shut out the clients and the failed storage nodes that have no key.
        #[arg(long)]
        force: bool,
    },
    /// Let everyone who reaches the servers use the cluster without a key, and do everything. The
    /// keys are kept.
    Open,
}

#[derive(Debug, Clone, ClapArgs)]
#[command(after_help = "\
Run the printed command on the new machine. It works once, within an hour. The machine makes a key of
its own, which never leaves it. A manager that joins is added to the group.

With --many, the command works on any number of machines, for a day (the managers' setting
`invitation_ms`). WARNING: everyone who knows it can add a server, and thereby read all data.
`penstock admin access remove` ends it earlier.

Examples:
  penstock admin access invite storage
  penstock admin access invite storage --many
  penstock admin access invite mgmtd
  penstock admin access invite storage --name rack3-node7
  penstock admin access invite client --name gpu-7 --read-only")]
pub(crate) struct AccessInviteArgs {
    /// What the machine will be: storage, meta, mgmtd, mover, or client for a mount.
    pub(crate) role: Role,
    /// The name in the list. A client needs one [default: the role and the node id].
    #[arg(long)]
    pub(crate) name: Option<String>,
    /// The node id, for a server that returns with its data but has lost its key. First remove its
    /// old entry [default: an unused one].
    #[arg(long, value_name = "ID")]
    pub(crate) node: Option<u32>,
    /// Let any number of servers join, until the invitation expires. Its name is
    /// ROLE-invitation, with a suffix if that is taken, unless you give --name.
    #[arg(long, conflicts_with = "node")]
    pub(crate) many: bool,
    #[command(flatten)]
    pub(crate) grant: GrantArgs,
}

#[derive(Debug, Clone, ClapArgs)]
#[command(after_help = "\
WARNING: everyone who can read FILE can use the cluster like its owner. Copy it over a channel that you trust,
and remove it from the list when a machine is lost or given away.

Examples:
  penstock admin access create gpu-7 gpu-7.toml        a key for a mount: penstock mount DIR --cluster gpu-7.toml
  penstock admin access create job job.toml --user 1000:1000 --tree /vision
  penstock admin access create ada ada.toml --role admin")]
pub(crate) struct AccessCreateArgs {
    /// The name in the list.
    pub(crate) name: String,
    /// The new cluster file. Only its owner can read it.
    pub(crate) file: PathBuf,
    /// client: use files; viewer: see the state of the cluster; admin: everything.
    #[arg(long, default_value = "client")]
    pub(crate) role: Role,
    #[command(flatten)]
    pub(crate) grant: GrantArgs,
}

#[derive(Debug, Clone, ClapArgs)]
#[command(after_help = "\
Run this on the machine of a manager, as the user of that process. A majority of the managers must be running.

Example:
  penstock admin access recover /var/lib/penstock/mgmtd admin.toml")]
pub(crate) struct AccessRecoverArgs {
    /// The directory of the manager, or its configuration file.
    pub(crate) dir: PathBuf,
    /// The new cluster file. Only its owner can read it.
    pub(crate) file: PathBuf,
    /// The name in the list [default: `admin-` and the beginning of the key].
    #[arg(long)]
    pub(crate) name: Option<String>,
}

/// One entry of the list. The JSON form is a stable interface.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct AccessLine {
    name: String,
    role: Role,
    node: Option<NodeId>,
    /// The public key in hexadecimal digits.
    key: String,
    /// Whether the key is that of an invitation that was not used yet.
    invited: bool,
    /// The limits of a client.
    grant: Option<Grant>,
}

/// The answer to `invite`. The JSON form is a stable interface.
#[derive(Debug, Serialize)]
struct Invited {
    name: String,
    role: Role,
    node: Option<NodeId>,
    token: String,
}

/// Runs one command. `open` needs a cluster file.
pub(super) async fn run(
    env: &Env,
    open: impl Fn() -> anyhow::Result<Cluster>,
    verb: &AccessVerb,
    json: bool,
) -> anyhow::Result<()> {
    match verb {
        AccessVerb::List => list(&open()?, json).await,
        AccessVerb::Invite(args) => invite(&open()?, args, json).await,
        AccessVerb::Create(args) => create(&open()?, args, json).await,
        AccessVerb::Change(args) => change(&open()?, args, json).await,
        AccessVerb::Recover(args) => recover::run(env, args, json).await,
        AccessVerb::Remove { name } => remove(&open()?, name, json).await,
        AccessVerb::Renew { name } => policy::renew(&open()?, name, json).await,
        AccessVerb::Encrypt { what } => policy::encrypt(&open()?, *what, json).await,
        AccessVerb::Start { file } => policy::start(&open()?, file, json).await,
        AccessVerb::Require { force } => policy::require(&open()?, *force, json).await,
        AccessVerb::Open => policy::open(&open()?, json).await,
    }
}

async fn list(cluster: &Cluster, json: bool) -> anyhow::Result<()> {
    let listed = listed(cluster).await?;
    let lines = listed
        .principals
        .iter()
        .map(|(key, entry)| line(*key, entry.clone(), listed.grants.get(&entry.name).cloned()));
    let lines: Vec<AccessLine> = lines.collect();
    if json {
        return out::json(&lines);
    }
    if lines.is_empty() {
        out::say(
            "this cluster is open: everyone who reaches its servers can use it; see `penstock admin access start --help`",
        );
        return Ok(());
    }
    let rows = lines.into_iter().map(|line| {
        let node = line.node.map(|node| node.to_string()).unwrap_or_default();
        let state = match (
            line.invited,
            line.role.node_kind().is_some() && line.node.is_none(),
        ) {
            (true, true) => "invites many",
            (true, false) => "invited",
            (false, _) => "",
        };
        let grant = match line.role {
            Role::Client => grant::describe(line.grant.as_ref()),
            _ => String::new(),
        };
        vec![
            line.name,
            word(&line.role),
            node,
            line.key,
            state.to_owned(),
            grant,
        ]
    });
    out::table(
        &["NAME", "ROLE", "NODE", "PUBLIC KEY", "STATE", "GRANT"],
        rows.collect(),
    );
    policy::show(cluster, listed.policy).await
}

fn line(key: PublicKey, entry: Principal, grant: Option<Grant>) -> AccessLine {
    AccessLine {
        name: entry.name,
        role: entry.role,
        node: entry.node,
        key: key.to_string(),
        invited: entry.invited,
        grant,
    }
}

async fn invite(cluster: &Cluster, args: &AccessInviteArgs, json: bool) -> anyhow::Result<()> {
    if args.role == Role::Client && args.name.is_none() {
        bail!(Usage(
            "a client needs a name, for example that of its machine: --name gpu-7".to_owned()
        ));
    }
    if matches!(args.role, Role::Viewer | Role::Admin) {
        bail!(Usage(format!(
            "only servers and mounts are invited; run `penstock admin access create NAME FILE --role {}` instead",
            args.role.word()
        )));
    }
    if args.many && args.role == Role::Client {
        bail!(Usage("many mounts can share one key; run `penstock admin access create NAME FILE`, and copy FILE to them".to_owned()));
    }
    let key = SecretKey::generate()?;
    let mut request = AddPrincipalRequest {
        key: key.public()?,
        name: args
            .name
            .clone()
            .or_else(|| {
                args.many
                    .then(|| format!("{}-invitation", args.role.word()))
            })
            .unwrap_or_default(),
        role: args.role,
        node: args.node.map(NodeId),
        invited: true,
        grant: grant::of(cluster, args.role, &args.grant, None).await?,
    };
    let entry = if args.many {
        match cluster.ask::<AddStandingInvitation>(&request).await {
            // The manager's own refusals are no `Status`. The usual one is that the name is taken.
            Err(error) if args.name.is_none() && !error.is::<Status>() => {
                request.name = format!("{}-{:.8}", request.name, request.key.to_string());
                cluster.ask::<AddStandingInvitation>(&request).await?
            }
            other => other?,
        }
    } else {
        cluster.ask::<AddPrincipal>(&request).await?
    };
    let managers = addresses(cluster).await?;
    let token = Invitation { key, managers }.to_string();
    if json {
        return out::json(&Invited {
            name: entry.name,
            role: entry.role,
            node: entry.node,
            token,
        });
    }
    explain_invitation(&entry, &token, request.grant.as_ref());
    Ok(())
}

fn explain_invitation(entry: &Principal, token: &str, grant: Option<&Grant>) {
    let (name, role) = (&entry.name, entry.role.word());
    let command = match entry.role {
        Role::Client => {
            out::say(&format!(
                "the grant of `{name}`: {}",
                grant::describe(grant)
            ));
            format!("mount /mnt --cluster {MOUNT_FILE}")
        }
        _ => format!("{role} --data {SERVERS_DIR}/{role}"),
    };
    let machines = if entry.is_standing_invitation() {
        "each new machine"
    } else {
        "the new machine, within an hour"
    };
    out::say(&format!(
        "run this on {machines}:\n\n  PENSTOCK_JOIN='{token}' penstock {command}\n"
    ));
    if entry.role == Role::Storage {
        out::say(
            "Add `--disk DIRECTORY` for each disk. Otherwise the data goes into the directory of the server.",
        );
    }
    if entry.role != Role::Client {
        out::say(&format!(
            "With the package, `penstock-service` instead of `penstock` also makes it the service penstock@{role}."
        ));
    }
    if entry.is_standing_invitation() {
        out::say(&format!(
            "Everyone who knows this line can add a server until it expires, by default after a day, or until you run: penstock admin access remove {name}"
        ));
    }
}

/// The addresses of the managers, with their keys.
async fn addresses(cluster: &Cluster) -> anyhow::Result<Vec<String>> {
    let members = cluster.ask::<GetManagers>(&()).await?.members.into_iter();
    let addresses: Vec<String> = members.map(|(_, address)| address).collect();
    if let Some(address) = addresses.iter().find(|address| !has_key(address)) {
        bail!(
            "this cluster is open, and the manager at {address} has no key; run `penstock admin access start` first"
        );
    }
    Ok(addresses)
}

async fn create(cluster: &Cluster, args: &AccessCreateArgs, json: bool) -> anyhow::Result<()> {
    if args.role.node_kind().is_some() {
        bail!(Usage(format!(
            "a server makes its own key; run `penstock admin access invite {}` instead",
            args.role.word()
        )));
    }
    if args.file.exists() {
        bail!(
            "{} exists already; choose another file",
            args.file.display()
        );
    }
    let grant = grant::of(cluster, args.role, &args.grant, None).await?;
    let key = SecretKey::generate()?;
    let config = ClusterConfig {
        mgmtd: addresses(cluster).await?,
        key: Some(key.clone()).into(),
    };
    // Written first: without the file, the key of the new entry would be lost.
    let saved = config.save(&args.file);
    saved.with_context(|| format!("cannot write {}", args.file.display()))?;
    let request = AddPrincipalRequest {
        key: key.public()?,
        name: args.name.clone(),
        role: args.role,
        node: None,
        invited: false,
        grant,
    };
    let entry = match cluster.ask::<AddPrincipal>(&request).await {
        Ok(entry) => entry,
        Err(error) => {
            std::fs::remove_file(&args.file)?;
            return Err(error);
        }
    };
    if json {
        return out::json(&line(request.key, entry, request.grant));
    }
    if entry.role == Role::Client {
        out::say(&format!(
            "the grant of `{}`: {}",
            entry.name,
            grant::describe(request.grant.as_ref())
        ));
    }
    out::say(&format!(
        "{} has the key of `{}`; everyone who can read it can use the cluster like its owner",
        args.file.display(),
        entry.name
    ));
    Ok(())
}

async fn change(cluster: &Cluster, args: &AccessChangeArgs, json: bool) -> anyhow::Result<()> {
    let name = &args.name;
    let before = listed(cluster).await?.grants.remove(name);
    let tree = before.and_then(|grant| grant.tree);
    let grant = grant::of(cluster, Role::Client, &args.grant, tree).await?;
    let done = format!(
        "the grant of `{name}` is now: {}",
        grant::describe(grant.as_ref())
    );
    let request = (name.clone(), grant);
    let changed = cluster.change::<SetGrant>(&request, CONFIRM_LIMIT).await?;
    report(
        changed,
        &format!("the grant of `{name}` was changed"),
        "use the old one",
        &done,
        json,
    )
}

async fn remove(cluster: &Cluster, name: &String, json: bool) -> anyhow::Result<()> {
    // Asked first, because an operator can remove the key that this command uses.
    let list = listed(cluster).await?;
    let is_open = list.policy.admission == Admission::Everyone;
    let entries = || list.principals.values();
    let role = entries()
        .find(|it| it.name == *name && !it.invited)
        .map(|it| it.role);
    if let Some(standing) =
        entries().find(|it| it.is_standing_invitation() && Some(it.role) == role)
    {
        out::warn(&format!(
            "a thief of `{name}` may know the invitation `{}`, and could join again; remove that too",
            standing.name
        ));
    }
    let removed = cluster
        .change::<RemovePrincipal>(name, CONFIRM_LIMIT)
        .await?;
    if !is_open
        && role == Some(Role::Client)
        && removed.unconfirmed.is_empty()
        && let Err(error) = super::status::lists::evict_key(cluster, name).await
    {
        out::warn(&format!(
            "the locks of `{name}` end only after some minutes: {error:#}"
        ));
    }
    let done = if is_open {
        format!("`{name}` was removed, but {}", policy::OPEN)
    } else {
        format!("`{name}` was removed; no server accepts its key any more")
    };
    report(
        removed,
        &format!("`{name}` was removed"),
        "accept its key",
        &done,
        json,
    )
}

/// Prints `done` if all servers have confirmed a change. Otherwise the error says what has
/// `happened`, and what the others `still` do.
fn report(
    reply: RemovePrincipalReply,
    happened: &str,
    still: &str,
    done: &str,
    json: bool,
) -> anyhow::Result<()> {
    let rest = reply.unconfirmed;
    if json {
        out::json(&rest)?;
    }
    if !rest.is_empty() {
        let rest: Vec<String> = rest.iter().map(ToString::to_string).collect();
        bail!(
            "{happened}, but these nodes have not confirmed it, and {still} until they reach a manager: {}",
            rest.join(", ")
        );
    }
    if !json {
        out::say(done);
    }
    Ok(())
}
