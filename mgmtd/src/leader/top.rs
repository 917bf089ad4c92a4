//! Sums up the reports of clients (protocol OP31).

use std::sync::Arc;

use types::{
    id::InodeId,
    usage::{ClientReport, Load, SOURCES_MAX, Source, Top, largest},
};

use super::reports::{AllDetails, clean, cut};

/// The most entries of each list.
const ROWS_MAX: usize = 100;

/// Cuts a report to a fixed size, and makes it fit for a terminal.
pub(crate) fn tidy(report: &mut ClientReport) {
    [
        &mut report.host,
        &mut report.mount_point,
        &mut report.release,
    ]
    .into_iter()
    .for_each(clean);
    cut(&mut report.sources, 4 * SOURCES_MAX);
    for (source, _) in &mut report.sources {
        if let Source::Program(name, _) | Source::ControlGroup(name) = source {
            clean(name);
        }
    }
}

/// The largest loads of these clients, each with its name.
pub(crate) fn top(clients: &[(String, Arc<ClientReport>)], details: &AllDetails) -> Top {
    let of = |name: &dyn Fn(&ClientReport, &Source) -> Option<String>| {
        let named = clients.iter().flat_map(|(_, report)| {
            let sources = report.sources.iter();
            sources.filter_map(move |(source, load)| Some((name(report, source)?, *load)))
        });
        largest(named, ROWS_MAX)
    };
    let path = |top: InodeId| {
        let mut quotas = details.values().flat_map(|it| &it.quotas);
        let known = quotas.find(|it| it.top == top);
        known.map_or_else(|| format!("inode {top}"), |it| it.path.clone())
    };
    let mut total = Load::default();
    clients
        .iter()
        .for_each(|(_, report)| total.add(report.load));
    Top {
        total,
        clients: largest(
            clients
                .iter()
                .map(|(name, report)| (name.clone(), report.load)),
            ROWS_MAX,
        ),
        programs: of(&|report, source| match source {
            Source::Program(name, 0) => Some(format!("{name} on {}", report.host)),
            Source::Program(name, id) => Some(format!("{name} (process {id} on {})", report.host)),
            _ => None,
        }),
        users: of(&|_, source| match source {
            Source::User(user) => Some(user.to_string()),
            _ => None,
        }),
        control_groups: of(&|_, source| match source {
            Source::ControlGroup(path) => Some(path.clone()),
            _ => None,
        }),
        quotas: of(&|_, source| match source {
            Source::Quota(top) => Some(path(*top)),
            _ => None,
        }),
    }
}
