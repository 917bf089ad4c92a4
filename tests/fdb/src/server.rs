//! The server of the substitute. It keeps the store in its memory.
//!
//! It reads the file `settings` in its directory again and again. Each line has a name and a
//! number:
//!
//! | name | meaning |
//! | --- | --- |
//! | `read_us`, `commit_us` | how long a read or a read version, and a commit take; the defaults are 500 and 2000 |
//! | `read_versions_per_second` | throttles all transactions except those with the priority `system_immediate`; 0 means no limit |
//! | `away` | with 1, no request is handled |
//! | `away_for` | the same for one client only, by the order of connections from 1 |
//! | `recovering` | like `away`; at its end, commits under way get 1021 and older versions 1007 |
//! | `locked` | with 1, each request gets 1038 |
//! | `range PREFIX`, `range_us`, `range_error` | reads of these keys take longer, or get that code |
//! | `shard_keys` | a page ends behind one in so many keys; the default is 8 |
//!
//! When a file `save` or `restore` appears, it remembers its content or puts that back, and removes
//! the file. For `count`, it writes the numbers of requests and conflicts to `counts`.

use std::{
    collections::BTreeMap,
    fs,
    io::{self, BufReader, Write as _},
    net::{TcpListener, TcpStream},
    path::Path,
    sync::{
        atomic::Ordering::Relaxed,
        mpsc::{Receiver, RecvTimeoutError, Sender, channel},
    },
    thread,
    time::{Duration, Instant},
};

use crate::{
    COMMIT_UNKNOWN, Code, DATABASE_LOCKED, NOT_COMMITTED,
    messages::{Fields, Reply, Request},
    store,
};

/// How often the settings are read.
const SETTINGS_EVERY: Duration = Duration::from_millis(50);

/// The latencies of a lightly loaded cluster. Without them, tests would not show what a round trip
/// costs.
const READ_LATENCY: Duration = Duration::from_micros(500);
const COMMIT_LATENCY: Duration = Duration::from_millis(2);

/// A request, its number, and where its reply goes.
type Asked = (Request, u64, Client);

/// The number of a connection, and its replies.
type Client = (u32, Sender<Fields>);

#[derive(Default)]
struct Settings {
    read: Duration,
    commit: Duration,
    /// The time between two throttled read versions.
    throttle: Duration,
    is_away: bool,
    away_for: u32,
    is_recovering: bool,
    is_locked: bool,
    range: Option<Vec<u8>>,
    range_delay: Duration,
    range_error: Option<Code>,
}

impl Settings {
    fn load(file: &Path) -> Self {
        let text = fs::read_to_string(file).unwrap_or_default();
        let mut settings = Self {
            read: READ_LATENCY,
            commit: COMMIT_LATENCY,
            ..Self::default()
        };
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
                Some(("away_for", Ok(client))) => settings.away_for = client,
                Some(("recovering", Ok(flag))) => settings.is_recovering = flag != 0,
                Some(("locked", Ok(flag))) => settings.is_locked = flag != 0,
                Some(("range", _)) => settings.range = Some(line["range ".len()..].into()),
                Some(("range_us", Ok(us))) => {
                    settings.range_delay = Duration::from_micros(us.into())
                }
                Some(("range_error", Ok(code))) => settings.range_error = Some(code.cast_signed()),
                Some(("shard_keys", Ok(keys))) => store::SHARD_KEYS.store(keys.into(), Relaxed),
                _ => crate::abort(&format!("the setting `{line}` is not valid")),
            }
        }
        settings
    }

    fn answers(&self, asked: &Asked) -> bool {
        !self.is_away && !self.is_recovering && asked.2.0 != self.away_for
    }

    fn is_in_range(&self, request: &Request) -> bool {
        let key = match request {
            Request::Get { key, .. } => key,
            Request::Page { range, .. } => &range.start,
            _ => return false,
        };
        self.range
            .as_ref()
            .is_some_and(|prefix| key.starts_with(prefix))
    }

    fn run(&self, request: Request, counts: &mut Counts) -> Result<Reply, Code> {
        if let Some(code) = self
            .range_error
            .filter(|_| self.is_in_range(&request))
            .or(self.is_locked.then_some(DATABASE_LOCKED))
        {
            return Err(code);
        }
        let name = match request {
            Request::ReadVersion { .. } => "versions",
            Request::Commit { .. } => "commits",
            _ => "reads",
        };
        let reply = store::with(|store| request.run(store));
        *counts.entry(name).or_default() += 1;
        *counts.entry("conflicts").or_default() += u64::from(matches!(reply, Err(NOT_COMMITTED)));
        reply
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
    for (client, stream) in (1..).zip(listener.incoming()) {
        let (stream, sender) = (stream?, sender.clone());
        thread::spawn(move || receive(stream, client, &sender));
    }
    Ok(())
}

