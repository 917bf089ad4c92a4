//! Runs seeds: `penstock-sim [--first N] [--seeds N] [--threads N] [--log]`.
//!
//! Prints each seed that violates a rule, with the evidence, and finally a summary.
#![allow(
    clippy::print_stdout,
    reason = "a program for people: what it found is its output"
)]

use std::{
    collections::BTreeMap,
    process::ExitCode,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use common::{
    env::{Env, Instant, Mistake, pause_thread},
    logging::{self, LogFormat},
    sync::Mutex,
};
use sim::{Load, Report};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const HELP: &str = "\
Runs simulated clusters, one for each seed. The same seed always produces exactly the same run.

penstock-sim [OPTIONS]

  --first N    the first seed (default: 1)
  --seeds N    how many seeds (default: 100)
  --threads N  how many run at the same time (default: the number of processors)
  --mistake M  plant one of these mistakes, to test that it is found:
{mistakes}
  --files      the clients use files and a metadata server instead of chunks
  --access     short runs with files, each with one attack on a protected cluster
  --pauses     short runs with files, whose writers pause with unsent data
  --servers    short runs with three metadata servers on FoundationDB, which hang, die and are cut off
  --chains     short runs with two metadata servers whose namespace is on the chains
  --snapshots  short runs with files, of which snapshots and clones are taken
  --coded      the same with erasure coding, and with larger files that are checked byte by byte
  --quotas     like --snapshots, with nearly full quotas whose files are also restored
  --outages    jobs on a hard mount, under faults and outages of up to three hours
  --rebuild N  no other faults: print what it takes to rebuild one of N nodes with the code 8+3
  --scaling    no faults: print how many files 1 to 16 metadata servers create on FoundationDB
  --large N D  print what large events cost the managers of N nodes with D disks each, and 1,000 clients
  --log        print the whole log of each seed that breaks a rule
  --trace      print the logs of the servers to standard error
  --help       this text
";

fn all_mistakes() -> impl Iterator<Item = Mistake> {
    sim::MISTAKES
        .into_iter()
        .chain(sim::FILE_MISTAKES)
        .chain(sim::PAUSE_MISTAKES)
        .chain(sim::MARK_MISTAKES)
        .chain(sim::CHAIN_MISTAKES)
        .chain(sim::LAYER_MISTAKES)
        .chain(sim::CODE_MISTAKES)
        .chain(sim::RARE_MISTAKES)
}

fn help() -> String {
    let mistakes: Vec<_> = all_mistakes()
        .map(|mistake| format!("                 {mistake:?}"))
        .collect();
    HELP.replace("{mistakes}", &mistakes.join("\n"))
}

/// The time between two lines about the progress.
const SAY_EVERY: Duration = Duration::from_secs(10);
/// The time between two checks whether the threads have ended.
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// The real time after which a seed counts as endless. A seed usually takes less than a second.
const SEED_LIMIT: Duration = Duration::from_secs(300);

#[derive(Clone, Copy)]
struct Options {
    first: u64,
    seeds: u64,
    threads: u64,
    mistake: Option<Mistake>,
    load: Load,
    log: bool,
    outages: bool,
    trace: bool,
}

fn load_of(option: &str) -> Option<Load> {
    let loads = [
        Load::Files,
        Load::Access,
        Load::Pauses,
        Load::Servers,
        Load::Chains,
        Load::Snapshots,
        Load::Coded,
        Load::Quotas,
    ];
    loads
        .into_iter()
        .find(|load| format!("--{load:?}").to_lowercase() == option)
}

fn parse(mut arguments: impl Iterator<Item = String>) -> Result<Option<Options>, String> {
    let threads = std::thread::available_parallelism().map_or(1, |cores| cores.get() as u64);
    let mut options = Options {
        first: 1,
        seeds: 100,
        threads,
        mistake: None,
        load: Load::Chunks,
        log: false,
        outages: false,
        trace: false,
    };
    while let Some(argument) = arguments.next() {
        let number = match argument.as_str() {
            "--first" => &mut options.first,
            "--seeds" => &mut options.seeds,
            "--threads" => &mut options.threads,

            "--outages" => {
                options.outages = true;
                continue;
            }
            "--log" => {
                options.log = true;
                continue;
            }
            "--trace" => {
                options.trace = true;
                continue;
            }
            "--mistake" => {
                let name = arguments.next().unwrap_or_default();
                let known = all_mistakes().find(|known| format!("{known:?}") == name);
                options.mistake =
                    Some(known.ok_or(format!("there is no mistake {name:?}; see --help"))?);
                continue;
            }
            "--help" => return Ok(None),
            other => {
                options.load =
                    load_of(other).ok_or(format!("there is no option {other}; see --help"))?;
                continue;
            }
        };
        let value = arguments
            .next()
            .ok_or(format!("{argument} needs a number"))?;
        *number = value
            .parse()
            .map_err(|_| format!("{argument}: {value} is no number"))?;
    }
    options.threads = options.threads.clamp(1, 256);
    Ok(Some(options))
}

/// The total of all runs.
#[derive(Default)]
struct Sum {
    seeds: u64,
    operations: usize,
    successful: usize,
    faults: u64,
    undecided: u32,
    simulated: Duration,
    failed: Vec<u64>,
    /// The seeds that run now, and since when.
    running: BTreeMap<u64, Instant>,
}

impl Sum {
    fn add(&mut self, report: &Report, log: bool) {
        self.running.remove(&report.seed);
        self.seeds += 1;
        self.operations += report.operations.0;
        self.successful += report.operations.1;
        self.faults += u64::from(report.faults);
        self.undecided += report.undecided;
        self.simulated += report.elapsed;
        if report.violations.is_empty() {
            return;
        }
        self.failed.push(report.seed);
        if log {
            for line in &report.log {
                println!("{line}");
            }
        }
        for violation in &report.violations {
            println!("seed {}: {violation}", report.seed);
        }
    }

    fn text(&self) -> String {
        format!(
            "{} seeds, {} operations ({} successful), {} faults, {} h simulated, {} chunks undecided, {} seeds failed",
            self.seeds,
            self.operations,
            self.successful,
            self.faults,
            self.simulated.as_secs() / 3600,
            self.undecided,
            self.failed.len()
        )
    }
}

fn work(options: Options) -> ExitCode {
    let env = Env::real();
    let next = Arc::new(AtomicU64::new(0));
    let sum = Arc::new(Mutex::new(Sum::default()));
    let threads = (0..options.threads).map(|_| {
        let (next, sum, clock) = (next.clone(), sum.clone(), env.clone());
        env.spawn_thread("sim", move || {
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= options.seeds {
                    return;
                }
                let seed = options.first + number;
                sum.lock().running.insert(seed, clock.now());
                let report = if options.outages {
                    sim::directed::jobs::run(seed, options.mistake)
                } else {
                    sim::run_with(seed, options.load, options.mistake)
                };
                sum.lock().add(&report, options.log);
            }
        })
    });
    let threads = match threads.collect::<Result<Vec<_>, _>>() {
        Ok(threads) => threads,
        Err(error) => {
            eprintln!("penstock-sim: cannot start a thread: {error}");
            return ExitCode::FAILURE;
        }
    };
    let have_ended = || threads.iter().all(std::thread::JoinHandle::is_finished);
    let mut said = env.now();
    while !have_ended() {
        pause_thread(LOOK_EVERY);
        let (sum, now) = (sum.lock(), env.now());
        if sum.running.values().any(|since| now - *since > SEED_LIMIT) {
            break;
        }
        if now - said >= SAY_EVERY {
            said = now;
            eprintln!("{}", sum.text());
        }
    }
    let mut sum = sum.lock();
    for (seed, since) in std::mem::take(&mut sum.running) {
        let seconds = (env.now() - since).as_secs();
        // The others were only interrupted.
        if seconds >= SEED_LIMIT.as_secs() || have_ended() {
            println!("seed {seed}: it has panicked, or has not ended after {seconds} s");
            sum.failed.push(seed);
        }
    }
    println!("{}", sum.text());
    if sum.failed.is_empty() {
        return ExitCode::SUCCESS;
    }
    println!("failed: {:?}", sum.failed);
    ExitCode::FAILURE
}

