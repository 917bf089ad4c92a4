//! A mount that is made before its cluster answers (protocol HS2).
//!
//! It leaves requests unanswered. When the cluster is there, this process ends, and the next one
//! continues the mount and repeats them, as after a crash.

use std::{
    os::fd::{BorrowedFd, OwnedFd},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use common::{env::Env, sync::Mutex};
use fuse_session::{Forgotten, Handler, Operation, Reply, Request, abi};
use handover::Handover;

use crate::{
    adapter::find_fatal_signal,
    mount::{Attached, Ended, release_point, start_threads},
    mount_error::MountError,
    options::MountOptions,
};

/// A mounted file system on which programs wait.
#[derive(Debug)]
pub struct EarlyMount {
    attached: Attached,
    requests: Arc<Requests>,
    ended: Ended,
}

#[derive(Debug, Default)]
struct Requests {
    /// With the threads of their programs, and whether they ask for attributes.
    waiting: Mutex<Vec<(u32, bool, Reply)>>,
    /// Root waits too.
    is_ending: AtomicBool,
}

impl Handler for Requests {
    fn request(&self, request: Request<'_>, _: &[u8], reply: Reply) {
        let top = abi::fuse_attr {
            ino: 1,
            mode: libc::S_IFDIR | 0o700,
            nlink: 1,
            ..Default::default()
        };
        // systemd and mount(8) look at each mount point, and must not wait.
        let is_answered = request.header.uid == 0 && !self.is_ending.load(Ordering::Relaxed);
        match (is_answered, request.operation) {
            (true, Operation::GetAttr) => reply.attributes(&top, Duration::ZERO),
            (true, Operation::StatFs) => reply.space(abi::fuse_kstatfs::default()),
            (true, Operation::Statx) => {
                let top = abi::fuse_statx {
                    mask: libc::STATX_BASIC_STATS,
                    ino: top.ino,
                    nlink: top.nlink,
                    mode: top.mode as u16,
                    ..Default::default()
                };
                reply.statx(top, Duration::ZERO);
            }
            (_, Operation::SyncFs) => reply.ok(),
            (_, other) => self.waiting.lock().push((
                request.header.thread,
                matches!(other, Operation::GetAttr),
                reply,
            )),
        }
    }

    fn forget(&self, _: Forgotten<'_>) {}
}

impl EarlyMount {
    /// Mounts at `point`, or continues the mount of a process that has left its `devices`.
    ///
    /// # Errors
    /// As [`Mount::start`](crate::Mount::start).
    pub async fn start(
        env: &Env,
        handover: &Handover,
        point: &Path,
        options: &MountOptions,
        devices: Option<Vec<OwnedFd>>,
    ) -> Result<Self, MountError> {
        let attached = match devices {
            Some(devices) => Attached::resume(handover, point, devices)?.0,
            None => Attached::new(env, handover, point, options, None).await?,
        };
        let requests = Arc::new(Requests::default());
        for request in attached.session.unanswered() {
            attached.session.repeat(request, &*requests);
        }
        let ended = attached.or_unmount(start_threads(env, &attached.session, &requests))?;
        Ok(Self {
            attached,
            requests,
            ended,
        })
    }

    /// See [`Mount::descriptors`](crate::Mount::descriptors).
    pub fn descriptors(&self) -> Vec<BorrowedFd<'_>> {
        self.attached.session.descriptors()
    }

    /// `major:minor` of the file system.
    pub fn device(&self) -> Option<&str> {
        self.attached.device.as_deref()
    }

    /// Lets programs end that were killed.
    pub fn release_killed(&self) {
        let mut requests = self.requests.waiting.lock();
        for (.., reply) in requests.extract_if(.., |it| find_fatal_signal(it.0) == Some(true)) {
            // The program never sees it. After EINTR, it might ask again.
            reply.error(libc::ENOMEM);
        }
    }

    /// Must be called before the next process continues. The kernel ignores attributes that were
    /// asked for before root got the made-up ones, and would refuse access. After ESTALE, it
    /// asks again.
    pub async fn prepare_end(&self, env: &Env) {
        self.requests.is_ending.store(true, Ordering::Relaxed);
        // Until the requests from before have arrived.
        env.sleep(Duration::from_millis(200)).await;
        for (.., reply) in self.requests.waiting.lock().extract_if(.., |it| it.1) {
            reply.error(libc::ESTALE);
        }
    }

    /// Lets all requests fail that wait now.
    pub fn fail_all(&self) {
        for (.., reply) in self.requests.waiting.lock().drain(..) {
            reply.error(libc::EIO);
        }
    }

    /// Waits until the file system is unmounted.
    pub async fn unmounted(&self) {
        let _gone = self.ended.clone().wait_for(Option::is_some).await.is_err();
    }

    /// Unmounts, also while programs wait.
    ///
    /// # Errors
    /// When the system refuses.
    pub fn unmount(&self) -> Result<(), MountError> {
        release_point(&self.attached.point, self.device())
    }
}
