//! The version of the running kernel, for differences that the FUSE protocol does not announce.

use std::sync::LazyLock;

/// The first two numbers of a version of Linux.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Release(pub(crate) u32, pub(crate) u32);

static RUNNING: LazyLock<Option<(u32, u32)>> = LazyLock::new(|| {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease");
    parse(&release.unwrap_or_default())
});

fn parse(release: &str) -> Option<(u32, u32)> {
    let mut numbers = release.split(|it: char| !it.is_ascii_digit());
    let mut next = || numbers.next()?.parse::<u32>().ok();
    next().zip(next())
}

/// Whether the kernel is older than this version. An unknown one counts as old.
pub(crate) fn is_before(Release(major, minor): Release) -> bool {
    *RUNNING < Some((major, minor))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kernel_counts_as_old_unless_it_is_known_to_be_new() {
        for old in ["5.15.0-91-generic", "6.1.0-18-amd64\n", "6.18", "7", ""] {
            assert!(parse(old) < Some((7, 3)), "{old}");
        }
        for new in ["7.3.0", "7.10-rc1", "8.0.1\n"] {
            assert!(parse(new) >= Some((7, 3)), "{new}");
        }
    }
}
