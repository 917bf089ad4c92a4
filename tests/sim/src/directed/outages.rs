//! A hard mount in long outages, its killed programs, and its eviction (protocol HM1 to HM6, FA4).
//! All functions return an error if something fails that they do not ask about.

use std::{sync::Arc, time::Duration};

use common::{
    env::{Env, Mistake},
    shutdown::Shutdown,
};
use files::{Access, Departures, HandleId, OnConflict, Requester, WriteOptions};
use futures::future::join;
use net::LinkFaults;
use types::{
    id::LockOwner,
    lock::{FileLock, LockMode},
    rpc::meta::AttrChange,
    status::{Status, StatusCode},
    user::Identity,
};

use crate::{
    keys::OPERATOR,
    load::{self, Mount},
    manager,
    run::runtime,
    scenario::{Load, Scenario},
    world::World,
};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

/// A small cluster with a hard mount and another one. It is protected, and has one metadata server.
/// With `Load::Chains` it is open, and has two.
struct Pair<'a> {
    world: &'a World,
    env: &'a Env,
    hard: &'a Mount,
    other: &'a Mount,
}

fn with_pair<T>(
    load: Load,
    mistake: Option<Mistake>,
    test: impl AsyncFnOnce(Pair<'_>) -> Result<T, Status>,
) -> Result<T, String> {
    runtime(1).block_on(async {
        let env = &Env::seeded_with(1, mistake);
        let scenario = Scenario {
            clients: 2,
            metadata_servers: 1 + u32::from(load == Load::Chains),
            protected: load != Load::Chains,
            has_short_faults: true,
            links: LinkFaults::default(),
            ..Scenario::calm(env, load)
        };
        let world = &World::start(env, scenario).await?;
        env.sleep(10 * SECOND).await;
        let [hard, other] = [0, 1].map(|index| world.clients[index].mount());
        let result = env
            .timeout(
                600 * MINUTE,
                test(Pair {
                    world,
                    env,
                    hard,
                    other,
                }),
            )
            .await;
        world.context.network.remove_all();
        result
            .map_err(|_| "something still waits")?
            .map_err(|status| status.to_string())
    })
}

impl Pair<'_> {
    /// Cuts the hard mount off from the hosts whose names begin like this.
    fn cut(&self, hosts: &str) {
        for host in self.world.names().iter().filter(|it| it.starts_with(hosts)) {
            self.world.context.network.cut(&load::name(1), host);
        }
    }

    fn repair(&self) {
        self.world.context.network.join();
    }

    /// A file that the hard mount has open, and that the other one knows too.
    async fn shared_file(&self) -> Result<HandleId, Status> {
        let (handle, _) = self.hard.create(b"file", Access::ReadWrite).await?;
        write(self.hard, handle, b'0', false).await?;
        self.first_byte().await.map(|_| handle)
    }

    async fn first_byte(&self) -> Result<char, Status> {
        Ok(self.other.read(b"file").await?[0].into())
    }

    async fn replace_under_lock(&self) -> Result<(), Status> {
        let (handle, _) = self.other.create(b"file", Access::ReadWrite).await?;
        lock(self.other, handle).await?;
        write(self.other, handle, b'2', false).await?;
        self.other.close(handle).await
    }
}

pub(super) async fn write(
    mount: &Mount,
    handle: HandleId,
    byte: u8,
    appends: bool,
) -> Result<(), Status> {
    let (data, is_durable) = (mount.files.buffers().copy_from(&[byte]).freeze(), false);
    mount
        .files
        .write(
            handle,
            0,
            data,
            WriteOptions {
                appends,
                is_durable,
            },
        )
        .await
        .map(drop)
}

pub(super) async fn lock(mount: &Mount, handle: HandleId) -> Result<(), Status> {
    let lock = FileLock {
        first: 0,
        last: 0,
        mode: LockMode::Exclusive,
        pid: 1,
    };
    mount
        .files
        .lock(handle, LockOwner(1), lock, OnConflict::Fail)
        .await
        .map(drop)
}

pub(super) fn program(departures: &Arc<Departures>) -> Requester {
    Requester {
        program: Some((departures.clone(), 0)),
        ..Requester::default()
    }
}

/// The reply to an unlink is lost, and the mount stays away while the file is made again. Returns
/// the result of the unlink, and whether the new file exists in the end.
pub fn old_unlink(
    minutes: u32,
    mistake: Option<Mistake>,
) -> Result<(Result<(), StatusCode>, bool), String> {
    with_pair(Load::Files, mistake, async |pair| {
        let (root, files) = (Identity::root(), &pair.hard.files);
        pair.other.write(b"file", 0, b"0").await?;
        files.lookup(&root, files.top(), b"file").await?;
        pair.world.context.network.cut(
            pair.world.metadata[0].name().expect("it runs"),
            &load::name(1),
        );
        let outage = async {
            pair.env.sleep(5 * SECOND).await;
            pair.cut("");
            pair.other.write(b"file", 0, b"2").await?;
            pair.env.sleep(minutes * MINUTE).await;
            pair.repair();
            Ok::<_, Status>(())
        };
        let (removed, outage) = join(files.unlink(&root, files.top(), b"file"), outage).await;
        outage?;
        Ok((
            removed.map(drop).map_err(|it| it.code),
            pair.first_byte().await.is_ok(),
        ))
    })
}

