//! The bytes of a frame: a header of 64 bytes, a body, a bulk table, payload
//! (`docs/internals/format/wire.md` draws them).
//!
//! Every number is little-endian. The header has a checksum of itself and one of body and table.
//! Payload has none here: the message carries one that covers it from end to end.
//!
//! Invariant: `Header::decode` accepts only what `encode` makes, and nothing is allocated from a
//! header before `Header::check` has compared it with the limits.

use bytes::Bytes;
use crc32c::crc32c;

use crate::{buf::RemoteBuf, config::NetConfig};

/// Bytes of a header.
pub(crate) const HEADER_LENGTH: usize = 64;
pub(crate) const MAGIC: [u8; 4] = *b"PNST";
const HEADER_VERSION: u8 = 1;

/// The lowest version of the protocol that this release speaks. Both sides use the highest version
/// that both know (protocol T4).
pub(crate) const VERSION_MIN: u16 = 13;
/// The highest version of the protocol that this release speaks.
pub(crate) const VERSION_MAX: u16 = 13;

/// Set on a Reply whose body is a `Status`.
pub(crate) const FLAG_FAILED: u16 = 1;

/// Set on a Request whose caller accepts the results of some parts before the reply.
pub(crate) const FLAG_IN_PARTS: u16 = 2;

/// Set on a Request whose sources lie in memory that the server accesses directly (`transport`).
/// Their bytes are not in the frame, and their keys in the bulk table are positions in that memory.
pub(crate) const FLAG_SOURCES_IN_MEMORY: u16 = 4;

/// Set on a Request whose destinations lie in memory that the server accesses directly. The server
/// writes to them itself and sends no Push.
pub(crate) const FLAG_DESTINATIONS_IN_MEMORY: u16 = 8;

/// Set on a Request whose caller expects Progress frames until the reply.
pub(crate) const FLAG_WATCHED: u16 = 16;

/// Set on a Progress frame of a server that reads nothing, because it has too many requests.
pub(crate) const FLAG_PAUSED: u16 = 32;

/// Set on a Request whose caller accepts a Push for several destinations. Those of 0.3.0 do not.
pub(crate) const FLAG_JOINS_PUSHES: u16 = 64;

/// The longest reason in a Goodbye.
pub(crate) const GOODBYE_BYTES_MAX: usize = 256;

/// What a frame is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Kind {
    /// The first frame of each side: versions and limits.
    Hello = 1,
    /// Client to server: body, bulk table, the sources' bytes.
    Request = 2,
    /// Server to client: the result.
    Reply = 3,
    /// Server to client: bytes for a destination of a request. If it has sources, each one is for
    /// the start of the destination whose index is its key.
    Push = 4,
    /// No new requests on this connection; the body says why.
    Goodbye = 5,
    /// Server to client: results of some parts of a request whose other parts still run, and the
    /// destinations that belong to the client again.
    Results = 6,
    /// Server to client: how many bytes it has received, in place of the request id.
    Progress = 7,
}

impl Kind {
    fn from_number(number: u8) -> Option<Self> {
        [
            Self::Hello,
            Self::Request,
            Self::Reply,
            Self::Push,
            Self::Goodbye,
            Self::Results,
            Self::Progress,
        ]
        .into_iter()
        .find(|kind| *kind as u8 == number)
    }
}

/// Bytes that are no frame, or a frame beyond the limits.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum FrameError {
    #[error("not a frame: it starts with {found:02x?}")]
    Magic { found: [u8; 4] },
    #[error("header version {found}, this release reads {HEADER_VERSION}")]
    HeaderVersion { found: u8 },
    #[error("the header does not match its checksum")]
    HeaderChecksum,
    #[error("the body does not match its checksum")]
    BodyChecksum,
    #[error("unknown frame kind {found}")]
    Kind { found: u8 },
    #[error("{what} of {found}, at most {max} are allowed")]
    TooLarge {
        what: &'static str,
        found: u64,
        max: u64,
    },
    #[error("{what}")]
    Inconsistent { what: &'static str },
}

