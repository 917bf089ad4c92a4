//! The rules of a file's length (protocol L2 to L5), as pure functions.
//!
//! A length is exact when no write session exists, else it is a lower bound. A report can only
//! raise the length, and only at the truncate version that the writer saw. Only a truncate lowers
//! it.

use types::{layout::FILE_LENGTH_MAX, rpc::meta::LengthReport, version::TruncateVersion};

/// The result of a writer's report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The new length of the file.
    Length(u64),
    /// The file was truncated since the writer looked at it.
    Stale,
    /// The reported length is above the limit.
    TooLarge,
}

/// Compares a report with the current state of the file.
pub fn judge(length: u64, current: TruncateVersion, report: LengthReport) -> Verdict {
    if report.end > FILE_LENGTH_MAX {
        Verdict::TooLarge
    } else if report.truncate_version == current {
        Verdict::Length(length.max(report.end))
    } else {
        Verdict::Stale
    }
}

/// How a new length is set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Plan {
    /// The file has this length already.
    Nothing,
    /// In one transaction, because there are no bytes beyond the end.
    Grow,
    /// In three steps: store an intent, cut chunks, store the new length.
    Cut,
}

/// Decides how to change the length from `length` to `wanted`. When the length is only a lower
/// bound, there may be bytes beyond it. They must not become visible, so the chunks are cut even
/// when the file grows.
pub fn plan(length: u64, exact: bool, wanted: u64) -> Plan {
    if !exact || wanted < length {
        Plan::Cut
    } else if wanted > length {
        Plan::Grow
    } else {
        Plan::Nothing
    }
}

#[cfg(test)]
mod tests {
    use types::inode::Modified;

    use super::*;

    fn report(end: u64, version: u64) -> LengthReport {
        LengthReport {
            end,
            truncate_version: TruncateVersion(version),
            ask_chains: false,
            count_holes: false,
            modified: Modified::Now,
        }
    }

    #[test]
    fn reports_raise_the_length_at_an_equal_version_only() {
        let current = TruncateVersion(3);
        assert_eq!(judge(10, current, report(12, 3)), Verdict::Length(12));
        assert_eq!(judge(10, current, report(8, 3)), Verdict::Length(10));
        assert_eq!(judge(10, current, report(12, 2)), Verdict::Stale);
        assert_eq!(judge(10, current, report(12, 4)), Verdict::Stale);
        assert_eq!(judge(10, current, report(u64::MAX, 3)), Verdict::TooLarge);
    }

    #[test]
    fn a_lower_bound_is_always_cut() {
        for (length, wanted, plan_when_exact) in [
            (5, 5, Plan::Nothing),
            (5, 6, Plan::Grow),
            (5, 4, Plan::Cut),
            (0, 0, Plan::Nothing),
        ] {
            assert_eq!(plan(length, true, wanted), plan_when_exact);
            assert_eq!(plan(length, false, wanted), Plan::Cut);
        }
    }
}
