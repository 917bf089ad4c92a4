//! Programs on two hosts use the same files. Each sees what the other has written, and neither
//! overwrites the other's data.

use std::{
    fs::{self, File},
    io::{Read as _, Write as _},
    os::unix::fs::FileExt as _,
    path::Path,
    time::Duration,
};

use common::{env::Instant, sync::Mutex};
use rustix::fs::{FlockOperation, fcntl_lock};
use tests::{cluster::Cluster, metrics, run, second_mount::SecondMount, wait};

/// The smallest possible value, so that the files have several chunks.
const CHUNK_SIZE: &str = "64KiB";
/// How far a reader on another mount may be behind the writer of a log. May be lowered: the writer
/// reports the length every second, and the kernel of the reader caches it for another second.
const FOLLOW_LIMIT: Duration = Duration::from_secs(5);

/// What host `writer` (0 or 1) writes in a round at an offset: never zero, and different in each
/// round.
fn byte(writer: usize, round: usize, offset: usize) -> u8 {
    u8::try_from(1 + (offset * 7 + round * 31 + writer * 127) % 251).expect("at most 251")
}

/// Two hosts write alternating parts of the same pages and chunks, without locks and at the same
/// time. Each also reads the parts of the other between its writes. So its caches contain old data
/// of the other, which it must not write back.
fn interleave(mounts: [&Path; 2], part: usize, parts: usize) {
    const ROUNDS: usize = 3;
    let name = format!("interleaved-{part}");
    let length = part * parts;
    File::create(mounts[0].join(&name)).expect("a file can be made");
    std::thread::scope(|scope| {
        for (writer, mount) in mounts.into_iter().enumerate() {
            let path = mount.join(&name);
            scope.spawn(move || {
                let mut options = File::options();
                let file = options.read(true).write(true).open(path);
                let file = file.expect("it can be opened");
                for round in 0..ROUNDS {
                    for start in (writer * part..length).step_by(2 * part) {
                        let bytes: Vec<u8> = (start..start + part)
                            .map(|offset| byte(writer, round, offset))
                            .collect();
                        let written = file.write_all_at(&bytes, start as u64);
                        written.expect("it can be written");
                        let mut around = vec![0; 3 * part];
                        let from = start.saturating_sub(part);
                        let read = file.read_at(&mut around, from as u64);
                        let length = read.expect("it can be read");
                        let own = around[..length].get(start - from..start - from + part);
                        assert_eq!(own, Some(&*bytes), "its own bytes at {start}");
                    }
                }
                file.sync_all().expect("it can be synced");
            });
        }
    });
    for mount in mounts {
        let found = fs::read(mount.join(&name)).expect("it can be read");
        let expected = (0..length).map(|offset| byte(offset / part % 2, ROUNDS - 1, offset));
        let wrong = expected
            .zip(&found)
            .position(|(byte, found)| byte != *found);
        assert_eq!(
            (found.len(), wrong),
            (length, None),
            "length and first wrong byte of {name}"
        );
    }
}

/// A program writes lines and never syncs. A reader on the other host keeps the file open and reads
/// what is new. It must not see a length before the bytes.
fn follow(mounts: [&Path; 2]) {
    const LINES: usize = 200;
    let lines: Vec<String> = (0..LINES)
        .map(|number| format!("line {number} {}\n", "x".repeat(number * 37 % 900)))
        .collect();
    let all = lines.concat();
    let [written, read] = mounts.map(|mount| mount.join("followed"));
    let mut writer = File::create(written).expect("a file can be made");
    let mut reader = File::open(read).expect("the other host sees the new file");
    // The times at which the writes returned.
    let returned: Mutex<Vec<Instant>> = Mutex::default();
    let behind = std::thread::scope(|scope| {
        scope.spawn(|| {
            for line in &lines {
                let result = writer.write_all(line.as_bytes());
                result.expect("it can be written");
                returned.lock().push(wait::now());
                wait::pause(Duration::from_millis(5));
            }
        });
        let (mut text, mut end, mut behind) = (Vec::new(), 0, Duration::ZERO);
        for (number, line) in lines.iter().enumerate() {
            end += line.len();
            wait::until("the next line", FOLLOW_LIMIT * 2, || {
                reader.read_to_end(&mut text).expect("it can be read");
                assert!(
                    all.as_bytes().starts_with(&text),
                    "wrong bytes in line {number} or later"
                );
                let is_there = text.len() >= end;
                is_there.then_some(()).ok_or(format!("line {number}"))
            });
            // The reader can be earlier than the return of the write.
            let returned = returned.lock().get(number).copied();
            behind = returned.map_or(behind, |at| behind.max(wait::now().duration_since(at)));
        }
        behind
    });
    run::note(&format!(
        "a reader on another host is at most {behind:?} behind"
    ));
    assert!(behind <= FOLLOW_LIMIT, "the reader is {behind:?} behind");
}

