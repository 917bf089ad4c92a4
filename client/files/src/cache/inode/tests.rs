//! All short sequences of events, against a plain model of the chains and the metadata server.

use client::MetaLeases;
use common::env::Env;
use types::{
    acl::Acls,
    id::{ChainTableId, InodeId},
    inode::{InodeData, InodeFlags, Times, WrittenBy},
    layout::Layout,
    lease::Fact,
    rare::Rare,
    version::ChainTableVersion,
};

use super::*;

pub(crate) const FILE: InodeId = InodeId(7);

pub(crate) fn inode(length: u64, version: u64) -> Inode {
    Inode {
        id: InodeId(7),
        uid: 0,
        gid: 0,
        mode: 0o644,
        nlink: 1,
        times: Times::default(),
        acls: Acls::default(),
        flags: InodeFlags::NONE,
        data_set: None,
        data: InodeData::File {
            length,
            truncate_version: TruncateVersion(version),
            layout: Layout {
                table: ChainTableId(1),
                table_version: ChainTableVersion(1),
                chunk_size: 1 << 20,
                stripe_size: 1,
                base: 0,
                seed: 0,
                rare: Rare::NONE,
            },
            truncating: None,
            holes: 0,
            written_by: WrittenBy::default(),
        },
        tree: None,
        rare: Rare::NONE,
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Event {
    /// The chains take ten bytes at the end.
    Write,
    /// A request for the attributes is sent and answered, but the reply is on its way.
    Ask,
    /// The oldest such reply arrives.
    Reply,
    /// Another client halves the file, after a notice.
    Notice,
    /// This client halves the file.
    Truncate,
    Report,
    /// The attributes are asked for, and the reply arrives at once.
    Fetch,
}

const EVENTS: [Event; 7] = {
    use Event::*;
    [Write, Ask, Reply, Notice, Truncate, Report, Fetch]
};

struct World<'a> {
    leases: &'a MetaLeases,
    state: InodeState,
    /// The length on the chains, and what the metadata server has.
    chains: u64,
    stored: Inode,
    replies: Vec<(Inode, Since)>,
}

impl World<'_> {
    fn store(&mut self, length: u64, truncates: bool) {
        let version = self.stored.truncate_version().0 + u64::from(truncates);
        let ctime_ns = self.stored.times.ctime_ns + 1;
        self.stored = inode(length, version);
        self.stored.times.ctime_ns = ctime_ns;
    }

    fn fetch(&mut self) {
        let since = self.leases.asks().cacheable();
        self.state.learn(&self.stored, Some(since));
    }

    /// The reply to a change by this client.
    fn changed(&mut self) {
        let asked = self.leases.asks().cacheable();
        let since = self.leases.changed_to(&Fact::Inode(FILE), asked);
        self.state.learn(&self.stored, Some(since));
    }

    fn report(&mut self) {
        let Some(draft) = self.state.draft() else {
            return;
        };
        if draft.report.truncate_version != self.stored.truncate_version() {
            self.fetch();
            return self.report();
        }
        let end = if draft.report.ask_chains {
            self.chains
        } else {
            draft.report.end
        };
        self.store(end.max(self.stored.length()), false);
        self.changed();
        self.state.reported(&draft, &self.stored);
    }

    fn halve(&mut self) {
        self.chains /= 2;
        self.store(self.chains, true);
    }

    fn apply(&mut self, event: Event) {
        match event {
            Event::Write => {
                self.chains += 10;
                self.state.wrote(self.chains, self.state.truncate_version());
            }
            Event::Ask => {
                (self.replies).push((self.stored.clone(), self.leases.asks().cacheable()))
            }
            Event::Reply if self.replies.is_empty() => {}
            Event::Reply => {
                let (inode, since) = self.replies.remove(0);
                self.state.learn(&inode, Some(since));
            }
            Event::Notice => {
                self.leases.notify(vec![Fact::Inode(FILE)]);
                self.halve();
            }
            Event::Truncate => {
                self.report();
                self.halve();
                self.changed();
                self.state.truncated(&self.stored);
            }
            Event::Report => self.report(),
            Event::Fetch => self.fetch(),
        }
    }

    fn check(&self) -> Result<(), &'static str> {
        let state = &self.state;
        let Attributes { inode, since } = state.attributes();
        let left = since.map(|since| self.leases.left(&Fact::Inode(FILE), since));
        let own = state
            .shown(Buffered::default())
            .filter(|_| left.is_some_and(|it| !it.is_zero()));
        let rules = [
            (
                left.is_none_or(|it| it.is_zero()) || *inode == self.stored,
                "valid attributes are current",
            ),
            (
                state.length() >= self.chains,
                "reads find all that was written",
            ),
            (
                state.has_unreported() || self.stored.length() == self.chains,
                "no write is forgotten",
            ),
            (
                self.stored.length() <= self.chains,
                "no report undoes a truncate",
            ),
            (
                own.is_none_or(|it| it.length() == self.chains),
                "the own length is right",
            ),
        ];
        let broken = rules.into_iter().find(|rule| !rule.0);
        broken.map_or(Ok(()), |rule| Err(rule.1))
    }
}

#[tokio::test(start_paused = true)]
async fn all_sequences_of_six_events_agree_with_the_model() {
    let leases = MetaLeases::granted(&Env::seeded(1));
    for number in 0..EVENTS.len().pow(6) {
        let events =
            [0, 1, 2, 3, 4, 5].map(|at| EVENTS[number / EVENTS.len().pow(at) % EVENTS.len()]);
        let (inode, since) = (inode(8, 0), None);
        let mut world = World {
            leases: &leases,
            stored: inode.clone(),
            state: InodeState::new(Attributes { inode, since }),
            chains: 8,
            replies: Vec::new(),
        };
        for (step, event) in events.into_iter().enumerate() {
            world.apply(event);
            assert_eq!(world.check(), Ok(()), "{:?}", &events[..=step]);
        }
    }
}
