//! The three ways in which a manager gets its directory: it creates a cluster, joins one, or is
//! recovered.

use std::{fs, path::Path, time::Duration};

use anyhow::{Context as _, bail};
use common::{env::Env, private};
use discovery::{ClusterConfig, MgmtdClient};
use mgmtd::{MgmtdConfig, Recovered, Recovery};
use net::protection::SecretKey;
use role::OPERATOR_FILE;
use toml::Table;
use types::{
    access::{Role, has_key},
    id::NodeId,
    rpc::mgmtd::{AddManager, AddManagerRequest, GetManagers},
};

use super::{ANSWER_LIMIT, CONFIG, NEEDS_PORT, base_config, path_value, write_config};
use crate::{args::MgmtdArgs, error::Usage, invitation::Invitation, out};

/// The node id of the first manager.
const FIRST: NodeId = NodeId(1);
/// This file exists while a manager that has used an invitation is not a member of the group yet.
const JOINING: &str = "joining";
/// This one exists between `--bootstrap --no-start` and the first start.
const FOUNDING: &str = "founding";
/// How long it may take to copy the log.
const COPY_LIMIT: Duration = Duration::from_secs(60);
/// The pause before it asks again.
const PAUSE: Duration = Duration::from_secs(1);

/// Creates the directory of the first manager of a new cluster, and the cluster file of its first
/// operator. Does nothing later.
pub(crate) fn found(args: &MgmtdArgs) -> anyhow::Result<()> {
    let serve = &args.serve;
    let Some(dir) = serve.data.as_ref().filter(|dir| !dir.join(CONFIG).exists()) else {
        return Ok(());
    };
    if serve.print_config {
        return Ok(());
    }
    let usage = |text: &str| Err(Usage(text.to_owned()).into());
    if serve.join.is_some() {
        return usage(
            "--bootstrap creates a new cluster, and an invitation joins one that exists; give only one of them",
        );
    }
    if !args.bootstrap {
        return usage(
            "DIR has no manager; --bootstrap creates a new cluster, and `penstock admin access invite mgmtd` adds a manager to one",
        );
    }
    let Some(listen) = &serve.listen else {
        return usage("give the address that other machines can reach: --listen HOST:PORT");
    };
    if listen.ends_with(":0") {
        return usage(NEEDS_PORT);
    }
    if ["data", "CLUSTER", "raft.log"]
        .iter()
        .any(|name| dir.join(name).exists())
    {
        return usage(
            "DIR has the data of a manager, but no config.toml; use --config FILE, or another directory",
        );
    }
    private::make_directory(dir, private::OWNER_ONLY)
        .with_context(|| format!("cannot use the directory {}", dir.display()))?;
    let file = std::path::absolute(dir.join("key"))?;
    let address = format!(
        "{}#{}",
        serve.advertised(listen)?,
        role::read_or_make_key(&file)?.public()?
    );
    let operator = dir.join(OPERATOR_FILE);
    let admin = make_operator(&operator, &address)?;
    let entry = [("name", "admin"), ("role", "admin")];
    let entry = Table::from_iter(entry.map(|(key, value)| (key.to_owned(), value.into())));
    let member = Table::from_iter([(FIRST.to_string(), address.into())]);
    let access = Table::from_iter([(admin.public()?.to_string(), entry.into())]);
    let mut table = base_config(dir, Role::Mgmtd, FIRST, listen)?;
    let more = [
        ("key", path_value(&file)),
        ("members", member.into()),
        ("access", access.into()),
    ];
    table.extend(more.map(|(key, value)| (key.to_owned(), value)));
    if args.trusted_network {
        table.insert("trusted_network".to_owned(), true.into());
    }
    if serve.no_start {
        private::create_file(&dir.join(FOUNDING))
            .with_context(|| format!("cannot write in {}", dir.display()))?;
    }
    write_config(dir, Role::Mgmtd, &table)?;
    out::say(&format!(
        "creating a new cluster; its first operator uses this file:\n  export PENSTOCK_CLUSTER={}",
        std::path::absolute(operator)?.display()
    ));
    Ok(())
}

/// Writes the cluster file of the first operator. If an earlier attempt has written it, its key
/// stays.
fn make_operator(operator: &Path, address: &str) -> anyhow::Result<SecretKey> {
    let admin = if operator.exists() {
        ClusterConfig::load(operator)?.key.0
    } else {
        None
    };
    let admin = admin.map_or_else(SecretKey::generate, Ok)?;
    let cluster = ClusterConfig {
        mgmtd: vec![address.to_owned()],
        key: Some(admin.clone()).into(),
    };
    let saved = cluster.save(operator);
    saved.with_context(|| format!("cannot write {}", operator.display()))?;
    Ok(admin)
}

/// Whether this start is to create the cluster. That is true only once, so a manager that loses its
/// data never creates another one.
pub(crate) fn take_order_to_found(dir: &Path) -> bool {
    let file = dir.join(FOUNDING);
    fs::remove_file(&file)
        .and_then(|()| role::sync_name(&file))
        .is_ok()
}

/// Notes that a new manager has to be added to the group. Returns its setting `members`.
pub(super) async fn begin_joining(
    env: &Env,
    dir: &Path,
    managers: &MgmtdClient,
    own: NodeId,
    address: String,
) -> anyhow::Result<Table> {
    let group = managers
        .call::<GetManagers>(&(), env.now() + ANSWER_LIMIT)
        .await;
    let members = group
        .context("ask for the other managers")?
        .members
        .into_iter();
    private::create_file(&dir.join(JOINING))
        .with_context(|| format!("cannot write in {}", dir.display()))?;
    Ok(members
        .chain([(own, address)])
        .map(|(id, address)| (id.to_string(), address.into()))
        .collect())
}

