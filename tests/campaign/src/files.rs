//! A process that uses the mount: it creates, syncs, renames, reads and removes files. At the end,
//! a mount with empty caches must show exactly the acknowledged state.
//!
//! This runs in a process of its own. When a process starts a program, the copies of all its open
//! files are closed, and closing a file on the mount waits for the servers. So the campaign itself
//! would wait for the servers that it is about to start.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, BufRead as _, BufReader, Write as _},
    path::Path,
    process::{Child, ChildStdin, Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::JoinHandle,
    time::Duration,
};

use ::tests::wait;
use common::env::Env;

use crate::{damage::Damage, ground::Ground, host::Host};

/// With this argument, the program only uses files.
pub(crate) const USE: &str = "use-files";
/// The greatest length of a file.
const BYTES_MAX: u64 = 300_000;
/// The number of files that are kept. Others are removed, so that the disks do not become full.
const KEPT_MAX: usize = 200;
/// The longest pause between two steps.
const PAUSE_MAX: Duration = Duration::from_millis(60);
/// The pause after an error because of a full disk.
const FULL_PAUSE: Duration = Duration::from_secs(1);

/// The process that uses files, as the campaign sees it.
pub(crate) struct FileUser {
    child: Child,
    input: Option<ChildStdin>,
    listener: JoinHandle<Vec<String>>,
}

impl FileUser {
    /// Starts to use `dir`, which must be on the mount.
    ///
    /// # Errors
    /// If the process does not start.
    pub(crate) fn start(env: &Env, ground: &Ground, dir: &Path) -> Result<Self, String> {
        let failed = |error: io::Error| format!("the user of files does not start: {error}");
        let program = std::env::current_exe().map_err(failed)?;
        let mut child = Command::new(program)
            .arg(USE)
            .arg(dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .map_err(failed)?;
        let output = child.stdout.take();
        let output = output.ok_or("the user of files has no output")?;
        let (input, ground) = (child.stdin.take(), ground.clone());
        ground.user_begins(Host::Mount);
        let listener = env.spawn_thread("file-user", move || listen(&ground, output));
        Ok(Self {
            child,
            input,
            listener: listener.map_err(failed)?,
        })
    }

    /// Lets the process complete its present step. Returns the files that must exist, and all wrong
    /// data that it has seen.
    ///
    /// # Errors
    /// If the process did not end in an orderly way.
    pub(crate) fn stop(mut self, ground: &Ground) -> Result<(Acknowledged, Damage), String> {
        drop(self.input.take());
        let lines = self.listener.join();
        ground.user_ends(Host::Mount);
        let lines = lines.map_err(|_| "the listener to the user of files panicked".to_owned())?;
        let status = self.child.wait().map_err(|error| error.to_string())?;
        if !status.success() {
            return Err(format!("the user of files ended with {status}: {lines:?}"));
        }
        let (mut kept, mut damage) = (Acknowledged::new(), Damage::default());
        for line in lines {
            let number = |text: &str| {
                let number = text.parse::<u64>();
                number.map_err(|_| format!("{text} is no number: {line}"))
            };
            match line.split(' ').collect::<Vec<_>>()[..] {
                ["kept", name, seed] => drop(kept.insert(name.to_owned(), number(seed)?)),
                ["damage", lost, wrong] => {
                    damage.lost += number(lost)?;
                    damage.wrong += number(wrong)?;
                }
                _ => damage.found.push(line.clone()),
            }
        }
        Ok((kept, damage))
    }
}

/// Reads the output of the process until it ends, and reports its successes at once.
fn listen(ground: &Ground, output: impl io::Read) -> Vec<String> {
    let mut others = Vec::new();
    for line in BufReader::new(output).lines().map_while(Result::ok) {
        match line.split_once(' ') {
            Some(("done", what)) => ground.success(Host::Mount, format_args!("{what}")),
            Some(("full", what)) => ground.refused(Host::Mount, format_args!("{what}")),
            _ => others.push(line),
        }
    }
    others
}

/// Acknowledged files: the name, and the seed of the content.
pub(crate) type Acknowledged = BTreeMap<String, u64>;

/// Compares a directory with its expected content.
pub(crate) fn compare(dir: &Path, kept: &Acknowledged) -> Damage {
    let mut damage = Damage::default();
    for (name, seed) in kept {
        let expected = content(*seed);
        match fs::read(dir.join(name)) {
            Ok(found) => damage.compare(name, &found, &expected),
            Err(error) => {
                damage.lost += expected.len() as u64;
                let text = format!("{name} was acknowledged: {error}");
                damage.found.push(text);
            }
        }
    }
    match fs::read_dir(dir) {
        Ok(entries) => {
            for entry in entries.flatten() {
                let name = entry.file_name().to_string_lossy().into_owned();
                if !kept.contains_key(&name) {
                    damage.wrong += entry.metadata().map_or(0, |metadata| metadata.len());
                    let text = format!("{name} was removed, or never finished");
                    damage.found.push(text);
                }
            }
        }
        Err(error) => damage.found.push(format!("{}: {error}", dir.display())),
    }
    damage
}

/// The content of a file.
fn content(seed: u64) -> Vec<u8> {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let length = usize::try_from(state % BYTES_MAX).unwrap_or(0);
    let mut bytes = Vec::with_capacity(length + 8);
    while bytes.len() < length {
        state = state.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1);
        bytes.extend(state.to_le_bytes());
    }
    bytes.truncate(length);
    bytes
}

