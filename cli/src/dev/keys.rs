//! The keys of a protected development cluster. Each service has one in the file `key` beside its
//! configuration. The user has one in `cluster.toml`, with which the user may do everything.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use common::private;
use discovery::ClusterConfig;
use net::protection::SecretKey;
use toml::Table;

use super::state::{Service, ServiceKind, State};

/// The keys of a cluster. All are empty if it is open.
#[derive(Debug, Default)]
pub(crate) struct Keys {
    /// That of the user.
    pub(crate) admin: Option<SecretKey>,
    /// Those of the servers, by name.
    pub(crate) servers: BTreeMap<String, SecretKey>,
    /// The table `access` of the managers' configuration.
    pub(crate) access: Table,
}

/// The file with the key of a service.
pub(crate) fn file(service: &Service) -> PathBuf {
    service.config.with_file_name("key")
}

impl Keys {
    /// Reads the keys, and makes those that are missing.
    pub(crate) fn of(state: &State, cluster: &Path) -> anyhow::Result<Self> {
        let mut keys = Self::default();
        if !state.shape.protected {
            return Ok(keys);
        }
        let admin = if cluster.exists() {
            ClusterConfig::load(cluster)?.key.0
        } else {
            None
        };
        let admin = admin.map_or_else(SecretKey::generate, Ok)?;
        keys.allow(&admin, "admin", "admin", None)?;
        keys.admin = Some(admin);
        for service in &state.services {
            if service.kind == ServiceKind::Mount {
                continue;
            }
            let file = file(service);
            if let Some(dir) = file.parent() {
                private::make_directory(dir, private::OWNER_ONLY)
                    .with_context(|| format!("cannot use the directory {}", dir.display()))?;
            }
            let key = role::read_or_make_key(&file)?;
            if service.kind != ServiceKind::Mgmtd {
                keys.allow(&key, &service.name, service.kind.word(), service.node)?;
            }
            keys.servers.insert(service.name.clone(), key);
        }
        Ok(keys)
    }

    fn allow(
        &mut self,
        key: &SecretKey,
        name: &str,
        role: &str,
        node: Option<u32>,
    ) -> anyhow::Result<()> {
        let mut entry = Table::new();
        entry.insert("name".to_owned(), name.into());
        entry.insert("role".to_owned(), role.into());
        if let Some(node) = node {
            entry.insert("node".to_owned(), i64::from(node).into());
        }
        self.access.insert(key.public()?.to_string(), entry.into());
        Ok(())
    }
}
