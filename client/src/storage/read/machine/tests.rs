//! All orders of all inputs for one part, and the limit of a call.

use common::env::Env;
use types::{
    code::{Code, Group},
    id::ChainId,
    layout::ChunkRange,
    target::PublicState,
};

use super::*;
use crate::storage::tests::{INODE, layout, map};

/// The memory of the program is 0, and the caller's buffer 1. Others are new ones.
impl Memory for u32 {
    fn is_of_program(&self) -> bool {
        *self == 0
    }

    fn goes_with(&self, other: &Self) -> bool {
        self.is_of_program() == other.is_of_program()
    }
}

#[derive(Clone, Copy, Debug)]
enum Input {
    /// For the first or the second attempt under way.
    Answer(usize, Option<StatusCode>),
    /// The member lacks its shard.
    Missing,
    Decoded(bool),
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
    decode: Option<Decode>,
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

const CODE: Code = Code { data: 2, parity: 1 };

fn shard() -> Wanted {
    let Wanted {
        mut layout,
        chunk,
        position,
        ..
    } = wanted(0, 4096);
    layout.stripe_size = 1;
    layout.rare.edit().coding = Some(CODE.coding(4096, layout.chunk_size));
    Wanted::new(&layout, chunk, position)
}

/// The table has one group.
fn map_with_group() -> RoutingInfo {
    let (mut map, group) = (
        map(1, 1),
        Group {
            first: ChainId(1),
            code: CODE,
        },
    );
    let mut member = map.chains[&group.first].clone();
    member.rare.edit().group = Some(group);
    for (id, target) in group.chains().zip(member.targets.clone()) {
        (member.id, member.targets) = (id, vec![target]);
        map.chains.insert(id, member.clone());
    }
    map.tables
        .values_mut()
        .for_each(|table| table.chains = group.chains().collect());
    map
}

impl Run {
    fn new(now: Instant, parts: Vec<(Wanted, u32)>) -> Self {
        let (map, mut machine) = (
            if parts[0].0.layout.is_coded() {
                map_with_group()
            } else {
                map(1, 1)
            },
            Machine::new(TargetChoice::default(), Duration::from_secs(3)),
        );
        let world = World {
            takes_shards_for_holes: false,
            map: &map,
            now,
            capability: &|_| Some(None),
        };
        let call = machine.begin(&world, parts, now + Duration::from_secs(60), 0, None);
        let (attempts, asked) = (Vec::new(), Vec::new());
        let mut run = Self {
            machine,
            call,
            map,
            now,
            attempts,
            wait: None,
            decode: None,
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
                Output::Decode(decode) => {
                    assert!(decode.layout.is_coded() && self.decode.replace(*decode).is_none())
                }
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
            Input::Missing if self.attempts.first().is_some_and(|it| it.is_shard) => {
                self.machine
                    .answered(&world, self.attempts.remove(0), Ok(Found::NotAll));
            }
            Input::Decoded(is_right) if self.decode.is_some() => {
                self.last += 1;
                let bytes = is_right.then_some(self.last);
                self.right = self.right.or(bytes);
                let result =
                    bytes.ok_or_else(|| Status::new(StatusCode::Unreachable, "on purpose"));
                self.machine
                    .decoded(&world, &self.decode.take().unwrap(), result);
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
                self.map.version = RoutingVersion(2);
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
        let holders = self.attempts.len()
            + usize::from(self.wait.is_some())
            + usize::from(self.decode.is_some());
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

/// Checks protocol BA2, EC5 and EC6.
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
        Input::Missing,
        Input::Decoded(true),
        Input::Decoded(false),
        Input::Late(0),
        Input::Resume(true),
        Input::Resume(false),
        Input::NewMap,
        Input::Abandon,
    ];
    let (inputs, now): (Vec<_>, _) = (answers.chain(others).collect(), Env::seeded(1).now());
    for (memory, is_coded) in [(0, false), (1, false), (0, true), (1, true)] {
        let (mut open, mut count) = (vec![Vec::new()], 0);
        while let Some(sequence) = open.pop() {
            let part = if is_coded { shard() } else { wanted(0, 4096) };
            let mut run = Run::new(now, vec![(part, memory)]);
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
        assert!(count > if is_coded { 2000 } else { 10_000 }, "{count}");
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

#[tokio::test(start_paused = true)]
async fn shards_for_the_memory_of_a_program_share_requests_only_with_each_other() {
    let mut run = Run::new(
        Env::seeded(1).now(),
        [0, 0, 1, 2, 0].map(|into| (shard(), into)).into(),
    );
    let (node, mut lanes) = (run.attempts[0].ticket.node, Gather::default());
    for attempt in run.attempts.drain(..) {
        lanes.add(node, attempt);
    }
    assert_eq!([(); 3].map(|()| lanes.take(node).0.len()), [2, 2, 1]);
}

/// Checks protocol BA3.
#[tokio::test(start_paused = true)]
async fn small_parts_on_one_chain_follow_a_choice_and_still_use_all_replicas() {
    let parts = (0..240).map(|number| (wanted(number % 5, 4096), number + 100));
    let run = Run::new(Env::seeded(1).now(), parts.collect());
    let mut by_node = std::collections::BTreeMap::<_, usize>::new();
    for Attempt { item, ticket, .. } in &run.attempts {
        let chain = stripe::chain_of(&run.map, &layout(), item.chunk.index).unwrap();
        assert_eq!((item.chain, item.chain_version), (chain.id, chain.version));
        assert_eq!(stripe::node_of(&run.map, item.target), Ok(ticket.node));
        *by_node.entry(ticket.node).or_default() += 1;
    }
    let fair = run.attempts.len() / by_node.len();
    assert!(
        by_node.len() > 1 && by_node.values().all(|it| it.abs_diff(fair) <= 32),
        "{by_node:?}"
    );
}
