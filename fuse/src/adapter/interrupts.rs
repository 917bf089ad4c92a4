//! Requests of programs that are being killed.
//!
//! A program cannot end before its request is answered. If the servers do not answer, that takes up
//! to the time limit of the operation. So the mount answers earlier once the program is being
//! killed, and the operation goes on by itself.
//!
//! This applies only to requests that change nothing. **Otherwise data could be lost**: a later
//! program could write to the file, and the write of the killed program would come after that.
//!
//! Other signals do not end a request, except when it waits for a lock: few programs expect that
//! open(2) or stat(2) fail with EINTR, and many get signals all the time, for example from timers.

use std::time::Duration;

use common::env::Env;
use fuse_session::Interrupted;

use crate::kernel::threads;

/// How long an operation may still take after its program was killed. Almost all operations end
/// within this time.
const GRACE: Duration = Duration::from_secs(1);

/// The signals that end a process with a core dump by default, as a mask: QUIT, ILL, TRAP, ABRT,
/// BUS, FPE, SEGV, XCPU, XFSZ and SYS.
const WITH_CORE: u64 = mask(&[
    libc::SIGQUIT,
    libc::SIGILL,
    libc::SIGTRAP,
    libc::SIGABRT,
    libc::SIGBUS,
    libc::SIGFPE,
    libc::SIGSEGV,
    libc::SIGXCPU,
    libc::SIGXFSZ,
    libc::SIGSYS,
]);

const fn mask(signals: &[i32]) -> u64 {
    let (mut mask, mut next) = (0, 0);
    while next < signals.len() {
        mask |= 1 << (signals[next] - 1);
        next += 1;
    }
    mask
}

/// Waits until a request is answered, and answers it when its program is being killed.
pub(super) async fn end_if_killed(env: Env, interrupted: Interrupted) {
    loop {
        env.sleep(GRACE).await;
        if !interrupted.is_waiting() {
            return;
        }
        let thread = interrupted.thread;
        let status = env.blocking(move || threads::status(thread)).await;
        // The status of a thread in another PID namespace cannot be read. Its request ends at the
        // time limit.
        if is_killed(&status) {
            tracing::debug!(
                thread = interrupted.thread,
                "a program was killed during a request"
            );
            return interrupted.end();
        }
    }
}

/// Whether a thread has a signal that ends it, according to `/proc/<tid>/status`. The kernel turns
/// the signals that end a process without a core dump into SIGKILL for each thread.
fn is_killed(status: &str) -> bool {
    let mask_of = |name: &str| {
        let line = status.lines().find_map(|line| line.strip_prefix(name));
        line.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
            .unwrap_or_default()
    };
    let pending = mask_of("SigPnd:") | mask_of("ShdPnd:");
    let harmless = mask_of("SigBlk:") | mask_of("SigIgn:") | mask_of("SigCgt:");
    pending & (mask(&[libc::SIGKILL]) | WITH_CORE & !harmless) != 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_signals_that_end_a_program_count() {
        let status = |pending: &[i32], shared: &[i32], caught: &[i32]| {
            let (pending, shared, caught) = (mask(pending), mask(shared), mask(caught));
            format!(
                "Name:\tx\nSigPnd:\t{pending:016x}\nShdPnd:\t{shared:016x}\nSigBlk:\t{:016x}\nSigIgn:\t{:016x}\nSigCgt:\t{caught:016x}\n",
                0, 0
            )
        };
        assert!(is_killed(&status(&[libc::SIGKILL], &[], &[])));
        assert!(is_killed(&status(&[], &[libc::SIGQUIT], &[])));
        assert!(!is_killed(&status(&[], &[libc::SIGQUIT], &[libc::SIGQUIT])));
        assert!(!is_killed(&status(&[libc::SIGALRM], &[libc::SIGCHLD], &[])));
        assert!(!is_killed(""));
    }

    #[test]
    fn the_mask_is_that_of_proc() {
        let mine = std::fs::read_to_string("/proc/thread-self/status").unwrap();
        assert!(!is_killed(&mine));
        assert_eq!(mask(&[libc::SIGHUP, libc::SIGKILL]), 0x101);
    }
}
