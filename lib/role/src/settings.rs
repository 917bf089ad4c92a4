//! The settings of a server: those of its file, and those that the managers deliver
//! (protocol OP29). The file takes precedence.
//!
//! A server keeps the delivered values that it has accepted in its data directory, so that it
//! starts with them without a manager.

#[cfg(test)]
mod tests;

use std::{
    io,
    marker::PhantomData,
    path::{Path, PathBuf},
};

use common::{
    config::{self, ConfigError},
    data_dir, logging,
};
use toml::{Table, Value};
use types::setting::{Effect, SettingState, SettingValues};

use crate::role::Role;

/// The file in the data directory.
const KEPT_FILE: &str = "SETTINGS";
/// The cluster file of the first operator, beside the configuration of the first manager.
pub const OPERATOR_FILE: &str = "admin.toml";
/// A server finds the managers of `mgmtd` in the map, and only a storage node knows whether it has
/// taken its `disks`. `open` counts only at the first start.
const FOLLOWED_KEYS: [&str; 3] = ["mgmtd", "disks", "open"];

/// Combines the file of a server with the values that the managers deliver.
#[derive(Debug)]
pub struct Settings<R> {
    pub(crate) file: Option<PathBuf>,
    /// The text of the file when it was read last.
    pub(crate) text: String,
    /// The last content of the file that was valid.
    local: Table,
    /// That at the start.
    first: Table,
    /// The data directory at the start.
    pub(crate) data: PathBuf,
    /// The values of the managers.
    pub(crate) delivered: SettingValues,
    /// The last valid value for each of their keys.
    pub(crate) accepted: SettingValues,
    /// Those that the server was started with.
    started: SettingValues,
    /// The file, together with the accepted values.
    pub(crate) merged: Table,
    /// For the report.
    pub(crate) states: Vec<SettingState>,
    role: PhantomData<fn() -> R>,
}

/// A key that the managers may set.
#[derive(Clone, Debug)]
pub struct SharedKey {
    /// The key, with dots.
    pub name: String,
    /// Its default value, as TOML.
    pub default: String,
    /// Whether a change applies without a restart.
    pub is_live: bool,
    /// Its meaning.
    pub meaning: String,
}

fn is_among(name: &str, keys: &[&str]) -> bool {
    keys.iter()
        .any(|key| name == *key || (key.ends_with('.') && name.starts_with(key)))
}

fn is_live<R: Role>(name: &str) -> bool {
    name == "log" || is_among(name, R::LIVE_KEYS)
}

fn is_shared<R: Role>(name: &str) -> bool {
    is_live::<R>(name) || name == "log_format" || is_among(name, R::START_KEYS)
}

/// The keys of a role that the managers may set.
pub fn shared_keys<R: Role>() -> Vec<SharedKey> {
    let keys = config::keys::<R>().into_iter();
    let shared = keys.filter(|key| is_shared::<R>(&key.name));
    let describe = |key: config::Key| SharedKey {
        is_live: is_live::<R>(&key.name),
        name: key.name,
        default: key.default,
        meaning: key.meaning,
    };
    shared.map(describe).collect()
}

/// The page of the manual with all keys of a role, in Markdown.
pub fn reference<R: Role>() -> String {
    let row = |key: &config::Key| {
        let applies = match (is_live::<R>(&key.name), is_shared::<R>(&key.name)) {
            (true, _) => "at once",
            (false, true) => "after a restart",
            (false, false) => "only from the file",
        };
        format!(
            "| `{}` | `{}` | {applies} | {} |\n",
            key.name, key.default, key.meaning
        )
    };
    let rows = String::from_iter(config::keys::<R>().iter().map(row));
    format!(
        "# Settings of `penstock {}`\n\nThis page is generated from the program. [Settings](../../operate/settings.md) says how to change \
         them.\n\n| key | default | applies | meaning |\n| --- | --- | --- | --- |\n{rows}",
        R::NAME
    )
}

/// Checks a value for a server that has the default values otherwise.
///
/// # Errors
/// Why such a server would refuse it.
pub fn check_setting<R: Role>(name: &str, value: &str) -> Result<(), String> {
    with::<R>(&Table::new(), name, value).map(drop)
}

fn find<'a>(table: &'a Table, name: &str) -> Option<&'a Value> {
    match name.split_once('.') {
        Some((first, rest)) => find(table.get(first)?.as_table()?, rest),
        None => table.get(name),
    }
}

fn insert(table: &mut Table, name: &str, value: Value) {
    let Some((first, rest)) = name.split_once('.') else {
        table.insert(name.to_owned(), value);
        return;
    };
    if let Value::Table(below) = table.entry(first).or_insert(Table::new().into()) {
        insert(below, rest, value);
    }
}

