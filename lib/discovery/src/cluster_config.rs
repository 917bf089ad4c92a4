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
    access::ParseKeyError,
    status::{Status, StatusCode},
};

/// The addresses of the managers, and the key of a client.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, DocumentedFields)]
#[serde(default, deny_unknown_fields)]
pub struct ClusterConfig {
    /// Addresses of the managers, host:port, or host:port#KEY in a protected cluster.
    pub mgmtd: Vec<String>,
    /// Secret key of the client; everyone who can read this file can use the cluster like its owner.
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

    /// Writes a cluster file with comments. Only its owner can read it. An existing file is replaced atomically.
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

#[cfg(test)]
mod tests {
    use super::*;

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
