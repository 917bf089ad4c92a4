//! Requests that Linux 6.18 has sent. `tests/tools/record_fuse.py` records them again.

use super::*;

const RECORDED: &str = include_str!("recorded.txt");

/// The bytes of a message, which is a line with a name and hexadecimal digits.
fn message(line: &str) -> (&str, Vec<u8>) {
    let (name, digits) = line.split_once(' ').unwrap();
    let byte = |pair: &[u8]| u8::from_str_radix(std::str::from_utf8(pair).unwrap(), 16).unwrap();
    (name, digits.as_bytes().chunks(2).map(byte).collect())
}

fn recorded(name: &str) -> Vec<u8> {
    let mut messages = RECORDED.lines().map(message);
    let found = messages.find(|(recorded, _)| *recorded == name);
    found.unwrap_or_else(|| panic!("no {name}")).1
}

/// Gives a message another operation code.
fn with_code(mut message: Vec<u8>, code: Code) -> Vec<u8> {
    message[4..8].copy_from_slice((code as u32).as_bytes());
    message
}

#[track_caller]
fn check(name: &str, inode: u64, expected: &Operation<'_>) {
    let bytes = recorded(name);
    let Ok(Message::Request(request)) = Message::parse(&bytes) else {
        panic!("{name} is not a request");
    };
    assert_eq!(
        (request.header.inode, &request.operation),
        (inode, expected)
    );
}

#[test]
fn names_and_modes_are_those_of_the_program() {
    let name: &[u8] = b"file";
    check("LOOKUP", 1, &Operation::Lookup { name: b"new" });
    check("UNLINK", 1, &Operation::Unlink { name });
    check("RMDIR", 1, &Operation::RmDir { name: b"directory" });
    let link = Operation::SymLink {
        name: b"symlink",
        target: b"target",
    };
    check("SYMLINK", 1, &link);
    let directory = Operation::MkDir {
        name: b"new",
        mode: 0o750,
        umask: 0o022,
    };
    check("MKDIR", 1, &directory);
    let node = Operation::MkNod {
        name: b"node",
        mode: 0o100_640,
        umask: 0o022,
        device: 0,
    };
    check("MKNOD", 1, &node);
    let linked = Operation::Link {
        inode: 3,
        name: b"hard",
    };
    check("LINK", 1, &linked);
    let rename = |new_name, flags| Operation::Rename {
        name,
        new_directory: 1,
        new_name,
        flags,
    };
    check("RENAME", 1, &rename(b"renamed", 0));
    check("RENAME2", 1, &rename(b"exchanged", 1));
    check("READLINK", 4, &Operation::ReadLink);
    check("STATFS", 1, &Operation::StatFs);
    check("GETATTR", 2, &Operation::GetAttr);
}

#[test]
fn syncfs_is_a_request_that_a_killed_program_need_not_wait_for() {
    let bytes = with_code(recorded("STATFS"), Code::FUSE_SYNCFS);
    let Ok(Message::Request(request)) = Message::parse(&bytes) else {
        panic!("not a request");
    };
    assert_eq!(request.operation, Operation::SyncFs);
    assert_eq!(request.header.effect, Effect::Nothing);
}

#[test]
fn a_file_is_created_with_a_name_and_flags() {
    let bytes = recorded("CREATE");
    let Ok(Message::Request(request)) = Message::parse(&bytes) else {
        panic!("not a request");
    };
    let Operation::Create {
        name,
        flags,
        mode,
        umask,
    } = request.operation
    else {
        panic!("not a create");
    };
    assert_eq!((name, mode, umask), (&b"made"[..], 0o100_600, 0o022));
    // O_RDWR | O_CREAT | O_EXCL
    assert_eq!(flags & 0o777, 0o302);
}

#[test]
fn operations_on_open_files_have_their_handle_and_range() {
    check("OPEN", 3, &Operation::Open { flags: 0o100_002 });
    let read = abi::fuse_read_in {
        fh: 1,
        size: 4096,
        flags: 0o100_002,
        ..abi::fuse_read_in::default()
    };
    check("READ", 3, &Operation::Read(read));
    let arguments = abi::fuse_write_in {
        fh: 1,
        offset: 4,
        size: 4,
        flags: 0o100_002,
        ..abi::fuse_write_in::default()
    };
    let data = b"data";
    check("WRITE", 3, &Operation::Write { arguments, data });
    let sync = Operation::FSync { handle: 1 };
    check("FSYNC", 3, &sync);
    check("RELEASE", 3, &Operation::Release { handle: 1 });
    check("RELEASEDIR", 2, &Operation::ReleaseDir { handle: 1 });
    check("OPENDIR", 2, &Operation::OpenDir);
    check("FSYNCDIR", 2, &Operation::FSyncDir);
    let seek = abi::fuse_lseek_in {
        fh: 1,
        offset: 5,
        whence: 3,
        padding: 0,
    };
    check("LSEEK", 3, &Operation::Seek(seek));
    let range = abi::fuse_fallocate_in {
        fh: 1,
        offset: 8,
        length: 16,
        mode: 1,
        padding: 0,
    };
    check("FALLOCATE", 3, &Operation::FAllocate(range));
    let directory = recorded("READDIRPLUS");
    let plus = Message::parse(&directory).unwrap();
    let Message::Request(Request {
        operation: Operation::ReadDirPlus(plus),
        ..
    }) = plus
    else {
        panic!("not a listing");
    };
    assert_eq!((plus.fh, plus.offset, plus.size), (1, 0, 32768));
    let directory = with_code(directory, Code::FUSE_READDIR);
    let names = Message::parse(&directory).unwrap();
    assert!(
        matches!(names, Message::Request(request) if request.operation == Operation::ReadDir(plus))
    );
}

