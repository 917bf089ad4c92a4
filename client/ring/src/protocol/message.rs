//! The messages on the socket of a session. Each has 64 bytes; numbers are little-endian.
//! `docs/internals/format/ring.md` lists the fields.

use std::time::Duration;

use rustix::io::Errno;

use crate::options::{Direction, RingOptions};

/// The version of the messages, of the memory of a ring, and of the control requests.
pub const VERSION: u32 = 1;
/// The length of each message.
pub const LENGTH: usize = 64;

/// Where each message has its number. The reply to a command has the same one. A program ignores
/// replies with an earlier number: a new process of the mount may answer a command that the
/// previous one has answered already.
const NUMBER: std::ops::Range<usize> = 56..LENGTH;

/// The number of a message.
pub fn number_of(message: &[u8; LENGTH]) -> u64 {
    let bytes = message[NUMBER].first_chunk();
    u64::from_le_bytes(*bytes.expect("the range has 8 bytes"))
}

/// The message with this number.
#[must_use]
pub fn numbered(mut message: [u8; LENGTH], number: u64) -> [u8; LENGTH] {
    message[NUMBER].copy_from_slice(&number.to_le_bytes());
    message
}

/// Identifies shared memory. Each program chooses the ids of its memory.
pub type MemoryId = [u8; 16];

/// What a program asks for. Only `CloseFile` and `DropMemory` have no reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// The first message. The reply has the secret id of the session.
    Hello {
        /// The version that the program uses.
        version: u32,
    },
    /// Makes memory. The reply has its number and its descriptor.
    MakeMemory {
        /// Its id. Other processes of the same user can open the memory with it.
        id: MemoryId,
        /// Its size in bytes.
        size: u64,
    },
    /// Opens memory of a process of the same user. The reply has its number, its size and its
    /// descriptor.
    OpenMemory {
        /// Its id.
        id: MemoryId,
    },
    /// Makes the id of memory unknown to `OpenMemory`. Sessions that have opened the memory keep
    /// it.
    ForgetMemory {
        /// Its number.
        memory: u32,
    },
    /// Ends the use of memory in this session.
    DropMemory {
        /// Its number.
        memory: u32,
    },
    /// Makes a ring. The reply has the descriptors of its memory and of its socket.
    MakeRing(RingOptions),
    /// Closes a registered file.
    CloseFile {
        /// Its number.
        file: u32,
    },
}

/// The reply to a command that succeeded. Fields that a command does not use are zero.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Answer {
    /// The number of memory in the session.
    pub number: u32,
    /// The size of memory in bytes.
    pub size: u64,
    /// The secret id of the session.
    pub id: [u8; 16],
}

/// Writes the fields of a message, one after the other.
struct Writer {
    bytes: [u8; LENGTH],
    at: usize,
}

impl Writer {
    fn new(kind: u32) -> Self {
        let writer = Self {
            bytes: [0; LENGTH],
            at: 0,
        };
        writer.put(kind.to_le_bytes())
    }

    fn put<const N: usize>(mut self, field: [u8; N]) -> Self {
        self.bytes[self.at..self.at + N].copy_from_slice(&field);
        self.at += N;
        self
    }
}

/// Reads them.
struct Reader<'a>(&'a [u8; LENGTH], usize);

impl Reader<'_> {
    fn take<const N: usize>(&mut self) -> [u8; N] {
        let field = self.0[self.1..].first_chunk();
        self.1 += N;
        *field.expect("the fields of each message fit into its length")
    }

    fn number(&mut self) -> u32 {
        u32::from_le_bytes(self.take())
    }

    fn signed(&mut self) -> i32 {
        i32::from_le_bytes(self.take())
    }

    fn long(&mut self) -> u64 {
        u64::from_le_bytes(self.take())
    }
}

impl Command {
    /// The bytes of the message.
    pub fn encode(&self) -> [u8; LENGTH] {
        let message = match self {
            Self::Hello { version } => Writer::new(1).put(version.to_le_bytes()),
            Self::MakeMemory { id, size } => Writer::new(2).put(*id).put(size.to_le_bytes()),
            Self::OpenMemory { id } => Writer::new(3).put(*id),
            Self::ForgetMemory { memory } => Writer::new(4).put(memory.to_le_bytes()),
            Self::DropMemory { memory } => Writer::new(5).put(memory.to_le_bytes()),
            Self::MakeRing(options) => {
                let direction: u32 = match options.direction {
                    Direction::Read => 0,
                    Direction::Write => 1,
                };
                let timeout = u64::try_from(options.timeout.as_micros()).unwrap_or(u64::MAX);
                Writer::new(6)
                    .put(options.entries.to_le_bytes())
                    .put(direction.to_le_bytes())
                    .put(options.depth.to_le_bytes())
                    .put(options.priority.to_le_bytes())
                    .put(timeout.to_le_bytes())
                    .put(options.flags.to_le_bytes())
            }
            Self::CloseFile { file } => Writer::new(7).put(file.to_le_bytes()),
        };
        message.bytes
    }

