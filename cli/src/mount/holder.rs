//! The holder: a small process that keeps a mount alive when the process that serves it dies.
//!
//! The holder starts the serving process (`--serve`) and keeps copies of its descriptors: the
//! device of the mount, and the memory in which it notes what the next process must know
//! (`handover`). If the serving process dies, the holder starts another one and passes them on.
//! Programs that use the mount wait meanwhile, and notice nothing else.
//!
//! The holder itself does very little, so there is little that can fail. If it is killed, the
//! serving process gets SIGTERM, writes its data, and ends the mount (protocol DU12). With other
//! holders (`shared`), it gets SIGKILL, and they continue.

use std::{
    ffi::OsStr,
    fs::File,
    io,
    os::{
        fd::{AsRawFd as _, OwnedFd},
        linux::net::SocketAddrExt as _,
        unix::{
            ffi::OsStrExt as _,
            fs::MetadataExt as _,
            net::{SocketAddr, UnixDatagram},
            process::CommandExt as _,
        },
    },
    path::{Path, PathBuf},
    process::{Command, ExitStatus, Stdio},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, anyhow, bail};
use common::{
    backoff::Backoff,
    descriptors,
    env::{Env, Instant},
    shutdown,
};
use futures::{FutureExt as _, future::BoxFuture};
use handover::{
    Kept,
    holders::{Lead, Successor},
    is_dying, mount_table,
    store::{Channel, Wish},
};
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    process::{Pid, Signal, kill_process},
};
use tokio::sync::mpsc;

use super::{
    DEVICES,
    early::CLUSTER_ANSWERS,
    replace::{self, Request},
    serving::{DATA_LOST, KEY_REPLACED},
    waiters,
};
use crate::{
    args::MountArgs,
    error::{self, FAILED, SaidElsewhere},
};

/// How often the holder looks whether the serving process is dying. Usually the kernel tells it
/// earlier.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// How often the holder looks whether a process has ended that it has killed.
const KILL_TIME: Duration = Duration::from_millis(1);
/// How long the threads of a serving process may take to end after an unmount. Before an unmount,
/// the holder waits only for `LOOK_EVERY`, because programs wait too.
const EXIT_LIMIT: Duration = Duration::from_secs(2);
/// How long a new program may take until it serves.
const TRIAL_LIMIT: Duration = Duration::from_secs(60);
/// How long a new program may take until it serves, if another holder can continue. After 20 s, the
/// mount would count as cut off (protocol LE12).
const SHARED_TRIAL_LIMIT: Duration = Duration::from_secs(15);
/// How long the last holder waits for another one before it unmounts what pods still use.
const FOLLOWER_LIMIT: Duration = Duration::from_secs(15);
/// How long the mount writes its buffers before it leaves them to another holder.
const WRITE_LIMIT: Duration = Duration::from_secs(20);
/// How long new processes try to send the data of a mount that is unmounted (protocol HS20).
const UNMOUNTED_LIMIT: Duration = Duration::from_secs(60);
/// Pauses before a serving process is started that could not serve.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// The file of a program, which may be replaced or removed while it is used.
struct Program {
    path: PathBuf,
    file: File,
}

impl Program {
    fn own() -> anyhow::Result<Self> {
        let file = File::open("/proc/self/exe").context("open this program's own file")?;
        Self::of(file).context("find this program's own file")
    }

    fn of(file: File) -> io::Result<Self> {
        let path = std::fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()))?;
        Ok(Self { path, file })
    }

    /// Runs the program, also if another one has its path by now.
    fn command(&self) -> Command {
        let (now, own) = (std::fs::metadata(&self.path), self.file.metadata());
        let is_unchanged = match (now, own) {
            (Ok(now), Ok(own)) => (now.dev(), now.ino()) == (own.dev(), own.ino()),
            _ => false,
        };
        if is_unchanged {
            return Command::new(&self.path);
        }
        let mut command = Command::new(format!("/proc/self/fd/{}", self.file.as_raw_fd()));
        command.arg0("penstock");
        command
    }
}

