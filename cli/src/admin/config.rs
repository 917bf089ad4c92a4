//! `penstock admin config`: the settings that the managers deliver to servers (protocol OP29).

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context as _, bail};
use clap::{Args as ClapArgs, Subcommand};
use meta::MetaConfig;
use mgmtd::MgmtdConfig;
use role::{SharedKey, check_setting, shared_keys};
use serde::Serialize;
use storage::StorageConfig;
use types::{
    id::NodeId,
    node::NodeKind,
    rpc::mgmtd::{ChangeSetting, ListSettings},
    setting::{Effect, Setting, SettingKey},
};

use crate::{cluster::Cluster, error::Usage, out};

/// How long `set` waits for the servers. They report every 2 s.
const EFFECT_LIMIT: Duration = Duration::from_secs(8);
/// The pause between two questions meanwhile.
const POLL: Duration = Duration::from_millis(200);

#[derive(Debug, Subcommand)]
#[command(after_help = "\
The managers store these settings and deliver them to the servers. If the file of a server has the
same key, the file takes precedence.

Examples:
  penstock admin config keys
  penstock admin config set storage.resync_percent 30
  penstock admin config set storage.log debug --node 3
  penstock admin config unset storage.log --node 3")]
pub(crate) enum ConfigVerb {
    /// List the keys that can be set, with their defaults.
    Keys,
    /// List the values that are set, and what the servers do with them.
    List,
    /// Print the value that is set for a key, or else its default.
    Get(KeyArgs),
    /// Set a value, and wait until the servers have got it.
    Set {
        #[command(flatten)]
        key: KeyArgs,
        /// The value, as in a configuration file. A text needs no quotes.
        value: String,
    },
    /// Remove a value.
    Unset(KeyArgs),
}

#[derive(Debug, Clone, ClapArgs)]
pub(crate) struct KeyArgs {
    /// The role and the key, for example storage.resync_percent.
    pub(crate) key: String,
    /// Only for this server. Its value takes precedence over that for all servers of the role.
    #[arg(long)]
    pub(crate) node: Option<u32>,
}

/// One key. The JSON form is a stable interface.
#[derive(Debug, Serialize)]
struct KeyLine {
    key: String,
    default: String,
    needs_restart: bool,
    meaning: String,
}

/// One value. The JSON form is a stable interface.
#[derive(Debug, Serialize)]
struct SettingLine {
    key: String,
    node: Option<NodeId>,
    value: Option<String>,
    /// The servers, by what they do with the value.
    effects: BTreeMap<String, Vec<NodeId>>,
}

impl SettingLine {
    fn new(setting: &Setting) -> Self {
        let mut effects = BTreeMap::<String, Vec<NodeId>>::new();
        for (node, effect) in &setting.effects {
            let words = match effect {
                None => "not delivered yet".to_owned(),
                Some(Effect::Applied) => "applied".to_owned(),
                Some(Effect::AfterRestart) => "after restart".to_owned(),
                Some(Effect::Overridden) => "overridden by the file".to_owned(),
                Some(Effect::Refused(reason)) => format!("refused ({reason})"),
            };
            effects.entry(words).or_default().push(*node);
        }
        Self {
            key: setting.key.to_string(),
            node: setting.key.node,
            value: setting.value.clone(),
            effects,
        }
    }

    fn describe_effects(&self) -> String {
        let groups = self.effects.iter().map(|(words, nodes)| {
            let nodes: Vec<String> = nodes.iter().map(NodeId::to_string).collect();
            format!("{words}: node {}", nodes.join(", "))
        });
        if self.effects.is_empty() {
            "no running server gets it".to_owned()
        } else {
            groups.collect::<Vec<_>>().join("; ")
        }
    }
}

/// The keys of a role. Those of movers are only known to their own program.
fn keys_of(kind: NodeKind) -> Vec<SharedKey> {
    match kind {
        NodeKind::Mgmtd => shared_keys::<MgmtdConfig>(),
        NodeKind::Meta => shared_keys::<MetaConfig>(),
        NodeKind::Storage => shared_keys::<StorageConfig>(),
        NodeKind::Mover => Vec::new(),
    }
}

fn parse_key(args: &KeyArgs) -> Result<SettingKey, Usage> {
    let parsed = args.key.split_once('.').and_then(|(role, name)| {
        Some(SettingKey {
            kind: NodeKind::ALL.into_iter().find(|kind| kind.word() == role)?,
            name: name.to_owned(),
            node: args.node.map(NodeId),
        })
    });
    parsed.ok_or_else(|| Usage(format!("`{}` does not begin with mgmtd, meta, storage or mover, and a dot; `penstock admin config keys` shows all keys", args.key)))
}

/// Returns a value as TOML.
fn parse_value(key: &SettingKey, text: &str) -> Result<String, Usage> {
    let value = text
        .parse::<toml::Value>()
        .unwrap_or_else(|_| text.into())
        .to_string();
    let checked = match key.kind {
        NodeKind::Mgmtd => check_setting::<MgmtdConfig>(&key.name, &value),
        NodeKind::Meta => check_setting::<MetaConfig>(&key.name, &value),
        NodeKind::Storage => check_setting::<StorageConfig>(&key.name, &value),
        NodeKind::Mover => Ok(()),
    };
    checked
        .map(|()| value)
        .map_err(|reason| Usage(format!("cannot set {key}: {reason}")))
}

