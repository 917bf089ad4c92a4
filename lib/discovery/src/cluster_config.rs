//! `cluster.toml`: what a client has to know to connect. Everything else comes from the manager.

use std::{
    io::{self, Write as _},
    path::Path,
    str::FromStr,
};

use common::{
    config::{self, Config, ConfigError},
    private,
};
use documented::DocumentedFields;
use net::protection::{Afterwards, Protection, SecretKey};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};
use types::{
    access::{ParseKeyError, PublicKey, split_address},
    status::{Status, StatusCode},
};

/// The addresses of the managers, and the key of a client.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, DocumentedFields)]
#[serde(default, deny_unknown_fields)]
pub struct ClusterConfig {
    /// Addresses of the managers, host:port, or host:port#KEY in a protected cluster.
    pub mgmtd: Vec<String>,
    /// Secret key of the client; everyone who can read this file can use the cluster like its
    /// owner.
    pub key: ClientKey,
}

/// The secret key of a client. `None` in a cluster that everyone can use who reaches it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientKey(pub Option<SecretKey>);

impl From<Option<SecretKey>> for ClientKey {
    fn from(key: Option<SecretKey>) -> Self {
        Self(key)
    }
}

/// An empty text is no key.
impl FromStr for ClientKey {
    type Err = ParseKeyError;

    fn from_str(text: &str) -> Result<Self, ParseKeyError> {
        let key = (!text.is_empty()).then(|| text.parse());
        key.transpose().map(Self)
    }
}

impl Serialize for ClientKey {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let text = self.0.as_ref().map(SecretKey::to_secret_text);
        serializer.serialize_str(&text.unwrap_or_default())
    }
}

impl<'de> Deserialize<'de> for ClientKey {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?
            .parse()
            .map_err(D::Error::custom)
    }
}

impl Config for ClusterConfig {}

impl ClusterConfig {
    /// Reads a cluster file.
    ///
    /// # Errors
    /// When it does not exist, is not TOML, or has an unknown key.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        config::load(path).map_err(|mut error| {
            if let ConfigError::Invalid(invalid) = &mut error {
                // The message would quote the line, which may have the secret key.
                invalid.set_input(None);
            }
            error
        })
    }

    /// How the client proves who it is, if it has a key.
    ///
    /// # Errors
    /// When the key cannot be used.
    pub fn protection(&self) -> Result<Option<Protection>, Status> {
        let protection = self.key.0.as_ref();
        let protection = protection.map(|key| Protection::new(key, Afterwards::Plain));
        protection.transpose().map_err(|error| {
            let message = format!("the key in the cluster file: {error}");
            Status::new(StatusCode::InvalidArgument, message)
        })
    }

    /// Writes a cluster file with comments. Only its owner can read it. An existing file is
    /// replaced atomically.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn save(&self, path: &Path) -> io::Result<()> {
        let temporary = path.with_extension("toml.new");
        let mut file = private::create_file(&temporary)?;
        file.write_all(config::print(self).as_bytes())?;
        file.sync_all()?;
        std::fs::rename(&temporary, path)
    }
}

/// Updates `mgmtd` in a cluster file or the file of a server, so that later processes find the
/// managers (protocol AU24). `group` are their present addresses. The files of open clusters stay
/// as they are, and so do those that this process may not change. Blocks.
pub fn follow_group(path: &Path, group: &[String]) {
    let edited = config::edit(path, |document| {
        let Some(list) = document.get_mut("mgmtd").and_then(|it| it.as_array_mut()) else {
            return;
        };
        let old: Vec<String> = list
            .iter()
            .filter_map(|it| Some(it.as_str()?.to_owned()))
            .collect();
        if let Some(new) = followed(&old, group).filter(|new| *new != old) {
            let comments = list.decor().clone();
            *list = toml_edit::Array::from_iter(new);
            *list.decor_mut() = comments;
        }
    });
    match edited {
        Ok(true) => {
            tracing::info!(file = %path.display(), "the file now names the present managers")
        }
        Ok(false) => {}
        Err(error) => {
            tracing::debug!(file = %path.display(), %error, "cannot update the managers in a file")
        }
    }
}

/// An address with the key of a member stays, because this machine may reach the member only there.
fn followed(old: &[String], group: &[String]) -> Option<Vec<String>> {
    let keys_of = |addresses: &[String]| -> Option<Vec<PublicKey>> {
        addresses
            .iter()
            .map(|address| split_address(address).ok()?.1)
            .collect()
    };
    let (old_keys, members) = (keys_of(old)?, keys_of(group)?);
    // Otherwise the file is about another cluster by now.
    if !old_keys.iter().any(|key| members.contains(key)) {
        return None;
    }
    // A smaller group is being built or repaired.
    let stays = |key: &PublicKey| group.len() < 3 || members.contains(key);
    let kept = old.iter().zip(&old_keys).filter(|(_, key)| stays(key));
    let added = group.iter().filter(|address| !old.contains(address));
    Some(
        kept.map(|(address, _)| address)
            .chain(added)
            .cloned()
            .collect(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks protocol AU24.
    #[test]
    fn a_file_follows_the_group_and_keeps_its_comments() {
        let at = |host: &str, key: u8| format!("{host}:1#{}", PublicKey([key; 32]));
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cluster.toml");
        let text = format!("# mine\nmgmtd = {:?}\n", [at("gateway", 1), at("gone", 9)]);
        std::fs::write(&path, &text).unwrap();
        for other in [at("other", 5), "open:1".to_owned()] {
            follow_group(&path, &[other]);
            assert_eq!(std::fs::read_to_string(&path).unwrap(), text);
        }
        let group = [at("a", 1), at("b", 2), at("c", 3)];
        follow_group(&path, &group);
        assert!(
            std::fs::read_to_string(&path)
                .unwrap()
                .starts_with("# mine\n")
        );
        let expected = [&[at("gateway", 1)], &group[..]].concat();
        assert_eq!(ClusterConfig::load(&path).unwrap().mgmtd, expected);
    }

    #[test]
    fn a_saved_file_can_be_loaded() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cluster.toml");
        let config = ClusterConfig {
            mgmtd: vec!["127.0.0.1:9000".into(), "[::1]:9001".into()],
            key: Some(SecretKey::generate().unwrap()).into(),
        };
        config.save(&path).unwrap();
        assert_eq!(ClusterConfig::load(&path).unwrap(), config);
    }

    #[test]
    fn an_unknown_key_is_refused_with_a_suggestion() {
        let error = config::parse::<ClusterConfig>("mgmt = []").unwrap_err();
        assert!(error.to_string().contains("mgmtd"), "{error}");
    }
}
