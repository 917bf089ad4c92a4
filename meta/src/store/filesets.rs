//! The records of filesets, snapshots, layers and the trash (protocol VO, SN, CL, TS and LY).
//!
//! Numbers in their keys are big-endian. A namespace that uses none of these features has none of
//! these records.

pub mod cloning;
pub mod conversion;
pub mod fileset;
pub mod inner;
pub mod kept;
mod keys;
pub mod past;
pub mod references;
pub mod slots;
pub mod snapshot;
pub mod tasks;
pub mod trash;
pub mod work;

/// The prefixes of the records that `store::record` does not decode.
pub(super) const OTHER_PREFIXES: [[u8; 4]; 14] = [
    conversion::CONVERSIONS.prefix,
    fileset::STATES.prefix,
    inner::INNER.prefix,
    kept::KEPT.prefix,
    slots::USAGE.prefix,
    slots::FREE.prefix,
    references::REPLACED.prefix,
    snapshot::COUNTER,
    past::NAMES,
    past::LIST,
    trash::NAMES,
    trash::BY_TIME,
    trash::BYTES,
    cloning::PARTS,
];
