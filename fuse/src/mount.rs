//! The life of a mount: mounting, serving, unmounting.
//!
//! A mount always ends in this order: the kernel closes the connection, requests under way are
//! answered, rings end after their I/Os under way, open handles are closed, the metadata servers
//! get the last reports, and the client's session ends. Programs that still use rings do not keep
//! the directory busy.

use std::{
    io,
    os::fd::{BorrowedFd, OwnedFd},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use client::Client;
use common::{
    env::{Env, Task},
    shutdown::Shutdown,
    sync::Mutex,
};
use files::Unwritten;
use fuse_session::{Handler, Session, Unanswered};
use futures::future::BoxFuture;
use handover::{Handover, Kind};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use types::grant::Grant;

use crate::{
    adapter::{Adapter, REQUEST_BYTES, checker, negotiate, unknown},
    core::Core,
    kernel::cache::Kernel,
    mount_error::MountError,
    mount_point,
    options::{Checker, MountOptions},
    unmount::{unmount, unmount_lazy},
};

/// How long a mount serves files that are still open after it was asked to end.
const DETACHED_LIMIT: Duration = Duration::from_secs(5);

/// How long a process may take to answer that it still serves a mount at the same directory.
const DEAD_LIMIT: Duration = Duration::from_secs(5);

/// How long a mount still sends data after it was ended by force (protocol HM8).
const FORCED_LIMIT: Duration = Duration::from_secs(5);

/// What the next process has to know of the mount.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct MountRecord {
    /// See `Mount::device`.
    device: String,
    /// The largest read or write, as negotiated with the kernel.
    request_bytes: u32,
    /// The `FUSE_*` flags on which this program and the kernel have agreed.
    capabilities: u64,
}

/// Each thread has a descriptor, and all of them are sent to the holder together.
const THREADS_MAX: usize = 200;

/// A file system that the kernel has mounted, and that no thread serves yet.
#[derive(Debug)]
pub(crate) struct Attached {
    pub(crate) session: Arc<Session>,
    pub(crate) point: PathBuf,
    pub(crate) device: Option<String>,
}

impl Attached {
    pub(crate) async fn new(
        env: &Env,
        handover: &Handover,
        point: &Path,
        options: &MountOptions,
        grant: Option<&Grant>,
    ) -> Result<Self, MountError> {
        let given = point.to_owned();
        let dead = env.blocking(move || mount_point::remove_dead(&given));
        // After this time, the mount has a process that hangs.
        if let Ok(removed) = env.timeout(DEAD_LIMIT, dead).await {
            removed?;
        }
        let (how, checker) = (session_options(options, grant), options.checker(grant));
        let (given, options, handover) = (point.to_owned(), options.clone(), handover.clone());
        let mount = move || {
            let point = mount_point::check(&given, options.may_overmount)?;
            let mut capabilities = 0;
            let mounted = Session::mount(&point, &how, threads(&options), &handover, |offer| {
                let limits = negotiate(offer, options.background_max, options.locks, checker);
                capabilities = limits.capabilities & offer.capabilities;
                limits
            });
            let session = Arc::new(mounted.map_err(|source| refused(&point, source))?);
            let device = mount_point::device_at(&point)
                .inspect(|it| set_readahead(it, options.readahead_kib));
            let kept = MountRecord {
                device: device.clone().unwrap_or_default(),
                request_bytes: REQUEST_BYTES,
                capabilities,
            };
            handover.keep(Kind::Mount, &kept).leave();
            Ok(Self {
                session,
                point,
                device,
            })
        };
        env.blocking(mount).await
    }

    /// That of the previous process, and the capabilities that it has negotiated.
    pub(crate) fn resume(
        handover: &Handover,
        point: &Path,
        devices: Vec<OwnedFd>,
    ) -> Result<(Self, u64), MountError> {
        let kept = handover.found::<MountRecord>(Kind::Mount).pop();
        let kept = kept.ok_or(MountError::NotKept)?;
        let MountRecord {
            device,
            request_bytes,
            capabilities,
        } = kept.content;
        let unknown = unknown(capabilities);
        if unknown != 0 {
            return Err(MountError::OtherFeatures { unknown });
        }
        kept.kept.leave();
        let session = Arc::new(Session::resume(devices, request_bytes, handover));
        Ok((
            Self {
                session,
                point: point.to_owned(),
                device: Some(device),
            },
            capabilities,
        ))
    }

