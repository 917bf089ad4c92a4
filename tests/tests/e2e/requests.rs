//! Which requests a mount sends to servers for each operation. `docs/internals/design/client-io.md`
//! has them as a table.

use std::{
    fs::{self, File},
    io::{self, Read as _, Write as _},
    os::unix::fs::{FileExt as _, symlink},
    path::PathBuf,
    time::Duration,
};

use rustix::fs::{Advice, fadvise};
use tests::{
    cluster::Cluster,
    metrics::{self, Calls},
    run, wait,
};

const DOCUMENT: &str = include_str!("../../../docs/internals/design/client-io.md");
const HEADER: &str = "| operation | metadata servers | storage nodes | after it has returned |";
const DATA: [u8; 8192] = [7; 8192];

#[test]
fn operations_send_the_requests_that_the_table_lists() {
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let mount = cluster.local("counted");
    fs::create_dir_all(&mount).expect("a directory can be made");
    let mount_at = mount.display().to_string();
    let mounted = cluster.mount_at(&mount_at, "sync_on_close");
    mounted.expect_ok("mount");
    let log = fs::read_to_string(cluster.dir().join("logs/second-mount.log"));
    let log = log.expect("the mount has a log");
    let (_, address) = log
        .split_once("/metrics address=")
        .expect("the log has the address");
    let admin_address = address.split_whitespace().next().unwrap_or_default();
    // A mount serves before it has its first lease, and caches no names until then.
    wait::until("the first lease", Duration::from_secs(30), || {
        let answers = "net_call_seconds_count{method=\"meta.follow\"";
        let is_leased = metrics::sum(admin_address, answers) >= 2.0;
        is_leased.then_some(()).ok_or(String::new())
    });
    let mut wrong = Vec::new();
    let rows = rows();
    assert!(rows.len() > 10, "{rows:?}");
    for (number, (operation, expected)) in rows.into_iter().enumerate() {
        let directory = TestDirectory {
            directory: mount.join(number.to_string()),
            admin_address,
        };
        fs::create_dir(&directory.directory).expect("a directory can be made");
        let sent = directory.run(operation).expect(operation);
        if sent != expected {
            wrong.push(format!("{operation}: {sent:?}, not {expected:?}"));
        }
    }
    run::penstock(["umount", &mount_at]).expect_ok("umount");
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// The operations in the table, each with its requests.
fn rows() -> Vec<(&'static str, Calls)> {
    let (_, table) = DOCUMENT.split_once(HEADER).expect("the table is there");
    let rows = table.lines().skip(2);
    let rows = rows.take_while(|line| line.starts_with('|'));
    let requests = |row: &'static str| {
        let cells: Vec<&str> = row.trim_matches('|').split('|').map(str::trim).collect();
        let [operation, meta, storage, later] = cells[..] else {
            panic!("{row}")
        };
        let mut calls = Calls::new();
        for (service, cell) in [("meta", meta), ("storage", storage), ("meta", later)] {
            for method in cell.split(", ").filter(|method| !method.is_empty()) {
                *calls.entry(format!("{service}.{method}")).or_default() += 1;
            }
        }
        (operation, calls)
    };
    rows.map(requests).collect()
}

/// An empty directory for one operation.
struct TestDirectory<'a> {
    directory: PathBuf,
    admin_address: &'a str,
}

impl TestDirectory<'_> {
    /// Returns the requests that the mount sends for `work`, and soon after it.
    fn count(&self, work: impl FnOnce() -> io::Result<()>) -> io::Result<Calls> {
        // The kernel asks for the attributes of a directory after each change in it.
        File::create_new(self.directory.join("before"))?;
        let before = metrics::calls_when_quiet(self.admin_address);
        work()?;
        let mut sent = metrics::calls_when_quiet(self.admin_address);
        for (method, count) in before {
            *sent.entry(method).or_default() -= count;
        }
        let belongs = |method: &str| !method.starts_with("mgmtd.") && method != "meta.stat_fs";
        sent.retain(|method, count| *count > 0 && belongs(method));
        Ok(sent)
    }

    /// Prepares and runs an operation of the table.
    fn run(&self, operation: &str) -> io::Result<Calls> {
        let (path, other) = (self.directory.join("x"), self.directory.join("y"));
        let read = || File::open(&path)?.read_exact(&mut [0; DATA.len()]);
        match operation {
            "create, close" => return self.count(|| File::create_new(&path).map(drop)),
            "create, write, close" => {
                return self.count(|| File::create_new(&path)?.write_all(&DATA));
            }
            "mkdir" => return self.count(|| fs::create_dir(&path)),
            "symlink" => return self.count(|| symlink("target", &path)),
            "rmdir" => {
                fs::create_dir(&path)?;
                return self.count(|| fs::remove_dir(&path));
            }
            _ => fs::write(&path, DATA)?,
        }
        // The session ends in the background. An open beside that would leave no valid attributes.
        metrics::calls_when_quiet(self.admin_address);
        match operation {
            "open, read, close" => {
                fadvise(File::open(&path)?, 0, None, Advice::DontNeed)?;
                self.count(read)
            }
            "open, read, close; after a change" => {
                File::options()
                    .write(true)
                    .open(&path)?
                    .write_all_at(b"new", 5)?;
                let mut bytes = [0; DATA.len()];
                let sent = self.count(|| File::open(&path)?.read_exact(&mut bytes));
                assert_eq!(bytes[4..9], *b"\x07new\x07");
                sent
            }
            "open, read, close; again" => {
                read()?;
                self.count(read)
            }
            "write" => {
                let file = File::options().write(true).open(&path)?;
                self.count(|| file.write_all_at(&DATA, 0))
            }
            "write, fsync" => {
                let file = File::options().write(true).open(&path)?;
                self.count(|| file.write_all_at(&DATA, 0).and_then(|()| file.sync_all()))
            }
            "stat" => self.count(|| fs::metadata(&path).map(drop)),
            "list" => self.count(|| {
                let names = fs::read_dir(&self.directory)?.count();
                assert_eq!(names, 2);
                Ok(())
            }),
            "link" => self.count(|| fs::hard_link(&path, &other)),
            "rename" => self.count(|| fs::rename(&path, &other)),
            "rename over a file" => {
                fs::write(&other, DATA)?;
                self.count(|| fs::rename(&path, &other))
            }
            "unlink" => self.count(|| fs::remove_file(&path)),
            "unlink while a file is open" => {
                let _file = File::open(&path)?;
                self.count(|| fs::remove_file(&path))
            }
            _ => panic!("this test does not know `{operation}`"),
        }
    }
}
