//! MS9 and DU1. A writer has its term at server 0, and may move to server 1. Both may die. Server Y
//! reads the file for another client, and answers for the writer if its record names a dead server.

use super::*;

pub const MISTAKES: [&str; 7] = [
    "lent although another server has a mark",
    "lent after a Recall",
    "reader does not ask",
    "no second read after Recall",
    "new server forgets the leases",
    "old server answers after the move",
    "lease ends with its server",
];
const Y: usize = 2;

pub struct Writers(pub &'static str);

#[derive(Clone, Copy, Default, Hash)]
pub struct State {
    /// What programs have written and closed, and what the store knows of it.
    written: u8,
    stored: u8,
    session: bool,
    /// The server in the writer's record, and whether the record was removed.
    home: usize,
    is_removed: bool,
    is_dead: [bool; 2],
    /// The server has given the lease, or assumes that another one has.
    lent: [bool; 3],
    /// The server answers for the writer.
    knows: [bool; 3],
    /// 1: the open has begun, 2: its session is stored, and it may answer with the lease.
    open: u8,
    is_contended: bool,
    /// The writer believes that it has the lease.
    alone: bool,
    y_marked: bool,
    /// 1: begun, 2: `Recall` sent, 3: arrived, 4: answered, 5: has a value.
    read: u8,
    asked: usize,
    /// What was written when the read began, what it has read, and whether its client may keep
    /// that.
    least: u8,
    value: u8,
    grants: bool,
    cache: Option<u8>,
}

impl Writers {
    fn writer(&self, s: &State, out: &mut Steps<State>) {
        let (m, serves) = (self.0, !s.is_removed && !s.is_dead[s.home]);
        step!(
            out,
            s,
            "an open begins",
            s.open == 0 && !s.session && serves,
            { (s.open, s.is_contended, s.knows[s.home]) = (1, false, true) }
        );
        step!(out, s, "it stores the session", s.open == 1, {
            s.session = true;
            s.open = if s.y_marked && m != "lent although another server has a mark" {
                0
            } else {
                2
            };
        });
        step!(out, s, "it is answered", s.open == 2 && serves, {
            s.open = 0;
            s.alone = !s.is_contended || m == "lent after a Recall";
            s.lent[s.home] |= s.alone;
        });
        step!(
            out,
            s,
            "a program writes and closes",
            s.alone && s.written < 2,
            { s.written += 1 }
        );
        step!(out, s, "the writer reports", s.stored != s.written, {
            (s.stored, s.cache, s.grants) = (s.written, None, false)
        });
        let is_clean = s.stored == s.written && s.open == 0;
        step!(out, s, "it gives the lease back", is_clean && serves, {
            (s.alone, s.lent[s.home]) = (false, false)
        });
        step!(out, s, "it ends the session", is_clean && s.session, {
            (s.alone, s.session) = (false, false)
        });
        step!(
            out,
            s,
            "it moves",
            s.home == 0 && !s.is_removed && !s.is_dead[1],
            {
                // It keeps no answer of its old term.
                (s.home, s.alone, s.open) = (1, false, 0);
                (s.knows[1], s.lent[1]) = (true, m != "new server forgets the leases");
            }
        );
        step!(out, s, "its server dies", serves, {
            s.is_dead[s.home] = true
        });
        for i in [0, Y] {
            let has_moved = s.home == 1 && (i == 0 || !s.is_dead[1]);
            step!(
                out,
                s,
                "a server finds that the record has changed",
                s.knows[i] && (has_moved || s.is_removed),
                {
                    (s.knows[i], s.lent[i]) = (false, false);
                }
            );
        }
        step!(
            out,
            s,
            "the writer is silent for 22 s, and its record is removed",
            !s.is_removed,
            {
                // DU3: it gives up what it has not sent.
                (s.is_removed, s.alone, s.open, s.written, s.least) =
                    (true, false, 0, s.stored, s.least.min(s.stored));
            }
        );
    }

    fn reader(&self, s: &State, out: &mut Steps<State>) {
        let m = self.0;
        step!(out, s, "Y marks", !s.y_marked, { s.y_marked = true });
        step!(
            out,
            s,
            "Y clears its mark",
            s.y_marked && s.cache.is_none(),
            { (s.y_marked, s.grants) = (false, false) }
        );
        step!(out, s, "a read begins at Y", s.read == 0, {
            (s.read, s.least, s.grants) = (1, s.written, s.y_marked)
        });
        step!(out, s, "Y reads inode, sessions and record", s.read == 1, {
            (s.value, s.asked) = (s.stored, s.home);
            s.read = if s.session && !s.is_removed && m != "reader does not ask" {
                2
            } else {
                5
            };
        });
        step!(
            out,
            s,
            "Y adopts the writer of a dead server",
            matches!(s.read, 2 | 3) && s.asked != Y && s.is_dead[s.asked],
            {
                (s.read, s.asked, s.knows[Y], s.lent[Y]) =
                    (2, Y, true, m != "lease ends with its server");
            }
        );
        step!(out, s, "Recall arrives", s.read == 2, {
            (s.read, s.is_contended) = (3, s.is_contended || s.asked == s.home)
        });
        step!(out, s, "it is answered", s.read == 3 && !s.lent[s.asked], {
            s.read = if s.knows[s.asked] || m == "old server answers after the move" {
                4
            } else {
                1
            };
        });
        step!(out, s, "Y reads again", s.read == 4, {
            // The second run asks again if the record has changed.
            s.read =
                if s.asked == s.home || s.asked == Y || m == "old server answers after the move" {
                    5
                } else {
                    1
                };
            s.value = if m == "no second read after Recall" {
                s.value
            } else {
                s.stored
            };
        });
        step!(out, s, "Y answers", s.read == 5, {
            (s.read, s.cache) = (0, s.grants.then_some(s.value))
        });
    }
}

impl Model for Writers {
    type State = State;

    fn steps(&self, s: &State, out: &mut Steps<State>) {
        self.writer(s, out);
        self.reader(s, out);
    }

    fn broken(&self, s: &State) -> Option<&'static str> {
        let misses =
            s.read == 5 && s.value < s.least || s.cache.is_some_and(|value| value != s.written);
        misses.then_some("a reader misses what was closed")
    }
}