    /// Unmounts if the threads could not be started.
    pub(crate) fn or_unmount(&self, started: io::Result<Ended>) -> Result<Ended, MountError> {
        started.or_else(|source| {
            unmount_lazy(&self.point)?;
            Err(MountError::Threads { source })
        })
    }
}

/// Changes `ro`, `suid` and `exec` of the mount at `point`.
///
/// # Errors
/// When the system refuses, for example `ro` while a file is open for writing.
pub fn remount(point: &Path, options: &MountOptions) -> io::Result<()> {
    session_options(options, None).remount(point)
}

/// A mounted file system.
#[derive(Debug)]
pub struct Mount {
    core: Arc<Core>,
    session: Arc<Session>,
    point: PathBuf,
    /// `major:minor` of the file system, by which a later mount at the same directory is
    /// recognized.
    device: Option<String>,
    /// Set once the kernel has closed the connection: success, or why it failed.
    ended: Ended,
    /// Triggered when the mount is ended by force.
    forced: Shutdown,
    /// Ends the task that keeps the leases.
    leases: Mutex<Option<(Shutdown, Task<()>)>>,
    /// The result of `finish`. Locked while it runs.
    finished: tokio::sync::Mutex<Option<Vec<Unwritten>>>,
}

impl Mount {
    /// Mounts at `point`. Returns once the file system answers.
    ///
    /// # Errors
    /// When the directory cannot be mounted at; see `MountError`.
    pub fn start<'a>(
        client: Client,
        point: &'a Path,
        options: MountOptions,
    ) -> BoxFuture<'a, Result<Self, MountError>> {
        Box::pin(async move {
            let (env, grant) = (client.env.clone(), client.meta.granted().grant());
            let attached =
                Attached::new(&env, &client.handover, point, &options, grant.as_deref()).await?;
            let checker = options.checker(grant.as_deref());
            let core = Arc::new(Core::new(client, &attached.point, &options, checker));
            let adapter = Adapter::new(core.clone(), &options, attached.device.clone());
            connect(&core, &attached.session, &options);
            let ended = attached.or_unmount(serve(&env, &attached.session, &adapter))?;
            let Attached {
                session,
                point,
                device,
            } = attached;
            Ok(Self::started(core, session, point, device, ended))
        })
    }

    /// Continues the mount at `point` of a process that has died. `devices` are what its
    /// [`descriptors`](Self::descriptors) has returned, and the handover of the client is its
    /// handover.
    ///
    /// # Errors
    /// When the system refuses to start threads.
    pub fn resume<'a>(
        client: Client,
        point: &'a Path,
        options: MountOptions,
        devices: Vec<OwnedFd>,
    ) -> BoxFuture<'a, Result<Self, MountError>> {
        Box::pin(async move {
            let (env, handover) = (client.env.clone(), client.handover.clone());
            let (
                Attached {
                    session, device, ..
                },
                capabilities,
            ) = Attached::resume(&handover, point, devices)?;
            if options.checker(client.meta.granted().grant().as_deref()) == Checker::Mount
                && checker(capabilities) == Checker::Kernel
            {
                tracing::warn!(
                    "the kernel refuses what the grant allows to replaced users; mount with `nodefault_permissions`"
                );
            }
            // As the kernel was told, also if the grant has changed since.
            let core = Arc::new(Core::new(client, point, &options, checker(capabilities)));
            let adapter = Adapter::new(core.clone(), &options, device.clone());

            let asked = session.clone();
            let unanswered = env.blocking(move || asked.unanswered()).await;
            let repeated = unanswered.iter().map(Unanswered::number).collect();
            tracing::info!(requests = unanswered.len(), "taking over the mount");
            core.resume(&repeated);
            connect(&core, &session, &options);
            let ended = serve(&env, &session, &adapter);
            let ended = ended.map_err(|source| MountError::Threads { source })?;
            let asked = session.clone();
            env.blocking(move || {
                for request in unanswered {
                    asked.repeat(request, &*adapter);
                }
            })
            .await;
            Ok(Self::started(
                core,
                session,
                point.to_owned(),
                device,
                ended,
            ))
        })
    }

    fn started(
        core: Arc<Core>,
        session: Arc<Session>,
        point: PathBuf,
        device: Option<String>,
        ended: Ended,
    ) -> Self {
        core.files.start_reports();
        let (leases, follower) = (Shutdown::new(), core.clone());
        let end = leases.signal();
        let follows = core
            .env()
            .spawn("leases", async move { follower.follow_leases(end).await });
        let asked = core.clone();
        let asks = async move { asked.prepare_for_outages().await };
        drop(core.env().spawn("prepare", asks));
        Self {
            core,
            session,
            point,
            device,
            ended,
            leases: Mutex::new(Some((leases, follows))),
            finished: tokio::sync::Mutex::new(None),
            forced: Shutdown::new(),
        }
    }

    /// What the next process needs besides the handover. The mount ends when all copies of these
    /// descriptors are closed.
    pub fn descriptors(&self) -> Vec<BorrowedFd<'_>> {
        self.session.descriptors()
    }

    /// Waits until everything is taken over from the previous process. Its buffers are not needed
    /// any more then.
    pub async fn resumed(&self) {
        self.core.files.all_resumed().await;
    }

    /// `major:minor` of the file system, as the list of mounts shows it.
    pub fn device(&self) -> Option<&str> {
        self.device.as_deref()
    }

    /// Where it is mounted.
    pub fn point(&self) -> &Path {
        &self.point
    }

    /// Lets the end of this mount take only a few seconds. **What is not sent by then is lost.**
    pub fn force(&self) {
        self.forced.trigger();
    }

    /// Waits until the kernel has closed the connection. Data may still be on its way to the
    /// servers.
    pub async fn unmounted(&self) {
        // Without a sender, the threads have ended as well.
        let _gone = self.ended.clone().wait_for(Option::is_some).await.is_err();
    }

    /// See `FileSystem::fence_cause`.
    pub fn fence_cause(&self) -> Option<String> {
        self.core.files.fence_cause()
    }

    /// See `FileSystem::lift_fence`.
    pub fn lift_fence(&self) -> Option<Unwritten> {
        self.core.files.lift_fence()
    }

    /// See `FileSystem::write_all`. Returns `None` if the mount is ending: then the result of
    /// [`wait`](Self::wait) counts.
    pub async fn write_all(&self) -> Option<Vec<Unwritten>> {
        let unwritten = self.core.files.write_all().await;
        let is_ending = self.ended.borrow().is_some();
        (!is_ending).then_some(unwritten)
    }

    /// Waits until the file system was unmounted from outside and all files are closed at the
    /// metadata servers. Returns the files of which data is lost.
    ///
    /// # Errors
    /// When the connection to the kernel failed.
    pub fn wait<'a>(&'a self) -> BoxFuture<'a, Result<Vec<Unwritten>, MountError>> {
        Box::pin(async move {
            let mut ended = self.ended.clone();
            let result = match ended.wait_for(Option::is_some).await {
                Ok(result) => result.clone(),
                Err(_) => Some(Err(String::from("the thread that serves it has ended"))),
            };
            let unwritten = self.finish().await;
            match result {
                Some(Err(reason)) => Err(MountError::Broken { reason }),
                Some(Ok(())) | None => Ok(unwritten),
            }
        })
    }

    /// Unmounts, and closes all files at the metadata servers. If files are still open, the
    /// directory is released at once and the files are served for a few seconds. Returns the files
    /// of which data is lost.
    ///
    /// # Errors
    /// When the system refuses.
    pub fn unmount<'a>(&'a self) -> BoxFuture<'a, Result<Vec<Unwritten>, MountError>> {
        Box::pin(async move {
            if self.ended.borrow().is_some() {
                return Ok(self.finish().await);
            }
            let env = self.core.env();
            let (point, device) = (self.point.clone(), self.device.clone());
            env.blocking(move || release_point(&point, device.as_deref()))
                .await?;
            let mut ended = self.ended.clone();
            let gone = ended.wait_for(Option::is_some);
            if env.timeout(DETACHED_LIMIT, gone).await.is_err() {
                tracing::warn!("files are still open; their processes will see errors");
            }
            Ok(self.finish().await)
        })
    }

    /// Ends the use of the cluster. Later calls wait for the first one and return its result.
    async fn finish(&self) -> Vec<Unwritten> {
        let mut finished = self.finished.lock().await;
        if finished.is_none() {
            let forced = async {
                self.forced.signal().wait().await;
                self.core.env().sleep(FORCED_LIMIT).await;
            };
            *finished = Some(tokio::select! {
                unwritten = self.disconnect() => unwritten,
                () = forced => self.core.files.abort().await,
            });
        }
        finished.clone().unwrap_or_default()
    }

    async fn disconnect(&self) -> Vec<Unwritten> {
        if let Some(rings) = &self.core.rings {
            rings.end().await;
        }
        let unwritten = self.core.files.disconnect().await;
        // Last, because data that programs have written may be sent only while a server says that
        // it is not too old (protocol LE12).
        let leases = self.leases.lock().take();
        if let Some((end, follows)) = leases {
            end.trigger();
            let _panicked = follows.join().await.is_none();
        }
        unwritten
    }
}