/// Why a serving process does not run any more.
enum End {
    /// It has unmounted, or could not mount.
    Exited(ExitStatus),
    /// It was killed, or has panicked.
    Died(String),
    /// Another program takes its place.
    Replaced(Request),
    /// It was killed, because other holders continue.
    Left(Outcome),
}

impl End {
    fn of(status: ExitStatus) -> Self {
        match status.code() {
            Some(code) if code != PANICKED => Self::Exited(status),
            _ => Self::Died(status.to_string()),
        }
    }
}

/// Why a holder does not serve any more.
pub(super) enum Outcome {
    /// The mount has ended, or this process is to end.
    Ended,
    /// Another holder is to serve.
    Passed(Successor),
    /// The mount cannot continue, but a new one can be made.
    Lost,
}

/// What a holder needs while it leads others.
pub(super) struct Leading {
    pub(super) lead: Arc<Lead>,
    pub(super) wishes: mpsc::UnboundedReceiver<(Wish, Successor)>,
    /// The previous holder still runs, and continues if the first process here cannot serve.
    pub(super) is_trial: bool,
}

/// What outlives the serving processes.
pub(super) struct MountHolder<'a> {
    env: Env,
    pub(super) args: &'a MountArgs,
    cluster: &'a Path,
    pub(super) point: PathBuf,
    program: Program,
    /// While a new program has not shown that it works: the one before, and who waits for the
    /// answer.
    trial: Option<(Program, Channel)>,
    pub(super) kept: Kept,
    /// The number of the mount's device, once it is mounted.
    device: Option<String>,
    /// Taken when this process begins to listen for requests.
    sender: Option<mpsc::UnboundedSender<Request>>,
    requests: mpsc::UnboundedReceiver<Request>,
    leading: Option<Leading>,
    /// The holder that waits for the end of the mount.
    successor: Option<Successor>,
    /// Ready when this process is asked to end.
    pub(super) asked: BoxFuture<'static, io::Result<()>>,
    was_asked: bool,
    /// Since when the kernel has ended the mount while no process has served it.
    unmounted_at: Option<Instant>,
}

impl<'a> MountHolder<'a> {
    pub(super) fn new(env: &Env, args: &'a MountArgs, cluster: &'a Path) -> anyhow::Result<Self> {
        descriptors::raise_limit();
        if let Some(file) = args.ready_file.as_ref().filter(|file| file.exists()) {
            std::fs::remove_file(file)
                .with_context(|| format!("cannot remove {}", file.display()))?;
        }
        let point = std::path::absolute(&args.dir)
            .with_context(|| format!("cannot use the mount point {}", args.dir.display()))?;
        // Later, the path cannot be resolved without the serving process. With other holders, that
        // may be so now.
        let resolved = match args.holders {
            Some(_) => mount_table::absolute(&point),
            None => std::fs::canonicalize(&point),
        };
        let (sender, requests) = mpsc::unbounded_channel();
        Ok(Self {
            env: env.clone(),
            args,
            cluster,
            point: resolved.unwrap_or(point),
            program: Program::own()?,
            trial: None,
            kept: Kept::default(),
            device: None,
            // Among several holders, a new version is a new holder.
            sender: args.holders.is_none().then_some(sender),
            requests,
            leading: None,
            successor: None,
            asked: shutdown::termination().boxed(),
            was_asked: false,
            unmounted_at: None,
        })
    }

    /// Mounts or continues the mount, and keeps it until it is unmounted, this process is asked to
    /// end, or another holder wants it.
    pub(super) async fn run(&mut self, leading: Option<Leading>) -> anyhow::Result<Outcome> {
        (self.leading, self.unmounted_at) = (leading, None);
        self.device = self.mounted_device().filter(|_| self.is_mounted());
        let outcome = self.serve_again_and_again().await;
        self.leading = None;
        outcome
    }

