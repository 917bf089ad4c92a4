//! UN4, RO1, MS1 to MS8. Server X changes all units in one transaction, as a rename does. A client
//! reads them through other servers. Only the first of those is ever retired, and only its first
//! mark is ever cleared.

use crate::{
    search::{Model, Steps},
    step,
};

pub const MISTAKES: [&str; 14] = [
    "grant without a mark",
    "mark newer than the snapshot",
    "snapshot older than the request",
    "marks read without conflict",
    "only the first unit is told",
    "answer before the client confirms",
    "grant between Tell and Done",
    "Done after an unknown result",
    "Done given up without a new mark",
    "mark removed while a client holds it",
    "mark cleared without conflict",
    "retired server renews",
    "record removed before the terms end",
    "client keeps answers of another term",
];

pub struct Marks {
    pub mistake: &'static str,
    pub units: usize,
    pub servers: usize,
    pub changes: u8,
}

#[derive(Clone, Copy, Default, Hash, PartialEq)]
enum Record {
    #[default]
    Live,
    Retired,
    Gone,
}
#[derive(Clone, Copy, Default, Hash, PartialEq)]
enum Mark {
    #[default]
    None,
    Writing,
    Written,
    Known,
    Clearing,
}
#[derive(Clone, Copy, Default, Hash, PartialEq)]
enum Tell {
    #[default]
    None,
    Sent,
    Waits,
    Answered,
}
#[derive(Clone, Copy, Default, Hash, PartialEq)]
enum Change {
    #[default]
    None,
    Tells,
    Commits,
    Unknown,
}

#[derive(Clone, Copy, Default, Hash)]
struct Server {
    record: Record,
    /// Its last renewal is too old to grant terms.
    lapsed: bool,
    stored: [bool; 2],
    mark: [Mark; 2],
    /// A commit that clears the mark is under way. True if it will conflict.
    clear: [Option<bool>; 2],
    term: bool,
    holds: [bool; 2],
    notice: bool,
    tell: Tell,
    /// The units of a `Tell` without `Done`, and whether `Done` is on its way.
    guard: [bool; 2],
    done: bool,
}

#[derive(Clone, Copy, Default, Hash)]
struct Read {
    server: usize,
    unit: usize,
    /// 0: sent, 1: has its ticket, 2: has read, 3: answered.
    phase: u8,
    value: u8,
    grants: bool,
    /// A notice or a new term has reached the client since it asked.
    overtaken: bool,
}

#[derive(Clone, Copy, Default, Hash)]
pub struct State {
    value: u8,
    begun: u8,
    change: Change,
    dirty: bool,
    /// Which units X tells each server.
    told: [[bool; 2]; 2],
    servers: [Server; 2],
    /// The server of the client's term, until the client considers the term as over.
    home: Option<usize>,
    cache: [Option<u8>; 2],
    read: Option<Read>,
}

impl State {
    fn forget(&mut self) {
        self.cache = [None; 2];
        self.read = self.read.map(|read| Read {
            overtaken: true,
            ..read
        });
    }

    fn write_mark(&mut self, i: usize, u: usize, stored: bool) {
        self.servers[i].stored[u] = stored;
        self.servers[i].clear[u] = self.servers[i].clear[u].map(|_| true);
        self.dirty |= self.change != Change::None;
    }

    /// As `Recent`: a change ends, so a read that has its ticket may lack it.
    fn end_guard(&mut self, i: usize) {
        if let Some(read) = self
            .read
            .as_mut()
            .filter(|it| it.server == i && it.phase < 3)
        {
            read.grants &= !self.servers[i].guard[read.unit];
        }
        (self.servers[i].guard, self.servers[i].done) = ([false; 2], false);
    }

    fn end_change(&mut self, sends_done: bool) {
        for server in &mut self.servers {
            server.done |= sends_done && server.guard != [false; 2];
            server.tell = Tell::None;
        }
        (self.change, self.dirty, self.told) = (Change::None, false, [[false; 2]; 2]);
    }
}