/// The header of a frame. Fields that a kind does not use are zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) kind: Kind,
    pub(crate) flags: u16,
    /// Unique on its connection; never used again.
    pub(crate) request_id: u64,
    pub(crate) service: u16,
    pub(crate) method: u16,
    pub(crate) method_version: u16,
    pub(crate) source_count: u16,
    pub(crate) destination_count: u16,
    /// Push: the index of the destination.
    pub(crate) bulk_index: u16,
    pub(crate) body_length: u32,
    pub(crate) payload_length: u64,
    /// Request: time left when it was sent.
    pub(crate) deadline_ms: u32,
    /// Push: the first byte in the destination.
    pub(crate) bulk_offset: u32,
    /// Request: the id under which all processes log it (`common::trace`); 0 for a request that is
    /// not traced.
    pub(crate) trace: u64,
    /// Of body and bulk table.
    pub(crate) body_checksum: u32,
}

impl Header {
    /// A header in which everything but the kind is zero.
    pub(crate) fn new(kind: Kind) -> Self {
        Self {
            kind,
            flags: 0,
            request_id: 0,
            service: 0,
            method: 0,
            method_version: 0,
            source_count: 0,
            destination_count: 0,
            bulk_index: 0,
            body_length: 0,
            payload_length: 0,
            deadline_ms: 0,
            bulk_offset: 0,
            trace: 0,
            body_checksum: 0,
        }
    }

    /// The header's bytes.
    pub(crate) fn encode(&self) -> [u8; HEADER_LENGTH] {
        let mut bytes = [0; HEADER_LENGTH];
        bytes[0..4].copy_from_slice(&MAGIC);
        bytes[4] = HEADER_VERSION;
        bytes[5] = self.kind as u8;
        bytes[6..8].copy_from_slice(&self.flags.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.request_id.to_le_bytes());
        bytes[16..18].copy_from_slice(&self.service.to_le_bytes());
        bytes[18..20].copy_from_slice(&self.method.to_le_bytes());
        bytes[20..22].copy_from_slice(&self.method_version.to_le_bytes());
        bytes[22..24].copy_from_slice(&self.source_count.to_le_bytes());
        bytes[24..26].copy_from_slice(&self.destination_count.to_le_bytes());
        bytes[26..28].copy_from_slice(&self.bulk_index.to_le_bytes());
        bytes[28..32].copy_from_slice(&self.body_length.to_le_bytes());
        bytes[32..40].copy_from_slice(&self.payload_length.to_le_bytes());
        bytes[40..44].copy_from_slice(&self.deadline_ms.to_le_bytes());
        bytes[44..48].copy_from_slice(&self.bulk_offset.to_le_bytes());
        bytes[48..56].copy_from_slice(&self.trace.to_le_bytes());
        bytes[56..60].copy_from_slice(&self.body_checksum.to_le_bytes());
        let checksum = crc32c(&bytes[..60]);
        bytes[60..64].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }

    /// Reads what `encode` wrote.
    ///
    /// # Errors
    /// When the bytes are anything else. The magic is checked first, so that bytes of another
    /// protocol get a clear error.
    pub(crate) fn decode(bytes: &[u8; HEADER_LENGTH]) -> Result<Self, FrameError> {
        if bytes[..4] != MAGIC {
            let found = take(bytes, 0);
            return Err(FrameError::Magic { found });
        }
        if bytes[4] != HEADER_VERSION {
            return Err(FrameError::HeaderVersion { found: bytes[4] });
        }
        if u32::from_le_bytes(take(bytes, 60)) != crc32c(&bytes[..60]) {
            return Err(FrameError::HeaderChecksum);
        }
        let Some(kind) = Kind::from_number(bytes[5]) else {
            return Err(FrameError::Kind { found: bytes[5] });
        };
        Ok(Self {
            kind,
            flags: u16::from_le_bytes(take(bytes, 6)),
            request_id: u64::from_le_bytes(take(bytes, 8)),
            service: u16::from_le_bytes(take(bytes, 16)),
            method: u16::from_le_bytes(take(bytes, 18)),
            method_version: u16::from_le_bytes(take(bytes, 20)),
            source_count: u16::from_le_bytes(take(bytes, 22)),
            destination_count: u16::from_le_bytes(take(bytes, 24)),
            bulk_index: u16::from_le_bytes(take(bytes, 26)),
            body_length: u32::from_le_bytes(take(bytes, 28)),
            payload_length: u64::from_le_bytes(take(bytes, 32)),
            deadline_ms: u32::from_le_bytes(take(bytes, 40)),
            bulk_offset: u32::from_le_bytes(take(bytes, 44)),
            trace: u64::from_le_bytes(take(bytes, 48)),
            body_checksum: u32::from_le_bytes(take(bytes, 56)),
        })
    }

