//! Configuration files in TOML. Every key has a default. An unknown key is refused, and the error suggests the most
//! similar one. `--print-config` prints all keys with comments.
//!
//! A configuration is a serde struct with `#[serde(default, deny_unknown_fields)]` that implements `Config`, which
//! lists one line of documentation for each key. A test in the struct's crate calls `undocumented_keys` to find missing
//! ones.

use std::{
    fmt::Write as _,
    io,
    path::{Path, PathBuf},
};

use serde::{Serialize, de::DeserializeOwned};

/// The settings of a role.
pub trait Config: Serialize + DeserializeOwned + Default {
    /// The keys that earlier releases had.
    const REMOVED: &'static [RemovedKey] = &[];

    /// One line of documentation for each key, given by its path with dots: `("device.queue_depth", "I/Os in flight per
    /// disk")`.
    fn docs() -> &'static [(&'static str, &'static str)];
}

/// A key that does not exist any more.
#[derive(Debug)]
pub struct RemovedKey {
    /// Its name.
    pub name: &'static str,
    /// The value that describes what happens now. It is ignored, so that existing files still work.
    pub harmless: &'static str,
    /// Why it was removed.
    pub reason: &'static str,
}

/// Why a configuration was refused.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file could not be read.
    #[error("cannot read the configuration {}: {source}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// There is no such key.
    #[error("unknown key `{key}`{}; --print-config shows all keys", suggest(nearest.as_deref()))]
    UnknownKey {
        /// The key, as a path with dots.
        key: String,
        /// The most similar existing key.
        nearest: Option<String>,
    },
    /// A key of an earlier release asks for something that does not exist any more.
    #[error("`{key}`: this setting was removed, because {reason}; delete it")]
    Removed {
        /// The key.
        key: &'static str,
        /// Why it was removed.
        reason: &'static str,
    },
    /// The text is not TOML, or a value has the wrong type.
    #[error("the configuration is not valid: {0}")]
    Invalid(#[from] toml::de::Error),
}

fn suggest(nearest: Option<&str>) -> String {
    nearest
        .map(|name| format!(" (did you mean `{name}`?)"))
        .unwrap_or_default()
}

/// Reads a configuration file.
///
/// # Errors
/// See `ConfigError`.
pub fn load<C: Config>(path: &Path) -> Result<C, ConfigError> {
    parse(&read(path)?)
}

/// Reads the text of a configuration file.
///
/// # Errors
/// `Read`
pub fn read(path: &Path) -> Result<String, ConfigError> {
    std::fs::read_to_string(path).map_err(|source| ConfigError::Read {
        path: path.to_owned(),
        source,
    })
}

/// Reads a configuration from text.
///
/// # Errors
/// See `ConfigError`.
pub fn parse<C: Config>(text: &str) -> Result<C, ConfigError> {
    from_table(text.parse()?)
}

/// Reads a configuration from TOML that was parsed already.
///
/// # Errors
/// See `ConfigError`.
pub fn from_table<C: Config>(mut given: toml::Table) -> Result<C, ConfigError> {
    for removed in C::REMOVED {
        let (key, reason) = (removed.name, removed.reason);
        if given
            .remove(key)
            .is_some_and(|value| value.as_str() != Some(removed.harmless))
        {
            return Err(ConfigError::Removed { key, reason });
        }
    }
    check_keys(&given, C::docs(), "")?;
    Ok(given.try_into()?)
}

fn check_keys(
    given: &toml::Table,
    docs: &[(&'static str, &'static str)],
    prefix: &str,
) -> Result<(), ConfigError> {
    for (name, value) in given {
        let key = format!("{prefix}{name}");
        if docs.iter().any(|(documented, _)| *documented == key) {
            continue;
        }
        let below = format!("{key}.");
        match value {
            toml::Value::Table(table) if docs.iter().any(|(k, _)| k.starts_with(&below)) => {
                check_keys(table, docs, &below)?;
            }
            _ => {
                let nearest = docs
                    .iter()
                    .map(|(candidate, _)| *candidate)
                    .min_by_key(|candidate| strsim::damerau_levenshtein(candidate, &key))
                    .map(str::to_owned);
                return Err(ConfigError::UnknownKey { key, nearest });
            }
        }
    }
    Ok(())
}