    /// `None` if it is no valid message.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut fields = Reader(bytes.try_into().ok()?, 0);
        Some(match fields.number() {
            1 => Self::Hello {
                version: fields.number(),
            },
            2 => Self::MakeMemory {
                id: fields.take(),
                size: fields.long(),
            },
            3 => Self::OpenMemory { id: fields.take() },
            4 => Self::ForgetMemory {
                memory: fields.number(),
            },
            5 => Self::DropMemory {
                memory: fields.number(),
            },
            6 => Self::MakeRing(RingOptions {
                entries: fields.number(),
                direction: match fields.number() {
                    0 => Direction::Read,
                    1 => Direction::Write,
                    _ => return None,
                },
                depth: fields.signed(),
                priority: fields.signed(),
                timeout: Duration::from_micros(fields.long()),
                flags: fields.long(),
            }),
            7 => Self::CloseFile {
                file: fields.number(),
            },
            _ => return None,
        })
    }

    /// Whether the daemon answers.
    pub fn has_reply(&self) -> bool {
        !matches!(self, Self::CloseFile { .. } | Self::DropMemory { .. })
    }
}

/// The bytes of a reply.
pub fn encode_reply(reply: &Result<Answer, Errno>) -> [u8; LENGTH] {
    match reply {
        Ok(answer) => {
            Writer::new(0)
                .put(answer.number.to_le_bytes())
                .put(answer.size.to_le_bytes())
                .put(answer.id)
                .bytes
        }
        Err(errno) => Writer::new(errno.raw_os_error().unsigned_abs()).bytes,
    }
}

/// # Errors
/// The error in the reply; `PROTO` if it is no valid reply.
pub fn decode_reply(bytes: &[u8]) -> Result<Answer, Errno> {
    let mut fields = Reader(bytes.try_into().map_err(|_| Errno::PROTO)?, 0);
    match fields.number() {
        0 => Ok(Answer {
            number: fields.number(),
            size: fields.long(),
            id: fields.take(),
        }),
        // The errors of Linux.
        errno @ 1..4096 => Err(Errno::from_raw_os_error(errno.cast_signed())),
        _ => Err(Errno::PROTO),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: [u8; 16] = *b"0123456789abcdef";

    fn commands() -> Vec<Command> {
        vec![
            Command::Hello { version: 1 },
            Command::MakeMemory {
                id: ID,
                size: 0x102,
            },
            Command::OpenMemory { id: ID },
            Command::ForgetMemory { memory: 3 },
            Command::DropMemory { memory: 4 },
            Command::MakeRing(RingOptions {
                entries: 64,
                direction: Direction::Write,
                depth: -8,
                timeout: Duration::from_millis(5),
                priority: -1,
                flags: 2,
            }),
            Command::CloseFile { file: 5 },
        ]
    }

    #[test]
    fn messages_have_the_documented_bytes() {
        let expected: [&[u8]; 7] = [
            b"\x01\0\0\0\x01",
            b"\x02\0\0\x000123456789abcdef\x02\x01",
            b"\x03\0\0\x000123456789abcdef",
            b"\x04\0\0\0\x03",
            b"\x05\0\0\0\x04",
            b"\x06\0\0\0\x40\0\0\0\x01\0\0\0\xf8\xff\xff\xff\xff\xff\xff\xff\x88\x13\0\0\0\0\0\0\x02",
            b"\x07\0\0\0\x05",
        ];
        for (command, expected) in commands().iter().zip(expected) {
            let bytes = command.encode();
            let (start, rest) = bytes.split_at(expected.len());
            assert_eq!(start, expected, "{command:?}");
            assert!(rest.iter().all(|byte| *byte == 0), "{command:?}");
        }
    }

    #[test]
    fn messages_are_read_as_they_were_written() {
        for command in commands() {
            assert_eq!(Command::decode(&command.encode()), Some(command));
        }
        let answer = Answer {
            number: 7,
            size: 1 << 40,
            id: ID,
        };
        for reply in [Ok(answer), Err(Errno::NOSPC)] {
            assert_eq!(decode_reply(&encode_reply(&reply)), reply);
        }
    }

    #[test]
    fn other_bytes_are_refused() {
        assert_eq!(Command::decode(&[]), None);
        assert_eq!(Command::decode(&[0xff; LENGTH]), None);
        assert_eq!(Command::decode(&[1; LENGTH + 1]), None);
        let mut ring = commands()[5].encode();
        ring[8] = 2;
        assert_eq!(Command::decode(&ring), None);
        for reply in [&[][..], &[0xff; LENGTH], &[0; LENGTH - 1]] {
            assert_eq!(decode_reply(reply), Err(Errno::PROTO));
        }
    }
}