/// A program writes a file and renames it, without a sync; in half of the cases the file is still
/// open. The other host sees the new name, and then immediately the whole content.
fn rename(mounts: [&Path; 2]) {
    for number in 0..60 {
        let (here, there) = (mounts[number % 2], mounts[(number + 1) % 2]);
        let content = format!("{number} ").repeat(number * number * 20 + 1);
        let mut file = File::create(here.join("draft")).expect("a file can be made");
        file.write_all(content.as_bytes())
            .expect("it can be written");
        let file = (number % 4 < 2).then_some(file);
        let name = format!("message-{number}");
        fs::rename(here.join("draft"), here.join(&name)).expect("it can be renamed");
        let found = fs::read_to_string(there.join(&name)).expect("the new name is there");
        assert!(
            found == content,
            "{name}: {} of {} bytes",
            found.len(),
            content.len()
        );
        drop(file);
    }
}

/// Two programs change a file in turns under a lock, and keep it open. Each sees the changes of the
/// other.
fn lock(mounts: [&Path; 2]) {
    let name = "locked";
    File::create(mounts[0].join(name)).expect("a file can be made");
    let files = mounts.map(|mount| {
        let file = File::options()
            .read(true)
            .write(true)
            .open(mount.join(name));
        file.expect("it can be opened")
    });
    let mut expected = Vec::new();
    for number in 0..100_usize {
        let file = &files[number % 2];
        fcntl_lock(file, FlockOperation::LockExclusive).expect("it can be locked");
        let mut found = vec![0; expected.len() + 1];
        let length = file.read_at(&mut found, 0).expect("it can be read");
        assert!(
            found[..length] == expected,
            "change {number}: {length} bytes, or others"
        );
        // A few bytes in the middle, and some more at the end.
        let (middle, end) = (expected.len() / 2, expected.len());
        let bytes = vec![byte(0, number, 0); 700 + number];
        expected.resize(end.max(middle + bytes.len()), 0);
        expected[middle..middle + bytes.len()].copy_from_slice(&bytes);
        file.write_all_at(&bytes, middle as u64)
            .expect("it can be written");
        fcntl_lock(file, FlockOperation::Unlock).expect("it can be unlocked");
    }
}

#[test]
fn two_hosts_share_files_without_losing_data() {
    let cluster = Cluster::up(&["--storage", "1", "--replicas", "1"]);
    let layout = [
        "admin",
        "file",
        "set-layout",
        "/",
        "--chunk-size",
        CHUNK_SIZE,
    ];
    cluster.command(&layout).expect_ok("set-layout");
    let second = SecondMount::new(&cluster);
    let first = cluster.mount();
    let mounts = [first.as_path(), second.path()];
    // Parts that are much smaller than a page, about as long as one, and longer.
    interleave(mounts, 1, 200);
    interleave(mounts, 333, 400);
    interleave(mounts, 4099, 100);
    interleave(mounts, 50_001, 20);
    follow(mounts);
    rename(mounts);
    lock(mounts);
}

/// Checks protocol W16.
#[test]
fn interleaved_records_share_updates_and_keep_the_bytes_between_them() {
    const RECORD: usize = 100;
    const RECORDS: usize = 20_000;
    let cluster = Cluster::up(&[]);
    let second = SecondMount::new(&cluster);
    let updates = || {
        let nodes = (1..=3).map(|it| cluster.service(&format!("storage-{it}")).admin_address);
        let counts = nodes.map(|it| metrics::sum(&it, "penstock_storage_updates_total"));
        counts.sum::<f64>()
    };
    // Each third record stays as it was. The file ends earlier, so some of these are zeros.
    let mut expected = vec![9; RECORD * RECORDS / 2];
    fs::write(cluster.mount().join("records"), &expected).expect("it can be written");
    expected.resize(RECORD * RECORDS, 0);
    let before = updates();
    let mounts = [cluster.mount(), second.path().to_owned()];
    for (writer, mount) in mounts.iter().enumerate() {
        let file = File::options().write(true).open(mount.join("records"));
        let file = file.expect("it can be opened");
        for start in (writer * RECORD..expected.len()).step_by(3 * RECORD) {
            let record = &mut expected[start..start + RECORD];
            record.fill(byte(writer, 0, start));
            let written = file.write_all_at(record, start as u64);
            written.expect("it can be written");
        }
        file.sync_all().expect("it can be synced");
    }
    let count = updates() - before;
    assert!(count < 1000.0, "{count} updates for 13,334 records");
    for mount in mounts {
        assert!(fs::read(mount.join("records")).expect("it can be read") == expected);
    }
}
