//! Connects the session with `Core`: copies the parameters of an operation out of the borrowed
//! request, runs the operation as a task, and sends the reply.
//!
//! The thread that has read a request also runs the first part of its operation, until this waits.
//! So an operation that needs no server is answered by this thread, and others send their first
//! request from it, without waking another thread. The rest runs in the runtime, or on an I/O
//! thread if it is a small read.
//!
//! These threads wait only when there is no memory for data that programs write, because all other
//! requests may wait for one that was not read yet.

mod capabilities;
mod content;
mod deferred;
mod filesets;
mod handler;
mod interrupts;
mod names;
mod replies;
mod small_reads;

use std::{
    future::Future,
    pin::pin,
    sync::{Arc, Weak},
    time::Duration,
};

use client::{Departures, Origin, Requester, Since};
use common::{
    env::{Env, is_io_thread, pin_with},
    trace,
};
use discovery::OPERATION_LIMIT;
use files::{BegunOperation, HandleId, Needs, Tenant, WriteOptions};
use fuse_session::{Effect, Entry, Header, Message, Operation, Reply, Request};
use futures::future::BoxFuture;
use tokio::{runtime::Handle, sync::Notify};
use types::{
    dentry::Name,
    id::InodeId,
    inode::Inode,
    status::Status,
    timeouts::NO_LIMIT,
    user::{Groups, Identity},
};

use self::{deferred::DeferredErrors, filesets::checks::PassedChecks};
use crate::{
    attr,
    core::{Core, Descriptor},
    errno,
    groups::GroupCache,
    kernel::{cache::PendingWrite, length::Caller},
    metrics,
    options::{Checker, MountOptions},
};

pub(crate) use self::{
    capabilities::{REQUEST_BYTES, checker, negotiate, unknown},
    interrupts::find_fatal_signal,
};

/// What a reply with attributes answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Answers {
    /// A request that changes nothing. If the kernel was notified of a change after it sent the
    /// request, it ignores the attributes in the reply.
    Question,
    /// A change of an existing inode. The kernel uses the attributes in the reply even if it was
    /// notified of another change in the meantime. So it must request them again.
    Change,
    /// The creation of a file that a program has opened for writing.
    Creation,
    /// A lookup that has failed, of a name that the kernel must keep. It may use neither the name
    /// nor the attributes again.
    Failure,
}

/// The kernel checks the rights of a file that it has just created. If it may not use the
/// attributes in the reply for this, it asks for them again. It drops them itself when the program
/// writes.
const CREATED: Duration = Duration::from_millis(1);

impl Answers {
    fn validity(self, core: &Core, inode: InodeId, since: Since) -> Duration {
        match self {
            Self::Question => core.validity(inode, since),
            Self::Change | Self::Failure => Duration::ZERO,
            Self::Creation => core.files.cache().validity(inode, since).min(CREATED),
        }
    }
}

/// Answers with an inode under a name. The kernel counts this as a lookup.
fn reply_entry(
    core: &Core,
    inode: &Inode,
    since: Since,
    Name { directory, name }: Name<'_>,
    answers: Answers,
    caller: Caller,
    send: impl FnOnce(&Entry) -> bool + Send + 'static,
) {
    let inodes = &core.cache.inodes;
    // Before the answer, because the kernel may forget the inode right after it.
    inodes.remember(inode, since);
    inodes.named(inode.id, directory, name);
    let entry = Entry {
        // The kernel looks up `..` in directories that it has forgotten.
        node: core.top.number(inode.id),
        attributes: attr::of(inode),
        generation: inode.generation(),
        valid: answers.validity(core, inode.id, since),
        named: match answers {
            Answers::Failure => Duration::ZERO,
            _ => core.name_validity(Name::new(directory, name), inode),
        },
    };
    let (cache, id) = (core.cache.clone(), inode.id);
    let growing = cache.sends(inode, caller);
    core.cache.send_after_growth(growing, move || {
        if !send(&entry) {
            cache.forget(id, 1);
        }
    });
}

/// What surrounds the work of each operation: its metrics, trace, time limit and origin.
struct Watched {
    env: Env,
    request: trace::Request,
    begun: BegunOperation,
    origin: Option<Arc<Origin>>,
    requester: Requester,
}

impl Watched {
    async fn run(self, work: BoxFuture<'static, ()>) {
        let (env, operation, started) = (&self.env, self.request.operation, self.request.started);
        let measured = pin!(async {
            let limited = pin!(self.begun.run_for(self.origin, work));
            self.requester.run(limited).await;
            let now = env.now();
            trace::ends_at(now);
            metrics::request(operation, now.saturating_duration_since(started));
        });
        trace::watch(env, self.request, measured).await;
    }
}

/// Turns each request of the kernel into an operation of `Core`, and sends its reply.
pub(crate) struct Adapter {
    /// For operations that begin later.
    own: Weak<Self>,
    core: Arc<Core>,
    runtime: Handle,
    groups: GroupCache,
    checks: PassedChecks,
    /// `major:minor` of the file system, as mount tables show it.
    device: Option<String>,
    small_reads: small_reads::SmallReads,
    deferred: Arc<DeferredErrors>,

