//! A breadth-first search of all states of a model, so each trace that it prints is a shortest one.
//!
//! It checks safety in each state. It checks liveness afterwards: from each state, steps that are
//! not faults must be able to reach a state in which nothing is unfinished. States are compared by
//! a hash of 64 bits, so a collision could hide one.

use std::{
    collections::{HashMap, VecDeque},
    fmt::Display,
    hash::{BuildHasher, BuildHasherDefault, Hash, Hasher},
};

/// The steps that are possible in a state, each with the state after it.
pub type Steps<State, Step = &'static str> = Vec<(Step, State)>;

pub trait Model {
    type State: Copy + Default + Hash;
    type Step: Display;

    fn steps(&self, state: &Self::State, out: &mut Steps<Self::State, Self::Step>);

    /// The invariant that this state violates.
    fn broken(&self, state: &Self::State) -> Option<&'static str>;

    fn start(&self) -> Self::State {
        Self::State::default()
    }

    /// What still has to happen in this state.
    fn unfinished(&self, _state: &Self::State) -> Option<&'static str> {
        None
    }

    /// Liveness must not depend on a fault.
    fn is_fault(_step: &Self::Step) -> bool {
        false
    }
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

/// A state has hundreds of small fields, for which the standard hasher is several times slower.
#[derive(Default)]
struct FieldHasher(u64);

impl Hasher for FieldHasher {
    fn write(&mut self, bytes: &[u8]) {
        for chunk in bytes.chunks(8) {
            let mut word = [0; 8];
            word[..chunk.len()].copy_from_slice(chunk);
            let sum = (self.0 ^ u64::from_le_bytes(word)).wrapping_add(0x2545_f491_4f6c_dd1d);
            let product = sum.wrapping_mul(0x9e37_79b9_7f4a_7c15);
            self.0 = product ^ (product >> 32);
        }
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

type Hashing = BuildHasherDefault<FieldHasher>;

/// The states that were found, numbered in that order.
#[derive(Default)]
struct Graph {
    /// The state from which each one was first reached, and the index of that step.
    parents: Vec<(u32, u8)>,
    /// The steps without a fault that leave unfinished states, as `(to, from)`.
    edges: Vec<(u32, u32)>,
    finished: Vec<u32>,
}

impl Graph {
    /// Returns the first violation, with the number of its state.
    fn explore<M: Model>(&mut self, model: &M) -> Option<(u32, String)> {
        let hash = |state: &M::State| Hashing::default().hash_one(state);
        let mut numbers = HashMap::<u64, u32, Hashing>::default();
        numbers.insert(hash(&model.start()), 0);
        self.parents.push((0, 0));
        let (mut queue, mut next) = (VecDeque::from([(0, model.start())]), Vec::new());
        while let Some((from, state)) = queue.pop_front() {
            if let Some(rule) = model.broken(&state) {
                return Some((from, rule.to_owned()));
            }
            model.steps(&state, &mut next);
            let unfinished = model.unfinished(&state);
            match unfinished {
                None => self.finished.push(from),
                Some(what) if next.iter().all(|(step, _)| M::is_fault(step)) => {
                    return Some((from, format!("no step is left, and {what}")));
                }
                Some(_) => {}
            }
            for (index, (step, state)) in next.drain(..).enumerate() {
                let to = *numbers.entry(hash(&state)).or_insert_with(|| {
                    let number = self.parents.len() as u32;
                    self.parents.push((from, index as u8));
                    queue.push_back((number, state));
                    number
                });
                if unfinished.is_some() && !M::is_fault(&step) {
                    self.edges.push((to, from));
                }
            }
        }
        let livelock = self.find_livelock()?;
        Some((livelock, "the steps go on, but never finish".to_owned()))
    }

    /// Walks backwards from the finished states, and returns the first state that it misses.
    fn find_livelock(&mut self) -> Option<u32> {
        self.edges.sort_unstable();
        let mut can_finish = vec![false; self.parents.len()];
        while let Some(state) = self.finished.pop() {
            if !std::mem::replace(&mut can_finish[state as usize], true) {
                let first = self.edges.partition_point(|(to, _)| *to < state);
                let edges = self.edges[first..].iter().take_while(|it| it.0 == state);
                self.finished.extend(edges.map(|(_, from)| from));
            }
        }
        can_finish.iter().position(|it| !it).map(|it| it as u32)
    }

    /// The steps from the start to a state.
    fn trace<M: Model>(&self, model: &M, mut number: u32) -> Vec<String> {
        let mut indices = Vec::new();
        while number != 0 {
            let (parent, index) = self.parents[number as usize];
            indices.push(usize::from(index));
            number = parent;
        }
        let (mut state, mut trace) = (model.start(), Vec::new());
        for index in indices.into_iter().rev() {
            let mut next = Vec::new();
            model.steps(&state, &mut next);
            trace.push(next[index].0.to_string());
            state = next[index].1;
        }
        trace
    }
}

/// Visits all states. Returns whether the result is right: a violation if and only if a mistake
/// was planted.
pub fn check(name: &str, mistake: &str, model: impl Model) -> bool {
    let mut graph = Graph::default();
    let violation = graph.explore(&model);
    let (is_planted, states) = (!mistake.is_empty(), graph.parents.len());
    let is_right = violation.is_some() == is_planted;
    let verdict = if is_right { "" } else { "FAILED: " };
    let separator = if is_planted { ", " } else { "" };
    print!("{verdict}{name}{separator}{mistake}: ");
    match violation {
        None => println!("no rule is broken in all {states} states"),
        Some((number, rule)) => {
            let trace = graph.trace(&model, number);
            println!("after {} steps and {states} states, {rule}", trace.len());
            println!("    {}", trace.join("; "));
        }
    }
    is_right
}
