//! `--data DIR` and `--join TOKEN`: a server that needs no configuration file of its own. Its
//! directory has `config.toml`, its `key`, and `data`.

pub(crate) mod manager;
pub(crate) mod options;

use std::{
    fs,
    io::Write as _,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, bail};
use common::{
    data_dir::{DataDir, DataDirError},
    env::Env,
    private,
};
use discovery::{ClusterConfig, MgmtdClient};
use net::protection::SecretKey;
use role::KeyStore;
use toml::{Table, Value};
use types::{
    access::{Principal, PublicKey, Role},
    id::NodeId,
    rpc::{
        access::WatchPrincipalsRequest,
        mgmtd::{Join, WatchPrincipals, WatchRouting, WatchRoutingRequest},
    },
    version::RoutingVersion,
};

use crate::{args::ServeArgs, error::Usage, invitation::Invitation, out, ports};

/// How long the managers may take to answer.
const ANSWER_LIMIT: Duration = Duration::from_secs(10);
const NEEDS_PORT: &str = "--listen: others must find this manager again, so it needs a fixed port";
/// The usual admin port of a role is so much higher than its port for requests.
const ADMIN_PORTS_AFTER: u16 = 10;
/// A port that is free on the loopback address can be taken on another one.
const PORTS_TRIED: usize = 4;
/// The file with the settings, in the directory of the server.
pub(crate) const CONFIG: &str = "config.toml";
/// The file with a new key until the managers have accepted it. So a file `key` always means that
/// the server has joined.
const JOINING_KEY: &str = "key.joining";

/// Refuses data of another format before an option or a new key is stored beside it. The program
/// that wrote the data must still be able to start there.
pub(crate) fn check_format<R: role::Role>(args: &ServeArgs) -> Result<(), DataDirError> {
    let (Some(dir), false) = (&args.data, args.print_config) else {
        return Ok(());
    };
    let data = setting(dir, "data").unwrap_or_else(|| dir.join("data"));
    match DataDir::open_existing(&data, R::NAME, R::FORMAT) {
        // The directory of another role is an error of usage, which `options::store` explains.
        Err(DataDirError::Version { found, .. }) if !found.contains(R::NAME) => Ok(()),
        Err(error @ DataDirError::Version { .. }) => Err(error),
        _ => Ok(()),
    }
}

/// Creates the directory of a server that starts for the first time, with an invitation. Does
/// nothing later.
pub(crate) async fn prepare(env: &Env, role: Role, args: &ServeArgs) -> anyhow::Result<()> {
    let (Some(dir), false) = (&args.data, args.print_config) else {
        return Ok(());
    };
    let usual = std::path::absolute(dir.join("key"))?;
    let Some(invitation) = &args.join else {
        return check_key(dir, &usual, role);
    };
    // A server that has lost only its key keeps its configuration.
    let is_configured = dir.join(CONFIG).exists();
    if role == Role::Mgmtd && args.listen.as_ref().is_some_and(|it| it.ends_with(":0")) {
        bail!(Usage(NEEDS_PORT.to_owned()));
    }
    let keys = match (setting(dir, "key"), setting(dir, "data")) {
        (None, None) => KeyStore::new(&usual, Path::new("")),
        (key, data) => KeyStore::new(&key.unwrap_or_default(), &data.unwrap_or_default()),
    };
    let file = keys.file();
    if is_configured && file.exists() {
        return Ok(());
    }
    private::make_directory(dir, private::OWNER_ONLY)
        .with_context(|| format!("cannot use the directory {}", dir.display()))?;
    let joining = if file.exists() {
        file.clone()
    } else {
        file.with_file_name(JOINING_KEY)
    };
    let key = role::read_or_make_key(&joining)?;
    let entry = join(env, &key, invitation).await?;
    check_entry(&entry, role, dir)?;
    // An attacker who has stolen the old key may also have the one that was to replace it.
    let next = keys.next_file();
    if next.exists() {
        fs::remove_file(&next).with_context(|| format!("cannot remove {}", next.display()))?;
    }
    let renamed = fs::rename(&joining, &file).and_then(|()| role::sync_name(&file));
    renamed.with_context(|| format!("cannot write {}", file.display()))?;
    if is_configured {
        out::say(&format!("`{}` has a new key", entry.name));
        return Ok(());
    }
    let [listen, own] = match &args.listen {
        Some(listen) => [listen.clone(), listen.clone()],
        None => free_address(env, role, &invitation.managers)?,
    };
    let address = args.advertised(&own)?;
    let node = entry.node.context("the manager has assigned no node id")?;
    let mut table = base_config(dir, role, node, &listen)?;
    table.insert("key".to_owned(), path_value(&file));
    match role {
        Role::Mgmtd => {
            let own = format!("{address}#{}", key.public()?);
            let managers = managers(env, &key, invitation)?;
            let members = manager::begin_joining(env, dir, &managers, node, own).await?;
            table.insert("members".to_owned(), members.into())
        }
        _ => table.insert("mgmtd".to_owned(), invitation.managers.clone().into()),
    };
    write_config(dir, role, &table)?;
    out::say(&format!(
        "joined as `{}`, node {node}, at {address}",
        entry.name
    ));
    Ok(())
}

