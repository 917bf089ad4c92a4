//! The command line of the benchmark. It is parsed by hand, because only the program `penstock`
//! depends on clap.

use std::{path::PathBuf, time::Duration};

use super::{child::Task, records};

const HELP: &str = "\
Compares the chunk engine with fio on the same disk.

cargo bench -p penstock-engine [-- [OPTIONS] [SECTION...]]

Sections: reads, writes, overwrites, records (default: all)

  --dir DIR      directory for the data (default: target/bench); must be absolute, because cargo changes the directory
  --size BYTES   size of the data set, with an optional unit K, M or G (default: 1G)
  --seconds N    duration of each measurement in each round (default: 3; with --full: 10)
  --rounds N     number of alternating rounds of the engine and fio (default: 3; with --full: 5)
  --threads N    threads for the engine and its callers (default: 1, like fio)
  --chunks N     number of chunks for measuring records (default: 200000; with --full: 1000000)
  --full         measure longer, and with a million chunks
  --json         print one JSON object instead of the table
  --help         print this text

The benchmark needs 1 GiB of free space plus the largest of these: four times --size, 12 KiB for each of
--chunks, and 8 GiB (with --full: 16 GiB).";

/// The default number of threads that run the engine. fio uses one thread as well.
pub(crate) const THREADS: u32 = 1;

/// A part of the benchmark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Section {
    Reads,
    Writes,
    Overwrites,
    Records,
}

/// What to measure, and how.
#[derive(Clone, Debug)]
pub(crate) struct Options {
    pub(crate) dir: PathBuf,
    /// The size of the data set in bytes.
    pub(crate) size: u64,
    /// The duration of each measurement.
    pub(crate) seconds: u64,
    pub(crate) rounds: u32,
    /// The number of threads that run the engine.
    pub(crate) threads: u32,
    /// The number of small chunks for measuring records.
    pub(crate) chunks: u32,
    /// The number of chunks of full size for measuring records.
    pub(crate) large_chunks: u32,
    pub(crate) json: bool,
    /// The sections to run; all when empty.
    sections: Vec<Section>,
}

impl Options {
    pub(crate) fn wants(&self, section: Section) -> bool {
        self.sections.is_empty() || self.sections.contains(&section)
    }

    pub(crate) fn time(&self) -> Duration {
        Duration::from_secs(self.seconds)
    }

    /// The maximum space in use at any time.
    pub(crate) fn space_needed(&self) -> u64 {
        let records = if self.wants(Section::Records) {
            records::space_needed(self)
        } else {
            0
        };
        // Space for the file of fio, for the chunks, and for as many replaced chunks that are not
        // free yet.
        (4 * self.size).max(records)
    }
}

/// What the command line requests.
pub(crate) enum Invocation {
    Help,
    Measure(Options),
    /// A child process of the benchmark.
    Child(Task),
}

#[derive(Default)]
struct Given {
    dir: Option<PathBuf>,
    size: Option<u64>,
    seconds: Option<u64>,
    rounds: Option<u32>,
    threads: Option<u32>,
    chunks: Option<u32>,
    full: bool,
    json: bool,
    sections: Vec<Section>,
}

pub(crate) fn parse(arguments: impl Iterator<Item = String>) -> Result<Invocation, String> {
    let mut arguments = arguments;
    let mut given = Given::default();
    while let Some(argument) = arguments.next() {
        let mut value = || {
            let value = arguments.next();
            value.ok_or_else(|| format!("{argument} needs a value; see --help"))
        };
        match argument.as_str() {
            "--help" | "-h" => return Ok(Invocation::Help),
            super::child::FLAG => return Task::parse(arguments).map(Invocation::Child),
            // Cargo adds this option.
            "--bench" => {}
            "--full" => given.full = true,
            "--json" => given.json = true,
            "--dir" => given.dir = Some(value()?.into()),
            "--size" => given.size = Some(bytes(&value()?)?),
            "--seconds" => given.seconds = Some(positive(&value()?)?.into()),
            "--rounds" => given.rounds = Some(positive(&value()?)?),
            "--threads" => given.threads = Some(positive(&value()?)?),
            "--chunks" => given.chunks = Some(positive(&value()?)?),
            "reads" => given.sections.push(Section::Reads),
            "writes" => given.sections.push(Section::Writes),
            "overwrites" => given.sections.push(Section::Overwrites),
            "records" => given.sections.push(Section::Records),
            _ => return Err(format!("unknown argument {argument:?}; see --help")),
        }
    }
    given.complete().map(Invocation::Measure)
}

impl Given {
    fn complete(self) -> Result<Options, String> {
        let pick = |quick: u32, full: u32| if self.full { full } else { quick };
        // Next to cargo's directory for temporary files, so that CARGO_TARGET_DIR applies.
        let default_dir = || PathBuf::from(env!("CARGO_TARGET_TMPDIR")).with_file_name("bench");
        let size = self.size.unwrap_or(1 << 30);
        // Every task needs several chunks of its own to choose from.
        if size < 128 << 20 {
            return Err("--size must be at least 128M".to_owned());
        }
        Ok(Options {
            dir: self.dir.unwrap_or_else(default_dir),
            // Whole chunks.
            size: size - size % u64::from(measure::LARGE_BYTES),
            seconds: self.seconds.unwrap_or(pick(3, 10).into()),
            rounds: self.rounds.unwrap_or(pick(3, 5)),
            threads: self.threads.unwrap_or(THREADS),
            chunks: self.chunks.unwrap_or(pick(200_000, 1_000_000)),
            large_chunks: pick(8 << 10, 16 << 10),
            json: self.json,
            sections: self.sections,
        })
    }
}

fn positive(text: &str) -> Result<u32, String> {
    let number = text.parse().ok().filter(|&number| number > 0);
    number.ok_or_else(|| format!("{text:?} is not a positive number"))
}

fn bytes(text: &str) -> Result<u64, String> {
    let digits = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let unit = match &text[digits.len()..] {
        "" => 1,
        "K" | "k" => 1 << 10,
        "M" | "m" => 1 << 20,
        "G" | "g" => 1_u64 << 30,
        _ => 0,
    };
    let number = digits.parse::<u64>().ok();
    let bytes = number.and_then(|number| number.checked_mul(unit));
    bytes
        .filter(|&bytes| bytes > 0)
        .ok_or_else(|| format!("{text:?} is not a number of bytes"))
}

#[allow(clippy::print_stdout, reason = "the user requested the text")]
pub(crate) fn print_help() {
    println!("{HELP}");
}
