//! Configuration files in TOML. Every key has a default. An unknown key is refused, and the error
//! suggests the most similar one. `--print-config` prints all keys with comments.
//!
//! A configuration is a serde struct with `#[serde(default, deny_unknown_fields)]` that implements
//! `Config`. The comments of its fields are what users read.

pub mod memory;

use std::{
    fmt::Write as _,
    io::{self, Read as _},
    path::{Path, PathBuf},
};

use documented::DocumentedFields;
use serde::{Serialize, de::DeserializeOwned};

/// The largest file with settings. Its parser needs several times as much memory.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The settings of a role.
pub trait Config: Serialize + DeserializeOwned + Default + DocumentedFields {
    /// The fields that are tables with keys of their own.
    const TABLES: &'static [Fields] = &[];
}

/// The fields of a struct, with their comments.
#[derive(Clone, Copy, Debug)]
pub struct Fields {
    table: &'static str,
    names: &'static [&'static str],
    comments: &'static [&'static str],
}

impl Fields {
    /// Those of the type of the field with this name.
    pub const fn of<T: DocumentedFields>(table: &'static str) -> Self {
        Self {
            table,
            names: T::FIELD_NAMES,
            comments: T::FIELD_DOCS,
        }
    }

    /// Leaves out the fields that are not in the file.
    fn keys(self, prefix: &str, defaults: &toml::Table, tables: &[Self]) -> Vec<Key> {
        let mut keys = Vec::new();
        for (name, comment) in self.names.iter().zip(self.comments) {
            match (
                defaults.get(*name),
                tables.iter().find(|it| it.table == *name),
            ) {
                (Some(toml::Value::Table(inner)), Some(fields)) => {
                    keys.extend(fields.keys(&format!("{name}."), inner, &[]))
                }
                (Some(default), _) => keys.push(Key {
                    name: format!("{prefix}{name}"),
                    default: default.to_string(),
                    meaning: comment.replace('\n', " "),
                }),
                (None, _) => {}
            }
        }
        keys
    }
}

/// A key of a configuration.
#[derive(Clone, Debug)]
pub struct Key {
    /// Its path, with dots: `embedded.sync`.
    pub name: String,
    /// Its default value, in TOML.
    pub default: String,
    /// Its documentation, in one line.
    pub meaning: String,
}