/// The settings that every server with a directory has, except for its key and the managers.
fn base_config(dir: &Path, role: Role, node: NodeId, listen: &str) -> anyhow::Result<Table> {
    let mut table = Table::new();
    table.insert("node_id".to_owned(), i64::from(node.0).into());
    table.insert("listen".to_owned(), listen.into());
    // A server with another port shares its machine with others of its role.
    if listen.ends_with(&format!(":{}", usual_port(role))) {
        let admin = SocketAddr::from(([127, 0, 0, 1], usual_port(role) + ADMIN_PORTS_AFTER));
        if TcpListener::bind(admin).is_ok() {
            table.insert("admin_listen".to_owned(), admin.to_string().into());
        }
    }
    if role != Role::Mover {
        table.insert(
            "data".to_owned(),
            path_value(&std::path::absolute(dir.join("data"))?),
        );
    }
    Ok(table)
}

/// Writes the configuration of a metadata server whose directory was lost. `key` is the file with
/// its new key, unless the cluster is open.
pub(crate) fn configure_restored(
    env: &Env,
    dir: &Path,
    node: NodeId,
    key: Option<&Path>,
    managers: Vec<String>,
) -> anyhow::Result<()> {
    let mut table = base_config(
        dir,
        Role::Meta,
        node,
        &free_address(env, Role::Meta, &managers)?[0],
    )?;
    table.extend([key_or_open(key)]);
    table.insert("mgmtd".to_owned(), managers.into());
    write_config(dir, Role::Meta, &table)
}

/// The setting that names the file with the key of a server, or says that its cluster is open.
fn key_or_open(key: Option<&Path>) -> (String, Value) {
    match key {
        Some(key) => ("key".to_owned(), path_value(key)),
        None => ("open".to_owned(), true.into()),
    }
}

fn usual_port(role: Role) -> u16 {
    match role {
        Role::Meta => 7401,
        Role::Storage => 7402,
        Role::Mover => 7403,
        _ => 7400,
    }
}

/// Checks that the invitation was for this server.
fn check_entry(entry: &Principal, role: Role, dir: &Path) -> anyhow::Result<()> {
    if entry.role != role {
        bail!(Usage(format!(
            "the invitation is for the role {0}; run `penstock {0}` with it and the same directory, or `penstock admin access remove {1}`",
            entry.role.word(),
            entry.name
        )));
    }
    let configured = settings(dir).get("node_id").and_then(Value::as_integer);
    if let Some(node) =
        configured.filter(|node| entry.node.is_none_or(|own| i64::from(own.0) != *node))
    {
        bail!(Usage(format!(
            "this server is node {node}, and the invitation was for another one; run `penstock admin access remove {}`, and invite it with --node {node}",
            entry.name
        )));
    }
    Ok(())
}

/// Makes a key for a mount, joins with it, and writes the cluster file. Does nothing if the file
/// exists.
pub(crate) async fn as_client(
    env: &Env,
    invitation: &Invitation,
    file: &Path,
) -> anyhow::Result<()> {
    if file.exists() {
        return Ok(());
    }
    let unwritable = || format!("cannot write {}", file.display());
    fs::create_dir_all(file.parent().unwrap_or(file)).with_context(unwritable)?;
    // Written first, so that the key is not lost if this process ends after it has joined.
    let joining = file.with_extension("joining");
    let earlier = ClusterConfig::load(&joining)
        .ok()
        .and_then(|config| config.key.0);
    let key = earlier.map_or_else(SecretKey::generate, Ok)?;
    let config = ClusterConfig {
        mgmtd: invitation.managers.clone(),
        key: Some(key.clone()).into(),
    };
    config.save(&joining).with_context(unwritable)?;
    let invited = managers(env, &invitation.key, invitation)?;
    let deadline = env.now() + ANSWER_LIMIT;
    match invited.call::<Join>(&key.public()?, deadline).await {
        Ok(entry) if entry.role != Role::Client => bail!(Usage(format!(
            "the invitation was for the role {}; run `penstock admin access remove {}`, and invite a client",
            entry.role.word(),
            entry.name
        ))),
        Ok(entry) => out::say(&format!(
            "joined as `{}`; {} has its key",
            entry.name,
            file.display()
        )),
        Err(refused) => {
            // An earlier attempt may have joined.
            let request = WatchRoutingRequest {
                known: RoutingVersion(0),
                wait_ms: 0,
                cluster: None,
            };
            let own = managers(env, &key, invitation)?;
            let asked = own
                .call::<WatchRouting>(&request, env.now() + ANSWER_LIMIT)
                .await;
            asked
                .map_err(|_| anyhow::Error::msg(refused.message))
                .context(REFUSED)?;
        }
    }
    fs::rename(&joining, file).with_context(unwritable)
}

