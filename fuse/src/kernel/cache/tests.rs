//! What the kernel is made to drop when files are opened that other clients have changed.

use client::MetaLeases;
use common::sync::Mutex;
use types::{
    acl::Acls,
    dentry::Name,
    id::ChainTableId,
    inode::{InodeData, InodeFlags, Times, WrittenBy},
    layout::Layout,
    rare::Rare,
    version::{ChainTableVersion, TruncateVersion},
};

use super::*;

const FILE: InodeId = InodeId(40);

/// A kernel that records the notifications.
#[derive(Clone, Default)]
struct Notified(Arc<Mutex<Vec<(InodeId, Stale)>>>);

impl Listener for Notified {
    fn drop_stale(&self, inode: InodeId, what: Stale) -> io::Result<bool> {
        self.0.lock().push((inode, what));
        Ok(true)
    }
}

fn inode(length: u64) -> Inode {
    Inode {
        id: FILE,
        uid: 0,
        gid: 0,
        mode: 0o644,
        nlink: 1,
        times: Times::default(),
        acls: Acls::default(),
        flags: InodeFlags::NONE,
        data_set: None,
        data: InodeData::File {
            length,
            truncate_version: TruncateVersion(0),
            layout: Layout {
                table: ChainTableId(1),
                table_version: ChainTableVersion(1),
                chunk_size: 1 << 20,
                stripe_size: 1,
                base: 0,
                seed: 0,
                rare: Rare::NONE,
            },
            truncating: None,
            holes: 0,
            written_by: WrittenBy::default(),
        },
        tree: None,
        rare: Rare::NONE,
    }
}

#[tokio::test(start_paused = true)]
async fn an_open_makes_the_kernel_drop_what_it_knew_before_a_change_by_another_client() {
    let env = Env::seeded(1);
    let leases = MetaLeases::new(&env);
    let cache = KernelCache::new(
        &env,
        &Cache::new(&leases),
        &Handover::NONE,
        Top(types::id::ROOT_INODE),
    );
    let notified = Notified::default();
    cache.connect(notified.clone());
    let keeps = |flags: u32| flags & abi::FOPEN_KEEP_CACHE != 0;
    let (old, new) = (inode(10), inode(30));
    let open = |handle, inode| cache.opened(HandleId(handle), inode, libc::O_RDONLY);
    cache.inodes.remember(&old, leases.asks());
    open(1, &old).await;
    assert_eq!(*notified.0.lock(), []);
    cache.reads(HandleId(1), FILE);
    assert!(keeps(open(2, &old).await));
    let direct = cache.opened(HandleId(9), &old, libc::O_RDONLY | libc::O_DIRECT);
    assert!(keeps(direct.await));
    // Two opens at once: neither may rely on what the other one has not finished.
    let (one, other) = futures::join!(open(3, &new), open(4, &new));
    assert!(!keeps(one) && !keeps(other));
    assert!(notified.0.lock().contains(&(FILE, Stale::Attributes)));
    // The kernel has asked for the attributes again.
    cache.inodes.learn(&new, leases.asks());
    notified.0.lock().clear();
    cache.reads(HandleId(3), FILE);
    assert!(keeps(open(5, &new).await));
    assert_eq!(*notified.0.lock(), []);
}

#[tokio::test(start_paused = true)]
async fn appends_and_direct_access_bypass_the_cache() {
    let env = Env::seeded(1);
    let cache = KernelCache::new(
        &env,
        &Cache::new(&MetaLeases::new(&env)),
        &Handover::NONE,
        Top(types::id::ROOT_INODE),
    );
    let file = inode(10);
    for (handle, flags, is_direct) in [
        (1, libc::O_WRONLY, false),
        (2, libc::O_WRONLY | libc::O_APPEND, true),
        (3, libc::O_WRONLY | libc::O_DIRECT, true),
        (4, libc::O_WRONLY | libc::O_APPEND | libc::O_DIRECT, true),
        (5, libc::O_RDONLY | libc::O_APPEND, false),
    ] {
        let handle = HandleId(handle);
        let answer = cache.opened(handle, &file, flags).await;
        assert_eq!(answer & abi::FOPEN_DIRECT_IO != 0, is_direct);
        assert_eq!(cache.is_direct(handle), is_direct);
        cache.closed(handle);
        assert!(!cache.is_direct(handle));
    }
}

#[tokio::test(start_paused = true)]
async fn a_notice_is_confirmed_when_the_kernel_does_not_use_the_name_any_more() {
    const ROOT: InodeId = InodeId(1);
    let env = Env::seeded(1);
    let leases = MetaLeases::granted(&env);
    let cache = KernelCache::new(
        &env,
        &Cache::new(&leases),
        &Handover::NONE,
        Top(types::id::ROOT_INODE),
    );
    cache.connect(Notified::default());
    // The previous process may have sent names to the kernel.
    env.sleep(TERM / 4).await;
    let (since, named) = (leases.asks().cacheable(), Name::new(ROOT, b"directory"));
    cache.known.names.knows(named, Some(FILE), since);
    let allowed = cache.names.allow(named, FILE);
    assert!(!allowed.is_zero());
    let (begun, name) = (env.now(), |name: &[u8]| [Fact::Name(ROOT, name.to_vec())]);
    cache.notified(&name(b"other")).await;
    assert_eq!(env.now(), begun);
    cache.notified(&name(b"directory")).await;
    assert!(env.now() > begun + allowed);
}