/// Prints one line of JSON for each number of servers.
fn scaling() -> Result<(), String> {
    for servers in [1, 2, 4, 8, 16] {
        let trial = |share_directory| {
            sim::scaling::measure(sim::scaling::Trial::saturating(servers, share_directory))
        };
        let (own, shared) = (trial(false)?, trial(true)?);
        println!(
            r#"{{"servers": {servers}, "own_directories": {:.0}, "one_directory": {:.0}, "commits_per_create": {:.3}}}"#,
            own.creates_per_second, shared.creates_per_second, own.commits_per_create
        );
    }
    Ok(())
}

fn rebuild(nodes: Option<&String>) -> Result<(), String> {
    let nodes = nodes
        .and_then(|it| it.parse().ok())
        .filter(|it| (12..=500).contains(it));
    let nodes = nodes.ok_or("--rebuild needs a number of nodes from 12 to 500")?;
    println!("{:#?}", sim::directed::coded::rebuild(nodes)?);
    Ok(())
}

/// Prints one line for each event.
fn large(numbers: &[String]) -> Result<(), String> {
    let parsed = |nodes: &String, disks: &String| nodes.parse().ok().zip(disks.parse().ok());
    let size = numbers
        .first()
        .zip(numbers.get(1))
        .and_then(|(nodes, disks)| parsed(nodes, disks));
    let size = size.filter(|(nodes, disks)| *nodes >= 10 && *disks > 0);
    let (nodes, disks) = size
        .ok_or("--large needs the number of nodes, at least 10, and that of the disks of each")?;
    println!(
        "| event | seconds | sent by the managers | their CPU, ms | % of a core | maps | changes of chains |"
    );
    println!("| --- | --- | --- | --- | --- | --- | --- |");
    sim::scaling::large::measure(
        sim::scaling::large::Size {
            nodes,
            disks,
            clients: 1000,
        },
        &mut |cost| {
            println!(
                "| {} | {:.1} | {} | {} | {:.1} | {} | {} |",
                cost.event,
                cost.time.as_secs_f64(),
                common::text::bytes(cost.sent_bytes),
                cost.processor_time.as_millis(),
                100.0 * cost.processor_time.div_duration_f64(cost.time),
                cost.maps,
                cost.chain_changes
            );
        },
    )
}

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let measured = match arguments.first().map(String::as_str) {
        Some("--scaling") => Some(scaling()),
        Some("--rebuild") => Some(rebuild(arguments.get(1))),
        Some("--large") => Some(large(&arguments[1..])),
        _ => None,
    };
    if let Some(measured) = measured {
        return measured
            .inspect_err(|error| eprintln!("penstock-sim: {error}"))
            .map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
    }
    match parse(arguments.into_iter()) {
        Ok(Some(options)) => {
            if options.trace
                && let Err(error) = logging::init("info", LogFormat::Text)
            {
                eprintln!("penstock-sim: {error}");
                return ExitCode::FAILURE;
            }
            work(options)
        }
        Ok(None) => {
            print!("{}", help());
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("penstock-sim: {error}");
            ExitCode::FAILURE
        }
    }
}