/// All keys of a configuration.
///
/// # Panics
/// When the struct cannot be converted to TOML, which is a bug in its definition.
pub fn keys<C: Config>() -> Vec<Key> {
    let defaults = toml::Table::try_from(C::default()).expect("configurations are TOML tables");
    Fields::of::<C>("").keys("", &defaults, C::TABLES)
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
/// `Read`; see `read_text`.
pub fn read(path: &Path) -> Result<String, ConfigError> {
    read_text(path).map_err(|source| ConfigError::Read {
        path: path.to_owned(),
        source,
    })
}

/// Reads a file that a user has named as one with settings or credentials.
///
/// # Errors
/// When it cannot be read, is too large, or is empty. An empty file is usually the result of a
/// failed copy, and must not stand for all defaults.
pub fn read_text(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    let file = std::fs::File::open(path)?;
    file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    let refuse = |reason| io::Error::new(io::ErrorKind::InvalidData, reason);
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(refuse(
            "it is larger than 1 MiB; check that this is the right file",
        ));
    }
    if bytes.trim_ascii().is_empty() {
        return Err(refuse("it is empty; restore it, or name another file"));
    }
    String::from_utf8(bytes)
        .map_err(|_| refuse("it is not text; check that this is the right file"))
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
pub fn from_table<C: Config>(given: toml::Table) -> Result<C, ConfigError> {
    check_keys(&given, &keys::<C>(), "")?;
    Ok(given.try_into()?)
}

fn check_keys(given: &toml::Table, docs: &[Key], prefix: &str) -> Result<(), ConfigError> {
    for (name, value) in given {
        let key = format!("{prefix}{name}");
        if docs.iter().any(|it| it.name == key) {
            continue;
        }
        let below = format!("{key}.");
        match value {
            toml::Value::Table(table) if docs.iter().any(|it| it.name.starts_with(&below)) => {
                check_keys(table, docs, &below)?;
            }
            _ => {
                let nearest = docs
                    .iter()
                    .map(|it| it.name.as_str())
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
    print_table(&mut text, &table, &keys::<C>(), "");
    text
}

fn print_table(out: &mut String, table: &toml::Table, docs: &[Key], prefix: &str) {
    // Plain values come first, because in TOML all values after a [header] belong to it.
    for (name, value) in table {
        let key = format!("{prefix}{name}");
        let documented = docs.iter().find(|it| it.name == key);
        if let Some(Key { meaning, .. }) = documented {
            writeln!(out, "# {meaning}\n{name} = {value}").expect("writing to a String");
        }
    }
    for (name, value) in table {
        let key = format!("{prefix}{name}");
        if let toml::Value::Table(inner) = value
            && !docs.iter().any(|it| it.name == key)
        {
            writeln!(out, "\n[{key}]").expect("writing to a String");
            print_table(out, inner, docs, &format!("{key}."));
        }
    }
}

/// Changes a file of this user, and keeps its comments and permissions. Returns whether its text
/// has changed. Blocks.
///
/// # Errors
/// When the file cannot be read or replaced, is not TOML, belongs to another user, or is read-only.
pub fn edit(
    path: &Path,
    change: impl FnOnce(&mut toml_edit::DocumentMut),
) -> std::io::Result<bool> {
    use std::{
        fs,
        io::{Error, ErrorKind, Write as _},
        os::unix::fs::{MetadataExt as _, fchown},
    };
    let path = path.canonicalize()?;
    let old = read_text(&path)?;
    // The error would quote a line, which may have a secret key.
    let mut document: toml_edit::DocumentMut = old
        .parse()
        .map_err(|_| Error::other("it is not valid TOML"))?;
    change(&mut document);
    let (new, found) = (document.to_string(), path.metadata()?);
    if new == old {
        return Ok(false);
    }
    if found.uid() != rustix::process::geteuid().as_raw() || found.mode() & 0o200 == 0 {
        return Err(Error::new(
            ErrorKind::PermissionDenied,
            "it is read-only, or belongs to another user",
        ));
    }
    let temporary = path.with_extension(format!("new-{}", std::process::id()));
    let replace = || {
        let mut file = crate::private::create_file(&temporary)?;
        file.write_all(new.as_bytes())?;
        fchown(&file, None, Some(found.gid()))?;
        copy_acl(&path, &file)?;
        file.set_permissions(found.permissions())?;
        file.sync_all()?;
        if read_text(&path)? != old {
            return Err(Error::other("another program is changing it"));
        }
        fs::rename(&temporary, &path)
    };
    replace().inspect_err(|_| drop(fs::remove_file(&temporary)))?;
    Ok(true)
}

/// With an ACL, the mode of a file does not say what its group may do (acl(5)).
fn copy_acl(from: &Path, to: &std::fs::File) -> rustix::io::Result<()> {
    use rustix::{fs, io::Errno};
    const NAME: &str = "system.posix_acl_access";
    let mut acl = vec![0; 1 << 16];
    let copied = match fs::getxattr(from, NAME, &mut acl[..]) {
        Ok(length) => return fs::fsetxattr(to, NAME, &acl[..length], fs::XattrFlags::empty()),
        // The new file may have got one from its directory.
        Err(Errno::NODATA) => fs::fremovexattr(to, NAME),
        Err(errno) => Err(errno),
    };
    copied.or_else(|errno| {
        [Errno::NODATA, Errno::NOTSUP]
            .contains(&errno)
            .then_some(())
            .ok_or(errno)
    })
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize, DocumentedFields)]
    #[serde(default, deny_unknown_fields)]
    struct Example {
        /// The address.
        listen: String,
        /// The disk.
        disk: Disk,
    }

    #[derive(Debug, Default, PartialEq, Serialize, Deserialize, DocumentedFields)]
    #[serde(default, deny_unknown_fields)]
    struct Disk {
        /// I/Os in flight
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
        const TABLES: &'static [Fields] = &[Fields::of::<Disk>("disk")];
    }

    #[test]
    fn a_printed_configuration_can_be_parsed() {
        let text = print(&Example::default());
        assert!(
            text.contains("# I/Os in flight\nqueue_depth = 64"),
            "{text}"
        );
        assert_eq!(parse::<Example>(&text).unwrap(), Example::default());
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
