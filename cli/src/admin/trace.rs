//! `penstock admin trace`: collects the lines about a slow request from the logs of all processes.
//!
//! The lines are those of `common::trace`, as text or JSON. A request that carried parts of several
//! others has its own id, and its line lists their ids. So the output for an id also contains the
//! lines of the requests that carried parts of it.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::{self, BufRead as _, BufReader, Read as _, Seek as _, SeekFrom},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, bail};
use clap::Args as ClapArgs;
use common::{collect::CollectTree as _, env::Env, trace::TraceId};
use rustix::io::Errno;
use serde::Serialize;
use types::access::without_key;

use super::word;
use crate::{
    cluster::{self, Cluster, ClusterArgs},
    out,
};

/// Every line about a slow request contains this text.
const MARK: &str = "slow request";
/// The number of requests that are listed if no id is given.
const LATEST: usize = 20;
/// The maximum length of a line. The rest of a longer line is skipped, because the file may not be
/// a log.
const LINE_BYTES_MAX: u64 = 64 << 10;
/// How long the managers may take to return the addresses of the servers.
const NAMES_LIMIT: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, ClapArgs)]
#[command(after_help = "\
Every process logs a request that takes longer than 1 s (PENSTOCK_SLOW_MS), with an id that is the same in all processes. The last line
of a request names the server that did not answer.

Logs of `dev up` are found through the cluster file. On a real cluster, copy the logs of the machines into one directory first.

Examples:
  penstock admin trace                             the latest slow requests
  penstock admin trace 5f0c9a27e1b3d846            one request, from the mount to the last server
  penstock admin trace 5f0c9a27e1b3d846 --logs ./collected")]
pub(crate) struct TraceArgs {
    /// The trace id of a request. Without an id, the latest slow requests are listed.
    pub(crate) id: Option<common::trace::TraceId>,
    /// Log files, or directories with log files. Default: the directory `logs` beside the cluster
    /// file.
    #[arg(long, value_name = "PATH", num_args = 1..)]
    pub(crate) logs: Vec<PathBuf>,
}

/// A line about a slow request. The JSON form is a stable interface.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct Line {
    /// The time as in the log, in UTC. Sorting it as text sorts by time.
    time: String,
    /// The name of the log without `.log`.
    log: String,
    #[serde(serialize_with = "as_text")]
    trace: TraceId,
    text: String,
}

fn as_text<S: serde::Serializer>(id: &TraceId, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(id)
}

/// Runs the command.
pub(super) async fn run(
    env: &Env,
    cluster: &ClusterArgs,
    args: &TraceArgs,
    json: bool,
) -> anyhow::Result<()> {
    let (logs, cluster, id) = (args.logs.clone(), cluster.clone(), args.id);
    let found = cluster::file(&cluster);
    let beside = found.as_ref().ok().map(|file| file.with_file_name("logs"));
    let lines = env.blocking(move || read_all(&logs, beside)).await?;
    let lines = match id {
        Some(id) => of_request(&lines, id),
        None => latest(lines),
    };
    if json {
        return out::json(&lines);
    }
    if lines.is_empty() {
        let what = id.map_or("no slow request".to_owned(), |id| {
            format!("nothing about {id}")
        });
        out::say(&format!("the logs have {what}"));
        return Ok(());
    }
    let names = match &found {
        Ok(file) => names(env, file).await,
        Err(_) => BTreeMap::new(),
    };
    for line in &lines {
        let text = with_names(&line.text, &names);
        out::say(&format!("{} {:<12} {text}", line.time, line.log));
    }
    Ok(())
}

