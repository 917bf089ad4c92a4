//! Which length of an open file the kernel may have, as the next process of the mount finds it.

use handover::{Field, Found, HandoverRecord};
use types::id::InodeId;

use crate::kernel::length::Summary;

/// The `Summary` of an open file, for the next process of the mount.
#[derive(Debug)]
pub(super) struct LengthRecord(pub(super) HandoverRecord);

impl LengthRecord {
    const LONGEST: Field<u64> = Field::FIRST;
    const FLAGS: Field<u64> = Field::SECOND;
    const MAY_CLEAR: u64 = 1;
    const MAY_BE_LONGER: u64 = 2;
    const MAY_BE_SHORTER: u64 = 4;

    pub(super) fn encode(&self, summary: Summary) {
        let may_clear = Self::MAY_CLEAR * u64::from(summary.may_clear);
        let may_be_longer = Self::MAY_BE_LONGER * u64::from(summary.may_be_longer);
        let may_be_shorter = Self::MAY_BE_SHORTER * u64::from(summary.may_be_shorter);
        self.0
            .set(Self::FLAGS, may_clear | may_be_longer | may_be_shorter);
        self.0.set(Self::LONGEST, summary.longest);
    }

    pub(super) fn decode(found: &Found<InodeId>) -> Summary {
        let flags = found.kept.get(Self::FLAGS);
        Summary {
            longest: found.kept.get(Self::LONGEST),
            may_clear: flags & Self::MAY_CLEAR != 0,
            may_be_shorter: flags & Self::MAY_BE_SHORTER != 0,
            may_be_longer: flags & Self::MAY_BE_LONGER != 0,
        }
    }
}
