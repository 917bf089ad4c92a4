//! The configuration files of a development cluster: `cluster.toml`, and a `config.toml` for each
//! service.
//!
//! They are written only once, so that edits of the user are never overwritten. They contain only
//! values that differ from the defaults, so that improved defaults of later releases take effect.

use std::{
    fs::OpenOptions,
    io::{ErrorKind, Write as _},
    path::Path,
};

use anyhow::Context as _;
use common::private;
use discovery::ClusterConfig;
use toml::{Table, Value};

use super::{
    bucket,
    keys::{self, Keys},
    paths::Paths,
    state::{FdbLocation, Service, ServiceKind, Shape, State},
};

/// Writes the files that are missing.
pub(crate) fn write_missing(paths: &Paths, state: &State) -> anyhow::Result<()> {
    let cluster = paths.cluster();
    let keys = Keys::of(state, &cluster)?;
    let managers = managers(state, &keys)?;
    if !exists(&cluster)? {
        let config = ClusterConfig {
            mgmtd: managers
                .iter()
                .map(|(_, address)| address.clone())
                .collect(),
            key: keys.admin.clone().into(),
        };
        config
            .save(&cluster)
            .with_context(|| format!("cannot write {}", cluster.display()))?;
    }
    for service in &state.services {
        if service.kind == ServiceKind::Mount {
            continue;
        }
        if let Some(dir) = service.config.parent() {
            private::make_directory(dir, private::OWNER_ONLY)
                .with_context(|| format!("cannot use the directory {}", dir.display()))?;
        }
        if !exists(&service.config)? {
            let data = match service.kind {
                ServiceKind::Mover => paths.bucket(),
                _ => paths.data(&service.name),
            };
            let fdb = state.fdb.as_ref();
            let text = text(service, &data, &managers, &keys, fdb, &state.shape);
            private::create_file(&service.config)
                .and_then(|mut file| file.write_all(text.as_bytes()))
                .with_context(|| format!("cannot write {}", service.config.display()))?;
        }
    }
    Ok(())
}

/// Node id and address of each manager. In a protected cluster, the address has the key of the
/// manager.
fn managers(state: &State, keys: &Keys) -> anyhow::Result<Vec<(u32, String)>> {
    let services = state.services.iter();
    let managers = services.filter(|service| service.kind == ServiceKind::Mgmtd);
    let named = managers.filter_map(|service| Some((service.node?, service)));
    let addresses = named.map(|(node, service)| {
        let address = match keys.servers.get(&service.name) {
            Some(key) => format!("{}#{}", service.address, key.public()?),
            None => service.address.clone(),
        };
        Ok((node, address))
    });
    addresses.collect()
}

fn text(
    service: &Service,
    data: &Path,
    managers: &[(u32, String)],
    keys: &Keys,
    fdb: Option<&FdbLocation>,
    shape: &Shape,
) -> String {
    let word = service.kind.word();
    let mut table = Table::new();
    let mut set = |key: &str, value: Value| drop(table.insert(key.to_owned(), value));
    set(
        "node_id",
        i64::from(service.node.unwrap_or_default()).into(),
    );
    set("listen", service.address.clone().into());
    set("admin_listen", service.admin_address.clone().into());
    let data: Value = data.display().to_string().into();
    if service.kind == ServiceKind::Mover {
        let local = Table::from_iter([("directory".to_owned(), data)]);
        let buckets = Table::from_iter([(bucket::URL.to_owned(), local.into())]);
        set("buckets", buckets.into());
        let own = service.config.with_file_name("data");
        set("data", own.display().to_string().into());
    } else {
        set("data", data);
    }
    if service.kind == ServiceKind::Mgmtd {
        let members: Table = managers
            .iter()
            .map(|(node, address)| (node.to_string(), address.clone().into()))
            .collect();
        set("members", members.into());
        if !keys.access.is_empty() {
            set("access", keys.access.clone().into());
        }
        if shape.trusted_network {
            set("trusted_network", true.into());
        }
    } else {
        let addresses: Vec<Value> = managers
            .iter()
            .map(|(_, address)| address.clone().into())
            .collect();
        set("mgmtd", addresses.into());
    }
    if keys.servers.contains_key(&service.name) {
        set("key", keys::file(service).display().to_string().into());
    } else {
        set("open", true.into());
    }
    if let Some(fdb) = fdb
        && service.kind == ServiceKind::Meta
    {
        set("kv", "fdb".into());
        set(
            "fdb_cluster_file",
            fdb.cluster_file.display().to_string().into(),
        );
        set("fdb_prefix", fdb.prefix.clone().into());
    } else if service.kind == ServiceKind::Meta && shape.kv == crate::args::KvBackend::Embedded {
        let embedded = Table::from_iter([("sync".to_owned(), "always".into())]);
        set("embedded", embedded.into());
    }
    format!(
        "# {}, created by `penstock dev up`. You may edit this file; most changes take effect at the next start.\n\
         # All keys with their meaning: penstock {word} --print-config\n{table}",
        service.name
    )
}

/// Whether the file exists. A file that belongs to another user is an error.
fn exists(path: &Path) -> anyhow::Result<bool> {
    match private::open_file(path, OpenOptions::new().read(true)) {
        Ok(_) => Ok(true),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error).with_context(|| format!("cannot use {}", path.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config_of(kind: ServiceKind) -> String {
        let service = Service {
            name: format!("{}-1", kind.word()),
            kind,
            node: Some(1),
            address: "127.0.0.1:7001".to_owned(),
            admin_address: "127.0.0.1:7002".to_owned(),
            config: "c".into(),
            log: "l".into(),
            process: None,
        };
        text(
            &service,
            Path::new("/d"),
            &[(201, "127.0.0.1:7003".to_owned())],
            &Keys::default(),
            Some(&FdbLocation {
                cluster_file: "/f".into(),
                prefix: "p/".to_owned(),
            }),
            &Shape {
                storage: 1,
                replicas: 1,
                meta: 1,
                mgmtd: 1,
                chains: 1,
                transport: crate::args::Transport::Tcp,
                kv: crate::args::KvBackend::Fdb,
                bucket: false,
                protected: false,
                trusted_network: true,
            },
        )
    }

    #[test]
    fn each_role_accepts_its_generated_configuration() {
        let text = config_of(ServiceKind::Mgmtd);
        common::config::parse::<mgmtd::MgmtdConfig>(&text).expect(&text);
        let text = config_of(ServiceKind::Meta);
        common::config::parse::<meta::MetaConfig>(&text).expect(&text);
        let text = config_of(ServiceKind::Storage);
        common::config::parse::<storage::StorageConfig>(&text).expect(&text);
    }
}
