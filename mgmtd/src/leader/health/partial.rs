//! The checks for parts that work only halfway, and for clients that wait (protocol GR7) or cannot
//! store their changes (protocol DG15, DG21).

use std::{cmp::Reverse, collections::BTreeMap};

use common::text::{self, some_of};
use types::{access::paths, health::Kind, id::NodeId, job::Scope, user::Sharer};

use super::{Judge, micros, name};
use crate::leader::lease::{Evidence, Part, Verdict};

const NETWORK: &str =
    "check the firewall, the MTU and the port of the switch: penstock admin net check --help";

const FENCED: &str = "end the jobs that write through it, and run on its host: penstock mount --replace DIR. Under Kubernetes, delete the pods of its node that can write a volume. See \"A fenced mount\" in docs/operate/mounts.md";
const REFUSED: &str = "keep the mount running, and free space, raise the quota or repair the chain; its log has the cause. Removing such a file gives its data up";

/// What the manager does about a storage node or a disk.
fn measure(verdict: &Verdict) -> String {
    match (
        verdict.probation.map(|it| text::duration(it.as_secs())),
        verdict.since,
    ) {
        (None, _) => String::new(),
        (Some(_), Some(_)) => ". It is set aside where other replicas can serve".to_owned(),
        (Some(time), None) => {
            format!(". That has ended, and it stays set aside for {time} from then")
        }
    }
}