/// The configuration of a server. Errors in it are reported when it is loaded.
fn settings(dir: &Path) -> Table {
    let text = common::config::read(&dir.join(CONFIG)).unwrap_or_default();
    text.parse().unwrap_or_default()
}

/// A path in the configuration of a server.
pub(crate) fn setting(dir: &Path, name: &str) -> Option<PathBuf> {
    let table = settings(dir);
    let path = table.get(name)?.as_str()?;
    (!path.is_empty()).then(|| path.into())
}

/// Refuses to start a server that has joined and has lost its key. It would make a key that no
/// other process accepts.
fn check_key(dir: &Path, file: &Path, role: Role) -> anyhow::Result<()> {
    if setting(dir, "key").is_some_and(|key| key == file) && !file.exists() {
        bail!(
            "this server has lost its key, {}; remove its entry with `penstock admin access remove NAME`, and start it \
             with the invitation of `penstock admin access invite {} --node ID`",
            file.display(),
            role.word()
        );
    }
    Ok(())
}

fn path_value(path: &Path) -> Value {
    path.display().to_string().into()
}

/// Writes the settings of a server. An incomplete file never exists.
fn write_config(dir: &Path, role: Role, table: &Table) -> anyhow::Result<()> {
    let path = dir.join(CONFIG);
    let text = format!(
        "# You may edit this file; most changes take effect at the next start.\n\
         # All keys with their meaning: penstock {} --print-config\n{table}",
        role.word()
    );
    let new = path.with_extension("new");
    let written = private::create_file(&new).and_then(|mut file| {
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&new, &path)
    });
    written.with_context(|| format!("cannot write {}", path.display()))
}

/// The managers do not tell an invitation that has ended from any other unknown key.
const REFUSED: &str = "cannot join the cluster; if the invitation was used, was removed or has expired, make a new one";

/// Puts the key of this server on the list. Returns its entry.
async fn join(env: &Env, key: &SecretKey, invitation: &Invitation) -> anyhow::Result<Principal> {
    let (public, deadline) = (key.public()?, env.now() + ANSWER_LIMIT);
    let invited = managers(env, &invitation.key, invitation)?;
    let refused = match invited.call::<Join>(&public, deadline).await {
        Ok(entry) => return Ok(entry),
        Err(status) => status,
    };
    // An earlier attempt may have joined, and ended before it had written the configuration.
    match own_entry(env, key, public, invitation).await {
        Some(entry) => Ok(entry),
        None => Err(anyhow::Error::msg(refused.message)).context(REFUSED),
    }
}

async fn own_entry(
    env: &Env,
    key: &SecretKey,
    public: PublicKey,
    invitation: &Invitation,
) -> Option<Principal> {
    let request = WatchPrincipalsRequest {
        known: RoutingVersion(0),
        wait_ms: 0,
    };
    let managers = managers(env, key, invitation).ok()?;
    let listed = managers.call::<WatchPrincipals>(&request, env.now() + ANSWER_LIMIT);
    listed.await.ok()??.principals.remove(&public)
}

fn managers(env: &Env, key: &SecretKey, invitation: &Invitation) -> anyhow::Result<MgmtdClient> {
    let config = ClusterConfig {
        mgmtd: invitation.managers.clone(),
        key: Some(key.clone()).into(),
    };
    Ok(MgmtdClient::of_file(env, config)?)
}

/// Where a new server listens, with the usual port if that is free now, and its address towards the
/// managers.
fn free_address(env: &Env, role: Role, managers: &[String]) -> anyhow::Result<[String; 2]> {
    let manager = managers
        .first()
        .context("the invitation names no manager")?;
    let ip = role::ip_towards(manager).with_context(|| {
        format!("cannot find out how {manager} reaches this machine; give --listen HOST:PORT")
    })?;
    let bound = match ip {
        _ if ip.is_loopback() => ip,
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let is_free = |port: &u16| TcpListener::bind((bound, *port)).is_ok();
    // A cluster on one machine has several servers of a role, which may start at the same time.
    let port = if !ip.is_loopback() && is_free(&usual_port(role)) {
        usual_port(role)
    } else {
        let found = ports::pick(env, PORTS_TRIED)?.into_iter().find(is_free);
        found.context("cannot find a free port; give --listen HOST:PORT")?
    };
    Ok([bound, ip].map(|ip| SocketAddr::new(ip, port).to_string()))
}
