//! `penstock doctor --bundle`: one text file for a bug report, which its sender can read first.
//!
//! It never reads files with keys or settings, and hides everything that looks like a key.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, Read as _, Seek as _, SeekFrom, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Context as _;
use common::{env::Env, http::health};
use futures::future::join_all;
use tokio::process::Command;

use crate::{cluster::Cluster, mount_log, out};

const COMMANDS: [&str; 7] = [
    "status",
    "admin events",
    "admin node list",
    "admin disk list",
    "admin client list",
    "admin config list",
    "admin upgrade list",
];
/// How long each source may take.
const LIMIT: Duration = Duration::from_secs(15);
/// So much is taken from the end of each log.
const LOG_BYTES: u64 = 2 << 20;
/// Keys and tokens have more letters and digits in a row.
const WORD_MAX: usize = 40;

/// A title, and the text or why it is missing.
type Section = (String, io::Result<String>);

pub(super) async fn write(
    env: &Env,
    path: &Path,
    findings: String,
    cluster: Option<&Path>,
) -> anyhow::Result<()> {
    let cannot = || format!("cannot write {}", path.display());
    let file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path);
    let mut file = file.with_context(cannot)?;
    let mut journal = Command::new("journalctl");
    journal.args(["--unit=penstock*", "--lines=10000", "--no-pager"]);
    let mut commands = Vec::new();
    for (cluster, words) in cluster.into_iter().cycle().zip(COMMANDS) {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(words.split(' ')).arg("--cluster").arg(cluster);
        commands.push(output(env, words, command));
    }
    commands.push(output(env, "journalctl", journal));
    let (outputs, metrics) = tokio::join!(join_all(commands), metrics(env, cluster));
    let first = (
        format!("doctor of penstock {}", types::release::RELEASE),
        Ok(findings),
    );
    for (title, text) in [first]
        .into_iter()
        .chain(outputs)
        .chain(metrics)
        .chain(logs(cluster))
    {
        let text = text.unwrap_or_else(|error| format!("missing: {error}"));
        writeln!(file, "==== {title}\n{}\n", hide_keys(&text)).with_context(cannot)?;
    }
    out::progress(&format!(
        "wrote {}. It has no keys and no content of files, but its logs name files, users and machines.",
        path.display()
    ));
    Ok(())
}

async fn in_time(
    env: &Env,
    title: String,
    text: impl Future<Output = io::Result<String>>,
) -> Section {
    let late = |_| Err(io::ErrorKind::TimedOut.into());
    (title, env.timeout(LIMIT, text).await.unwrap_or_else(late))
}

async fn output(env: &Env, title: &str, mut command: Command) -> Section {
    let text = async {
        let output = command.kill_on_drop(true).output().await?;
        Ok(String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
    };
    in_time(env, title.to_owned(), text).await
}

/// Without managers, only the usual ports of this machine are known.
async fn metrics(env: &Env, cluster: Option<&Path>) -> Vec<Section> {
    let mut addresses = BTreeSet::new();
    if let Some(Ok(cluster)) = cluster.map(|file| Cluster::open(env, file)) {
        addresses.extend(
            cluster
                .details()
                .await
                .into_values()
                .map(|it| it.admin_address),
        );
    }
    if addresses.is_empty() {
        addresses.extend((7410..=7413).map(|port| format!("127.0.0.1:{port}")));
    }
    join_all(addresses.iter().map(|it| {
        in_time(
            env,
            format!("metrics of {it}"),
            health::fetch(it, "/metrics"),
        )
    }))
    .await
}

/// Those of mounts, and of a cluster of `penstock dev`.
fn logs(cluster: Option<&Path>) -> impl Iterator<Item = Section> {
    let of_dev = cluster.filter(|file| file.with_file_name("mgmtd-1").exists());
    let directories = mount_log::own_directory()
        .into_iter()
        .chain(of_dev.map(|it| it.with_file_name("logs")));
    let files = directories.flat_map(fs::read_dir).flatten().flatten();
    let files: BTreeSet<PathBuf> = files
        .filter(|it| it.file_type().is_ok_and(|it| it.is_file()))
        .map(|it| it.path())
        .collect();
    let logs = files
        .into_iter()
        .filter(|it| it.extension().is_some_and(|it| it == "log"));
    logs.map(|path| (path.display().to_string(), last_lines(&path)))
}

fn last_lines(path: &Path) -> io::Result<String> {
    let (mut file, mut bytes) = (File::open(path)?, Vec::new());
    let start = file.seek(SeekFrom::Start(
        file.metadata()?.len().saturating_sub(LOG_BYTES),
    ))?;
    file.take(LOG_BYTES).read_to_end(&mut bytes)?;
    // The rest of a key in a line that was cut would not be recognized.
    Ok(String::from_utf8_lossy(&bytes)
        .split_inclusive('\n')
        .skip(usize::from(start > 0))
        .collect())
}

fn hide_keys(text: &str) -> String {
    let words = text
        .as_bytes()
        .chunk_by(|one, next| one.is_ascii_alphanumeric() && next.is_ascii_alphanumeric());
    let shown = words.map(|word| {
        if word.len() > WORD_MAX {
            b"[hidden]"
        } else {
            word
        }
    });
    String::from_utf8_lossy(&Vec::from_iter(shown.flatten().copied())).into_owned()
}
