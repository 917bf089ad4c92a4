//! Tests which panics end a server. Each such test runs again in a process of its own.

use std::{
    os::unix::process::ExitStatusExt as _,
    panic::{AssertUnwindSafe, catch_unwind},
    process::Command,
};

use futures::FutureExt as _;
use rustix::process::{DumpableBehavior, set_dumpable_behavior};

use super::*;

const IS_CHILD: &str = "IS_PANICKING_SERVER";
const SURVIVED: i32 = 42;

/// Whether a server ends, although it catches the panic of `work`.
fn ends_a_server(work: impl FnOnce()) -> bool {
    if std::env::var_os(IS_CHILD).is_some() {
        set_dumpable_behavior(DumpableBehavior::NotDumpable).unwrap();
        panics::end_process_under_locks();
        assert!(catch_unwind(AssertUnwindSafe(work)).is_err());
        std::process::exit(SURVIVED);
    }
    let child = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", thread::current().name().unwrap()])
        .env(IS_CHILD, "1")
        .output()
        .unwrap();
    if child.status.code() == Some(SURVIVED) {
        return false;
    }
    assert_eq!(child.status.signal(), Some(libc::SIGABRT), "{child:?}");
    assert!(String::from_utf8_lossy(&child.stderr).contains("this server ends"));
    true
}

fn panic_with<T>(_held: T) {
    panic!("this panic belongs to a test");
}

#[test]
fn a_panic_under_a_mutex_ends_a_server() {
    assert!(ends_a_server(|| panic_with(Mutex::new(0).lock())));
}

#[test]
fn the_panic_of_a_writer_ends_a_server() {
    assert!(ends_a_server(|| panic_with(RwLock::new(0).write())));
}

#[test]
fn a_server_survives_the_panic_of_a_reader() {
    assert!(!ends_a_server(|| panic_with(RwLock::new(0).read())));
}

#[test]
fn a_destructor_may_take_a_lock_during_a_panic() {
    struct Permit(Mutex<u32>);
    impl Drop for Permit {
        fn drop(&mut self) {
            *self.0.lock() += 1;
        }
    }
    assert!(!ends_a_server(|| panic_with(Permit(Mutex::new(0)))));
}

#[test]
fn a_server_survives_a_contained_panic() {
    let work = || panic_with(Mutex::new(0).lock());
    assert!(!ends_a_server(|| panics::contained(work)));
}

#[test]
fn a_server_survives_the_panic_of_a_contained_task() {
    let task = panics::contained_task(async { panic_with(Mutex::new(0).lock()) });
    assert!(!ends_a_server(|| task.now_or_never().unwrap()));
}

#[test]
fn a_contained_panic_that_escapes_to_another_lock_ends_a_server() {
    let outer = Mutex::new(0);
    assert!(ends_a_server(|| {
        let _locked = outer.lock();
        panics::contained(|| panic_with(()));
    }));
}

#[test]
fn outside_of_servers_a_panic_only_unlocks() {
    let lock = Mutex::new(0);
    assert!(catch_unwind(AssertUnwindSafe(|| panic_with(lock.lock()))).is_err());
    assert!(lock.try_lock().is_some());
}
