//! Makes queue pairs and connects them. These functions wait for the kernel, so they run on threads
//! for blocking work.

use std::sync::Arc;

use common::buf::RegisteredBuf;
use rdma::{
    Access, CompletionQueue, Connection, Endpoint, LinkLayer, Mtu, QueuePair, QueuePairOptions,
};

use super::{
    RdmaError,
    card::Side,
    cards::{Candidate, protocol},
    queues::{
        Accessed, MESSAGE_BYTES, MESSAGES, Queues, RECEIVES, RetainedBuffers, SEND_REQUESTS, SENDS,
    },
    seal::Seal,
    socket::RdmaSocket,
};
use crate::frame::RdmaAddress;

/// The READs that a card answers at the same time on one connection. More need memory of the card.
const READS_MAX: u8 = 16;

/// A packet is sent again when it was not acknowledged after 0.27 s (4.096 us * 2^16), and up to 6
/// times. So a connection ends about 2 s after the network or the host of the peer has failed, and
/// some devices wait up to four times as long.
const ACKNOWLEDGEMENT: u8 = 16;

/// A queue pair that is not connected. It can already receive messages.
pub(crate) struct Prepared {
    candidate: Candidate,
    side: Side,
    completions: Arc<CompletionQueue>,
    accessed: Accessed,
    kept: Arc<RetainedBuffers>,
    /// Buffers for messages to send.
    free: Vec<RegisteredBuf>,
    reads: u8,
    packet_sequence: u32,
}

impl Prepared {
    /// Makes a queue pair. The peer can access the memory of calls if this is a client. `random`
    /// determines the numbers of packets.
    pub(crate) fn new(candidate: Candidate, side: Side, random: u64) -> Result<Self, RdmaError> {
        Self::with_access(candidate, side, side.remote_access(), random)
    }

    /// `remote_access` is what the queue pair allows. Some drivers always allow everything.
    pub(super) fn with_access(
        candidate: Candidate,
        side: Side,
        remote_access: Access,
        random: u64,
    ) -> Result<Self, RdmaError> {
        let card = &candidate.card;
        let limits = card.context.limits()?;
        let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        let (sends, receives) = (count(SEND_REQUESTS), count(RECEIVES));
        let vectors = u64::from(card.context.completion_vectors());
        let vector = u32::try_from(random % vectors).unwrap_or(0);
        let completions = CompletionQueue::new(&card.context, sends + receives, vector)?;
        let options = QueuePairOptions {
            port: candidate.port.number,
            send_requests: sends,
            receive_requests: receives,
            segments: 1,
            inline_bytes: 0,
            remote_access,
        };
        let queue_pair =
            QueuePair::new(&card.domain(side).raw, &completions, &completions, options)?;
        let (messages, mut free) = card.message_buffers(side, SENDS + RECEIVES, MESSAGE_BYTES)?;
        let (mut accessed, kept) = Accessed::new(queue_pair, messages);
        for buf in free.split_off(SENDS) {
            accessed.receive(buf)?;
        }
        Ok(Self {
            side,
            completions,
            accessed,
            kept,
            free,
            reads: limits.incoming_reads.min(READS_MAX),
            // Packets are numbered with 24 bits.
            packet_sequence: u32::try_from(random >> 40).unwrap_or(0),
            candidate,
        })
    }

    /// What the other side needs to connect.
    pub(crate) fn address(&self) -> RdmaAddress {
        let Candidate { port, gid, .. } = &self.candidate;
        RdmaAddress {
            gid: gid.address,
            queue_pair: self.accessed.queue_pair.number(),
            packet_sequence: self.packet_sequence,
            // Some Ethernet cards report one, although only InfiniBand has them.
            lid: match port.link_layer {
                LinkLayer::Ethernet => 0,
                LinkLayer::InfiniBand | LinkLayer::Unknown => port.lid,
            },
            mtu: port.active_mtu.code(),
            protocol: protocol(gid.kind),
            choice: self.candidate.choice,
            rotation: self.candidate.rotation,
            needs_global_header: port.needs_global_header,
            class: self.candidate.class.unwrap_or_default(),
            reads: self.reads,
            messages: u8::try_from(MESSAGES).unwrap_or(u8::MAX),
        }
    }

    /// Connects to the queue pair of the other side. It must do the same before this side sends
    /// something.
    pub(crate) fn connect(
        self,
        peer: &RdmaAddress,
        seal: Option<Seal>,
    ) -> Result<Arc<RdmaSocket>, RdmaError> {
        let Candidate {
            card, port, gid, ..
        } = &self.candidate;
        let class = self.candidate.class.unwrap_or(peer.class);
        let partition_index = match class.partition_key {
            0 => 0,
            key => card
                .context
                .partition_index(port.number, key)
                .ok_or_else(|| {
                    RdmaError::Card(
                        format!("{} is not in the partition {key:#x}", self.candidate).into(),
                    )
                })?,
        };
        let mtu = Mtu::of_code(peer.mtu).unwrap_or(Mtu::Bytes256);
        let endpoint = Endpoint {
            queue_pair: peer.queue_pair,
            packet_sequence: peer.packet_sequence,
            lid: peer.lid,
            gid: peer.gid,
        };
        let limits = card.context.limits()?;
        let mtu = mtu.min(port.active_mtu);
        let connection = Connection {
            timeout: ACKNOWLEDGEMENT,
            traffic_class: class.traffic_class,
            service_level: class.service_level,
            partition_index,
            has_global_header: has_global_header(&self.address(), peer),
            // A READ would never end if a peer could forbid all of them.
            outgoing_reads: limits.outgoing_reads.min(peer.reads.max(1)),
            incoming_reads: self.reads,
            ..Connection::new(endpoint, self.packet_sequence, gid.index, mtu)
        };
        self.accessed.queue_pair.connect(&connection)?;
        let queues = Queues::new(self.accessed, self.free, peer.messages.into(), seal);
        let transfer_bytes_max = (port.message_bytes_max as usize).max(MESSAGE_BYTES);
        Ok(RdmaSocket::new(
            card.clone(),
            self.side,
            self.completions,
            queues,
            self.kept,
            transfer_bytes_max,
        ))
    }
}

/// Whether the packets between two ports carry their GIDs. A LID is valid in one subnet only.
fn has_global_header(own: &RdmaAddress, peer: &RdmaAddress) -> bool {
    own.needs_global_header || peer.needs_global_header || own.gid[..8] != peer.gid[..8]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packets_carry_gids_if_one_port_needs_that_or_the_subnets_differ() {
        let port = |gid: u128, needs_global_header| RdmaAddress {
            gid: gid.to_be_bytes(),
            needs_global_header,
            ..RdmaAddress::default()
        };
        let own = port(1, false);
        for (peer, expected) in [
            (port(2, false), false),
            (port(2, true), true),
            (port(1 << 64 | 2, false), true),
        ] {
            assert_eq!(has_global_header(&own, &peer), expected);
            assert_eq!(has_global_header(&peer, &own), expected);
        }
    }
}
