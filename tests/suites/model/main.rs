//! Checks the rules of the protocol (MS1 to MS8, and GW1) in every state that a tiny cluster can
//! reach, and that each planted mistake is found. `WAY=1` prints the steps to each mistake.
//!
//! Messages and commits take any time. A commit conflicts (`dirty`) if a key that it has read for
//! conflict was written since. Time is a step that can happen whenever the clocks allow it.

mod forgetting;
mod marks;

use std::{
    collections::{
        HashMap, VecDeque,
        hash_map::{DefaultHasher, Entry},
    },
    hash::{Hash, Hasher},
};

type Steps<S> = Vec<(&'static str, S)>;

trait Model {
    type State: Copy + Default + Hash;
    fn steps(&self, state: &Self::State, out: &mut Steps<Self::State>);
    fn broken(&self, state: &Self::State) -> Option<&'static str>;
}

/// A step with its name and condition. The block changes a copy of the state.
#[macro_export]
macro_rules! step {
    ($out:ident, $s:ident, $name:expr, $when:expr, $then:block) => {
        if $when {
            let mut $s = *$s;
            $then
            $out.push(($name, $s));
        }
    };
}

fn hash(state: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    state.hash(&mut hasher);
    hasher.finish()
}

/// Visits all states. Returns whether the result is right: a broken rule if and only if a mistake
/// was planted.
fn check<M: Model>(name: &str, mistake: &str, model: M) -> bool {
    let start = M::State::default();
    let mut before = HashMap::from([(hash(&start), (0, ""))]);
    let (mut queue, mut next) = (VecDeque::from([start]), Vec::new());
    while let Some(state) = queue.pop_front() {
        let mut at = hash(&state);
        if let Some(rule) = model.broken(&state) {
            let mut way = Vec::new();
            while at != hash(&start) {
                way.insert(0, before[&at].1);
                at = before[&at].0;
            }
            println!("{name}, {mistake}: after {} steps, {rule}", way.len());
            if mistake.is_empty() || std::env::var_os("WAY").is_some() {
                println!("    {}", way.join("\n    "));
            }
            return !mistake.is_empty();
        }
        model.steps(&state, &mut next);
        for (step, state) in next.drain(..) {
            if let Entry::Vacant(new) = before.entry(hash(&state)) {
                new.insert((at, step));
                queue.push_back(state);
            }
        }
    }
    println!(
        "{name}, {mistake}: no rule is broken in all {} states",
        before.len()
    );
    mistake.is_empty()
}

fn main() {
    let mut is_right = true;
    for mistake in marks::MISTAKES {
        let (units, servers) = (
            1 + usize::from(mistake.contains("unit")),
            1 + usize::from(mistake.contains("another term")),
        );
        is_right &= check(
            "marks",
            mistake,
            marks::Marks {
                mistake,
                units,
                servers,
                changes: 1,
            },
        );
    }
    for (units, servers, changes) in [(1, 1, 3), (2, 1, 2), (1, 2, 1)] {
        let name = format!("marks ({units} units, {servers} servers beside X, {changes} changes)");
        is_right &= check(
            &name,
            "",
            marks::Marks {
                mistake: "",
                units,
                servers,
                changes,
            },
        );
    }
    for mistake in forgetting::MISTAKES.into_iter().chain([""]) {
        is_right &= check("forgetting", mistake, forgetting::Forgetting(mistake));
    }
    std::process::exit(i32::from(!is_right));
}
