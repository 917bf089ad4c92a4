//! `penstock admin access recover`: makes a key for an operator, with the key of a manager as the
//! authority.

use anyhow::{Context as _, bail};
use common::{config, env::Env};
use discovery::ClusterConfig;
use mgmtd::MgmtdConfig;
use net::protection::SecretKey;
use types::{
    access::without_key,
    id::NodeId,
    rpc::{
        access::RecoverAdminRequest,
        mgmtd::{GetManagers, RecoverAdmin},
    },
};

use crate::{admin::access::AccessRecoverArgs, cluster::Cluster, join, out};

/// Runs the command.
pub(super) async fn run(env: &Env, args: &AccessRecoverArgs, json: bool) -> anyhow::Result<()> {
    let file = args.file.display();
    if args.file.exists() {
        bail!("{file} exists already; choose another file");
    }
    let (cluster, own) = connect_as_manager(env, args)?;
    let members = cluster.ask::<GetManagers>(&()).await?.members;
    // Until it has copied the log, it knows no members or former ones, which the file would name.
    if !members.iter().any(|(id, _)| *id == own) {
        bail!(
            "manager {own} is not a member of the group yet; try again when it has joined, or use another manager"
        );
    }
    let key = SecretKey::generate()?;
    let public = key.public()?;
    let config = ClusterConfig {
        mgmtd: members.into_iter().map(|(_, address)| address).collect(),
        key: Some(key).into(),
    };
    // Written first: without the file, the key of the new entry would be lost.
    let saved = config.save(&args.file);
    saved.with_context(|| format!("cannot write {file}"))?;
    let name = args.name.clone();
    let request = RecoverAdminRequest {
        key: public,
        name: name.unwrap_or_else(|| format!("admin-{:.8}", public.to_string())),
    };
    let entry = match cluster.ask::<RecoverAdmin>(&request).await {
        Ok(entry) => entry,
        Err(error) => {
            std::fs::remove_file(&args.file)?;
            return Err(error);
        }
    };
    if json {
        return out::json(&super::line(public, entry, None));
    }
    out::say(&format!(
        "{file} has the key of the new admin `{}`. The lost key still works; remove it:\n  \
         penstock admin access remove NAME --cluster {file}",
        entry.name
    ));
    Ok(())
}

/// Connects with the key of the manager, to the managers of its configuration. Also returns its id.
fn connect_as_manager(env: &Env, args: &AccessRecoverArgs) -> anyhow::Result<(Cluster, NodeId)> {
    let path = if args.dir.is_file() {
        args.dir.clone()
    } else {
        args.dir.join(join::CONFIG)
    };
    let manager = config::load::<MgmtdConfig>(&path).with_context(|| {
        format!(
            "{} is not the configuration of a manager; run this on the machine of a manager, as the user of that process",
            path.display()
        )
    })?;
    let keys = role::KeyStore::new(&manager.key, &manager.data);
    let key = if keys.has_made_key()? {
        keys.load()?
    } else {
        role::read_key(&manager.key)?
    };
    let Some(key) = key else {
        bail!("this manager has no key: its cluster is open, and operators need no key either");
    };
    let mut members = manager.members;
    let own = members.remove(&manager.node_id.to_string());
    let own = own.unwrap_or(manager.listen);
    let own = format!("{}#{}", without_key(&own), key.public()?);
    let config = ClusterConfig {
        mgmtd: [own].into_iter().chain(members.into_values()).collect(),
        key: Some(key).into(),
    };
    let cluster = Cluster::with_config(env, config, &path)?;
    Ok((cluster, NodeId(manager.node_id)))
}