/// Gets the result of the last thread.
pub(crate) type Ended = watch::Receiver<Option<Result<(), String>>>;

/// Lets the mount send notifications to the kernel.
fn connect(core: &Core, session: &Session, options: &MountOptions) {
    core.cache.connect(Kernel {
        notifier: session.notifier(),
        top: core.top,
        background_max: options.background_max,
    });
}

/// Starts the threads that serve the kernel's requests.
pub(crate) fn start_threads(
    env: &Env,
    session: &Arc<Session>,
    adapter: &Arc<impl Handler + Send + Sync + 'static>,
) -> io::Result<Ended> {
    let (end, ended) = watch::channel(None);
    let threads = session.threads();
    let ending = Arc::new(Mutex::new((threads, Ok(()), end)));
    for thread in 0..threads {
        let (session, adapter, ending) = (session.clone(), adapter.clone(), ending.clone());
        env.spawn_thread(&format!("fuse-{thread}"), move || {
            let served = session.serve(thread, &*adapter);
            let mut ending = ending.lock();
            let (left, result, end) = &mut *ending;
            if let Err(error) = served {
                *result = Err(error.to_string());
            }
            *left -= 1;
            if *left == 0 {
                end.send_replace(Some(result.clone()));
            }
        })?;
    }
    Ok(ended)
}