/// All lines about slow requests, in the order of their times. Warns about files that cannot be
/// read, and fails if that applies to all of them.
fn read_all(logs: &[PathBuf], beside: Option<PathBuf>) -> anyhow::Result<Vec<Line>> {
    let files = match (logs, beside) {
        ([], Some(beside)) if beside.is_dir() => log_files(&beside)?,
        ([], _) => bail!(
            "there is no directory `logs` beside the cluster file; collect the logs of all machines and name them with --logs"
        ),
        (logs, _) => {
            let mut files = Vec::new();
            for path in logs {
                if path.is_dir() {
                    files.extend(log_files(path)?)
                } else {
                    files.push(path.clone())
                }
            }
            files
        }
    };
    let (mut lines, mut unreadable) = (Vec::new(), 0);
    for path in &files {
        if let Err(error) = read(path, &mut lines) {
            unreadable += 1;
            let warning = format!("cannot read the log {}: {error}", path.display());
            out::warn(&printable(&warning));
        }
    }
    if unreadable > 0 && unreadable == files.len() {
        bail!("none of the logs can be read");
    }
    lines.sort();
    Ok(lines)
}

fn log_files(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let entries = fs::read_dir(dir).with_context(|| format!("cannot list {}", dir.display()))?;
    let paths = entries.map(|entry| Ok(entry?.path()));
    let paths: Vec<PathBuf> = paths.collect::<std::io::Result<_>>()?;
    Ok(paths.into_iter().filter(|path| path.is_file()).collect())
}

fn read(path: &Path, lines: &mut Vec<Line>) -> io::Result<()> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let log = name.strip_suffix(".log").unwrap_or(&name);
    let (mut file, mut line) = (BufReader::new(File::open(path)?), Vec::new());
    while read_line(&mut file, &mut line)? {
        // A crash can leave an incomplete line, and other programs can write any bytes.
        lines.extend(parse(log, &String::from_utf8_lossy(&line)));
    }
    Ok(())
}

/// Reads the next line without its end, and at most `LINE_BYTES_MAX` of it. Returns false at the
/// end of the file. The rest of a long line with zero bytes, which no log contains, counts as
/// further lines.
fn read_line(file: &mut BufReader<File>, line: &mut Vec<u8>) -> io::Result<bool> {
    line.clear();
    let read = file.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', line)?;
    if line.last() == Some(&b'\n') {
        line.pop();
    } else if read > 0 && !(line.contains(&0) && skip_hole(file)?) {
        file.skip_until(b'\n')?;
    }
    Ok(read > 0)
}

/// Skips a hole at the current position. Files such as `/var/log/lastlog` can have holes of many
/// gigabytes, and reading them would take minutes. Returns false if the file cannot have holes.
fn skip_hole(file: &mut BufReader<File>) -> io::Result<bool> {
    let Ok(position) = file.stream_position() else {
        return Ok(false);
    };
    let next = match rustix::fs::seek(file.get_ref(), rustix::fs::SeekFrom::Data(position)) {
        Ok(data) => SeekFrom::Start(data),
        // There is no more data.
        Err(Errno::NXIO) => SeekFrom::End(0),
        Err(_) => SeekFrom::Start(position),
    };
    file.seek(next)?;
    Ok(true)
}

/// Replaces control characters, which could change what a terminal shows.
fn printable(text: &str) -> String {
    text.replace(char::is_control, "\u{fffd}")
}

/// Parses a line of a log. `None` if it is not about a slow request.
fn parse(log: &str, text: &str) -> Option<Line> {
    if !text.contains(MARK) {
        return None;
    }
    let (time, text) = if text.starts_with('{') {
        from_json(text)?
    } else {
        let (time, rest) = text.split_once(' ')?;
        let start = rest.find(MARK)?;
        (time.to_owned(), rest[start..].to_owned())
    };
    Some(Line {
        trace: field(&text, "trace")?.parse().ok()?,
        time: printable(&time),
        log: printable(log),
        text: printable(&text),
    })
}

/// The time of a line in JSON, and its other fields in the text format.
fn from_json(text: &str) -> Option<(String, String)> {
    let line: serde_json::Value = serde_json::from_str(text).ok()?;
    let fields = line.get("fields")?.as_object()?;
    let mut text = fields.get("message")?.as_str()?.to_owned();
    let (last, others): (Vec<_>, Vec<_>) = fields
        .iter()
        .filter(|(name, _)| *name != "message")
        .partition(|(name, _)| *name == "steps");
    for (name, value) in others.into_iter().chain(last) {
        let value = value
            .as_str()
            .map_or_else(|| value.to_string(), str::to_owned);
        text.push_str(&format!(" {name}={value}"));
    }
    Some((line.get("timestamp")?.as_str()?.to_owned(), text))
}

