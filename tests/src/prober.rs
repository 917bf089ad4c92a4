//! A process that continuously creates, writes, syncs, reads, renames, lists and removes small
//! files. It records each error and the longest time of one round. This shows the effect of a
//! killed server on users.

use std::{
    env,
    fs::{self, File},
    io::{self, BufRead as _, BufReader, Read as _, Write as _},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use common::env::Env;
use serde::{Deserialize, Serialize};

use crate::wait;

/// The pause between two rounds, so that the prober itself causes little load.
const REST: Duration = Duration::from_millis(20);
/// The environment variable with the directory, for the process of the prober.
const DIR_VARIABLE: &str = "PENSTOCK_TEST_PROBE_DIR";
/// The line with the result starts with this. The test harness prints other lines around it.
const RESULT: &str = "seen: ";

/// What a prober has observed.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Seen {
    /// The number of completed rounds.
    pub rounds: u64,
    /// The longest one.
    pub longest: Duration,
    /// Every error.
    pub errors: Vec<String>,
}

/// A running prober. Dropping it stops it.
#[derive(Debug)]
pub struct Prober(Child);

impl Prober {
    /// Starts a prober in `dir`, which is created.
    ///
    /// The prober runs in a process of its own, which executes this program again. When a process
    /// starts a program, the copies of all its open files are closed, and closing a file on the
    /// mount waits for the servers. So a thread of the test would delay the very command that
    /// restarts a server.
    pub fn start(dir: &Path) -> Self {
        fs::create_dir_all(dir).expect("the prober's directory can be made");
        let child = Command::new(env::current_exe().expect("a program knows its file"))
            .args(["prober_process", "--include-ignored", "--nocapture"])
            .env(DIR_VARIABLE, dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn();
        Self(child.expect("the prober's process can be started"))
    }

    /// Stops the prober and returns what it has observed.
    pub fn stop(mut self) -> Seen {
        drop(self.0.stdin.take());
        let output = self.0.stdout.take().expect("it was piped");
        let lines = BufReader::new(output).lines().map_while(Result::ok);
        let result = lines
            .filter_map(|line| Some(line.split_once(RESULT)?.1.to_owned()))
            .last()
            .expect("the prober tells what it has seen");
        serde_json::from_str(&result).expect("a prober's result")
    }

    /// Stops the prober. Panics if there was an error, or a round longer than `limit`. Returns the
    /// longest time.
    pub fn expect_no_error(self, limit: Duration) -> Duration {
        let seen = self.stop();
        assert!(
            seen.errors.is_empty(),
            "the user saw errors: {:?}",
            seen.errors
        );
        assert!(seen.rounds > 0, "the prober did nothing");
        assert!(
            seen.longest <= limit,
            "the longest stall was {:?}, at most {limit:?} is allowed",
            seen.longest
        );
        seen.longest
    }
}

impl Drop for Prober {
    fn drop(&mut self) {
        // The prober stops at the end of its input, after the present round.
        drop(self.0.stdin.take());
        if let Err(error) = self.0.wait() {
            crate::run::note(&format!("the prober does not end: {error}"));
        }
    }
}

/// Runs the prober if this process was started for it; otherwise does nothing. Each program that
/// uses probers calls this from a test named `prober_process`.
pub fn process() {
    let dir = PathBuf::from(env::var_os(DIR_VARIABLE).expect(DIR_VARIABLE));
    let stop = Arc::new(AtomicBool::new(false));
    let told = stop.clone();
    let listener = Env::real().spawn_thread("prober-stop", move || {
        let mut rest = Vec::new();
        // The end of the input is the signal to stop, whatever caused it.
        let _ended = io::stdin().read_to_end(&mut rest);
        told.store(true, Ordering::Relaxed);
    });
    listener.expect("the system has room for a thread");
    let seen = serde_json::to_string(&probe(&dir, &stop)).expect("a prober's result");
    let line = format!("\n{RESULT}{seen}\n");
    io::stdout()
        .write_all(line.as_bytes())
        .expect("the process that started the prober reads its output");
}

fn probe(dir: &Path, stop: &AtomicBool) -> Seen {
    let mut seen = Seen::default();
    while !stop.load(Ordering::Relaxed) {
        let begin = wait::now();
        if let Err(error) = round(dir, seen.rounds) {
            seen.errors.push(format!("round {}: {error}", seen.rounds));
        }
        seen.longest = seen.longest.max(wait::now().duration_since(begin));
        seen.rounds += 1;
        wait::pause(REST);
    }
    seen
}

fn round(dir: &Path, number: u64) -> io::Result<()> {
    let (first, second): (PathBuf, PathBuf) = (dir.join("first"), dir.join("second"));
    let content = vec![u8::try_from(number % 251).unwrap_or_default(); 10_000];
    let mut file = File::create(&first)?;
    file.write_all(&content)?;
    file.sync_all()?;
    drop(file);
    fs::rename(&first, &second)?;
    let found = fs::read(&second)?;
    if found != content {
        return Err(io::Error::other("read something else than was written"));
    }
    let names = fs::read_dir(dir)?.count();
    if names != 1 {
        return Err(io::Error::other(format!(
            "the directory lists {names} names, not 1"
        )));
    }
    fs::remove_file(&second)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// This is not a test: probers run in it.
    #[test]
    #[ignore = "another test starts it as a process"]
    fn prober_process() {
        process();
    }

    #[test]
    fn a_sound_file_system_gives_no_error() {
        let dir = tempfile::tempdir().unwrap();
        let prober = Prober::start(&dir.path().join("probe"));
        wait::until("a file", Duration::from_secs(5), || {
            let seen = fs::read_dir(dir.path().join("probe")).map_err(|error| error.to_string())?;
            if seen.count() > 0 {
                Ok(())
            } else {
                Err("nothing yet".to_owned())
            }
        });
        prober.expect_no_error(Duration::from_secs(5));
    }
}
