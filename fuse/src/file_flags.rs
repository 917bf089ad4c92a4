//! The commands of ioctl(2) with which lsattr(1), chattr(1) and xfs_io(8) read and change the flags
//! of an inode (protocol N10).

#![expect(
    clippy::host_endian_bytes,
    reason = "the argument of an ioctl is in the byte order of the host"
)]

use types::{
    inode::InodeFlags,
    status::{Status, StatusCode},
};

/// How a pair of commands encodes the flags. They are the first 32 bits of the argument.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Encoding {
    immutable: u32,
    append_only: u32,
    /// Accepted and not stored, because reading never changes access times.
    no_access_time: u32,
}

/// FS_IOC_GETFLAGS and FS_IOC_SETFLAGS.
const FLAGS: Encoding = Encoding {
    immutable: 0x10,
    append_only: 0x20,
    no_access_time: 0x80,
};

/// FS_IOC_FSGETXATTR and FS_IOC_FSSETXATTR. The rest of their argument, for example a project, is
/// not supported.
const EXTENDED: Encoding = Encoding {
    immutable: 0x08,
    append_only: 0x10,
    no_access_time: 0x40,
};

/// A command about flags.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Command {
    Get(Encoding),
    Set(Encoding),
}

impl Command {
    /// `None` for other commands.
    pub(crate) fn of(command: u32) -> Option<Self> {
        // The upper bits depend on the size of `long` and on the processor.
        match command.to_be_bytes() {
            [_, _, b'f', 1] => Some(Self::Get(FLAGS)),
            [_, _, b'f', 2] => Some(Self::Set(FLAGS)),
            [_, _, b'X', 31] => Some(Self::Get(EXTENDED)),
            [_, _, b'X', 32] => Some(Self::Set(EXTENDED)),
            _ => None,
        }
    }
}

impl Encoding {
    fn bits(self) -> [(InodeFlags, u32); 2] {
        [
            (InodeFlags::IMMUTABLE, self.immutable),
            (InodeFlags::APPEND_ONLY, self.append_only),
        ]
    }

    /// A result of `size` bytes.
    pub(crate) fn encode(self, flags: InodeFlags, size: u32) -> Vec<u8> {
        let set = self.bits().into_iter().filter(|it| flags.contains(it.0));
        let mut result = set.map(|it| it.1).sum::<u32>().to_ne_bytes().to_vec();
        result.resize(size as usize, 0);
        result
    }

    /// # Errors
    /// `NotSupported` if the argument has anything else than the two flags.
    pub(crate) fn decode(self, argument: &[u8]) -> Result<InodeFlags, Status> {
        let known = self.immutable | self.append_only | self.no_access_time;
        let parts = argument.split_first_chunk();
        let parts = parts.filter(|(_, rest)| self == FLAGS || rest.iter().all(|byte| *byte == 0));
        let bits = parts.map(|(bits, _)| u32::from_ne_bytes(*bits));
        let Some(bits) = bits.filter(|bits| bits & !known == 0) else {
            let message = "other flags than immutable and append-only";
            return Err(Status::new(StatusCode::NotSupported, message));
        };
        let mut flags = InodeFlags::NONE;
        for (flag, bit) in self.bits() {
            flags.set(flag, bits & bit != 0);
        }
        Ok(flags)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_two_flags_are_translated() {
        assert_eq!(Command::of(0x8008_6601), Some(Command::Get(FLAGS)));
        assert_eq!(Command::of(0x401c_5820), Some(Command::Set(EXTENDED)));
        assert_eq!(Command::of(0x5401), None);
        for (encoding, size) in [(FLAGS, 4), (EXTENDED, 28)] {
            for flags in [
                InodeFlags::NONE,
                InodeFlags::IMMUTABLE,
                InodeFlags::APPEND_ONLY,
                InodeFlags::PROTECTING,
            ] {
                assert_eq!(encoding.decode(&encoding.encode(flags, size)), Ok(flags));
            }
            let hidden = encoding.encode(InodeFlags::COUNTED, size);
            assert!(hidden.iter().all(|byte| *byte == 0));
            assert!(encoding.decode(&[0xff; 4]).is_err() && encoding.decode(&[0]).is_err());
        }
        assert!(EXTENDED.decode(&[0, 0, 0, 0, 1]).is_err());
    }
}