    departures: Arc<Departures>,
    /// Notified by each request.
    requested: Notify,
}

impl Adapter {
    /// Must be called on the runtime that runs the operations.
    pub(crate) fn new(
        core: Arc<Core>,
        options: &MountOptions,
        device: Option<String>,
    ) -> Arc<Self> {
        Arc::new_cyclic(|own| Self {
            own: own.clone(),
            deferred: Arc::new(DeferredErrors::new(core.env())),
            checks: PassedChecks::new(core.env()),
            device,
            core,
            runtime: Handle::current(),
            groups: GroupCache::default(),
            small_reads: small_reads::SmallReads::new(options.requests_max),

            departures: Arc::default(),
            requested: Notify::new(),
        })
    }

    /// Without a limit, a program that the mount cannot see could never be killed.
    fn time_limit(&self, is_hidden: bool) -> Duration {
        let limit = self.core.files.time_limit();
        if is_hidden && limit == NO_LIMIT {
            OPERATION_LIMIT
        } else {
            limit
        }
    }

    fn requester(&self, header: Header) -> Requester {
        Requester {
            user: Some(header.uid),
            is_buffered: header.effect == Effect::Background,
            program: Some((self.departures.clone(), header.number)),
        }
    }

    /// Handles a request when its file is ready. If its program leaves before, it is dropped,
    /// unless it has locks to release.
    fn postpone(
        &self,
        request: &Request<'_>,
        message: &[u8],
        pending: Option<PendingWrite>,
        reply: Reply,
        resumed: impl Future<Output = ()> + Send + 'static,
    ) {
        let (own, message, env) = (self.own.clone(), message.to_vec(), self.core.env().clone());
        let requester = match request.operation {
            Operation::Flush { .. } => Requester::default(),
            _ => self.requester(request.header),
        };
        let _context = self.runtime.enter();
        let task = async move {
            if requester
                .run(Requester::unless_left(pin!(resumed)))
                .await
                .is_none()
            {
                return;
            }
            // On a thread of its own, as usual, because writes may wait for memory.
            let handled = env.blocking(move || {
                let message = Message::parse(&message);
                if let (Some(own), Ok(Message::Request(request))) = (own.upgrade(), message) {
                    own.handle(request, reply);
                }
            });
            handled.await;
            drop(pending);
        };
        drop(self.core.env().spawn("postponed", task));
    }

    fn identity(&self, header: Header) -> Identity {
        let (uid, gid, thread) = (header.uid, header.gid, header.thread);
        let mut identity = self.groups.identity(self.core.env(), uid, gid, thread);
        if self.core.checker == Checker::Mount && identity.has_unknown_groups() {
            // The kernel has not checked them.
            identity.groups = Groups::default();
        }
        if self.core.checker == Checker::Kernel
            && uid != 0
            && let Groups::Known(groups) = &mut identity.groups
            && let Some(privileges) = crate::groups::privileges(thread)
        {
            identity.groups = Groups::Privileged(std::mem::take(groups), Box::new(privileges));
        }
        identity
    }

    /// Must be called when the request arrives.
    fn caller(&self, header: Header) -> Caller {
        Caller {
            thread: header.thread,
            received: self.core.env().now(),
        }
    }

    /// The inode that the kernel knows by this number.
    fn inode(&self, number: u64) -> InodeId {
        self.core.top.inode(number)
    }

    /// The tenant for which a request counts.
    fn tenant(&self, header: Header) -> Tenant {
        self.core
            .files
            .cache()
            .tenant(header.uid, self.inode(header.inode))
    }

    /// Who makes a request about a name in a directory, and which name.
    fn named(&self, header: Header, name: &[u8]) -> (Identity, InodeId, Vec<u8>) {
        let directory = self.inode(header.inode);
        (self.identity(header), directory, name.to_vec())
    }

    /// Runs an operation once its user has a permit.
    fn run<F, W>(&self, header: Header, needs: Needs, operation: &'static str, work: W)
    where
        W: FnOnce(Arc<Core>) -> F + Send + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        let origin = self.core.files.origin(header.number);
        self.run_for(origin, header, needs, operation, work);
    }