/// Runs one verb.
pub(super) async fn run(
    cluster: impl Fn() -> anyhow::Result<Cluster>,
    verb: &ConfigVerb,
    json: bool,
) -> anyhow::Result<()> {
    match verb {
        ConfigVerb::Keys => keys(json),
        ConfigVerb::List => list(&cluster()?, json).await,
        ConfigVerb::Get(key) => get(&cluster()?, &parse_key(key)?, json).await,
        ConfigVerb::Set { key, value } => {
            let key = parse_key(key)?;
            let value = parse_value(&key, value)?;
            set(&cluster()?, key, value, json).await
        }
        ConfigVerb::Unset(key) => unset(&cluster()?, parse_key(key)?, json).await,
    }
}

fn keys(json: bool) -> anyhow::Result<()> {
    let lines = NodeKind::ALL.into_iter().flat_map(|kind| {
        keys_of(kind).into_iter().map(move |key| KeyLine {
            key: format!("{}.{}", kind.word(), key.name),
            default: key.default,
            needs_restart: !key.is_live,
            meaning: key.meaning,
        })
    });
    if json {
        return out::json(&lines.collect::<Vec<_>>());
    }
    let rows = lines.map(|it| {
        let applies = if it.needs_restart {
            "after restart"
        } else {
            "at once"
        };
        vec![it.key, it.default, applies.to_owned(), it.meaning.clone()]
    });
    out::table(&["KEY", "DEFAULT", "APPLIES", "MEANING"], rows.collect());
    out::say(
        "Movers have mover.log, log_format, memory_bytes and upload_after_s; see `penstock mover --print-config`",
    );
    Ok(())
}

async fn list(cluster: &Cluster, json: bool) -> anyhow::Result<()> {
    let settings = cluster.ask::<ListSettings>(&()).await?;
    let lines = settings.iter().map(SettingLine::new);
    if json {
        return out::json(&lines.collect::<Vec<_>>());
    }
    let rows = lines.map(|it| {
        let (effects, node) = (it.describe_effects(), it.node.map(|node| node.to_string()));
        let value = it.value.unwrap_or_else(|| "(removed)".to_owned());
        vec![
            it.key,
            node.unwrap_or_else(|| "all".to_owned()),
            value,
            effects,
        ]
    });
    out::table(&["KEY", "NODE", "VALUE", "EFFECT"], rows.collect());
    Ok(())
}

async fn get(cluster: &Cluster, key: &SettingKey, json: bool) -> anyhow::Result<()> {
    let settings = cluster.ask::<ListSettings>(&()).await?;
    let stored = [key.node, None].into_iter().find_map(|node| {
        let key = SettingKey {
            node,
            ..key.clone()
        };
        settings.iter().find(|it| it.key == key)?.value.clone()
    });
    let default = || {
        Some(
            keys_of(key.kind)
                .into_iter()
                .find(|it| it.name == key.name)?
                .default,
        )
    };
    let value = stored.or_else(default);
    let value = value.with_context(|| {
        format!("{key} is not set, and `penstock admin config keys` shows no default")
    })?;
    if json {
        return out::json(&value);
    }
    out::say(&value);
    Ok(())
}

async fn set(cluster: &Cluster, key: SettingKey, value: String, json: bool) -> anyhow::Result<()> {
    cluster
        .ask::<ChangeSetting>(&(key.clone(), Some(value.clone())))
        .await?;
    let end = cluster.now() + EFFECT_LIMIT;
    let setting = loop {
        let settings = cluster.ask::<ListSettings>(&()).await?;
        let own = settings
            .into_iter()
            .find(|it| it.key == key && it.value.as_ref() == Some(&value));
        let own = own.with_context(|| format!("another command has changed {key} meanwhile"))?;
        if own.effects.iter().all(|(_, effect)| effect.is_some()) || cluster.now() >= end {
            break own;
        }
        cluster.pause(POLL).await;
    };
    let line = SettingLine::new(&setting);
    let text = format!("{key} is {value}; {}", line.describe_effects());
    if setting
        .effects
        .iter()
        .any(|(_, effect)| matches!(effect, Some(Effect::Refused(_))))
    {
        bail!("{text}. These keep the previous value; set another one, or remove it");
    }
    if json {
        return out::json(&line);
    }
    out::say(&text);
    Ok(())
}

async fn unset(cluster: &Cluster, key: SettingKey, json: bool) -> anyhow::Result<()> {
    let settings = cluster.ask::<ListSettings>(&()).await?;
    let was_set = settings
        .iter()
        .any(|it| it.key == key && it.value.is_some());
    cluster.ask::<ChangeSetting>(&(key.clone(), None)).await?;
    if json {
        return out::json(&());
    }
    let scope = key
        .node
        .map_or_else(|| "all nodes".to_owned(), |node| format!("node {node}"));
    out::say(&if was_set {
        format!(
            "the value of {key} for {scope} is removed; `penstock admin config list` shows which servers need a restart for that"
        )
    } else {
        format!("{key} had no value for {scope}; `penstock admin config list` shows all values")
    });
    Ok(())
}
