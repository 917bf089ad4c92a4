//! The holder: a small process that keeps a mount alive when the process that serves it dies.
//!
//! The holder starts the serving process (`--serve`) and keeps copies of its descriptors: the device of the mount, and the
//! memory in which it notes what the next process must know (`handover`). If the serving process dies, the holder starts another
//! one and passes them on. Programs that use the mount wait meanwhile, and notice nothing else.
//!
//! The holder itself does very little, so there is little that can fail. If it is killed, the serving process gets SIGTERM,
//! writes its data, and ends the mount (protocol DU12).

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
    pin::Pin,
    process::{Command, ExitStatus, Stdio},
    time::Duration,
};

use anyhow::{Context as _, bail};
use common::{backoff::Backoff, descriptors, env::Env, shutdown};
use handover::store::{Channel, Descriptors, Message};
use rustix::process::{Pid, Signal, kill_process};
use tokio::sync::mpsc;

use super::{
    replace::{self, Request},
    serving::{DATA_LOST, DEVICES},
};
use crate::{
    args::MountArgs,
    error::{self, FAILED, SaidElsewhere},
    mount_table,
};

/// How often the holder looks whether the serving process is dying. Usually the kernel tells it earlier.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// How often the holder looks whether a process has ended that it has killed.
const KILL_TIME: Duration = Duration::from_millis(1);
/// How long a new program may take until it serves.
const TRIAL_LIMIT: Duration = Duration::from_secs(60);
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
}

/// Mounts, and keeps the mount until it is unmounted or this process is asked to end.
pub(super) async fn run(env: &Env, args: &MountArgs, cluster: &Path) -> anyhow::Result<()> {
    descriptors::raise_limit();
    let point = std::path::absolute(&args.dir)
        .with_context(|| format!("cannot use the mount point {}", args.dir.display()))?;
    let (sender, requests) = mpsc::unbounded_channel();
    let mut holder = Holder {
        env: env.clone(),
        // Later, the path cannot be resolved without the serving process.
        point: std::fs::canonicalize(&point).unwrap_or(point),
        program: Program::own()?,
        trial: None,
        kept: Descriptors::new(),
        device: None,
        sender: Some(sender),
        requests,
        was_asked: false,
    };
    let mut asked = std::pin::pin!(shutdown::termination());
    let mut backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
    loop {
        let mut command = holder.program.command();
        serving_args(&mut command, args, &holder.point, cluster);
        if holder.is_mounted() {
            command.stdout(Stdio::null());
        }
        let mut has_worked = false;
        let end = match Serving::start(env, command, &holder.kept) {
            Ok(mut serving) => {
                let end = holder.hold(&mut serving, asked.as_mut()).await?;
                has_worked = serving.was_ready;
                end
            }
            Err(error) if holder.is_mounted() => End::Died(error::text(&error)),
            Err(error) => return Err(error),
        };
        if !holder.is_mounted() {
            return not_mounted(&end);
        }
        let why = match end {
            End::Exited(status) if status.success() && (has_worked || holder.is_released()) => {
                return Ok(());
            }
            End::Exited(status) if status.code() == Some(DATA_LOST.into()) => {
                bail!("the mount has ended, and could not write all data; its log names the files");
            }
            End::Exited(status) => format!("it has ended with {status}"),
            End::Died(how) => how,
            End::Replaced(request) => {
                holder.try_program(request)?;
                continue;
            }
        };
        if holder.was_asked {
            holder.release(&why)?;
            bail!(
                "data that programs have not synced may be lost, because the serving process has died while the mount ended: {why}"
            );
        }
        tracing::error!(why, "the serving process has died");
        holder.end_trial(&why);
        match has_worked {
            true => backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX),
            false => tokio::select! {
                () = backoff.wait(env) => {}
                _ = asked.as_mut() => return holder.release(&why),
            },
        }
        tracing::warn!("starting another process for the mount; programs wait for it");
    }
}

/// What outlives the serving processes.
struct Holder {
    env: Env,
    point: PathBuf,
    program: Program,
    /// While a new program has not shown that it works: the one before, and who waits for the answer.
    trial: Option<(Program, Channel)>,
    kept: Descriptors,
    /// The number of the mount's device, once it is mounted.
    device: Option<String>,
    /// Taken when this process begins to listen for requests.
    sender: Option<mpsc::UnboundedSender<Request>>,
    requests: mpsc::UnboundedReceiver<Request>,
    /// This process was asked to end.
    was_asked: bool,
}

impl Holder {
    fn is_mounted(&self) -> bool {
        self.kept.contains_key(DEVICES)
    }

    /// Whether the directory does not belong to this mount any more.
    fn is_released(&self) -> bool {
        let now = mount_table::mounted_at(&self.point).ok().flatten();
        now.map(|mounted| mounted.device) != self.device
    }

    /// Ends the mount without a serving process.
    fn release(&self, why: &str) -> anyhow::Result<()> {
        tracing::error!(
            why,
            "the mount ends without a serving process; programs that use it get errors"
        );
        match self.is_released() {
            true => Ok(()),
            false => fuse::unmount_lazy(&self.point).context("unmount"),
        }
    }