/// This metadata server reaches only the manager and the hard mount, while the other mount makes a
/// file. Returns whether the hard mount then says that there is no such file.
pub fn lookup_at_a_lonely_server(server: usize, mistake: Option<Mistake>) -> Result<bool, String> {
    with_pair(Load::Chains, mistake, async |pair| {
        let (network, files) = (&pair.world.context.network, &pair.hard.files);
        let is_missing = async || {
            let root = Identity::root();
            let found = files.lookup(&root, files.top(), b"file");
            let found = pair.env.timeout(SECOND, found).await;
            matches!(found, Ok(Err(status)) if status.code == StatusCode::NotFound)
        };
        assert!(is_missing().await);
        let [lonely, other] =
            [server, 1 - server].map(|it| pair.world.metadata[it].name().expect("it runs"));
        let reached = [&manager::name(0), &load::name(1), lonely];
        for host in pair.world.names() {
            if !reached.contains(&&*host) {
                network.cut(lonely, &host);
                network.cut(&host, lonely);
            }
        }
        pair.cut(other);
        pair.other.write(b"file", 0, b"0").await?;
        Ok(is_missing().await)
    })
}

/// The mount writes `1` under a lock, or empties the file. It is cut off until the other one has
/// got the lock and has written `2`. Returns what the file has in the end, or zero.
pub fn change_under_a_lost_lock(truncates: bool, mistake: Option<Mistake>) -> Result<char, String> {
    with_pair(Load::Files, mistake, async |pair| {
        let handle = pair.shared_file().await?;
        let (_, inode) = pair.hard.create(b"file", Access::Read).await?;
        lock(pair.hard, handle).await?;
        pair.cut("");
        let outage = async {
            pair.env.sleep(4 * MINUTE).await;
            pair.replace_under_lock().await.inspect(|()| pair.repair())
        };
        let change = async {
            if !truncates {
                return write(pair.hard, handle, b'1', false).await;
            }
            let (root, files) = (Identity::root(), &pair.hard.files);
            let emptied = AttrChange {
                length: Some(0),
                ..AttrChange::default()
            };
            files
                .set_attributes(&root, inode, emptied, Some(handle))
                .await
                .map(drop)
        };
        join(change, outage).await.1?;
        pair.first_byte().await
    })
}

/// A program is killed while it writes `1`, and the other mount writes `2`. Returns what stays.
pub fn write_of_a_killed_program(mistake: Option<Mistake>) -> Result<char, String> {
    with_pair(Load::Files, mistake, async |pair| {
        let (handle, departures) = (pair.shared_file().await?, Arc::default());
        pair.cut(pair.world.hosts[0].name().expect("it runs"));
        let writing = program(&departures).run(write(pair.hard, handle, b'1', false));
        let outage = async {
            pair.env.sleep(5 * SECOND).await;
            let killed = departures.leave(0);
            pair.env.sleep(5 * SECOND).await;
            pair.replace_under_lock()
                .await
                .inspect(|()| pair.repair())
                .map(|()| killed)
        };
        join(writing, outage).await.1?;
        pair.first_byte().await
    })
}

/// The mount is evicted while it writes `1`, and does not hear of it. The other one writes `2`.
/// Returns what stays, and the seconds of the eviction.
pub fn write_of_an_evicted_client(mistake: Option<Mistake>) -> Result<(char, u64), String> {
    with_pair(Load::Files, mistake, async |pair| {
        let (handle, end) = (pair.shared_file().await?, Shutdown::new());
        let operator = pair.world.context.connect(OPERATOR, end.signal()).await?;
        lock(pair.hard, handle).await?;
        pair.cut("");
        let eviction = async {
            let began = pair.env.now();
            operator.evict(vec![pair.hard.files.client().id]).await?;
            pair.replace_under_lock().await?;
            pair.repair();
            pair.cut("meta");
            pair.cut(&manager::name(0));
            Ok::<_, Status>((pair.env.now() - began).as_secs())
        };
        let seconds = join(
            pair.env
                .timeout(MINUTE, write(pair.hard, handle, b'1', false)),
            eviction,
        )
        .await
        .1?;
        Ok((pair.first_byte().await?, seconds))
    })
}

/// The mount sets the modes of three new files to 0o777 and closes two, just before it is cut off
/// for two hours. If `has_arrived`, only the replies are lost at first. The other mount sets the
/// first one to 0o700. Returns the modes, and how many losses the mount reports (protocol CL14).
pub fn edits_in_an_outage(has_arrived: bool) -> Result<(Vec<u32>, usize), String> {
    with_pair(Load::Files, None, async |pair| {
        let (root, files, mut made) = (Identity::root(), &pair.hard.files, Vec::new());
        let chmod = |mode| AttrChange {
            mode: Some(mode),
            ..AttrChange::default()
        };
        for name in [b"a", b"b", b"c"] {
            made.push(pair.hard.create(name, Access::Write).await?);
        }
        if has_arrived {
            pair.world.context.network.cut(
                pair.world.metadata[0].name().expect("it runs"),
                &load::name(1),
            );
        } else {
            pair.cut("");
        }
        for (_, inode) in &made {
            files
                .set_attributes(&root, *inode, chmod(0o777), None)
                .await?;
        }
        made[..2]
            .iter()
            .for_each(|(handle, _)| files.close(*handle));
        pair.env.sleep(5 * SECOND).await;
        pair.cut("");
        pair.other
            .files
            .set_attributes(&root, made[0].1, chmod(0o700), None)
            .await?;
        pair.env.sleep(120 * MINUTE).await;
        pair.repair();
        pair.env.sleep(MINUTE).await;
        let mut modes = Vec::new();
        for (_, inode) in made {
            modes.push(pair.other.files.existing(&root, inode).await?.mode);
        }
        Ok((modes, files.write_all().await.len()))
    })
}