    /// Compares every announced length with the limits.
    ///
    /// # Errors
    /// Names the first length that is too large.
    pub(crate) fn check(&self, limits: &NetConfig) -> Result<(), FrameError> {
        let body_max = match self.kind {
            Kind::Hello => HELLO_LENGTH_MAX as u64,
            Kind::Goodbye => GOODBYE_BYTES_MAX as u64,
            Kind::Push | Kind::Progress => 0,
            Kind::Request | Kind::Reply | Kind::Results => u64::from(limits.body_bytes_max),
        };
        let (payload_max, buffers_max) = match self.kind {
            Kind::Request | Kind::Push => (limits.payload_bytes_max, limits.buffers_max),
            Kind::Results => (0, limits.buffers_max),
            Kind::Hello | Kind::Reply | Kind::Goodbye | Kind::Progress => (0, 0),
        };
        let buffers = u64::from(self.source_count) + u64::from(self.destination_count);
        at_most("a body", u64::from(self.body_length), body_max)?;
        at_most("a bulk table", buffers, u64::from(buffers_max))?;
        at_most("a payload", self.payload_length, u64::from(payload_max))
    }

    /// Bytes of body and bulk table together.
    pub(crate) fn body_and_table_length(&self) -> usize {
        let buffers = usize::from(self.source_count) + usize::from(self.destination_count);
        self.body_length as usize + buffers * RemoteBuf::ENCODED_LENGTH
    }
}

fn at_most(what: &'static str, found: u64, max: u64) -> Result<(), FrameError> {
    if found > max {
        return Err(FrameError::TooLarge { what, found, max });
    }
    Ok(())
}

fn take<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    let mut taken = [0; N];
    taken.copy_from_slice(&bytes[at..at + N]);
    taken
}

/// The buffers that a frame names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BulkTable {
    pub(crate) sources: Vec<RemoteBuf>,
    pub(crate) destinations: Vec<RemoteBuf>,
}

impl BulkTable {
    /// Splits the bytes after a header into the body and the table. Checks their checksum, and that
    /// the lengths of the sources add up to the announced payload.
    ///
    /// # Errors
    /// When one of them is wrong.
    pub(crate) fn split(header: &Header, mut bytes: Bytes) -> Result<(Bytes, Self), FrameError> {
        if crc32c(&bytes) != header.body_checksum {
            return Err(FrameError::BodyChecksum);
        }
        if bytes.len() != header.body_and_table_length() {
            return Err(FrameError::Inconsistent {
                what: "body and bulk table are not as long as announced",
            });
        }
        let mut entries = bytes[header.body_length as usize..]
            .as_chunks()
            .0
            .iter()
            .map(|entry| RemoteBuf::decode(*entry));
        let sources: Vec<_> = entries
            .by_ref()
            .take(usize::from(header.source_count))
            .collect();
        let destinations: Vec<_> = entries.collect();
        bytes.truncate(header.body_length as usize);
        let total: u64 = sources
            .iter()
            .map(|source| u64::from(source.length()))
            .sum();
        if total != header.payload_length {
            return Err(FrameError::Inconsistent {
                what: "the sources' lengths do not add up to the payload",
            });
        }
        Ok((
            bytes,
            Self {
                sources,
                destinations,
            },
        ))
    }
}

/// How a bulk table names a buffer. See `RemoteBuf`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Position {
    pub(crate) key: u64,
    pub(crate) access_key: u32,
}

/// Appends a bulk table to a body. Takes the position and the length of each buffer.
///
/// # Errors
/// When a buffer is 4 GiB or longer.
pub(crate) fn append_table(
    body: &mut Vec<u8>,
    buffers: impl Iterator<Item = (Position, usize)>,
) -> Result<(), FrameError> {
    for (position, length) in buffers {
        let length = u32::try_from(length).map_err(|_| FrameError::TooLarge {
            what: "a buffer",
            found: length as u64,
            max: u64::from(u32::MAX),
        })?;
        let entry = RemoteBuf::new(position.key, length).with_access_key(position.access_key);
        body.extend(entry.encode());
    }
    Ok(())
}

/// The checksum of a body and its table for the header.
pub(crate) fn body_checksum(body: &[u8]) -> u32 {
    // Pushes have no body, and the library needs 100 instructions to find that out.
    if body.is_empty() { 0 } else { crc32c(body) }
}

