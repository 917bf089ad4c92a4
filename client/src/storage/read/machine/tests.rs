//! All orders of all inputs for one part, and the limit of a call.

use common::env::Env;
use types::target::PublicState;

use super::*;
use crate::storage::tests::{INODE, layout, map};

/// The memory of the program is 0, and the caller's buffer 1. Others are new ones.
impl Memory for u32 {
    fn is_of_program(&self) -> bool {
        *self == 0
    }
}

#[derive(Clone, Copy, Debug)]
enum Input {
    /// For the first or the second attempt under way.
    Answer(usize, Option<StatusCode>),
    Late(usize),
    Resume(bool),
    /// The first replica leaves its chain.
    NewMap,
    Abandon,
}

struct Run {
    machine: Machine<u32>,
    call: CallId,
    map: RoutingInfo,
    now: Instant,
    attempts: Vec<Attempt<u32>>,
    wait: Option<Wait>,
    /// The last buffer that was given out, and the first one with right bytes.
    last: u32,
    right: Option<u32>,
    /// The replicas that were asked since the last pause, without those that had to verify.
    asked: Vec<TargetId>,
    results: usize,
    is_abandoned: bool,
}

fn wanted(index: u32, length: u32) -> Wanted {
    let chunk = ChunkRange {
        chunk: ChunkId {
            inode: INODE,
            index,
        },
        offset: 0,
        length,
    };
    Wanted::new(&layout(), chunk, (index as usize, None))
}

impl Run {
    fn new(now: Instant, parts: Vec<(Wanted, u32)>) -> Self {
        let (map, mut machine) = (
            map(1, 1),
            Machine::new(TargetChoice::default(), Duration::from_secs(3)),
        );
        let world = World {
            takes_shards_for_holes: false,
            map: &map,
            now,
            capability: &|_| Some(None),
        };
        let call = machine.begin(&world, parts, now + Duration::from_secs(60), None);
        let (attempts, asked) = (Vec::new(), Vec::new());
        let mut run = Self {
            machine,
            call,
            map,
            now,
            attempts,
            wait: None,
            last: 1,
            right: None,
            asked,
            results: 0,
            is_abandoned: false,
        };
        run.follow();
        run
    }

    /// Does what the machine asks for.
    fn follow(&mut self) {
        while let Some(output) = self.machine.outputs.pop() {
            match output {
                Output::Request(node) => {
                    for mut attempt in self.machine.take_request(node) {
                        assert!(
                            stripe::serves(&self.map, attempt.item.chain, attempt.item.target)
                                || attempt.purpose == Purpose::Verify
                        );
                        assert!(attempt.purpose == Purpose::Usual || attempt.into.is_none());
                        self.asked.extend(
                            (attempt.purpose != Purpose::Verify).then_some(attempt.item.target),
                        );
                        self.last += 1;
                        attempt.into.get_or_insert(self.last);
                        self.attempts.push(attempt);
                    }
                }
                Output::Wait(wait) => {
                    assert!(self.wait.replace(*wait).is_none());
                    self.asked.clear();
                }
                Output::Decode(_) => panic!("replicas are not decoded"),
                Output::Wake(_) | Output::Retried(_) | Output::HedgeWon => {}
            }
        }
    }

    /// Returns false if the input is not possible now.
    fn apply(&mut self, input: Input) -> bool {
        let world = World {
            takes_shards_for_holes: false,
            map: &self.map,
            now: self.now,
            capability: &|_| Some(None),
        };
        match input {
            Input::Answer(index, code) if index < self.attempts.len() => {
                let attempt = self.attempts.remove(index);
                self.right = self.right.or(attempt.into.filter(|_| code.is_none()));
                let result =
                    code.map_or(Ok(Found::All), |code| Err(Status::new(code, "on purpose")));
                self.machine.answered(&world, attempt, result);
            }
            Input::Late(index)
                if self
                    .attempts
                    .get(index)
                    .is_some_and(|it| self.machine.hedge_cost(&self.map, it).is_some()) =>
            {
                self.machine.hedge(&world, &self.attempts[index]);
            }
            Input::Resume(goes_on) if self.wait.is_some() => {
                let wait = self.wait.take().unwrap();
                let result = goes_on
                    .then_some(None)
                    .ok_or_else(|| wait.failure.clone().unwrap().0);
                self.machine.resume(&world, wait, result);
            }
            Input::NewMap if self.map.version.0 == 1 => {
                self.map = map(2, 1);
                self.map
                    .chains
                    .values_mut()
                    .for_each(|chain| chain.targets[0].state = PublicState::Offline);
            }
            Input::Abandon if !std::mem::replace(&mut self.is_abandoned, true) => {
                self.machine.end_call(self.call)
            }
            _ => return false,
        }
        self.follow();
        true
    }