#[test]
fn attributes_of_the_program_arrive() {
    let name = b"user.name";
    let set = Operation::SetXattr {
        name,
        value: b"value",
        flags: 0,
    };
    check("SETXATTR", 3, &set);
    check("GETXATTR", 3, &Operation::GetXattr { name, size: 128 });
    check("LISTXATTR", 3, &Operation::ListXattr { size: 256 });
    check("REMOVEXATTR", 3, &Operation::RemoveXattr { name });
    let times = abi::fuse_setattr_in {
        valid: abi::FATTR_ATIME | abi::FATTR_MTIME,
        atimensec: 1,
        // Two seconds and a nanosecond before 1970.
        mtime: (-3_i64).cast_unsigned(),
        mtimensec: 999_999_999,
        ..abi::fuse_setattr_in::default()
    };
    check("SETATTR", 3, &Operation::SetAttr(times));
}

#[test]
fn locks_tell_who_waits() {
    let lock = |name: &str| {
        let bytes = recorded(name);
        match Message::parse(&bytes) {
            Ok(Message::Request(request)) => match request.operation {
                Operation::GetLk(arguments) => (arguments, false),
                Operation::SetLk { arguments, waits } => (arguments, waits),
                other => panic!("{other:?}"),
            },
            other => panic!("{other:?}"),
        }
    };
    let (get, _) = lock("GETLK");
    assert_eq!((get.lk.start, get.lk.end, get.lk.type_), (1, 2, 1));
    let (set, waits) = lock("SETLK");
    assert_eq!(
        (set.lk.start, set.lk.end, set.lk.type_, waits),
        (20, 29, 0, false)
    );
    assert_eq!(set.lk_flags & abi::FUSE_LK_FLOCK, 0);
    let (flock, waits) = lock("SETLKW");
    assert!(waits && flock.lk_flags & abi::FUSE_LK_FLOCK != 0);
    let interrupt = recorded("INTERRUPT");
    let flock = recorded("SETLKW");
    let Ok(Message::Request(waiting)) = Message::parse(&flock) else {
        panic!("not a request");
    };
    let number = waiting.header.number;
    assert_eq!(
        Message::parse(&interrupt),
        Ok(Message::Interrupt { number })
    );
}

#[test]
fn forgotten_inodes_are_counted() {
    let one = recorded("FORGET");
    let Ok(Message::Forget(forgotten)) = Message::parse(&one) else {
        panic!("not a forget");
    };
    assert_eq!(forgotten.collect::<Vec<_>>(), [(2, 3)]);
    let mut many = with_code(one[..40].to_vec(), Code::FUSE_BATCH_FORGET);
    many.extend([2_u32, 0].as_bytes());
    many.extend([7_u64, 1, 8, 2].as_bytes());
    let Ok(Message::Forget(forgotten)) = Message::parse(&many) else {
        panic!("not a forget");
    };
    assert_eq!(forgotten.collect::<Vec<_>>(), [(7, 1), (8, 2)]);
    let cut = Message::parse(&many[..many.len() - 1]);
    assert!(matches!(cut, Err(Refused::Malformed(_))));
}

#[test]
fn what_is_cut_off_or_unknown_is_refused() {
    for (name, bytes) in RECORDED.lines().map(message) {
        assert!(Message::parse(&bytes).is_ok(), "{name}");
        for length in 0..bytes.len() {
            let header = abi::fuse_in_header::read_from_prefix(&bytes[..length]).ok();
            match Message::parse(&bytes[..length]) {
                Err(Refused::NoHeader) => assert!(header.is_none(), "{name} with {length} bytes"),
                Err(Refused::Unknown(_)) => panic!("{name} with {length} bytes"),
                Ok(_) | Err(Refused::Malformed(_)) => assert!(header.is_some()),
            }
        }
    }
    for code in [Code::FUSE_BMAP, Code::FUSE_POLL, Code::FUSE_DESTROY] {
        let bytes = with_code(recorded("LOOKUP"), code);
        assert!(matches!(Message::parse(&bytes), Err(Refused::Unknown(_))));
    }
    let mut bytes = recorded("LOOKUP");
    bytes[4..8].copy_from_slice(&[0xff; 4]);
    assert!(matches!(Message::parse(&bytes), Err(Refused::Unknown(_))));
}