fn check<R: Role>(table: &Table) -> Result<(), String> {
    let config: R = config::from_table(table.clone())
        .map_err(|error| error.to_string().trim_end().replace('\n', " "))?;
    let filter = logging::check_filter(config.logging().0);
    filter.map_err(|error| format!("`log` is not a log filter: {error}"))?;
    config.check_values().map_err(|error| error.to_string())
}

/// A configuration with one more value, if that is valid.
fn with<R: Role>(table: &Table, name: &str, value: &str) -> Result<Table, String> {
    let mut keys = config::keys::<R>().into_iter();
    if !is_shared::<R>(name) && keys.any(|key| name.split('.').next() == key.name.split('.').next())
    {
        return Err(format!(
            "`{name}` can only be set in the file of the server"
        ));
    }
    let value = value
        .parse()
        .map_err(|_| format!("{value} is not a value of TOML"))?;
    let mut table = table.clone();
    insert(&mut table, name, value);
    check::<R>(&table).map(|()| table)
}

impl<R: Role> Settings<R> {
    /// Reads the file of a server, if it has one, and the values that it has kept. Also returns the
    /// resulting configuration. Blocks.
    ///
    /// # Errors
    /// When the file cannot be read, or is not valid.
    pub fn load(file: Option<&Path>) -> Result<(R, Self), ConfigError> {
        let text = file.map(config::read).transpose()?.unwrap_or_default();
        let data = config::parse::<R>(&text)?.data().to_owned();
        // If these are lost or damaged, the managers deliver them again.
        let kept = config::read(&data.join(KEPT_FILE)).unwrap_or_default();
        let mut settings = Self {
            file: file.map(Path::to_owned),
            local: text.parse()?,
            first: text.parse()?,
            text,
            data,
            delivered: toml::from_str(&kept).unwrap_or_default(),
            accepted: SettingValues::new(),
            started: SettingValues::new(),
            merged: Table::new(),
            states: Vec::new(),
            role: PhantomData,
        };
        settings.merge();
        settings.started.clone_from(&settings.accepted);
        settings.merge();
        Ok((config::from_table(settings.merged.clone())?, settings))
    }

    /// Takes a new text of the file.
    ///
    /// # Errors
    /// Why it is not valid. Then the previous one still counts.
    pub(crate) fn take_text(&mut self, text: String) -> Result<(), String> {
        self.text = text;
        let local: Table = self.text.parse().map_err(|error| format!("{error}"))?;
        check::<R>(&local)?;
        self.local = local;
        self.merge();
        Ok(())
    }

    /// The keys that have changed in the file since the start, and that the server does not use
    /// yet.
    pub(crate) fn awaiting_restart(&self) -> Vec<String> {
        if self.local == self.first {
            return Vec::new();
        }
        let changed = config::keys::<R>().into_iter().filter(|key| {
            let value = |table| {
                find(table, &key.name)
                    .cloned()
                    .or_else(|| key.default.parse().ok())
            };
            match (value(&self.local), value(&self.first)) {
                // A manager that has joined removes the others from its `members`.
                (Some(Value::Table(now)), Some(Value::Table(first))) => {
                    now.iter().any(|(key, it)| first.get(key) != Some(it))
                }
                (now, first) => now != first,
            }
        });
        let names = changed.map(|key| key.name);
        names
            .filter(|name| !is_live::<R>(name) && !FOLLOWED_KEYS.contains(&&**name))
            .collect()
    }

    /// Combines the file with the delivered values.
    pub(crate) fn merge(&mut self) {
        let before = std::mem::take(&mut self.accepted);
        (self.merged, self.states) = (self.local.clone(), Vec::new());
        for (name, value) in self.delivered.clone() {
            let effect = if find(&self.local, &name).is_some() {
                Effect::Overridden
            } else if let Err(reason) = self.accept(&name, &value) {
                if let Some(old) = before.get(&name) {
                    let _no_longer_valid = self.accept(&name, old);
                }
                Effect::Refused(reason)
            } else if is_live::<R>(&name) || self.started.get(&name) == Some(&value) {
                Effect::Applied
            } else {
                Effect::AfterRestart
            };
            let value = Some(value);
            self.states.push(SettingState {
                name,
                value,
                effect,
            });
        }
        let removed = self
            .started
            .keys()
            .filter(|name| !self.delivered.contains_key(*name) && !is_live::<R>(name));
        self.states.extend(removed.map(|name| SettingState {
            name: name.clone(),
            value: None,
            effect: Effect::AfterRestart,
        }));
    }

    fn accept(&mut self, name: &str, value: &str) -> Result<(), String> {
        self.merged = with::<R>(&self.merged, name, value)?;
        self.accepted.insert(name.to_owned(), value.to_owned());
        Ok(())
    }
}

/// Stores accepted values in a data directory. Blocks.
pub(crate) fn keep(data: &Path, accepted: &SettingValues) -> io::Result<()> {
    let text = toml::to_string(accepted).map_err(io::Error::other)?;
    data_dir::write_into(data, KEPT_FILE, text.as_bytes())
}
