//! What the kernel has checked before an ioctl, for which it checks nothing (protocol HI4).
//!
//! The thread first makes ordinary system calls with reserved names in the directory. If the kernel
//! lets one reach the mount, the mount notes that and answers ECANCELED.

use serde::{Deserialize, Serialize};

const PREFIX: &str = "trusted.penstock-check-";
/// The hexadecimal digits of a secret.
const DIGITS: usize = 32;

/// The checks that a program claims in its ioctl.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KernelChecks {
    /// The random part of the names.
    pub secret: u128,
    /// mkdirat(2) has arrived, so the mount point and the directory are writable.
    pub may_change: bool,
    /// fgetxattr(2) in the namespace `trusted` has arrived, which needs `CAP_SYS_ADMIN` on the
    /// host.
    pub is_root: bool,
}

/// What a lookup of a reserved name finds. The kernel checks the rights to open and to remove only
/// for something that exists, so the mount pretends to have a file and a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckName {
    /// Nothing.
    Missing,
    /// An empty file.
    File,
    /// An empty directory.
    Directory,
}

impl CheckName {
    /// The name with this secret.
    pub fn with(self, secret: u128) -> String {
        format!("{PREFIX}{secret:0DIGITS$x}{}", self.suffix())
    }

    /// The kind and the secret of a name, if it is reserved.
    pub fn parse(name: &[u8]) -> Option<(Self, u128)> {
        let rest = str::from_utf8(name.strip_prefix(PREFIX.as_bytes())?).ok()?;
        let (digits, suffix) = rest.split_at_checked(DIGITS)?;
        let kinds = [Self::Missing, Self::File, Self::Directory];
        let kind = kinds.into_iter().find(|it| it.suffix() == suffix)?;
        Some((kind, u128::from_str_radix(digits, 16).ok()?))
    }

    fn suffix(self) -> &'static str {
        match self {
            Self::Missing => "",
            Self::File => "-file",
            Self::Directory => "-directory",
        }
    }
}