/// Bytes of a Hello's body without a meeting.
pub(crate) const HELLO_LENGTH: usize = 16;
/// Bytes of a Hello's body with a meeting or the address of a queue pair.
pub(crate) const HELLO_LENGTH_MAX: usize = 52;
/// The value of byte 5 of a Hello that ends with the address of a queue pair.
const WITH_RDMA: u8 = 1;

/// The traffic that a connection is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub(crate) enum Lane {
    /// Small frames: several are read at once.
    Calls = 0,
    /// Large payloads: nothing is read ahead, so that no payload byte is copied.
    Bulk = 1,
    /// Like `Calls`, for the reads of one thread of a mount, or for heartbeats. A server may give
    /// it one of its own threads (protocol BA5, M10).
    Thread = 2,
}

/// Where a client waits for a server of the same host, so that both can use shared memory
/// (`transport::shm`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Meeting {
    /// The number in the name of the client's Unix socket.
    pub(crate) socket: u128,
    /// Known to the client and the server only.
    pub(crate) secret: u128,
}

impl Meeting {
    /// What the server sends to show that it knows the secret: the meeting with only the upper half
    /// of it.
    pub(crate) fn of_server(self) -> Self {
        let secret = self.secret >> 64 << 64;
        Self { secret, ..self }
    }

    /// What the client sends to show that it knows the secret: the lower half.
    pub(crate) fn proof_of_client(self) -> [u8; 8] {
        take(&self.secret.to_le_bytes(), 0)
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        if bytes.len() < HELLO_LENGTH_MAX - HELLO_LENGTH {
            return None;
        }
        Some(Self {
            socket: u128::from_le_bytes(take(bytes, 0)),
            secret: u128::from_le_bytes(take(bytes, 16)),
        })
    }
}

/// The address of a queue pair, and what the other side needs to connect to it (`transport::rdma`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RdmaAddress {
    pub(crate) gid: [u8; 16],
    /// 0 if a server could not connect a queue pair. Its log has the reason.
    pub(crate) queue_pair: u32,
    /// The number of the first packet that the sender will send.
    pub(crate) packet_sequence: u32,
    /// 0 on Ethernet.
    pub(crate) lid: u16,
    /// The code of the longest packet of the port.
    pub(crate) mtu: u8,
    /// 0 for InfiniBand, 2 for RoCE v2.
    pub(crate) protocol: u8,
    /// How many READs of the other side the card answers at the same time.
    pub(crate) reads: u8,
    /// How many messages the other side may send before the sender has read some of them.
    pub(crate) messages: u8,
    /// From a client: which of its addresses the server is to use. From a server: how many it has.
    pub(crate) choice: u8,
    /// From a client: which of its equally good ports the server is to use. It has 7 bits.
    pub(crate) rotation: u8,
    /// See `Port::needs_global_header`.
    pub(crate) needs_global_header: bool,
    /// Both sides use that of the server.
    pub(crate) class: RdmaClass,
}

/// How switches treat the packets of a connection (protocol HS11).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RdmaClass {
    /// On Ethernet, the DSCP times 4, plus the bits of ECN.
    pub traffic_class: u8,
    /// 0 to 15.
    pub service_level: u8,
    /// The partition of an InfiniBand network; 0 for the first one of each port.
    pub partition_key: u16,
}

impl RdmaAddress {
    fn encode(&self) -> [u8; HELLO_LENGTH_MAX - HELLO_LENGTH] {
        let mut bytes = [0; HELLO_LENGTH_MAX - HELLO_LENGTH];
        bytes[..16].copy_from_slice(&self.gid);
        bytes[16..20].copy_from_slice(&self.queue_pair.to_le_bytes());
        bytes[20..24].copy_from_slice(&self.packet_sequence.to_le_bytes());
        bytes[24..26].copy_from_slice(&self.lid.to_le_bytes());
        bytes[26..30].copy_from_slice(&[self.mtu, self.protocol, self.reads, self.messages]);
        bytes[30..32].copy_from_slice(&self.class.partition_key.to_le_bytes());
        bytes[32..36].copy_from_slice(&[
            self.class.traffic_class,
            self.class.service_level,
            self.choice,
            self.rotation << 1 | u8::from(self.needs_global_header),
        ]);
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        if bytes.len() < HELLO_LENGTH_MAX - HELLO_LENGTH {
            return None;
        }
        let [mtu, protocol, reads, messages] = take(bytes, 26);
        let [traffic_class, service_level, choice, last] = take(bytes, 32);
        Some(Self {
            choice,
            rotation: last >> 1,
            needs_global_header: last & 1 == 1,
            class: RdmaClass {
                traffic_class,
                service_level,
                partition_key: u16::from_le_bytes(take(bytes, 30)),
            },
            gid: take(bytes, 0),
            queue_pair: u32::from_le_bytes(take(bytes, 16)),
            packet_sequence: u32::from_le_bytes(take(bytes, 20)),
            lid: u16::from_le_bytes(take(bytes, 24)),
            mtu,
            protocol,
            reads,
            messages,
        })
    }
}

