//! The server of the substitute. It keeps the store in its memory.
//!
//! It reads the file `settings` in its directory again and again. Each line has a name and a
//! number:
//!
//! | name | meaning |
//! | --- | --- |
//! | `read_us`, `commit_us` | how long a read or a read version, and a commit take |
//! | `read_versions_per_second` | throttles all transactions except those with the priority `system_immediate`; 0 means no limit |
//! | `away` | with 1, no request is handled |

use std::{
    collections::BTreeMap,
    fs,
    io::{self, BufReader, Write as _},
    net::{TcpListener, TcpStream},
    path::Path,
    sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel},
    thread,
    time::{Duration, Instant},
};

use crate::{
    messages::{Fields, Request},
    store,
};

/// How often the settings are read.
const SETTINGS_EVERY: Duration = Duration::from_millis(50);

/// A request, its number, and where its reply goes.
type Asked = (Request, u64, Sender<Fields>);

#[derive(Default)]
struct Settings {
    read: Duration,
    commit: Duration,
    /// The time between two throttled read versions.
    throttle: Duration,
    is_away: bool,
}

impl Settings {
    fn load(file: &Path) -> Self {
        let (text, mut settings) = (
            fs::read_to_string(file).unwrap_or_default(),
            Self::default(),
        );
        for line in text.lines() {
            match line
                .split_once(' ')
                .map(|(name, number)| (name, number.parse::<u32>()))
            {
                Some(("read_us", Ok(us))) => settings.read = Duration::from_micros(us.into()),
                Some(("commit_us", Ok(us))) => settings.commit = Duration::from_micros(us.into()),
                Some(("read_versions_per_second", Ok(rate))) => {
                    settings.throttle = Duration::from_secs(1).checked_div(rate).unwrap_or_default()
                }
                Some(("away", Ok(away))) => settings.is_away = away != 0,
                _ => crate::abort(&format!("the setting `{line}` is not valid")),
            }
        }
        settings
    }
}

/// Writes the cluster file `fdb.cluster` into a directory, and serves until the process ends.
///
/// # Errors
/// When it cannot listen, or write the file.
pub fn serve(directory: &Path) -> io::Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let new = directory.join("fdb.cluster.new");
    fs::write(
        &new,
        format!("substitute:tests@{}\n", listener.local_addr()?),
    )?;
    fs::rename(new, directory.join("fdb.cluster"))?;
    let ((sender, requests), settings) = (channel(), directory.join("settings"));
    thread::spawn(move || run(&requests, &settings));
    for stream in listener.incoming() {
        let (stream, sender) = (stream?, sender.clone());
        thread::spawn(move || receive(stream, &sender));
    }
    Ok(())
}

fn receive(mut stream: TcpStream, requests: &Sender<Asked>) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let (mut reader, (replies, outgoing)) =
        (BufReader::new(stream.try_clone()?), channel::<Fields>());
    // A thread of its own, so that a client that is suspended stops no other one.
    thread::spawn(move || {
        outgoing
            .iter()
            .try_for_each(|reply| stream.write_all(&reply.to_bytes()))
    });
    while let Some((id, request)) = Fields::read(&mut reader)?.into_request() {
        let _ended = requests.send((request, id, replies.clone())).is_err();
    }
    Ok(())
}

/// Handles each request when its time has come.
fn run(requests: &Receiver<Asked>, file: &Path) {
    let (mut settings, mut loaded, mut throttled) =
        (Settings::load(file), Instant::now(), Instant::now());
    let mut due: BTreeMap<(Instant, u64), Asked> = BTreeMap::new();
    for number in 0.. {
        let next = due
            .keys()
            .next()
            .filter(|_| !settings.is_away)
            .map(|(at, _)| *at);
        let wait = next.map_or(SETTINGS_EVERY, |at| {
            at.saturating_duration_since(Instant::now())
        });
        let asked = match requests.recv_timeout(wait.min(SETTINGS_EVERY)) {
            Err(RecvTimeoutError::Disconnected) => return,
            asked => asked.ok(),
        };
        let now = Instant::now();
        if loaded + SETTINGS_EVERY <= now {
            (settings, loaded) = (Settings::load(file), now);
        }
        if let Some(asked) = asked {
            let (delay, needs_version) = match &asked.0 {
                Request::ReadVersion { is_urgent } => (settings.read, !is_urgent),
                Request::Commit { commit, is_urgent } => {
                    (settings.commit, !is_urgent && commit.read_version.is_none())
                }
                Request::Get { .. } | Request::Page { .. } => (settings.read, false),
            };
            let mut begin = now;
            if needs_version && !settings.throttle.is_zero() {
                throttled = now.max(throttled) + settings.throttle;
                begin = throttled;
            }
            due.insert((begin + delay, number), asked);
        }
        while let Some(first) = due
            .first_entry()
            .filter(|first| first.key().0 <= now && !settings.is_away)
        {
            let (request, id, replies) = first.remove();
            let reply = store::with(|store| request.run(store));
            let _is_gone = replies.send(Fields::of_reply(id, reply)).is_err();
        }
    }
}
