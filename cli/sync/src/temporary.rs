//! The names that files have until they are whole: `.penstock-sync.SHARD.RUN.KEY.OFFSET`.
//!
//! Each run has its own names, so two runs that overlap never rename each other's incomplete files.
//! The name of a large file also says how much of it is durable, so that a later run can continue.

use std::ffi::{CStr, CString};

use xxhash_rust::xxh3::Xxh3;

use crate::{shard::Shard, system::Stat};

const PREFIX: &str = ".penstock-sync.";

/// The parts of a temporary name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Temporary {
    pub(crate) shard: Shard,
    run: u64,
    /// Identifies the final name, and the version of the source.
    pub(crate) key: u64,
    /// The content before this offset is durable.
    pub(crate) offset: u64,
}

impl Temporary {
    pub(crate) fn new(shard: Shard, run: u64, name: &CStr, source: &Stat) -> Self {
        let mut key = Xxh3::with_seed(source.length);
        for time in [source.modified, source.changed] {
            key.update(&time.tv_sec.to_le_bytes());
            key.update(&time.tv_nsec.to_le_bytes());
        }
        key.update(name.to_bytes());
        Self {
            shard,
            run,
            key: key.digest(),
            offset: 0,
        }
    }

    /// `None` for a name that no run could have made.
    pub(crate) fn parse(name: &CStr) -> Option<Self> {
        let mut parts = name.to_str().ok()?.strip_prefix(PREFIX)?.split('.');
        let shard = parts.next()?.replace("of", "/").parse().ok()?;
        let mut number = || u64::from_str_radix(parts.next()?, 16).ok();
        let parsed = Self {
            shard,
            run: number()?,
            key: number()?,
            offset: number()?,
        };
        (*parsed.name() == *name).then_some(parsed)
    }

    /// The name of the same file after a checkpoint at `offset`.
    pub(crate) fn at(self, offset: u64) -> Self {
        Self { offset, ..self }
    }

    pub(crate) fn name(&self) -> CString {
        let Self {
            run, key, offset, ..
        } = self;
        let shard = self.shard.to_string().replace('/', "of");
        let name = format!("{PREFIX}{shard}.{run:016x}.{key:016x}.{offset:x}");
        CString::new(name).expect("it has only letters, digits and punctuation")
    }
}