/// The value of a field without spaces.
fn field<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = text.split_once(&format!(" {name}="))?;
    rest.split(' ').next()
}

/// The requests of which the line's request carried parts.
fn carried(text: &str) -> impl Iterator<Item = TraceId> {
    let list = text.split_once(" carries=[").map_or("", |(_, rest)| rest);
    let list = list.split(']').next().unwrap_or_default();
    list.split(", ").filter_map(|id| id.parse().ok())
}

/// The requests that the line's request waited for.
fn waited_for(text: &str) -> impl Iterator<Item = TraceId> {
    let mentions = text.split("(request ").skip(1);
    mentions.filter_map(|rest| rest.get(..16)?.parse().ok())
}

/// The lines of a request, of those that it carried, and of those that carried it or that it waited
/// for.
fn of_request(lines: &[Line], id: TraceId) -> Vec<Line> {
    let own = lines.iter().filter(|line| line.trace == id);
    let mut ids: BTreeSet<TraceId> = own.flat_map(|line| carried(&line.text)).collect_tree();
    ids.insert(id);
    loop {
        let before = ids.len();
        for line in lines {
            if carried(&line.text).any(|id| ids.contains(&id)) {
                ids.insert(line.trace);
            }
            if ids.contains(&line.trace) {
                ids.extend(waited_for(&line.text));
            }
        }
        if ids.len() == before {
            break;
        }
    }
    let lines = lines.iter().filter(|line| ids.contains(&line.trace));
    lines.cloned().collect()
}

/// The newest line of each of the latest requests. A line of the process in which the request began
/// is preferred.
fn latest(lines: Vec<Line>) -> Vec<Line> {
    let mut newest: BTreeMap<TraceId, Line> = BTreeMap::new();
    let began_here = |line: &Line| field(&line.text, "from").is_none();
    for line in lines {
        let known = newest.get(&line.trace);
        if known.is_none_or(|known| began_here(&line) || !began_here(known)) {
            newest.insert(line.trace, line);
        }
    }
    // Omit requests that carried parts of others. The lines of those others lead to them.
    let mut latest: Vec<Line> = newest.into_values().collect();
    latest.retain(|line| !began_here(line) || carried(&line.text).next().is_none());
    latest.sort();
    latest.split_off(latest.len().saturating_sub(LATEST))
}

/// The names of the servers by address. Empty if the managers do not answer, because they may be
/// the slow part.
async fn names(env: &Env, file: &Path) -> BTreeMap<String, String> {
    let asked = async { Cluster::open(env, file).ok()?.routing().await.ok() };
    let map = env.timeout(NAMES_LIMIT, asked).await.ok().flatten();
    let nodes = map.into_iter().flat_map(|map| map.nodes.into_values());
    let named = nodes.flat_map(|node| {
        let name = format!("{} node {}", word(&node.kind), node.id);
        let addresses = node.addresses.into_iter();
        addresses.map(move |address| (without_key(&address).to_owned(), name.clone()))
    });
    named.collect_tree()
}