    async fn serve_again_and_again(&mut self) -> anyhow::Result<Outcome> {
        let mut backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
        loop {
            let (end, has_worked) = self.serve_once().await?;
            let why = match end {
                End::Left(outcome) => return Ok(outcome),
                end if !self.is_mounted() => return Err(not_mounted(&end)),
                End::Exited(status) if status.success() && (has_worked || self.is_released()) => {
                    self.kept.clear();
                    let successor = self.successor.take().filter(|_| !self.was_asked);
                    return Ok(successor.map_or(Outcome::Ended, Outcome::Passed));
                }
                End::Exited(status) if status.code() == Some(DATA_LOST.into()) => {
                    self.kept.clear();
                    bail!(
                        "the mount has ended, and could not write all data; its log names the files"
                    );
                }
                End::Exited(status)
                    if status.code() == Some(KEY_REPLACED.into()) && !self.was_asked =>
                {
                    tracing::error!(
                        "the key of the mount was removed; data that programs have not synced may be lost"
                    );
                    self.kept.clear();
                    return Ok(Outcome::Lost);
                }
                End::Exited(status)
                    if status.code() == Some(CLUSTER_ANSWERS.into()) && !self.was_asked =>
                {
                    continue;
                }
                End::Exited(status) => format!("it has ended with {status}"),
                End::Died(how) => how,
                End::Replaced(request) => {
                    self.try_program(request)?;
                    continue;
                }
            };
            self.after_death(&why)?;
            if has_worked {
                backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX)
            } else {
                tokio::select! {
                    () = backoff.wait(&self.env) => {}
                    _ = &mut self.asked => {
                        if !self.finds_follower().await {
                            self.release(&why)?;
                        }
                        return Ok(Outcome::Ended);
                    }
                }
            }
            tracing::warn!("starting another process for the mount; programs wait for it");
        }
    }

    /// Fails unless another serving process is to be started.
    fn after_death(&mut self, why: &str) -> anyhow::Result<()> {
        if self.was_asked || self.is_abandoned() {
            self.release(why)?;
            bail!(
                "data that programs have not synced may be lost, because the serving process has died while the mount ended: {why}"
            );
        }
        if self.is_shared_trial() {
            bail!("this version cannot serve the mount, so the previous one continues: {why}");
        }
        tracing::error!(why, "the serving process has died");
        self.end_trial(why);
        Ok(())
    }

    /// Whether the kernel has ended the mount more than `UNMOUNTED_LIMIT` ago.
    fn is_abandoned(&mut self) -> bool {
        let (devices, now) = (
            self.kept.copies(DEVICES).unwrap_or_default(),
            self.env.now(),
        );
        // Without flags, this reports only the error of a device that has no connection.
        let has_ended = |it| {
            poll(
                &mut [PollFd::new(it, PollFlags::empty())],
                Some(&Timespec::default()),
            ) == Ok(1)
        };
        devices.first().is_some_and(has_ended)
            && now >= *self.unmounted_at.get_or_insert(now) + UNMOUNTED_LIMIT
    }

    /// Runs one serving process. Also returns whether it has begun to serve.
    async fn serve_once(&mut self) -> anyhow::Result<(End, bool)> {
        let mut command = self.program.command();
        serving_args(&mut command, self.args, &self.point, self.cluster);
        if self.is_mounted() {
            command.stdout(Stdio::null());
        }
        match Serving::start(&self.env, command, &self.kept) {
            Ok(mut serving) => Ok((self.hold(&mut serving).await?, serving.was_ready)),
            Err(error) if self.is_mounted() => Ok((End::Died(error::text(&error)), false)),
            Err(error) => Err(error),
        }
    }

    pub(super) fn is_mounted(&self) -> bool {
        self.kept.has(DEVICES)
    }

    fn is_shared_trial(&self) -> bool {
        self.leading
            .as_ref()
            .is_some_and(|leading| leading.is_trial)
    }

    fn mounted_device(&self) -> Option<String> {
        let now = mount_table::mounted_at(&self.point).ok().flatten();
        now.map(|mounted| mounted.device)
    }

    /// Whether the directory does not belong to this mount any more.
    fn is_released(&self) -> bool {
        self.mounted_device() != self.device || self.device.is_none()
    }

    /// Ends the mount without a serving process.
    fn release(&self, why: &str) -> anyhow::Result<()> {
        tracing::error!(
            why,
            "the mount ends without a serving process; programs that use it get errors"
        );
        self.kept.clear();
        // After an unmount, the next mount may have got the same directory and device number.
        if self.is_released() || self.unmounted_at.is_some() {
            Ok(())
        } else {
            fuse::unmount_lazy(&self.point).context("unmount")
        }
    }

    /// Waits until the process ends, or ends it.
    async fn hold(&mut self, serving: &mut Serving) -> anyhow::Result<End> {
        let (limit, order_to_end) = match self.leading {
            Some(_) => (SHARED_TRIAL_LIMIT, Signal::USR1),
            None => (TRIAL_LIMIT, Signal::TERM),
        };
        let trial_end = self.env.now()
            + if self.is_mounted() || self.is_shared_trial() {
                limit
            } else {
                TRIAL_LIMIT
            };
        loop {
            let is_trial = self.trial.is_some() || self.is_shared_trial();
            tokio::select! {
                biased;
                Some(()) = serving.ready.recv() => self.began_to_serve(serving),
                status = serving.child.wait() => {
                    let status = status.context("wait for the serving process")?;
                    self.drain(serving).await;
                    return Ok(End::of(status));
                }
                ended = &mut self.asked, if !self.was_asked => {
                    ended.context("listen for SIGTERM and SIGINT")?;
                    self.was_asked = true;
                    if self.can_leave(serving).await {
                        self.kill(serving).await;
                        return Ok(End::Left(Outcome::Ended));
                    }
                    serving.signal(order_to_end);
                }
                Some(request) = self.requests.recv(), if !self.was_asked => {
                    if self.trial.is_some() {
                        let _told = request.asker.refuse("another version is taking over").is_ok();
                        continue;
                    }
                    // It has written down everything that the next process needs.
                    self.kill(serving).await;
                    return Ok(End::Replaced(request));
                }
                Some((wish, successor)) = next_wish(&mut self.leading), if !self.was_asked && !is_trial => {
                    if wish == Wish::TakeOver {
                        self.kill(serving).await;
                        return Ok(End::Left(Outcome::Passed(successor)));
                    }
                    self.successor = Some(successor);
                    serving.signal(order_to_end);
                }
                () = self.env.sleep_until(trial_end), if is_trial || !self.is_mounted() => {
                    self.kill(serving).await;
                    return Ok(End::Died(String::from("it does not begin to serve")));
                }
                () = self.env.sleep(LOOK_EVERY) => {
                    if !serving.was_ready && self.is_abandoned() {
                        self.kill(serving).await;
                        return Ok(End::Died(String::from("the next one cannot reach the cluster")));
                    }
                    if is_dying(serving.pid) {
                        return self.wait_for_dying(serving).await;
                    }
                }
            }
        }
    }

    /// Finds out how a process has ended whose main thread is gone. One that exits in order also
    /// looks like a killed one, until the kernel has ended its other threads.
    async fn wait_for_dying(&mut self, serving: &mut Serving) -> anyhow::Result<End> {
        let limit = if self.is_released() {
            EXIT_LIMIT
        } else {
            LOOK_EVERY
        };
        let ended = self.env.timeout(limit, serving.child.wait()).await;
        self.drain(serving).await;
        let Ok(status) = ended else {
            let how = "killed; some of its threads wait for the kernel";
            return Ok(End::Died(how.to_owned()));
        };
        Ok(End::of(status.context("wait for the serving process")?))
    }

    async fn has_followers(&self) -> bool {
        let Some(lead) = self.leading.as_ref().map(|leading| leading.lead.clone()) else {
            return false;
        };
        self.env.blocking(move || lead.has_followers()).await
    }

    /// Whether another holder has the mount. Waits for one while pods use the mount.
    async fn finds_follower(&self) -> bool {
        let until = self.env.now() + FOLLOWER_LIMIT;
        while !self.has_followers().await {
            // The driver may just be restarting.
            let is_awaited = self.leading.is_some()
                && mount_table::is_bound_elsewhere(&self.point).unwrap_or(false);
            if !is_awaited || self.env.now() >= until {
                return false;
            }
            self.env.sleep(LOOK_EVERY).await;
        }
        true
    }

    /// Whether this process can end without unmounting. The other holders may end too, so the
    /// buffers are written first (protocol KU15).
    async fn can_leave(&self, serving: &Serving) -> bool {
        if !self.finds_follower().await || !self.is_mounted() {
            return false;
        }
        // Pods can write more until the process ends.
        let is_unused = mount_table::is_bound_elsewhere(&self.point).is_ok_and(|it| !it);
        let point = self.point.clone();
        let written = self
            .env
            .blocking(move || waiters::check(waiters::write_all(&point)));
        let limit = if serving.was_ready {
            WRITE_LIMIT
        } else {
            Duration::ZERO
        };
        match self.env.timeout(limit, written).await {
            Ok(Ok(())) => {
                tracing::info!("all buffers are written");
                if is_unused && mount_table::is_bound_elsewhere(&self.point).is_ok_and(|it| !it) {
                    self.kept.note_written();
                }
            }
            Ok(Err(error)) => {
                tracing::warn!(error = error::text(&error), "not all buffers are written");
            }
            Err(_) => tracing::warn!(
                "not all buffers are written; the next process of the mount continues with them"
            ),
        }
        self.finds_follower().await
    }

    async fn kill(&mut self, serving: &mut Serving) {
        serving.signal(Signal::KILL);
        while !is_dying(serving.pid) && matches!(serving.child.try_wait(), Ok(None)) {
            self.env.sleep(KILL_TIME).await;
        }
        self.drain(serving).await;
    }

    /// Waits until everything is kept that a dead process has sent before its end.
    async fn drain(&mut self, serving: &mut Serving) {
        serving.channel.stop_receiving();
        while let Some(()) = serving.ready.recv().await {
            self.began_to_serve(serving);
        }
    }

    fn began_to_serve(&mut self, serving: &mut Serving) {
        serving.was_ready = true;
        if let Some((_, asker)) = self.trial.take() {
            // The command may have ended.
            let _told = asker.ready().is_ok();
        }
        if let Some(leading) = &mut self.leading {
            leading.is_trial = false;
        }
        if self.device.is_none() {
            self.device = self.mounted_device();
        }
        if let Some(sender) = self.sender.take() {
            if let Err(error) = self.listen(sender) {
                tracing::warn!(%error, "the program of this mount cannot be replaced");
            }
            if let Err(error) = tell_systemd("READY=1") {
                tracing::warn!(%error, "cannot tell systemd that the mount is ready");
            }
        }
        if let Some(Err(error)) = self.args.ready_file.as_ref().map(File::create) {
            tracing::warn!(%error, "cannot note that the mount is ready");
        }
    }

    fn listen(&self, sender: mpsc::UnboundedSender<Request>) -> anyhow::Result<()> {
        let device = self
            .device
            .as_ref()
            .context("the mount is not in the list of mounts")?;
        Ok(replace::listen_for(&self.env, device, sender)?)
    }

    /// Uses another program from now on, if it works.
    fn try_program(&mut self, request: Request) -> anyhow::Result<()> {
        let next = Program::of(request.program).context("use another program")?;
        tracing::info!(program = %next.path.display(), "another program takes the mount over");
        let before = std::mem::replace(&mut self.program, next);
        self.trial = Some((before, request.asker));
        Ok(())
    }

    /// A process has died. If its program has never worked, the one before is used again.
    fn end_trial(&mut self, why: &str) {
        if let Some((before, asker)) = self.trial.take() {
            self.program = before;
            let reason = format!("the new version cannot serve the mount: {why}");
            let _told = asker.refuse(&reason).is_ok();
        }
    }
}