fn receive(mut stream: TcpStream, client: u32, requests: &Sender<Asked>) -> io::Result<()> {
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
        let _ended = requests
            .send((request, id, (client, replies.clone())))
            .is_err();
    }
    Ok(())
}

/// Handles each request when its time has come.
fn run(requests: &Receiver<Asked>, file: &Path) {
    let (mut settings, mut loaded, mut throttled) =
        (Settings::load(file), Instant::now(), Instant::now());
    let (mut due, mut counts) = (Due::new(), Counts::new());
    for number in 0.. {
        let next = due
            .iter()
            .find(|(_, it)| settings.answers(it))
            .map(|((at, _), _)| *at);
        let wait = next.map_or(SETTINGS_EVERY, |at| {
            at.saturating_duration_since(Instant::now())
        });
        let asked = match requests.recv_timeout(wait.min(SETTINGS_EVERY)) {
            Err(RecvTimeoutError::Disconnected) => return,
            asked => asked.ok(),
        };
        let now = Instant::now();
        if loaded + SETTINGS_EVERY <= now {
            let was_recovering = settings.is_recovering;
            (settings, loaded) = (Settings::load(file), now);
            if was_recovering && !settings.is_recovering {
                recover(&mut due);
            }
            obey(file, &counts);
        }
        if let Some(asked) = asked {
            let (delay, needs_version) = match &asked.0 {
                Request::ReadVersion { is_urgent } => (settings.read, !is_urgent),
                Request::Commit { commit, is_urgent } => {
                    (settings.commit, !is_urgent && commit.read_version.is_none())
                }
                read if settings.is_in_range(read) => (settings.read + settings.range_delay, false),
                Request::Get { .. } | Request::Page { .. } => (settings.read, false),
            };
            if begins_round(&asked.0, &due) {
                *counts.entry("rounds").or_default() += 1;
            }
            let mut begin = now;
            if needs_version && !settings.throttle.is_zero() {
                throttled = now.max(throttled) + settings.throttle;
                begin = throttled;
            }
            due.insert((begin + delay, number), asked);
        }
        for (_, (request, id, (_, replies))) in
            due.extract_if(..=(now, u64::MAX), |_, it| settings.answers(it))
        {
            let reply = settings.run(request, &mut counts);
            let _is_gone = replies.send(Fields::of_reply(id, reply)).is_err();
        }
    }
}

type Due = BTreeMap<(Instant, u64), Asked>;
type Counts = BTreeMap<&'static str, u64>;

/// Whether this is a read, and no other one of its version waits. That needs `read_us`.
fn begins_round(request: &Request, due: &Due) -> bool {
    let version = |request: &Request| match request {
        Request::Get { version, .. } | Request::Page { version, .. } => Some(*version),
        _ => None,
    };
    version(request).is_some()
        && due
            .values()
            .rev()
            .all(|it| version(&it.0) != version(request))
}

/// Every second commit under way takes effect, but none of them learns its result.
fn recover(due: &mut Due) {
    for (_, (commit, id, (_, replies))) in
        due.extract_if(.., |_, it| matches!(it.0, Request::Commit { .. }))
    {
        let _has_run = id % 2 == 0 && store::with(|store| commit.run(store)).is_ok();
        let _is_gone = replies
            .send(Fields::of_reply(id, Err(COMMIT_UNKNOWN)))
            .is_err();
    }
    store::with(store::Store::recover);
}

fn obey(settings: &Path, counts: &Counts) {
    for order in ["save", "restore", "count"] {
        let file = settings.with_file_name(order);
        match order {
            _ if !file.exists() => continue,
            "save" => store::with(store::Store::save),
            "restore" => store::with(store::Store::restore),
            _ => {
                let mut all = store::with(|it| it.conflicts.clone());
                all.extend(
                    counts
                        .iter()
                        .map(|(name, count)| ((*name).to_owned(), *count)),
                );
                fs::write(file.with_file_name("counts"), format!("{all:?}"))
                    .expect("the directory exists");
            }
        }
        fs::remove_file(file).expect("the order exists");
    }
}