    /// The rules for a call of one part.
    fn check(&mut self) {
        let mut ended = VecDeque::new();
        if !self.is_abandoned {
            self.machine
                .take_ended(self.call, &mut ended, Waker::noop());
        }
        for Ended { result, into, .. } in ended {
            self.results += 1;
            // The bytes are those of the first good answer, and no other attempt has their memory.
            assert_eq!(into.filter(|_| result.is_ok()), self.right);
            assert!(self.attempts.iter().all(|attempt| attempt.into != into));
        }
        let holders = self.attempts.len() + usize::from(self.wait.is_some());
        assert!(
            self.results <= 1 && self.attempts.len() <= 2 && (self.wait.is_none() || holders == 1)
        );
        assert!(
            self.results == 1 || self.is_abandoned || holders > 0 && self.right.is_none(),
            "the part hangs"
        );
        assert!(
            self.asked
                .iter()
                .all(|one| self.asked.iter().filter(|it| *it == one).count() == 1)
        );
        assert_eq!(self.machine.parts.is_empty(), holders == 0);
        assert_eq!(
            self.machine.calls.is_empty(),
            holders == 0 && self.is_abandoned
        );
    }
}

/// BA2.
#[tokio::test(start_paused = true)]
async fn a_part_ends_once_with_the_first_good_answer_in_all_orders_of_seven_inputs() {
    use StatusCode::{ChainVersionMismatch, ChecksumMismatch, Unreachable};
    let codes = [
        None,
        Some(Unreachable),
        Some(ChecksumMismatch),
        Some(ChainVersionMismatch),
    ];
    let answers = (0..2).flat_map(|index| codes.map(|code| Input::Answer(index, code)));
    let others = [
        Input::Late(0),
        Input::Resume(true),
        Input::Resume(false),
        Input::NewMap,
        Input::Abandon,
    ];
    let (inputs, now): (Vec<_>, _) = (answers.chain(others).collect(), Env::seeded(1).now());
    for memory in [0, 1] {
        let (mut open, mut count) = (vec![Vec::new()], 0);
        while let Some(sequence) = open.pop() {
            let mut run = Run::new(now, vec![(wanted(0, 4096), memory)]);
            let is_possible = sequence.iter().all(|input| {
                let is_possible = run.apply(*input);
                run.check();
                is_possible
            });
            count += usize::from(is_possible);
            if is_possible && sequence.len() < 7 {
                open.extend(inputs.iter().map(|next| [&sequence[..], &[*next]].concat()));
            }
        }
        assert!(count > 10_000, "{count}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_part_that_waits_for_a_retry_makes_room_for_the_next_one() {
    let parts = (0..40).map(|index| (wanted(index, 1 << 20), index + 100));
    let mut run = Run::new(Env::seeded(1).now(), parts.collect());
    assert_eq!(run.attempts.len(), 16);
    run.apply(Input::Answer(0, Some(StatusCode::ChainVersionMismatch)));
    assert!(run.attempts.len() == 16 && run.wait.is_some());
    run.apply(Input::Resume(true));
    run.apply(Input::Answer(0, None));
    assert_eq!(run.attempts.len(), 16);
    run.apply(Input::Abandon);
    while run.apply(Input::Answer(0, None)) {}
    assert!(run.machine.parts.is_empty() && run.machine.calls.is_empty());
}