async fn next_wish(leading: &mut Option<Leading>) -> Option<(Wish, Successor)> {
    leading.as_mut()?.wishes.recv().await
}

/// The first process has ended before it could mount.
fn not_mounted(end: &End) -> anyhow::Error {
    match end {
        End::Exited(status) => {
            let code = status.code().and_then(|code| u8::try_from(code).ok());
            // The process has said why.
            SaidElsewhere(code.unwrap_or(FAILED)).into()
        }
        End::Died(how) => anyhow!("the process has ended before it could mount ({how})"),
        End::Replaced(_) | End::Left(_) => anyhow!("the mount was replaced before it was ready"),
    }
}

/// The arguments of a serving process.
fn serving_args(command: &mut Command, args: &MountArgs, point: &Path, cluster: &Path) {
    command
        .args(["--end-with", &std::process::id().to_string()])
        .args(["mount", "--serve"])
        .arg(point)
        .arg("--cluster")
        .arg(cluster)
        .args(["-o", &args.options])
        .args(["--admin-listen", &args.admin_listen.to_string()])
        .args(["--transport", args.transport.word()]);
    if let Some(log) = &args.log_file {
        command.arg("--log-file").arg(log);
    }
    if let Some(directory) = &args.holders {
        command.arg("--holders").arg(directory);
    }
}

