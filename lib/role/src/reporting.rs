//! The task that sends the reports of a server, and follows its settings.

use std::{collections::VecDeque, time::Duration};

use common::{config, env::Env, logging, panics};
use discovery::Prober;
use types::{
    node::NodeKind,
    release::{self, RELEASE},
    report::{ServerDetails, ServerReport},
    setting::{Effect, SettingValues},
    timeouts::REPORT_INTERVAL,
};

use crate::{
    reports::Reports,
    role::Role,
    settings::{self, Settings},
};

/// A changed file is read a second time after this pause, because a program may just be writing it.
const SETTLE: Duration = Duration::from_millis(200);

/// The TCP segments that this machine had sent and sent again at each of the last reports.
#[derive(Default)]
struct Segments(VecDeque<[u64; 2]>);

impl Segments {
    const REPORTS: usize = 15;
    /// Fewer segments say nothing.
    const SENT_MIN: u64 = 10_000;

    /// Takes `/proc/net/snmp`, and returns `ServerDetails::retransmitted`.
    fn retransmitted(&mut self, snmp: &str) -> Option<u64> {
        let mut lines = snmp.lines().filter(|line| line.starts_with("Tcp:"));
        let columns = lines.next()?.split(' ').zip(lines.next()?.split(' '));
        let count = |wanted| {
            columns
                .clone()
                .find(|(name, _)| *name == wanted)?
                .1
                .parse()
                .ok()
        };
        self.0.truncate(Self::REPORTS);
        self.0
            .push_front([count("OutSegs")?, count("RetransSegs")?]);
        let (last, first) = (self.0.front()?, self.0.back()?);
        let [sent, again] = [0, 1].map(|index| last[index].saturating_sub(first[index]));
        (sent >= Self::SENT_MIN).then(|| again * 1000 / sent)
    }
}

/// Sends reports and follows the settings, until it is dropped.
pub(crate) async fn run<R: Role>(reports: Reports, env: Env, mut settings: Settings<R>) {
    let (mut applied, mut kept) = (settings.merged.clone(), settings.accepted.clone());
    let (mut followed, mut segments) = (Vec::new(), Segments::default());
    loop {
        let (due, reported) = (env.now() + REPORT_INTERVAL, settings.states.clone());
        let mut details = ServerDetails {
            awaiting_restart: settings.awaiting_restart(),
            panic_count: panics::failed_requests(),
            failed_paths: reports
                .prober
                .iter()
                .flat_map(Prober::failed_paths)
                .collect(),
            retransmitted: segments
                .retransmitted(&std::fs::read_to_string("/proc/net/snmp").unwrap_or_default())
                .unwrap_or(0),
            ..reports.details.clone()
        };
        let report = ServerReport {
            node: reports.identity.0,
            kind: reports.identity.1,
            release: RELEASE.to_owned(),
            level: release::level(),
            settings: reported.clone(),
            measured: (reports.measure)(&mut details),
        };
        let (node, kind) = reports.identity;
        let (values, group) = tokio::join!(
            reports.recipient.report(report, due),
            reports.recipient.details((node, kind, details), due)
        );
        if let Some(group) = group.ok().filter(|group| *group != followed) {
            followed = group;
            follow(&env, &settings, kind, followed.clone()).await;
        }
        match values {
            Ok(values) if values != settings.delivered => take_values(&mut settings, values),
            Ok(_) => {}
            Err(status) => tracing::debug!(%status, "the report was not answered"),
        }
        read_again(&env, &mut settings).await;
        if settings.merged != applied {
            applied = settings.merged.clone();
            if let Ok(config) = config::from_table::<R>(applied.clone()) {
                logging::change_filter(config.logging().0);
            }
            (reports.apply)(applied.clone());
        }
        if settings.accepted != kept {
            let (data, accepted) = (settings.data.clone(), settings.accepted.clone());
            if let Err(error) = env.blocking(move || settings::keep(&data, &accepted)).await {
                tracing::warn!(%error, "cannot store the settings of the managers in the data directory; the next start will not have them");
            }
            kept = settings.accepted.clone();
        }
        // An operator waits for the effect of a change.
        if settings.states == reported {
            tokio::select! {
                biased;
                () = reports.urgent.notified() => {}
                () = env.sleep_until(due) => {}
            }
        }
    }
}

/// Writes the managers into the file of this server. A manager writes them into that of its first
/// operator.
async fn follow<R: Role>(env: &Env, settings: &Settings<R>, kind: NodeKind, group: Vec<String>) {
    let file = settings.file.clone().map(|file| match kind {
        NodeKind::Mgmtd => file.with_file_name(settings::OPERATOR_FILE),
        _ => file,
    });
    if let Some(file) = file {
        env.blocking(move || discovery::follow_group(&file, &group))
            .await;
    }
}

fn take_values<R: Role>(settings: &mut Settings<R>, values: SettingValues) {
    tracing::info!(
        ?values,
        "the managers have changed the settings of this server"
    );
    settings.delivered = values;
    settings.merge();
    for state in &settings.states {
        if let Effect::Refused(reason) = &state.effect {
            tracing::warn!(
                key = state.name,
                reason,
                "a setting of the managers is refused"
            );
        }
    }
}

/// Takes the changes of the configuration file.
async fn read_again<R: Role>(env: &Env, settings: &mut Settings<R>) {
    let Some(file) = settings.file.clone() else {
        return;
    };
    let read = async || {
        let file = file.clone();
        env.blocking(move || config::read(&file).ok()).await
    };
    let Some(text) = read().await.filter(|text| *text != settings.text) else {
        return;
    };
    env.sleep(SETTLE).await;
    if read().await.as_ref() != Some(&text) {
        return;
    }
    match settings.take_text(text) {
        Ok(()) => {
            tracing::info!(file = %file.display(), "the configuration has changed; `penstock status` says if that needs a restart")
        }
        Err(reason) => {
            tracing::warn!(file = %file.display(), reason, "the changed configuration is not valid, and is ignored")
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_recent_retransmissions_of_a_busy_machine_count() {
        let mut segments = super::Segments::default();
        let shares = ["50000 9000", "50100 9050", "70000 9400"].map(|counts| {
            segments.retransmitted(&format!("Ip: 1\nTcp: OutSegs RetransSegs\nTcp: {counts}\n"))
        });
        assert_eq!(shares, [None, None, Some(20)]);
    }
}