impl Marks {
    fn changer(&self, s: &State, out: &mut Steps<State>) {
        let m = self.mistake;
        let is_calm = s.servers.iter().all(|it| it.guard == [false; 2]);
        step!(
            out,
            s,
            "X reads the marks, and tells",
            s.change == Change::None && s.begun < self.changes && is_calm,
            {
                (s.change, s.begun) = (Change::Tells, s.begun + 1);
                for i in 0..self.servers {
                    s.told[i] = s.servers[i].stored;
                    s.told[i][1] &= m != "only the first unit is told";
                    if s.told[i] != [false; 2] {
                        s.servers[i].tell = Tell::Sent;
                    }
                }
            }
        );
        let is_over = |it: &Server| {
            matches!(it.tell, Tell::None | Tell::Answered) || it.record == Record::Gone
        };
        step!(
            out,
            s,
            "X sends the commit",
            s.change == Change::Tells && s.servers.iter().all(is_over),
            {
                s.change = Change::Commits;
            }
        );
        step!(
            out,
            s,
            "X dies, or gives up waiting for the store",
            s.change == Change::Commits,
            {
                s.change = Change::Unknown;
                for server in &mut s.servers {
                    server.done |=
                        m == "Done after an unknown result" && server.guard != [false; 2];
                }
            }
        );
        step!(
            out,
            s,
            "the store decides",
            matches!(s.change, Change::Commits | Change::Unknown),
            {
                s.value += u8::from(!s.dirty || m == "marks read without conflict");
                s.end_change(s.change == Change::Commits);
            }
        );
    }

    fn server(&self, i: usize, s: &State, out: &mut Steps<State>) {
        let (m, y) = (self.mistake, s.servers[i]);
        step!(out, s, "Y gets Tell", y.tell == Tell::Sent, {
            s.servers[i].notice |= (0..2).any(|u| y.holds[u] && s.told[i][u]);
            (s.servers[i].tell, s.servers[i].guard) = (Tell::Waits, s.told[i]);
        });
        step!(
            out,
            s,
            "the client confirms a notice",
            y.notice && s.home == Some(i),
            {
                s.forget();
                (s.servers[i].notice, s.servers[i].holds) = (false, [false; 2]);
            }
        );
        step!(
            out,
            s,
            "Y answers Tell",
            y.tell == Tell::Waits && (!y.notice || m == "answer before the client confirms"),
            {
                s.servers[i].tell = Tell::Answered;
            }
        );
        step!(out, s, "Y gets Done", y.done, { s.end_guard(i) });
        step!(
            out,
            s,
            "Y gives up waiting for Done",
            y.guard != [false; 2] && y.tell != Tell::Waits,
            {
                for u in (0..2).filter(|u| y.guard[*u] && m != "Done given up without a new mark") {
                    if y.mark[u] != Mark::Clearing {
                        s.servers[i].mark[u] = Mark::None;
                    }
                }
                s.end_guard(i);
            }
        );
        for u in 0..self.units {
            step!(out, s, "Y begins to mark", y.mark[u] == Mark::None, {
                s.servers[i].mark[u] = Mark::Writing
            });
            step!(
                out,
                s,
                "the mark is committed",
                y.mark[u] == Mark::Writing,
                {
                    s.write_mark(i, u, true);
                    s.servers[i].mark[u] = Mark::Written;
                }
            );
            step!(
                out,
                s,
                "Y learns of its mark",
                y.mark[u] == Mark::Written,
                { s.servers[i].mark[u] = Mark::Known }
            );
            let is_unused = !y.holds[u] || m == "mark removed while a client holds it";
            step!(
                out,
                s,
                "Y begins to clear its mark",
                i + u == 0 && y.mark[u] == Mark::Known && is_unused && y.clear[u].is_none(),
                {
                    (s.servers[i].mark[u], s.servers[i].clear[u]) = (Mark::Clearing, Some(false));
                    if let Some(read) = s
                        .read
                        .as_mut()
                        .filter(|it| (it.server, it.unit) == (i, u) && it.phase < 3)
                    {
                        read.grants = false;
                    }
                }
            );
            step!(
                out,
                s,
                "Y stops waiting for the clear",
                y.mark[u] == Mark::Clearing,
                { s.servers[i].mark[u] = Mark::None }
            );
            step!(
                out,
                s,
                "the store decides the clear",
                y.clear[u].is_some(),
                {
                    if y.clear[u] == Some(false) || m == "mark cleared without conflict" {
                        s.write_mark(i, u, false);
                    }
                    s.servers[i].clear[u] = None;
                }
            );
        }
        step!(
            out,
            s,
            "another server retires Y",
            i == 0 && y.record == Record::Live,
            { s.servers[i].record = Record::Retired }
        );
        step!(
            out,
            s,
            "Y's renewal gets old",
            y.record != Record::Live && !y.lapsed,
            { s.servers[i].lapsed = true }
        );
        step!(
            out,
            s,
            "Y renews",
            y.lapsed && (y.record == Record::Live || m == "retired server renews"),
            {
                s.servers[i].lapsed = false;
            }
        );
        let has_waited =
            y.lapsed && (s.home != Some(i) || m == "record removed before the terms end");
        step!(
            out,
            s,
            "Y's record is removed",
            y.record == Record::Retired && has_waited,
            { s.servers[i].record = Record::Gone }
        );
        step!(
            out,
            s,
            "the client gets a new term at Y",
            !y.lapsed && s.home != Some(i),
            {
                s.forget();
                (s.home, s.servers[i].term) = (Some(i), true);
            }
        );
        step!(
            out,
            s,
            "Y considers the term as over",
            y.term && s.home != Some(i),
            {
                s.servers[i] = Server {
                    term: false,
                    holds: [false; 2],
                    notice: false,
                    ..y
                };
            }
        );
    }

