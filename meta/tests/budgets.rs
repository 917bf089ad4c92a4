//! What a whole metadata server spends on one request: the network, the leases, the operation and
//! the embedded store.
#![allow(
    unsafe_code,
    reason = "it counts the calls of the allocator and of the C library's clock"
)]

use std::{
    alloc::{GlobalAlloc, Layout, System},
    cell::Cell,
    ffi::{c_int, c_long, c_void},
    path::PathBuf,
    process::Command,
    sync::atomic::{AtomicI64, AtomicU64, Ordering::Relaxed},
};

use common::{env::Env, shutdown::Shutdown};
use kv::embedded::{EmbeddedConfig, EmbeddedKv};
use meta::{MetaConfig, store};
use types::rpc::meta::{
    Close, CloseRequest, Create, CreateRequest, Follow, FollowRequest, Hold, Unlink, UnlinkRequest,
};

use crate::{
    server::Outside,
    support::{ROOT, create, unlink},
};

const FILES: u64 = 100;
const ALLOCATIONS_MAX: u64 = 80;
const CLOCK_READINGS_MAX: u64 = 12;
/// Set in the process that runs only this test.
const ALONE: &str = "PENSTOCK_TEST_IS_ALONE";

static COUNTS: [AtomicU64; 2] = [const { AtomicU64::new(0) }; 2];
thread_local! { static IS_CLIENT: Cell<bool> = const { Cell::new(false) }; }

fn count(which: usize) {
    COUNTS[which].fetch_add(u64::from(!IS_CLIENT.get()), Relaxed);
}

struct Counting;

// SAFETY: all calls are passed on unchanged. The other methods are provided, and call these.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(0);
        // SAFETY: the caller keeps the same rules.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: the same.
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// How far the monotonic clock of this program is ahead.
static SKIPPED_NS: AtomicI64 = AtomicI64::new(0);

/// Replaces the function of the C library in this program.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: c_int, time: *mut c_void) -> c_int {
    count(1);
    // SAFETY: the system call has the same arguments.
    let result: c_long = unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) };
    if result == 0 && clock == libc::CLOCK_MONOTONIC {
        // SAFETY: the kernel has just written a `timespec` there.
        let time = unsafe { &mut *time.cast::<libc::timespec>() };
        let nanos = time.tv_nsec + SKIPPED_NS.load(Relaxed);
        (time.tv_sec, time.tv_nsec) = (time.tv_sec + nanos / 1_000_000_000, nanos % 1_000_000_000);
    }
    c_int::try_from(result).unwrap_or(-1)
}

/// The median counts of `FILES` requests. Some requests also pay for timers, and for buffers that
/// many share.
async fn spent(request: impl AsyncFn(u64)) -> [u64; 2] {
    let (env, mut spent) = (Env::real(), [Vec::new(), Vec::new()]);
    for number in 0..FILES {
        let (begun, before) = (env.now(), COUNTS.each_ref().map(|it| it.load(Relaxed)));
        request(number).await;
        // The store counts as idle after this time. Otherwise it depends on the speed of the
        // machine which thread commits the next one.
        let idle = 6 * (env.now() - begun);
        SKIPPED_NS.fetch_add(i64::try_from(idle.as_nanos()).unwrap(), Relaxed);
        for which in 0..2 {
            spent[which].push(COUNTS[which].load(Relaxed) - before[which]);
        }
    }
    spent.map(|mut counts| *counts.select_nth_unstable(FILES as usize / 2).1)
}

async fn round(outside: &Outside, server: &meta::Running) -> [[u64; 2]; 2] {
    let term = outside
        .ask::<Follow>(server, FollowRequest::default())
        .await
        .unwrap()
        .term;
    outside.fields.lock().term = Some(term);
    let made = common::sync::Mutex::new(Vec::new());
    let creates = spent(async |number| {
        let session = types::id::SessionId(number.into());
        let request = CreateRequest {
            session: Some(session),
            ..create(ROOT, &number.to_string())
        };
        let inode = outside
            .ask::<Create>(server, request)
            .await
            .unwrap()
            .inode
            .id;
        made.lock().push(CloseRequest {
            inode,
            session,
            length: None,
            keeps_removed: false,
            edits: Vec::new(),
        });
    });
    let creates = creates.await;
    let made = made.into_inner();
    for close in &made {
        outside.ask::<Close>(server, close.clone()).await.unwrap();
    }
    let unlinks = spent(async |number| {
        let CloseRequest { inode, session, .. } = made[number as usize];
        let hold = Some(Hold {
            session,
            inodes: Vec::new(),
            expected: Some(inode),
        });
        outside
            .ask::<Unlink>(
                server,
                UnlinkRequest {
                    hold,
                    ..unlink(ROOT, &number.to_string())
                },
            )
            .await
            .unwrap();
    });
    let unlinks = unlinks.await;
    [creates, unlinks]
}

/// Starts a server whose store works as the cache of a log does. The append to the log is left out,
/// because there are no storage nodes here.
async fn serve_from_cache(env: Env, config: MetaConfig, dir: PathBuf) -> meta::Running {
    let settings = EmbeddedConfig {
        short_lived: store::short_lived(),
        queues: store::queues(),
        ..EmbeddedConfig::default()
    };
    let shutdown = Shutdown::new();
    let kv = EmbeddedKv::open(&env, &dir, settings, shutdown.signal()).unwrap();
    let served = meta::serve_remote(
        config,
        env,
        meta::server::Store::Direct(kv),
        Box::pin(async {}),
        shutdown,
    );
    served.await.unwrap()
}

#[tokio::test]
async fn a_create_and_an_unlink_stay_within_their_budgets() {
    if std::env::var_os(ALONE).is_none() {
        let mut alone = Command::new(std::env::current_exe().unwrap());
        return assert!(
            alone
                .args(["budgets::", "--nocapture"])
                .env(ALONE, "1")
                .status()
                .unwrap()
                .success()
        );
    }
    IS_CLIENT.set(true);
    let (outside, dir) = (Outside::new().await, tempfile::tempdir().unwrap());
    let mut config = outside.config(dir.path());
    // The garbage collector has no storage nodes here.
    config.garbage_grace_ms = 3_600_000;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let cache = tempfile::tempdir().unwrap();
    let serving = serve_from_cache(outside.env.clone(), config, cache.path().to_owned());
    let server = runtime.spawn(serving).await.unwrap();
    outside.until_ready(&server).await;
    // The least of several rounds, because the first requests fill tables.
    let mut least = [[u64::MAX; 2]; 2];
    for _ in 0..4 {
        let [creates, unlinks] = round(&outside, &server).await;
        for (least, found) in least
            .as_flattened_mut()
            .iter_mut()
            .zip([creates, unlinks].concat())
        {
            *least = found.min(*least);
        }
    }
    runtime.shutdown_background();
    eprintln!("allocations and readings of the clock, for a create and for an unlink: {least:?}");
    for [allocations, readings] in least {
        assert!(
            (1..=ALLOCATIONS_MAX).contains(&allocations)
                && (1..=CLOCK_READINGS_MAX).contains(&readings),
            "{least:?}"
        );
    }
}