    /// Like `run`, for an operation that has begun already.
    fn run_for<F, W>(
        &self,
        origin: Option<Arc<Origin>>,
        header: Header,
        needs: Needs,
        operation: &'static str,
        work: W,
    ) where
        W: FnOnce(Arc<Core>) -> F + Send + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        let user = self.tenant(header);
        self.start(origin, header, operation, move |core| async move {
            let work = pin!(work(core.clone()));
            core.files.admitted(user, needs, work).await;
        });
    }

    /// Runs an operation at once, because it takes a permit by itself.
    fn start<F, W>(
        &self,
        origin: Option<Arc<Origin>>,
        header: Header,
        operation: &'static str,
        work: W,
    ) where
        W: FnOnce(Arc<Core>) -> F,
        F: Future<Output = ()> + Send + 'static,
    {
        // Boxed at once, because each move of a large future copies it.
        let core = self.core.clone();
        let work = pin_with(|| work(core));
        let limit = match header.effect {
            // Commands keep their limits.
            Effect::Nothing => self.time_limit(header.thread == 0 || operation == "ioctl"),
            // `watch` answers in time, and the change is cancelled then.
            _ => NO_LIMIT,
        };
        self.start_limited(
            header,
            operation,
            self.core.files.begin_within(limit),
            origin,
            work,
        );
    }

    /// Writes what programs have changed in mapped pages.
    ///
    /// The kernel may wait for this in the middle of any other request, also of one that has a
    /// permit. So it needs neither permit nor memory. The kernel limits how much of it is under
    /// way.
    fn write_back(&self, header: Header, file: Descriptor, offset: u64, data: &[u8], reply: Reply) {
        let (core, length) = (self.core.clone(), data.len());
        // Copied, because the bytes belong to the thread that read the request.
        let data = core.files.buffers().copy_from(data);
        let work = async move {
            match core.write_back(file, offset, data).await {
                Ok(()) => reply.written(u32::try_from(length).unwrap_or(u32::MAX)),
                Err(status) => reply.error(errno::of("write", &status)),
            }
        };
        self.start_limited(
            header,
            "write",
            self.core.files.begin_write_back(),
            None,
            Box::pin(work),
        );
    }

    /// Starts the task of an operation.
    fn start_limited(
        &self,
        header: Header,
        operation: &'static str,
        begun: Option<BegunOperation>,
        origin: Option<Arc<Origin>>,
        work: BoxFuture<'static, ()>,
    ) {
        // At the end of the mount there is no operation. Dropping the reply in `work` answers the
        // kernel with an error.
        if let Some(begun) = begun {
            let env = self.core.env();
            let watched = Watched {
                env: env.clone(),
                request: trace::Request::new(env, operation),
                begun,
                origin,
                requester: self.requester(header),
            };
            let _context = (!is_io_thread()).then(|| self.runtime.enter());
            match operation {
                // Its first part computes checksums, and this thread should soon read the next
                // request.
                "write" => drop(env.spawn(operation, watched.run(work))),
                _ => env.start_here(operation, || watched.run(work)),
            }
        }
    }

    /// Starts the task of an operation without a time limit. The end of the mount does not wait for
    /// it.
    fn spawn(&self, operation: &'static str, work: impl Future<Output = ()> + Send + 'static) {
        let (env, started) = (self.core.env().clone(), self.core.env().now());
        let measured = async move {
            work.await;
            metrics::request(operation, env.now().saturating_duration_since(started));
        };
        let _context = self.runtime.enter();
        drop(self.core.env().spawn(operation, measured));
    }

    /// Takes what a program writes into the buffer of the file layer, if there is space. This
    /// thread answers at once, without another task.
    fn write_behind(
        &self,
        handle: HandleId,
        offset: u64,
        data: &[u8],
        options: WriteOptions,
        origin: Option<&Origin>,
    ) -> Option<u32> {
        let files = &self.core.files;
        let write = || files.try_write_behind(handle, offset, data, options.appends, origin);
        u32::try_from(self.at_once("write", write)?).ok()
    }

    /// Runs an operation that never waits. It counts only if it has a result.
    fn at_once<T>(&self, operation: &'static str, work: impl FnOnce() -> Option<T>) -> Option<T> {
        let _context = self.runtime.enter();
        self.measured(operation, work)
    }

    /// Like `at_once`, for a caller that has entered the runtime.
    fn measured<T>(&self, operation: &'static str, work: impl FnOnce() -> Option<T>) -> Option<T> {
        let env = self.core.env();
        let started = env.now();
        let result = work()?;
        metrics::request(operation, env.now().saturating_duration_since(started));
        Some(result)
    }

    /// Runs an operation that answers with an inode under a name. The kernel counts the answer as a
    /// lookup.
    fn run_entry<F, W>(
        &self,
        header: Header,
        operation: &'static str,
        directory: InodeId,
        name: Vec<u8>,
        reply: Reply,
        answers: Answers,
        work: W,
    ) where
        W: FnOnce(Arc<Core>) -> F + Send + 'static,
        F: Future<Output = Result<(Inode, Since), Status>> + Send + 'static,
    {
        let caller = self.caller(header);
        self.run(header, Needs::Metadata, operation, move |core| async move {
            match work(core.clone()).await {
                Ok((inode, since)) => {
                    let place = Name::new(directory, &name);
                    reply_entry(&core, &inode, since, place, answers, caller, move |entry| {
                        reply.entry(entry)
                    });
                }
                Err(status) => reply.error(errno::of(operation, &status)),
            }
        });
    }

    /// Runs an operation that answers only whether it succeeded.
    fn run_empty<F, W>(
        &self,
        header: Header,
        needs: Needs,
        operation: &'static str,
        reply: Reply,
        work: W,
    ) where
        W: FnOnce(Arc<Core>) -> F + Send + 'static,
        F: Future<Output = Result<(), Status>> + Send + 'static,
    {
        self.run(header, needs, operation, move |core| async move {
            replies::empty(operation, work(core).await, reply);
        });
    }
}