    fn client(&self, s: &State, out: &mut Steps<State>) {
        let m = self.mistake;
        step!(out, s, "the client's term ends", s.home.is_some(), {
            s.forget();
            s.home = None;
        });
        let Some(r) = s.read else {
            for (server, unit) in
                (0..self.servers).flat_map(|i| (0..self.units).map(move |u| (i, u)))
            {
                step!(out, s, "the client asks", s.home.is_some(), {
                    s.read = Some(Read {
                        server,
                        unit,
                        ..Read::default()
                    })
                });
            }
            return;
        };
        let (y, next) = (
            s.servers[r.server],
            Read {
                phase: r.phase + 1,
                ..r
            },
        );
        let is_marked = y.mark[r.unit] == Mark::Known || m == "grant without a mark";
        step!(out, s, "Y takes a ticket", r.phase == 0, {
            s.read = Some(Read {
                grants: is_marked || m == "mark newer than the snapshot",
                ..next
            });
        });
        step!(out, s, "Y reads the store", r.phase == 1, {
            s.read = Some(Read {
                value: s.value,
                ..next
            })
        });
        step!(
            out,
            s,
            "Y reads an old snapshot",
            r.phase == 1 && m == "snapshot older than the request",
            { s.read = Some(next) }
        );
        step!(out, s, "Y answers", r.phase == 2, {
            let grants = r.grants
                && is_marked
                && y.term
                && (!y.guard[r.unit] || m == "grant between Tell and Done");
            s.servers[r.server].holds[r.unit] |= grants;
            s.read = grants.then_some(next);
        });
        step!(out, s, "the client gets the answer", r.phase == 3, {
            if !r.overtaken
                && (s.home == Some(r.server) || m == "client keeps answers of another term")
            {
                s.cache[r.unit] = Some(r.value);
            }
            s.read = None;
        });
    }
}

impl Model for Marks {
    type State = State;
    type Step = &'static str;

    fn steps(&self, s: &State, out: &mut Steps<State>) {
        self.changer(s, out);
        (0..self.servers).for_each(|i| self.server(i, s, out));
        self.client(s, out);
    }

    fn broken(&self, s: &State) -> Option<&'static str> {
        s.cache
            .iter()
            .flatten()
            .any(|value| *value != s.value)
            .then_some("the client may use an old value")
    }
}
