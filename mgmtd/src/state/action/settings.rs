//! Changes of the settings of servers, and of the level of the cluster (protocol OP21, OP29).

use types::setting::SettingKey;

use super::{Change, conflict, invalid, unknown};
use crate::state::{
    cluster::Cluster,
    command::{Acted, Outcome},
};

/// The most settings of a cluster.
const SETTINGS_MAX: usize = 4096;
/// The longest key or value.
const TEXT_BYTES_MAX: usize = 512;

/// Sets or removes a setting. The servers check its meaning, because they may know keys that this
/// manager does not.
pub(super) fn configure(
    cluster: &mut Cluster,
    key: &SettingKey,
    value: Option<&String>,
) -> Result<(Change, Acted), Outcome> {
    if cluster.settings.get(key) == value {
        return Ok((Change::NotNeeded, Acted::Changed));
    }
    let Some(value) = value else {
        cluster.settings.remove(key);
        return Ok((Change::Made, Acted::Changed));
    };
    let is_plain = |text: &String| text.len() <= TEXT_BYTES_MAX && !text.contains(char::is_control);
    if !is_plain(&key.name) || !is_plain(value) {
        return Err(invalid(format!(
            "a key or value is one line of at most {TEXT_BYTES_MAX} bytes"
        )));
    }
    let has_role = |id| {
        cluster
            .routing
            .nodes
            .get(id)
            .is_some_and(|node| node.kind == key.kind)
    };
    if let Some(id) = key.node.as_ref().filter(|id| !has_role(id)) {
        let role = key.kind.word();
        return Err(unknown(format!(
            "there is no {role} node {id}; `penstock admin node list` shows all"
        )));
    }
    if cluster.settings.len() >= SETTINGS_MAX && !cluster.settings.contains_key(key) {
        return Err(conflict(format!(
            "there are {SETTINGS_MAX} settings, which is the maximum"
        )));
    }
    cluster.settings.insert(key.clone(), value.clone());
    Ok((Change::Made, Acted::Changed))
}

pub(super) fn raise_level(cluster: &mut Cluster, level: u16) -> (Change, Acted) {
    if level <= cluster.level {
        return (Change::NotNeeded, Acted::Changed);
    }
    cluster.level = level;
    (Change::Made, Acted::Changed)
}