    /// Keeps what the process sends, until it ends. `asked` is ready when this process is asked to end.
    async fn hold(
        &mut self,
        serving: &mut Serving,
        mut asked: Pin<&mut impl Future<Output = io::Result<()>>>,
    ) -> anyhow::Result<End> {
        let trial_end = self.env.now() + TRIAL_LIMIT;
        loop {
            tokio::select! {
                biased;
                Some(message) = serving.messages.recv() => self.apply(serving, message),
                status = serving.child.wait() => {
                    let status = status.context("wait for the serving process")?;
                    self.drain(serving).await;
                    return Ok(match status.code() {
                        Some(code) if code != PANICKED => End::Exited(status),
                        _ => End::Died(status.to_string()),
                    });
                }
                ended = &mut asked, if !self.was_asked => {
                    ended.context("listen for SIGTERM and SIGINT")?;
                    self.was_asked = true;
                    serving.signal(Signal::TERM);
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
                () = self.env.sleep_until(trial_end), if self.trial.is_some() => {
                    self.kill(serving).await;
                    return Ok(End::Died(String::from("it does not begin to serve")));
                }
                () = self.env.sleep(LOOK_EVERY) => {
                    if is_dying(serving.pid) {
                        self.drain(serving).await;
                        let how = "killed; some of its threads wait for the kernel";
                        return Ok(End::Died(how.to_owned()));
                    }
                }
            }
        }
    }

    async fn kill(&mut self, serving: &mut Serving) {
        serving.signal(Signal::KILL);
        while !is_dying(serving.pid) && matches!(serving.child.try_wait(), Ok(None)) {
            self.env.sleep(KILL_TIME).await;
        }
        self.drain(serving).await;
    }

    /// Takes what a dead process has sent before its end.
    async fn drain(&mut self, serving: &mut Serving) {
        serving.channel.stop_receiving();
        while let Some(message) = serving.messages.recv().await {
            self.apply(serving, message);
        }
    }

    fn apply(&mut self, serving: &mut Serving, message: Message) {
        match message {
            Message::Keep(name, descriptors) => drop(self.kept.insert(name, descriptors)),
            Message::Forget(name) => drop(self.kept.remove(&name)),
            Message::Ready => {
                serving.was_ready = true;
                if let Some((_, asker)) = self.trial.take() {
                    // The command may have ended.
                    let _told = asker.ready().is_ok();
                }
                if let Some(sender) = self.sender.take() {
                    if let Err(error) = self.listen(sender) {
                        tracing::warn!(%error, "the program of this mount cannot be replaced");
                    }
                    if let Err(error) = tell_systemd("READY=1") {
                        tracing::warn!(%error, "cannot tell systemd that the mount is ready");
                    }
                }
            }
            Message::Begin | Message::Refused(_) => {}
        }
    }

    fn listen(&mut self, sender: mpsc::UnboundedSender<Request>) -> anyhow::Result<()> {
        let mounted = mount_table::mounted_at(&self.point)?;
        let mounted = mounted.context("the mount is not in the list of mounts")?;
        let device = self.device.insert(mounted.device);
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

/// The first process has ended before it could mount.
fn not_mounted(end: &End) -> anyhow::Result<()> {
    match end {
        End::Exited(status) => {
            let code = status.code().and_then(|code| u8::try_from(code).ok());
            // The process has said why.
            Err(SaidElsewhere(code.unwrap_or(FAILED)).into())
        }
        End::Died(how) => bail!("the process has ended before it could mount ({how})"),
        End::Replaced(_) => bail!("the mount was replaced before it was ready"),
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
}

/// A serving process.
struct Serving {
    child: tokio::process::Child,
    channel: Channel,
    pid: u32,
    messages: mpsc::UnboundedReceiver<Message>,
    was_ready: bool,
}

impl Serving {
    /// Must be called on the main thread: the kernel signals the process when the thread ends that has started it.
    fn start(env: &Env, mut command: Command, kept: &Descriptors) -> anyhow::Result<Self> {
        let (own, its) = Channel::pair().context("make a socket")?;
        command.stdin(Stdio::from(OwnedFd::from(its)));
        let child = tokio::process::Command::from(command).spawn();
        let child = child.context("cannot start a process")?;
        let pid = child.id().context("the process has no id")?;
        // If the process is dead already, this is noticed below.
        if let Err(error) = own.hand_over(kept) {
            tracing::warn!(%error, "cannot pass the mount on");
        }
        let (sender, messages) = mpsc::unbounded_channel();
        let channel = own.try_clone().context("use the socket to the process")?;
        env.spawn_thread("holder", move || {
            loop {
                match own.receive() {
                    // If this fails, the holder is about to end.
                    Ok(Some(message)) => drop(sender.send(message)),
                    // A message that cannot be used.
                    Err(error) if error.raw_os_error().is_none() => {
                        tracing::error!(%error, "the next process will miss something");
                    }
                    _ => return,
                }
            }
        })
        .context("cannot start a thread")?;
        Ok(Self {
            channel,
            child,
            pid,
            messages,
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

/// Whether a process was killed, although some of its threads cannot end: they wait in the kernel for requests that only a
/// next process can answer.
fn is_dying(pid: u32) -> bool {
    let state = |path: String| -> Option<char> {
        let stat = std::fs::read_to_string(path).ok()?;
        // The name in parentheses may contain any characters.
        stat.rsplit_once(") ")?.1.chars().next()
    };
    if state(format!("/proc/{pid}/stat")) != Some('Z') {
        return false;
    }
    let threads = std::fs::read_dir(format!("/proc/{pid}/task"));
    let threads = threads.into_iter().flatten().flatten();
    let mut states =
        threads.filter_map(|thread| state(thread.path().join("stat").display().to_string()));
    // Others are still running, and may be reading a request.
    states.all(|state| matches!(state, 'Z' | 'X' | 'D'))
}
