//! Which settings each server gets, and what the servers do with them (protocol OP29).

use types::{
    id::NodeId,
    node::{NodeKind, NodeStatus},
    setting::{Setting, SettingKey, SettingValues},
};

use super::reports::ServerReports;
use crate::state::cluster::Cluster;

/// The settings of one server.
pub(crate) fn values_for(cluster: &Cluster, node: NodeId, kind: NodeKind) -> SettingValues {
    // The value for all servers comes first, so that the one for this server replaces it.
    let own = cluster
        .settings
        .iter()
        .filter(|(key, _)| key.kind == kind && key.node.is_none_or(|id| id == node));
    own.map(|(key, value)| (key.name.clone(), value.clone()))
        .collect()
}

/// All settings, and those that were removed but are still in use.
pub(crate) fn list(cluster: &Cluster, reports: &ServerReports) -> Vec<Setting> {
    let stored = cluster.settings.iter().map(|(key, value)| {
        let has_own = |node| {
            cluster.settings.contains_key(&SettingKey {
                node: Some(node),
                ..key.clone()
            })
        };
        let meant = cluster.routing.nodes.values().filter(|node| {
            (node.kind, node.status) == (key.kind, NodeStatus::Alive)
                && key
                    .node
                    .map_or_else(|| !has_own(node.id), |id| id == node.id)
        });
        let effect = |node| {
            let mut states = reports.get(&node)?.settings.iter();
            let state =
                states.find(|state| state.name == key.name && state.value.as_ref() == Some(value));
            state.map(|state| state.effect.clone())
        };
        Setting {
            key: key.clone(),
            value: Some(value.clone()),
            effects: meant.map(|node| (node.id, effect(node.id))).collect(),
        }
    });
    let removed = reports.values().flat_map(|report| {
        let states = report.settings.iter().filter(|state| state.value.is_none());
        states.map(|state| Setting {
            key: SettingKey {
                kind: report.kind,
                name: state.name.clone(),
                node: Some(report.node),
            },
            value: None,
            effects: vec![(report.node, Some(state.effect.clone()))],
        })
    });
    stored.chain(removed).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{leader::schedule::tests::Model, state::command::Action};

    /// Checks protocol OP29.
    #[test]
    fn the_value_for_one_node_takes_precedence() {
        let mut model = Model::new(2, 1, 0);
        for (node, value) in [(Some(NodeId(2)), "2"), (None, "1")] {
            let (kind, name) = (NodeKind::Storage, "key".to_owned());
            model.act(Action::Configure(
                SettingKey { kind, name, node },
                Some(value.to_owned()),
            ));
        }
        let value = |node, kind| values_for(&model.cluster, NodeId(node), kind).remove("key");
        assert_eq!(value(1, NodeKind::Storage).as_deref(), Some("1"));
        assert_eq!(value(2, NodeKind::Storage).as_deref(), Some("2"));
        assert_eq!(value(3, NodeKind::Meta), None);
        let listed = list(&model.cluster, &ServerReports::new());
        let effects: Vec<_> = listed.into_iter().map(|setting| setting.effects).collect();
        assert_eq!(effects, [[(NodeId(1), None)], [(NodeId(2), None)]]);
    }
}