/// The first message of both sides. The server answers with the chosen version as lowest and
/// highest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Hello {
    pub(crate) version_min: u16,
    pub(crate) version_max: u16,
    pub(crate) lane: Lane,
    /// The most requests that the sender takes on this connection at a time; 0 from a client.
    pub(crate) outstanding_max: u32,
    /// The cluster of a client (`ClusterMark`); 0 if it is not known.
    pub(crate) cluster: u32,
    /// From a client: where the server can meet it. From a server: the same, which shows that it is
    /// the server.
    pub(crate) meeting: Option<Meeting>,
    /// The queue pair of the sender. `None` if it does not use RDMA. Never together with a meeting.
    pub(crate) rdma: Option<RdmaAddress>,
    /// From a server, on a connection that has begun with TLS: whether both sides continue in plain
    /// text after this.
    pub(crate) ends_encryption: bool,
    /// From a client: it sends or asks for names, so a connection that has begun with TLS must stay
    /// in TLS.
    pub(crate) needs_encryption: bool,
    /// From a client: it has an RDMA card, also if it does not offer it now.
    pub(crate) has_card: bool,
}

impl Hello {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![0; HELLO_LENGTH];
        bytes[0..2].copy_from_slice(&self.version_min.to_le_bytes());
        bytes[2..4].copy_from_slice(&self.version_max.to_le_bytes());
        bytes[4] = self.lane as u8;
        bytes[7] = u8::from(self.has_card);
        bytes[6] = u8::from(self.ends_encryption) | u8::from(self.needs_encryption) << 1;
        bytes[8..12].copy_from_slice(&self.outstanding_max.to_le_bytes());
        bytes[12..16].copy_from_slice(&self.cluster.to_le_bytes());
        if let Some(Meeting { socket, secret }) = self.meeting {
            bytes.extend(socket.to_le_bytes());
            bytes.extend(secret.to_le_bytes());
            bytes.resize(HELLO_LENGTH_MAX, 0);
        } else if let Some(address) = &self.rdma {
            bytes[5] = WITH_RDMA;
            bytes.extend(address.encode());
        }
        bytes
    }

    /// Reads a Hello. Ignores the reserved bytes, because later releases may use them.
    ///
    /// # Errors
    /// When it is too short, or the lowest version is above the highest.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, FrameError> {
        if bytes.len() < HELLO_LENGTH {
            return Err(FrameError::Inconsistent {
                what: "a Hello is too short",
            });
        }
        let is_rdma = bytes[5] == WITH_RDMA;
        let offer = &bytes[HELLO_LENGTH..];
        let hello = Self {
            version_min: u16::from_le_bytes(take(bytes, 0)),
            version_max: u16::from_le_bytes(take(bytes, 2)),
            lane: [Lane::Bulk, Lane::Thread]
                .into_iter()
                .find(|lane| *lane as u8 == bytes[4])
                .unwrap_or(Lane::Calls),
            outstanding_max: u32::from_le_bytes(take(bytes, 8)),
            cluster: u32::from_le_bytes(take(bytes, 12)),
            meeting: Meeting::decode(offer).filter(|_| !is_rdma),
            rdma: RdmaAddress::decode(offer).filter(|_| is_rdma),
            ends_encryption: bytes[6] & 1 != 0,
            needs_encryption: bytes[6] & 2 != 0,
            has_card: bytes[7] != 0,
        };
        if hello.version_min > hello.version_max {
            return Err(FrameError::Inconsistent {
                what: "the versions of a Hello are not a range",
            });
        }
        Ok(hello)
    }

    /// The highest version that both sides know.
    pub(crate) fn agree(&self) -> Option<u16> {
        let highest = self.version_max.min(VERSION_MAX);
        (highest >= self.version_min.max(VERSION_MIN)).then_some(highest)
    }
}

#[cfg(test)]
mod tests;