/// The configuration as TOML, with a comment above each key.
///
/// # Panics
/// When the struct cannot be converted to TOML, which is a bug in its definition.
pub fn print<C: Config>(config: &C) -> String {
    let table = toml::Table::try_from(config).expect("configurations are TOML tables");
    let mut text = String::new();
    print_table(&mut text, &table, C::docs(), "");
    text
}

fn print_table(out: &mut String, table: &toml::Table, docs: &[(&str, &str)], prefix: &str) {
    // Plain values come first, because in TOML all values after a [header] belong to it.
    for (name, value) in table {
        let key = format!("{prefix}{name}");
        let documented = docs.iter().find(|(candidate, _)| *candidate == key);
        if let Some((_, comment)) = documented {
            writeln!(out, "# {comment}\n{name} = {value}").expect("writing to a String");
        }
    }
    for (name, value) in table {
        let key = format!("{prefix}{name}");
        if let toml::Value::Table(inner) = value
            && !docs.iter().any(|(candidate, _)| *candidate == key)
        {
            writeln!(out, "\n[{key}]").expect("writing to a String");
            print_table(out, inner, docs, &format!("{key}."));
        }
    }
}

/// Keys without documentation, and documentation for missing keys. A test in the configuration's crate checks that
/// there are none.
pub fn undocumented_keys<C: Config>() -> Vec<String> {
    let table = toml::Table::try_from(C::default()).expect("configurations are TOML tables");
    let mut keys = Vec::new();
    collect_keys(&table, C::docs(), "", &mut keys);
    let documented: Vec<String> = C::docs().iter().map(|(key, _)| (*key).to_owned()).collect();
    let mut wrong: Vec<String> = keys
        .iter()
        .filter(|k| !documented.contains(k))
        .cloned()
        .collect();
    wrong.extend(documented.into_iter().filter(|k| !keys.contains(k)));
    wrong
}

fn collect_keys(table: &toml::Table, docs: &[(&str, &str)], prefix: &str, keys: &mut Vec<String>) {
    for (name, value) in table {
        let key = format!("{prefix}{name}");
        match value {
            toml::Value::Table(inner) if !docs.iter().any(|(k, _)| *k == key) => {
                collect_keys(inner, docs, &format!("{key}."), keys);
            }
            _ => keys.push(key),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(default, deny_unknown_fields)]
    struct Example {
        listen: String,
        disk: Disk,
    }

    #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
    #[serde(default, deny_unknown_fields)]
    struct Disk {
        queue_depth: u32,
    }

    impl Default for Example {
        fn default() -> Self {
            Self {
                listen: "127.0.0.1:0".to_owned(),
                disk: Disk { queue_depth: 64 },
            }
        }
    }

    impl Config for Example {
        fn docs() -> &'static [(&'static str, &'static str)] {
            &[
                ("listen", "address to listen on"),
                ("disk.queue_depth", "I/Os in flight"),
            ]
        }
    }

    #[test]
    fn a_printed_configuration_can_be_parsed() {
        let text = print(&Example::default());
        assert!(
            text.contains("# I/Os in flight\nqueue_depth = 64"),
            "{text}"
        );
        assert_eq!(parse::<Example>(&text).unwrap(), Example::default());
        assert!(undocumented_keys::<Example>().is_empty());
    }

    #[test]
    fn the_error_for_an_unknown_key_suggests_the_most_similar_one() {
        let error = parse::<Example>("[disk]\nqueue_dept = 3")
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("`disk.queue_dept` (did you mean `disk.queue_depth`?)"),
            "{error}"
        );
        let error = parse::<Example>("lisen = 3").unwrap_err().to_string();
        assert!(error.contains("did you mean `listen`"), "{error}");
    }

    #[test]
    fn missing_keys_have_their_defaults() {
        let example = parse::<Example>("listen = \"x\"").unwrap();
        assert_eq!(
            (example.listen.as_str(), example.disk.queue_depth),
            ("x", 64)
        );
    }
}
