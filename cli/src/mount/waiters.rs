//! Commands that wait until a mount has written its data (protocol DU11): `penstock umount` and
//! `dev down`.
//!
//! The kernel ends umount(2) without asking the mount. So these commands ask the serving process,
//! at a socket whose name contains the device of the mount. Each byte that a command sends is a
//! question. Each answer is a line of JSON with the files that are not written. The process also
//! sends an empty answer as its greeting, and a last answer when it ends.

use std::{
    io::{self, BufRead as _, BufReader, Write as _},
    os::{
        linux::net::SocketAddrExt as _,
        unix::net::{self, SocketAddr},
    },
    path::Path,
    pin::pin,
    time::Duration,
};

use anyhow::{Context as _, bail, ensure};
use common::{
    descriptors::Untrusted,
    env::{Env, pause_thread},
};
use fuse::{EarlyMount, Mount, Unwritten};
use futures::{StreamExt as _, stream::FuturesUnordered};
use handover::mount_table::{self, MountEntry};
use rustix::{io::Errno, net::sockopt::socket_peercred, process::geteuid};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::json;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{UnixListener, UnixStream, unix::WriteHalf},
    sync::watch,
};

/// The pause between two attempts to listen or to connect.
const AGAIN: Duration = Duration::from_millis(50);
/// How often a command tries to connect. The process listens a moment after it begins to serve.
const CONNECTS_MAX: u32 = 60;
/// How long a command waits for an answer. A mount ends within 90 s.
const ANSWER_LIMIT: Duration = Duration::from_secs(120);
/// How long the process waits at its end until the commands have taken the last answer.
const LAST_LIMIT: Duration = Duration::from_secs(5);
/// In place of a question: the mount is about to be ended by force.
const FORCE: u8 = b'!';
/// In place of a question: the answer is a string with the options of the mount.
const OPTIONS: u8 = b'o';
/// Lets a mount that has discarded changes make new ones.
const LIFT_FENCE: u8 = b'f';
/// In place of a question: the answer has a string with the cause of the fence, or is empty.
const FENCE_CAUSE: u8 = b'c';
/// How long a holder waits for an answer about the fence. It asks again soon.
const FENCE_LIMIT: Duration = Duration::from_secs(2);
/// The most files that an error message names.
const SHOWN_MAX: usize = 20;

fn address(device: &str) -> io::Result<SocketAddr> {
    SocketAddr::from_abstract_name(format!("penstock-unmount-{device}"))
}

/// What commands need of a mount. `Mount` describes the methods.
pub(super) trait Served {
    fn device(&self) -> Option<&str>;
    async fn unmounted(&self);
    /// The mount, if it can have data.
    fn connected(&self) -> Option<&Mount>;
}

impl Served for Mount {
    fn device(&self) -> Option<&str> {
        self.device()
    }

    async fn unmounted(&self) {
        self.unmounted().await;
    }

    fn connected(&self) -> Option<&Mount> {
        Some(self)
    }
}

impl Served for EarlyMount {
    fn device(&self) -> Option<&str> {
        self.device()
    }

    async fn unmounted(&self) {
        self.unmounted().await;
    }

    fn connected(&self) -> Option<&Mount> {
        None
    }
}

/// Answers commands until `end` returns, and then tells them its result.
pub(super) async fn answer_until(
    env: &Env,
    mount: &impl Served,
    options: &str,
    end: impl Future<Output = anyhow::Result<Vec<Unwritten>>>,
) -> anyhow::Result<Vec<Unwritten>> {
    let (tell, last) = watch::channel(None);
    let (mut talks, mut end, mut listener) = (FuturesUnordered::new(), pin!(end), None);
    let mut is_mounted = true;
    let unwritten = loop {
        tokio::select! {
            ended = &mut end => break ended?,
            // The kernel gives the number of the device to the next mount.
            () = mount.unmounted(), if is_mounted => (is_mounted, listener) = (false, None),
            stream = accept(env, mount, &mut listener), if is_mounted => {
                talks.push(talk(stream, mount.connected(), options, last.clone()));
            }
            // After an error, the command has ended.
            Some(_ended) = talks.next() => {}
        }
    };
    drop(listener);
    tell.send_replace(Some(unwritten.clone()));
    let _late = env.timeout(LAST_LIMIT, talks.count()).await.is_err();
    Ok(unwritten)
}