/// Adds the name of the server to each known address in the text.
fn with_names(text: &str, names: &BTreeMap<String, String>) -> String {
    let mut text = text.to_owned();
    for (address, name) in names {
        // The parentheses ensure that an address is not found within a longer one.
        text = text.replace(&format!("({address})"), &format!("({address}, {name})"));
    }
    text
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    const A: &str = "00000000000000aa";
    const B: &str = "00000000000000bb";
    const C: &str = "00000000000000cc";

    fn lines() -> Vec<Line> {
        let text = |second: u32, rest: String| {
            format!(
                "2026-12-20T14:00:{second:02}.000000Z  WARN common::trace: slow request, still running {rest}"
            )
        };
        let json = format!(
            r#"{{"timestamp":"2026-12-20T14:00:03.000000Z","level":"WARN","fields":{{"message":"slow request, still running",
            "trace":"{C}","operation":"storage.UpdateChunks","from":"1.2.3.4:9","took_ms":1000,"steps":"disk 900 ms"}}}}"#
        );
        let lines = [
            (
                "mount",
                text(
                    1,
                    format!("trace={A} operation=\"write\" took_ms=1000 steps=update 999 ms"),
                ),
            ),
            (
                "mount",
                text(
                    2,
                    format!(
                        "trace={C} operation=\"update\" took_ms=1000 carries=[{A}, {B}] steps=x 999 ms (1.2.3.4:5)"
                    ),
                ),
            ),
            ("storage-1", json.replace('\n', "")),
            (
                "storage-1",
                "2026-12-20T14:00:04.000000Z  INFO storage: something else".to_owned(),
            ),
            (
                "mount",
                text(
                    5,
                    format!("trace={B} operation=\"write\" took_ms=1000 steps=update 999 ms"),
                ),
            ),
        ];
        lines
            .iter()
            .filter_map(|(log, text)| parse(log, text))
            .collect()
    }

    #[test]
    fn a_request_is_followed_into_those_that_carried_it() {
        let lines = lines();
        assert_eq!(lines.len(), 4);
        let ids = |found: &[Line]| {
            found
                .iter()
                .map(|line| line.trace.to_string())
                .collect::<Vec<_>>()
        };
        assert_eq!(ids(&of_request(&lines, A.parse().unwrap())), [A, C, C]);
        assert_eq!(ids(&of_request(&lines, C.parse().unwrap())), [A, C, C, B]);
        let served = &lines[2];
        assert_eq!(served.log, "storage-1");
        assert!(
            served.text.ends_with("steps=disk 900 ms"),
            "{}",
            served.text
        );
    }

    #[test]
    fn the_latest_requests_are_those_of_users() {
        let latest = latest(lines());
        let ids: Vec<_> = latest.iter().map(|line| line.trace.to_string()).collect();
        assert_eq!(ids, [A, B]);
    }

    #[test]
    fn files_that_are_no_logs_do_no_harm() {
        let dir = tempfile::tempdir().unwrap();
        let (log, missing) = (dir.path().join("a.log"), dir.path().join("missing"));
        let slow = |end: &str| format!("T WARN slow request trace={A} steps=x{end}");
        let long = "y".repeat(200_000);
        let text = format!(
            "{long}{}\n{}\n{}",
            slow(""),
            slow(&long),
            slow("\u{1b}[2J\u{9b}")
        );
        fs::write(&log, text).unwrap();
        let lines = read_all(&[missing.clone(), log], None).unwrap();
        assert_eq!(lines.len(), 2);
        assert!(lines[0].text.len() < 65_536 && lines[1].text.len() < 65_536);
        assert!(
            lines
                .iter()
                .any(|line| line.text.ends_with("steps=x\u{fffd}[2J\u{fffd}"))
        );
        assert!(read_all(&[missing], None).is_err());
    }

    #[test]
    fn holes_of_sparse_files_are_not_read() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("sparse");
        let mut file = File::create(&path).unwrap();
        file.write_all(b"x").unwrap();
        file.seek(SeekFrom::Start(1 << 40)).unwrap();
        let slow = format!("\nT WARN slow request trace={A} steps=x\n");
        file.write_all(slow.as_bytes()).unwrap();
        file.set_len(2 << 40).unwrap();
        assert_eq!(read_all(&[path], None).unwrap().len(), 1);
    }

    #[test]
    fn servers_are_named_beside_their_addresses() {
        let names = [("1.2.3.4:5".to_owned(), "storage node 3".to_owned())].into();
        let text = with_names("x 9 ms (1.2.3.4:5); y 8 ms (1.2.3.4:51)", &names);
        assert_eq!(
            text,
            "x 9 ms (1.2.3.4:5, storage node 3); y 8 ms (1.2.3.4:51)"
        );
    }
}
