//! What the tests of all crates read from the environment (docs/internals/testing). Only tests use
//! this.

use std::{
    os::fd::{AsFd as _, OwnedFd},
    sync::Arc,
};

use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, ftruncate, memfd_create};

use crate::buf::ProgramMemory;

use std::{env, io::Write as _};

/// The value for the present effort, which `PENSTOCK_EFFORT` names: `quick` (the default), `ci` or
/// `long`.
///
/// # Panics
/// When the variable has another value.
pub fn by_effort<T>(quick: T, ci: T, long: T) -> T {
    match env::var("PENSTOCK_EFFORT").as_deref() {
        Err(_) | Ok("quick") => quick,
        Ok("ci") => ci,
        Ok("long") => long,
        Ok(other) => panic!("PENSTOCK_EFFORT is `{other}`; there are `quick`, `ci` and `long`"),
    }
}

/// The number in `PENSTOCK_SEED`, or this one.
///
/// # Panics
/// When the variable holds no number.
pub fn seed_or(usual: u64) -> u64 {
    let text = env::var("PENSTOCK_SEED");
    text.map_or(usual, |text| {
        text.parse().expect("PENSTOCK_SEED is a number")
    })
}

/// Says that a test, or a part of it, cannot run on this machine. The caller then leaves it out.
///
/// # Panics
/// When `CI` is set, because CI must test everything.
pub fn skip(reason: &str) {
    assert!(env::var_os("CI").is_none(), "CI skips no test: {reason}");
    // Directly to standard error, because the test harness hides the output of successful tests.
    let _closed = writeln!(std::io::stderr().lock(), "    SKIPPED: {reason}").is_err();
}

/// Memory of a program that is sealed against shrinking, and its file.
///
/// # Panics
/// When the system refuses it.
pub fn sealed_memory(size: usize) -> (Arc<ProgramMemory>, OwnedFd) {
    let make = || {
        let file = memfd_create("test", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?;
        ftruncate(&file, size as u64)?;
        fcntl_add_seals(&file, SealFlags::SHRINK)?;
        ProgramMemory::new(file.as_fd(), size).map(|memory| (Arc::new(memory), file))
    };
    make().expect("the system has memory")
}