/// A serving process.
struct Serving {
    child: tokio::process::Child,
    channel: Channel,
    pid: u32,
    /// Gets a message when the process serves, and is closed when all that it has sent is kept.
    ready: mpsc::UnboundedReceiver<()>,
    was_ready: bool,
}

impl Serving {
    /// Must be called on the main thread: the kernel signals the process when the thread ends that
    /// has started it.
    fn start(env: &Env, mut command: Command, kept: &Kept) -> anyhow::Result<Self> {
        let (own, its) = Channel::pair().context("make a socket")?;
        command.stdin(Stdio::from(OwnedFd::from(its)));
        let child = tokio::process::Command::from(command).spawn();
        let child = child.context("cannot start a process")?;
        let pid = child.id().context("the process has no id")?;
        // If the process is dead already, this is noticed below.
        if let Err(error) = kept.begin_process(pid, &own) {
            tracing::warn!(%error, "cannot pass the mount on");
        }
        let ((sender, ready), kept) = (mpsc::unbounded_channel(), kept.clone());
        let channel = own.try_clone().context("use the socket to the process")?;
        // If the send fails, the holder is about to end.
        env.spawn_thread("holder", move || {
            kept.relay(&own, || sender.send(()).unwrap_or_default())
        })
        .context("cannot start a thread")?;
        Ok(Self {
            channel,
            child,
            pid,
            ready,
            was_ready: false,
        })
    }

    fn signal(&self, signal: Signal) {
        let pid = i32::try_from(self.pid).ok().and_then(Pid::from_raw);
        if let Some(Err(error)) = pid.map(|pid| kill_process(pid, signal)) {
            tracing::warn!(%error, "cannot signal the serving process");
        }
    }
}

/// Tells systemd the state of this service (sd_notify(3)), if it has asked for that.
fn tell_systemd(state: &str) -> io::Result<()> {
    let Some(address) = std::env::var_os("NOTIFY_SOCKET") else {
        return Ok(());
    };
    let address = address.as_bytes();
    let address = match address.strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name),
        None => SocketAddr::from_pathname(OsStr::from_bytes(address)),
    };
    let socket = UnixDatagram::unbound()?;
    socket
        .send_to_addr(state.as_bytes(), &address?)
        .map(|_sent| ())
}

/// The exit code of a Rust program after a panic.
const PANICKED: i32 = 101;