/// Waits for a command of root or of the user who has mounted. Other users must not learn the names
/// of files.
async fn accept(
    env: &Env,
    mount: &impl Served,
    listener: &mut Option<Untrusted<UnixListener>>,
) -> UnixStream {
    loop {
        if listener.is_none() {
            // This fails while a previous process has not ended completely.
            *listener = mount
                .device()
                .and_then(|device| listen(device).ok())
                .map(Untrusted::from);
        }
        let accepted = match listener {
            Some(listener) => listener.accept().await.ok(),
            None => None,
        };
        let Some(stream) = accepted else {
            env.sleep(AGAIN).await;
            continue;
        };
        if socket_peercred(&*stream).is_ok_and(|peer| peer.uid.is_root() || peer.uid == geteuid()) {
            return stream.into_inner();
        }
    }
}

fn listen(device: &str) -> io::Result<UnixListener> {
    let listener = net::UnixListener::bind_addr(&address(device)?)?;
    listener.set_nonblocking(true)?;
    UnixListener::from_std(listener)
}

async fn talk(
    mut stream: UnixStream,
    mount: Option<&Mount>,
    options: &str,
    mut last: watch::Receiver<Option<Vec<Unwritten>>>,
) -> io::Result<()> {
    let (mut questions, mut answers) = stream.split();
    let mut answer = json!([]);
    loop {
        send(&mut answers, &answer).await?;
        let next = async {
            let answer = match (questions.read_u8().await?, mount) {
                (OPTIONS, _) => Some(json!(options)),
                (_, None) => Some(json!([])),
                (LIFT_FENCE, Some(mount)) => Some(json!(Vec::from_iter(mount.lift_fence()))),
                (FENCE_CAUSE, Some(mount)) => Some(json!(Vec::from_iter(mount.fence_cause()))),
                (FORCE, Some(mount)) => {
                    mount.force();
                    None
                }
                (_, Some(mount)) => mount.write_all().await.map(|it| json!(it)),
            };
            match answer {
                Some(answer) => io::Result::Ok(answer),
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            changed = last.changed() => break changed.map_err(io::Error::other)?,
            next = next => answer = next?,
        }
    }
    let answer = last.borrow().clone().unwrap_or_default();
    send(&mut answers, &answer).await
}

async fn send(answers: &mut WriteHalf<'_>, answer: &impl Serialize) -> io::Result<()> {
    let mut line = serde_json::to_vec(answer)?;
    line.push(b'\n');
    answers.write_all(&line).await
}

/// The connection of a command to the process that serves a mount. All methods block.
pub(crate) struct Waiter(BufReader<net::UnixStream>);

impl Waiter {
    /// # Errors
    /// When the processes of the mount are dead, or cannot be reached.
    pub(crate) fn connect(mounted: &MountEntry) -> anyhow::Result<Self> {
        for _ in 0..CONNECTS_MAX {
            if let Ok(stream) = net::UnixStream::connect_addr(&address(&mounted.device)?) {
                return Self::greet(stream, mounted, ANSWER_LIMIT);
            }
            // If the process is being replaced, this waits for the new one.
            if matches!(rustix::fs::statfs(&mounted.point), Err(Errno::NOTCONN)) {
                bail!("its processes have died");
            }
            pause_thread(AGAIN);
        }
        bail!(
            "its process cannot be reached from this network namespace; run this command in the one of the mount"
        )
    }

    fn greet(
        stream: net::UnixStream,
        mounted: &MountEntry,
        limit: Duration,
    ) -> anyhow::Result<Self> {
        mounted.check_server(&stream)?;
        stream.set_read_timeout(Some(limit))?;
        let mut waiter = Self(BufReader::new(stream));
        waiter.answer()?;
        Ok(waiter)
    }

    /// Tells the mount to give up soon after its end. Only its last answer follows.
    pub(crate) fn force(mounted: &MountEntry) -> anyhow::Result<Self> {
        let stream = net::UnixStream::connect_addr(&address(&mounted.device)?)
            .context("its process cannot be reached")?;
        let mut waiter = Self::greet(stream, mounted, Duration::from_secs(8))?;
        waiter.0.get_mut().write_all(&[FORCE])?;
        Ok(waiter)
    }

    /// Waits until the mount has written everything, or has ended. Returns what is not written.
    pub(crate) fn ask(&mut self) -> anyhow::Result<Vec<Unwritten>> {
        // If this fails, the process has ended, and may have sent its last answer.
        let _ended = self.0.get_mut().write_all(b"?").is_err();
        self.answer()
    }

    /// The next answer. Without a question, that is the last one.
    pub(crate) fn answer(&mut self) -> anyhow::Result<Vec<Unwritten>> {
        self.read()
    }

    /// See `FileSystem::lift_fence`.
    pub(super) fn lift_fence(&mut self) -> anyhow::Result<Option<Unwritten>> {
        self.0.get_mut().write_all(&[LIFT_FENCE])?;
        Ok(self.answer()?.pop())
    }

    /// The options with which it was mounted.
    pub(super) fn options(&mut self) -> anyhow::Result<String> {
        self.0.get_mut().write_all(&[OPTIONS])?;
        self.read()
    }

    fn read<T: DeserializeOwned>(&mut self) -> anyhow::Result<T> {
        let mut line = String::new();
        let read = self.0.read_line(&mut line);
        read.context("its process does not answer")?;
        ensure!(!line.is_empty(), "its process has ended without an answer");
        serde_json::from_str(&line).context("its process has another version")
    }
}

/// Waits until the mount at `point` has written everything. Returns what is not written. Blocks.
pub(super) fn write_all(point: &Path) -> anyhow::Result<Vec<Unwritten>> {
    let mounted = mount_table::mounted_at(point)?.context("it is not mounted")?;
    Waiter::connect(&mounted)?.ask()
}

/// Lifts the fence of the mount at `point` if no other mount of it can write (protocol KU27).
/// Returns the cause of a fence that stays. Blocks, but sends no request to the file system.
pub(super) fn lift_unused_fence(point: &Path) -> anyhow::Result<Option<String>> {
    let mounted = mount_table::mounted_at(point)?.context("it is not mounted")?;
    let stream = net::UnixStream::connect_addr(&address(&mounted.device)?)?;
    let mut waiter = Waiter::greet(stream, &mounted, FENCE_LIMIT)?;
    waiter.0.get_mut().write_all(&[FENCE_CAUSE])?;
    let Some(cause) = waiter.read::<Vec<String>>()?.pop() else {
        return Ok(None);
    };
    // This table is newer than the fence, so it has each volume that may have lost changes.
    let is_used = mount_table::all()?
        .iter()
        .any(|it| it.device == mounted.device && it.id != mounted.id && !it.is_read_only);
    if is_used || waiter.lift_fence()?.is_some_and(|it| !it.is_lost) {
        return Ok(Some(cause));
    }
    tracing::warn!("{cause}; it makes changes again, because no pod can write a volume any more");
    Ok(None)
}

/// One line for each file, for an error message.
pub(crate) fn list(unwritten: &[Unwritten]) -> String {
    let shown = unwritten.iter().take(SHOWN_MAX);
    let mut lines: Vec<_> = shown.map(|file| format!("\n  {file}")).collect();
    if let Some(more @ 1..) = unwritten.len().checked_sub(SHOWN_MAX) {
        lines.push(format!("\n  and {more} more; see the log of the mount"));
    }
    lines.concat()
}

/// Returns an error unless the last answer of a mount says that everything is written.
pub(crate) fn check(answer: anyhow::Result<Vec<Unwritten>>) -> anyhow::Result<()> {
    let unwritten = answer.context("data that programs have not synced may be lost")?;
    ensure!(
        unwritten.is_empty(),
        "these files are not complete; write them again:{}",
        list(&unwritten)
    );
    Ok(())
}