/// Starts the threads, and the task that watches the programs that wait.
fn serve(env: &Env, session: &Arc<Session>, adapter: &Arc<Adapter>) -> io::Result<Ended> {
    let ended = start_threads(env, session, adapter)?;
    let (session, adapter, mut end) = (session.clone(), adapter.clone(), ended.clone());
    drop(env.spawn("waiters", async move {
        tokio::select! {
            () = adapter.watch(&session) => {}
            _ = end.wait_for(Option::is_some) => {}
        }
        // The connection was aborted, so their programs have got errors.
        for waiter in session.waiters() {
            adapter.abandon(waiter, libc::EIO);
        }
    }));
    Ok(ended)
}

/// Releases the directory of this mount, lazily when files are open. Does nothing if it was
/// released already, even if something else is mounted there now.
pub(crate) fn release_point(point: &Path, device: Option<&str>) -> Result<(), MountError> {
    if mount_point::device_at(point).as_deref() != device {
        return Ok(());
    }
    match unmount(point) {
        Ok(()) => Ok(()),
        Err(error) => {
            tracing::info!(%error, "unmounting lazily");
            unmount_lazy(point)
        }
    }
}

/// The number of threads that read requests.
fn threads(options: &MountOptions) -> usize {
    match options.threads {
        0 => common::host::processors().clamp(2, 4 * common::host::size().max(2)),
        threads => threads.min(THREADS_MAX),
    }
}

fn session_options(options: &MountOptions, grant: Option<&Grant>) -> fuse_session::MountOptions {
    fuse_session::MountOptions {
        name: mount_point::NAME.to_owned(),
        source: options.source.clone(),
        is_read_only: options.is_read_only(grant),
        checks_permissions: options.checker(grant) == Checker::Mount,
        is_synchronous: options.is_synchronous,
        allows_suid: options.suid,
        allows_exec: options.exec,
        allows_others: options.allows_others(),
    }
}

fn refused(point: &Path, source: io::Error) -> MountError {
    if let Err(source) = std::fs::metadata("/dev/fuse") {
        return MountError::NoFuse { source };
    }
    MountError::Refused {
        point: point.to_owned(),
        source,
    }
}

/// Raises the kernel's read-ahead, which is 128 KiB at first, whatever the daemon asks for. Only
/// root can do this. Without it sequential reads are slower.
fn set_readahead(device: &str, kib: u32) {
    let path = format!("/sys/class/bdi/{device}/read_ahead_kb");
    if let Err(error) = std::fs::write(&path, kib.to_string()) {
        tracing::debug!(path, %error, "cannot change the read-ahead");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_reach_the_session() {
        let options: MountOptions = "ro,noexec,noallow_other,threads=3".parse().unwrap();
        let expected = fuse_session::MountOptions {
            name: String::from("penstock"),
            source: String::from("penstock"),
            is_read_only: true,
            ..fuse_session::MountOptions::default()
        };
        assert_eq!(session_options(&options, None), expected);
        assert_eq!(threads(&options), 3);
    }
}