/// The work of the process, until its input ends.
pub(crate) fn use_files(dir: &Path) -> io::Result<()> {
    let stop = Arc::new(AtomicBool::new(false));
    let (env, told) = (Env::real(), stop.clone());
    env.spawn_thread("stop", move || {
        // The end of the input is the signal to stop, whatever caused it.
        let _ended = io::copy(&mut io::stdin(), &mut io::sink());
        told.store(true, Ordering::Relaxed);
    })?;
    fs::create_dir_all(dir)?;
    let mut user = User {
        env,
        dir,
        kept: Acknowledged::new(),
        number: 0,
        doing: String::new(),
        damage: Damage::default(),
    };
    while !stop.load(Ordering::Relaxed) {
        let done = user.step();
        let (number, doing) = (user.number, &user.doing);
        let line = match done {
            Ok(()) => format!("done {doing}"),
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                wait::pause(FULL_PAUSE);
                format!("full {doing}")
            }
            Err(error) => format!("step {number}, {doing}: {error}"),
        };
        say(&line)?;
        let pause = user.env.random_below(PAUSE_MAX.as_micros() as u64);
        wait::pause(Duration::from_micros(pause));
    }
    for (name, seed) in &user.kept {
        say(&format!("kept {name} {seed}"))?;
    }
    let Damage { lost, wrong, found } = &user.damage;
    say(&format!("damage {lost} {wrong}"))?;
    found.iter().try_for_each(|line| say(line))
}

fn say(line: &str) -> io::Result<()> {
    let mut output = io::stdout().lock();
    writeln!(output, "{line}")?;
    output.flush()
}

struct User<'a> {
    env: Env,
    dir: &'a Path,
    kept: Acknowledged,
    number: u64,
    /// The present step.
    doing: String,
    /// Wrong data that reads have returned.
    damage: Damage,
}

impl User<'_> {
    /// Performs one operation, as users do.
    fn step(&mut self) -> io::Result<()> {
        self.number += 1;
        let old = self.any();
        match (self.env.random_below(6), old) {
            (0, Some((name, seed))) => {
                self.doing = format!("reading {name}");
                let found = fs::read(self.dir.join(&name))?;
                self.damage.compare(&name, &found, &content(seed));
                Ok(())
            }
            (1, Some((name, seed))) => {
                let new = format!("renamed-{}", self.number);
                self.doing = format!("renaming {name}");
                fs::rename(self.dir.join(&name), self.dir.join(&new))?;
                self.kept.remove(&name);
                self.kept.insert(new, seed);
                Ok(())
            }
            (_, Some((name, _))) if self.kept.len() >= KEPT_MAX => {
                self.doing = format!("removing {name}");
                fs::remove_file(self.dir.join(&name))?;
                self.kept.remove(&name);
                Ok(())
            }
            _ => self.make(),
        }
    }

    /// Creates a new file. If this fails, the file is removed.
    fn make(&mut self) -> io::Result<()> {
        let seed = self.number;
        let name = format!("file-{seed}");
        self.doing = format!("making {name}");
        let path = self.dir.join(&name);
        let write = || {
            let mut file = File::create(&path)?;
            file.write_all(&content(seed))?;
            file.sync_all()
        };
        if let Err(error) = write() {
            match fs::remove_file(&path) {
                Err(removal) if removal.kind() != io::ErrorKind::NotFound => return Err(removal),
                _ => return Err(error),
            }
        }
        self.kept.insert(name, seed);
        Ok(())
    }

    fn any(&self) -> Option<(String, u64)> {
        let count = u64::try_from(self.kept.len())
            .ok()
            .filter(|count| *count > 0)?;
        let index = usize::try_from(self.env.random_below(count)).ok()?;
        let (name, seed) = self.kept.iter().nth(index)?;
        Some((name.clone(), *seed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_a_changed_and_a_strange_file_are_found() {
        let dir = tempfile::tempdir().unwrap();
        let mut user = User {
            env: Env::real(),
            dir: dir.path(),
            kept: Acknowledged::new(),
            number: 0,
            doing: String::new(),
            damage: Damage::default(),
        };
        for _ in 0..3 {
            user.number += 1;
            user.make().unwrap();
        }
        assert_eq!(compare(dir.path(), &user.kept), Damage::default());
        fs::remove_file(dir.path().join("file-1")).unwrap();
        fs::write(dir.path().join("file-2"), b"other").unwrap();
        fs::write(dir.path().join("file-9"), b"strange").unwrap();
        let damage = compare(dir.path(), &user.kept);
        let wrong = damage.found.join("\n");
        for part in [
            "file-1 was acknowledged",
            "file-2: 5 bytes",
            "file-9 was removed",
        ] {
            assert!(wrong.contains(part), "{wrong}");
        }
    }

    #[test]
    fn on_a_sound_file_system_all_acknowledged_files_exist() {
        let dir = tempfile::tempdir().unwrap();
        let mut user = User {
            env: Env::real(),
            dir: dir.path(),
            kept: Acknowledged::new(),
            number: 0,
            doing: String::new(),
            damage: Damage::default(),
        };
        for _ in 0..300 {
            user.step().unwrap();
        }
        assert!(user.kept.len() > 100 && user.kept.len() <= KEPT_MAX);
        assert_eq!(compare(dir.path(), &user.kept), Damage::default());
    }
}
