//! Lets the buffers of a program have huge pages, although its heap has none.
//!
//! To keep huge pages out of the heap, mimalloc turns them off for the whole process. The kernel
//! then also ignores the advice for slabs, and a disk cannot transfer 1 MiB in one request.

use std::fs;

use libc::c_ulong;

/// `PR_THP_DISABLE_EXCEPT_ADVISED` of PR_SET_THP_DISABLE(2const), since Linux 6.18.
const EXCEPT_ADVISED: c_ulong = 1 << 1;

/// Whether the system gives huge pages only to memory that asks for them.
fn need_advice() -> bool {
    let modes = fs::read_to_string("/sys/kernel/mm/transparent_hugepage/enabled");
    modes.is_ok_and(|modes| modes.contains("[madvise]"))
}

/// Returns whether the kernel knows this setting.
fn disable(is_disabled: bool, flags: c_ulong) -> bool {
    let (value, none): (c_ulong, c_ulong) = (is_disabled.into(), 0);
    // SAFETY: the call takes only numbers.
    unsafe { libc::prctl(libc::PR_SET_THP_DISABLE, value, flags, none, none) == 0 }
}

/// Allows huge pages for the memory that asks for them. Older kernels can do that only for the
/// whole system. This is for programs, because a library must not change the settings of a process.
pub(crate) fn allow_if_advised() {
    if !disable(true, EXCEPT_ADVISED) && need_advice() {
        disable(false, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::buf::BufPool;

    /// Whether the kernel may use huge pages at this address.
    fn is_eligible(address: usize) -> bool {
        let maps = fs::read_to_string("/proc/self/smaps").unwrap();
        let contains = |line: &str| {
            let (start, end) = line.split(' ').next()?.split_once('-')?;
            let [start, end] = [start, end].map(|it| usize::from_str_radix(it, 16).ok());
            Some((start?..end?).contains(&address))
        };
        let mut lines = maps.lines().skip_while(|it| contains(it) != Some(true));
        let line = lines.find(|it| it.starts_with("THPeligible"));
        line.is_some_and(|it| it.ends_with('1'))
    }

    #[test]
    fn buffers_get_their_huge_pages_back_and_other_memory_does_not() {
        let (buffer, heap) = (BufPool::new(0).allocate(4 << 20), vec![1_u8; 64 << 20]);
        let eligible =
            || [buffer.as_ptr().addr(), heap[32 << 20..].as_ptr().addr()].map(is_eligible);
        let can_choose = disable(true, EXCEPT_ADVISED) || need_advice();
        assert!(disable(false, 0));
        let [is_offered, _] = eligible();
        assert!(disable(true, 0));
        assert_eq!(eligible(), [false, false]);
        allow_if_advised();
        assert_eq!(eligible(), [is_offered && can_choose, false]);
    }
}