/// If this manager has used an invitation, asks the leader in the background to add it to the
/// group, until that has happened.
pub(crate) fn enter_group(env: &Env, dir: &Path, config: &MgmtdConfig) -> anyhow::Result<()> {
    let (marker, mut others) = (dir.join(JOINING), config.members.clone());
    let (true, Some(address)) = (marker.exists(), others.remove(&config.node_id.to_string()))
    else {
        return Ok(());
    };
    let known = Invitation {
        key: role::read_or_make_key(&config.key)?,
        managers: others.into_values().collect(),
    };
    let managers = super::managers(env, &known.key, &known)?;
    let (clock, id) = (env.clone(), NodeId(config.node_id));
    env.spawn_detached("enter-group", async move {
        let request = AddManagerRequest { id, address };
        while let Err(status) = managers
            .call_within::<AddManager>(&request, clock.now() + COPY_LIMIT, COPY_LIMIT)
            .await
        {
            tracing::warn!(%status, "this manager is not a member of the group yet; asking again");
            clock.sleep(PAUSE).await;
        }
        // The log has the others from now on, and the addresses in the file would take precedence
        // over later ones.
        let forgotten = common::config::edit(&marker.with_file_name(CONFIG), |document| {
            if let Some(members) = document.get_mut("members").and_then(|it| it.as_table_mut()) {
                members.retain(|member, _| member == id.to_string());
            }
        });
        // Otherwise a manager that an operator has removed would ask again at its next start.
        match fs::remove_file(&marker).and(forgotten.map(drop)) {
            Ok(()) => tracing::info!("this manager is a member of the group now"),
            Err(error) => tracing::warn!(%error, file = %marker.display(), "cannot note that this manager has joined"),
        }
    });
    Ok(())
}

/// Runs `penstock mgmtd --recover` (protocol RM3).
pub(crate) async fn recover(env: &Env, args: &MgmtdArgs) -> anyhow::Result<()> {
    let (dir, listen) = args
        .serve
        .data
        .as_ref()
        .zip(args.serve.listen.as_ref())
        .context("give --data and --listen")?;
    if listen.ends_with(":0") {
        bail!(Usage(NEEDS_PORT.to_owned()));
    }
    if fs::read_dir(dir).is_ok_and(|mut entries| {
        entries.any(|it| it.is_ok_and(|it| it.file_name() != "lost+found"))
    }) {
        bail!(
            "{} is not empty; keep it as it is, and choose a new directory",
            dir.display()
        );
    }
    private::make_directory(dir, private::OWNER_ONLY)
        .with_context(|| format!("cannot use the directory {}", dir.display()))?;
    let (file, operator) = (
        std::path::absolute(dir.join("key"))?,
        SecretKey::generate()?,
    );
    let request = Recovery {
        from: &args.from,
        data: &dir.join("data"),
        address: &args.serve.advertised(listen)?,
        keys: [role::read_or_make_key(&file)?.public()?, operator.public()?],
        accepts_loss: args.accept_loss,
    };
    let recovered = mgmtd::recover(env, request, |warning| out::warn(&warning)).await;
    let is_protected = recovered.as_ref().is_ok_and(|it| has_key(&it.address));
    if !is_protected {
        fs::remove_file(&file)?;
    }
    let recovered = recovered.context("nothing was recovered")?;
    let cluster = ClusterConfig {
        mgmtd: vec![recovered.address.clone()],
        key: is_protected.then_some(operator).into(),
    };
    cluster
        .save(&dir.join(OPERATOR_FILE))
        .with_context(|| format!("cannot write in {}", dir.display()))?;
    let mut table = base_config(dir, Role::Mgmtd, recovered.manager, listen)?;
    let member = Table::from_iter([(
        recovered.manager.to_string(),
        recovered.address.clone().into(),
    )]);
    table.insert("members".to_owned(), member.into());
    table.extend([super::key_or_open(is_protected.then_some(&file))]);
    write_config(dir, Role::Mgmtd, &table)?;
    super::options::store(Role::Mgmtd, &args.serve, None)?;
    explain(&recovered, dir);
    Ok(())
}

fn explain(recovered: &Recovered, dir: &Path) {
    let Recovered {
        manager,
        address,
        version,
        chains,
        uncertain,
        ..
    } = recovered;
    out::say(&format!(
        "recovered {chains} chains into manager {manager}; the map has version {version} now"
    ));
    if *uncertain > 0 {
        out::say(&format!(
            "{uncertain} chains MAY HAVE LOST WRITES. When the cluster runs: penstock admin check --repair"
        ));
    }
    if !recovered.has_jobs {
        let settings = if recovered.has_settings {
            ""
        } else {
            ", and so are the settings of `penstock admin config`"
        };
        out::say(&format!(
            "Jobs, drains and invitations are gone{settings}. Each chain should now have as many replicas as it has targets, so one that was \
             being moved has one more; see `penstock admin table --help`."
        ));
    }
    out::say(&format!(
        "THE OLD MANAGERS MUST NEVER START AGAIN. Do this next:\n\
         1. Stop all servers and mounts. Put this line into their config.toml, and into all cluster files:\n\n\
         mgmtd = [\"{address}\"]\n\n\
         2. Start the manager: penstock mgmtd --data {0}\n\
         3. Start the other servers, and mount again. Operators can use {0}/{OPERATOR_FILE}\n\
         4. Look at `penstock admin access list`: changes of keys are lost if no storage node ran when they were made.\n\
         5. Add managers: penstock admin access invite mgmtd",
        dir.display()
    ));
}