impl Judge<'_> {
    fn name_of(&self, id: NodeId) -> String {
        self.cluster
            .routing
            .nodes
            .get(&id)
            .map_or_else(|| format!("node {id}"), name)
    }

    /// Names each address that fails, with those who have tried it. The worst one is first.
    fn failed_paths(&mut self) {
        let servers = self
            .facts
            .details
            .iter()
            .filter(|(_, it)| !it.failed_paths.is_empty())
            .map(|(id, it)| (self.name_of(*id), &it.failed_paths));
        let clients = self
            .facts
            .waits
            .iter()
            .map(|(name, it)| (format!("the client `{name}`"), &it.failed_paths));
        let mut callers = BTreeMap::<_, Vec<String>>::new();
        for (caller, failed) in servers.chain(clients) {
            for path in failed {
                callers.entry(*path).or_default().push(caller.clone());
            }
        }
        let mut callers = Vec::from_iter(callers);
        callers.sort_by_key(|(_, callers)| Reverse(callers.len()));
        let named: Vec<_> = callers
            .into_iter()
            .filter_map(|((id, index), callers)| {
                let path = paths(self.cluster.routing.nodes.get(&id)?.addresses.first()?)
                    .nth(index.into())?;
                let others = match callers.len() - 1 {
                    0 => String::new(),
                    count => format!(" and {count} more"),
                };
                Some(format!("node {id} at {path} from {}{others}", callers[0]))
            })
            .collect();
        if !named.is_empty() {
            let text = format!(
                "other addresses are used, because probes do not reach {}",
                some_of(named.into_iter())
            );
            self.add(Kind::PathFailed, "links", text, NETWORK);
        }
    }

    pub(super) fn partial_failures(&mut self) {
        self.failed_paths();
        let mut cuts = Vec::new();
        for (part, verdict) in &self.facts.verdicts.parts {
            match *part {
                Part::Node(node) => self.verdict(Scope::node(node), verdict),
                Part::Disk(at) => self.verdict(Scope::disk(at.node, at.disk), verdict),
                Part::Link(_, _) if verdict.since.is_none() => {}
                Part::Link(from, to) => cuts.push(format!(
                    "{} cannot reach {}",
                    self.name_of(from),
                    self.name_of(to)
                )),
            }
        }
        let (facts, mut stuck) = (self.facts, Vec::new());
        let is_named = |id: &NodeId| {
            facts.away.contains_key(id) || facts.verdicts.parts.contains_key(&Part::Node(*id))
        };
        for (client, waits) in &facts.waits {
            let servers = waits.unreachable.iter().filter(|id| !is_named(id));
            cuts.extend(
                servers
                    .map(|id| format!("the client `{client}` cannot reach {}", self.name_of(*id))),
            );
            stuck.extend(
                waits
                    .stuck
                    .iter()
                    .map(|what| format!("`{client}` has repeated {what}")),
            );
        }
        if !cuts.is_empty() {
            self.add(Kind::LinkCut, "links", some_of(cuts.into_iter()), NETWORK);
        }
        if !stuck.is_empty() {
            let text = format!("programs wait: {}", some_of(stuck.into_iter()));
            self.add(
                Kind::RequestsStuck,
                "clients",
                text,
                "see \"A job hangs\" in docs/operate/troubleshooting.md; if others wait for the files of a client: penstock admin client evict --help",
            );
        }
    }

    /// Names the mounts that are fenced or have refused data. No remedy contains a text of a
    /// client, because operators paste remedies into a shell.
    pub(super) fn write_backs(&mut self) {
        let facts = self.facts;
        for (mount, report) in &facts.write_backs {
            if let Some(cause) = &report.fence {
                let mut text = format!(
                    "the mount `{mount}` has discarded changes ({cause}), and makes no further ones"
                );
                if !report.saved_in.is_empty() {
                    text += "; their files are saved in ";
                    text += &report.saved_in.join(", ");
                }
                self.add(Kind::MountFenced, format!("mount {mount}"), text, FENCED);
            }
            if report.refused_count > 0 {
                let more = match report
                    .refused_count
                    .saturating_sub(report.refused.len() as u64)
                {
                    0 => String::new(),
                    count => format!(" and {count} more"),
                };
                let text = format!(
                    "only the mount `{mount}` has the data of these files, because the chains have not taken it: {}{more}",
                    report.refused.join(", ")
                );
                self.add(Kind::DataRefused, format!("mount {mount}"), text, REFUSED);
            }
        }
    }

    pub(super) fn packet_loss(&mut self) {
        let lossy = self
            .facts
            .details
            .iter()
            .filter(|(_, it)| it.retransmitted > 10);
        let named: Vec<_> = lossy
            .map(|(id, it)| format!("{} % at {}", it.retransmitted / 10, self.name_of(*id)))
            .collect();
        if !named.is_empty() {
            let text = format!(
                "TCP retransmits many segments: {}",
                some_of(named.into_iter())
            );
            self.add(
                Kind::PacketLoss,
                "links",
                text,
                "unless the links are saturated, check their cables and ports",
            );
        }
    }

    /// Names those who flood disks, with the one that floods the most disks first (protocol FA1).
    pub(super) fn floods(&mut self) {
        let mut disks = BTreeMap::<_, Vec<String>>::new();
        for (node, (flood, client)) in &self.facts.floods {
            if let Sharer::User { uid, .. } = flood.user {
                let of_user = disks.entry((uid, client)).or_default();
                of_user.push(Scope::disk(*node, flood.disk).to_string());
            }
        }
        let mut users = Vec::from_iter(disks);
        users.sort_by_key(|(_, disks)| Reverse(disks.len()));
        let named = users.into_iter().map(|((uid, client), disks)| {
            let client = client.as_ref().map(|it| format!(" on `{it}`"));
            let (client, disks) = (client.unwrap_or_default(), some_of(disks.into_iter()));
            format!("user {uid}{client} floods the disks {disks}")
        });
        if named.len() > 0 {
            let remedy = "others still get their shares; `penstock top` shows the programs";
            self.add(Kind::DiskFlooded, "disks", some_of(named), remedy);
        }
    }

    fn verdict(&mut self, scope: Scope, verdict: &Verdict) {
        let (kind, what) = match verdict.evidence {
            Evidence::Unreachable([one, other]) => (
                Kind::NodeUnreachable,
                format!("runs, but the probes of nodes {one} and {other} do not reach it"),
            ),
            Evidence::CannotReach([one, other]) => (
                Kind::NodeUnreachable,
                format!("runs, but its probes do not reach nodes {one} and {other}"),
            ),
            Evidence::Cut => return,
            Evidence::Stalled => (
                Kind::DiskStalled,
                "completes no reads, or no writes".to_owned(),
            ),
            Evidence::Flapping => (
                Kind::NodeFlapping,
                "has stood still three times in ten minutes".to_owned(),
            ),
            Evidence::Slow { own, usual } => (
                scope.disk.map_or(Kind::NodeSlow, |_| Kind::DiskSlow),
                format!(
                    "is slow: it takes {} where {} is typical",
                    micros(own),
                    micros(usual)
                ),
            ),
        };
        let remedy = match kind {
            Kind::DiskStalled | Kind::DiskSlow => {
                format!("look at `dmesg` there, or give it up: penstock admin disk drain {scope}")
            }
            Kind::NodeFlapping => "check whether its machine swaps or is overloaded".to_owned(),
            _ => NETWORK.to_owned(),
        };
        let disk = scope
            .disk
            .map(|index| format!("disk {index} of "))
            .unwrap_or_default();
        let text = format!(
            "{disk}{} {what}{}",
            self.name_of(scope.node),
            measure(verdict)
        );
        self.add(kind, format!("{} {scope}", scope.noun()), text, remedy);
    }
}
