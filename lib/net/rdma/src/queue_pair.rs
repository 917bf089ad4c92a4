//! Reliable connected queue pairs: the endpoints of connections.

use std::{
    ffi::c_int,
    fmt,
    ptr::{self, NonNull},
    sync::Arc,
};

use crate::{
    completion::CompletionQueue,
    error::{self, Error},
    ffi::{self, Zeroed},
    memory::{Access, ProtectionDomain},
    port::Mtu,
    request::{PostError, ReceiveRequest, SendRequest, post_in_batches},
};

/// The number of retries that means "for ever". A peer that is dead or that stops posting RECVs
/// would then block the connection without an error. The specification defines this for RNR
/// retries. Soft-RoCE also does it for the others.
const RETRIES_INFINITE: u8 = 7;

/// The sizes and permissions of a queue pair.
#[derive(Clone, Debug)]
pub struct QueuePairOptions {
    /// The port of the device.
    pub port: u8,
    /// The maximum number of requests in the send queue. A request counts until the completion of
    /// it, or of a later one, was polled.
    pub send_requests: u32,
    /// The maximum number of requests in the receive queue.
    pub receive_requests: u32,
    /// The maximum number of segments of a request.
    pub segments: u32,
    /// The maximum length of `Data::Inline`.
    pub inline_bytes: u32,
    /// What the peer may do with keys: `REMOTE_READ`, `REMOTE_WRITE`, both, or `LOCAL_READ` for
    /// neither.
    pub remote_access: Access,
}

/// The address of a queue pair. The two sides of a connection send this to each other, for example
/// over TCP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// `QueuePair::number`.
    pub queue_pair: u32,
    /// The number of the first packet that this side sends, with 24 bits. A random value prevents
    /// that late packets of an earlier connection are accepted.
    pub packet_sequence: u32,
    /// `Port::lid`.
    pub lid: u16,
    /// `Gid::address`.
    pub gid: [u8; 16],
}

/// Everything that determines a connection.
#[derive(Clone, Debug)]
pub struct Connection {
    /// The address of the peer.
    pub peer: Endpoint,
    /// `Endpoint::packet_sequence` of this side.
    pub packet_sequence: u32,
    /// `Gid::index` of the address of this side. Both sides must use the same kind of GID.
    pub gid_index: u8,
    /// The length of the data in a packet: the smaller `active_mtu` of both ports.
    pub path_mtu: Mtu,
    /// How long to wait for an acknowledgement before a packet is sent again: 4.096 us *
    /// 2^`timeout`, from 1 to 31. Some devices wait up to four times as long.
    pub timeout: u8,
    /// How often a packet is sent again before the queue pair fails, up to 6. The value 7 is
    /// refused, because Soft-RoCE then never fails.
    pub retries: u8,
    /// How often a message is sent again if the peer has no RECV for it, up to 6. The value 7 of
    /// the specification, which means for ever, is refused.
    pub rnr_retries: u8,
    /// How long the peer has to wait after it found no RECV, as a code of the specification: for
    /// example 12 for 0.64 ms and 18 for 5 ms.
    pub min_rnr_timer: u8,
    /// The number of READs that this side has under way at the same time. It must not exceed
    /// `incoming_reads` of the peer or `Limits::outgoing_reads`. Further READs wait in the queue.
    pub outgoing_reads: u8,
    /// The number of READs of the peer that this side answers at the same time, up to
    /// `Limits::incoming_reads`.
    pub incoming_reads: u8,
    /// The class of the packets, which switches use for priorities: on Ethernet, DSCP times 4.
    pub traffic_class: u8,
    /// The priority in an InfiniBand network.
    pub service_level: u8,
    /// See `Context::partition_index`.
    pub partition_index: u16,
    /// Whether packets carry the GIDs of both sides. Without them, the LID finds the peer.
    pub has_global_header: bool,
}

impl Connection {
    /// A connection to `peer` with values that suit most networks: packets are sent again after
    /// 67 ms and up to 6 times, and each side answers one READ at a time.
    pub fn new(peer: Endpoint, packet_sequence: u32, gid_index: u8, path_mtu: Mtu) -> Self {
        Self {
            peer,
            packet_sequence,
            gid_index,
            path_mtu,
            timeout: 14,
            retries: 6,
            rnr_retries: 6,
            min_rnr_timer: 12,
            outgoing_reads: 1,
            incoming_reads: 1,
            traffic_class: 0,
            service_level: 0,
            partition_index: 0,
            has_global_header: true,
        }
    }

    fn check(&self) -> Result<(), Error> {
        let invalid = |option, reason| Err(Error::InvalidOption { option, reason });
        if !(1..=31).contains(&self.timeout) {
            return invalid("timeout", "must be from 1 to 31, because 0 means for ever");
        }
        let too_many = "must be less than 7, which means for ever";
        if self.retries >= RETRIES_INFINITE {
            return invalid("retries", too_many);
        }
        if self.rnr_retries >= RETRIES_INFINITE {
            return invalid("rnr_retries", too_many);
        }
        Ok(())
    }
}

/// A reliable connected queue pair: one end of a connection to exactly one other queue pair.
///
/// A new queue pair accepts RECVs. `connect` then connects it. When it fails, or after `fail`, all
/// its requests complete with an error. It cannot be connected again.
pub struct QueuePair {
    domain: Arc<ProtectionDomain>,
    send_queue: Arc<CompletionQueue>,
    receive_queue: Arc<CompletionQueue>,
    raw: NonNull<ffi::QueuePair>,
    options: QueuePairOptions,
}

// SAFETY: as for Context, the functions of libibverbs may be called by several threads at the same
// time.
unsafe impl Send for QueuePair {}
// SAFETY: as for Send.
unsafe impl Sync for QueuePair {}

impl QueuePair {
    /// Makes a queue pair. Its requests complete in these two queues, which may be the same one.
    ///
    /// # Errors
    /// `InvalidOption` when the completion queues have too few entries, or an error of the driver,
    /// for example because an option exceeds the limits of the device.
    pub fn new(
        domain: &Arc<ProtectionDomain>,
        send_queue: &Arc<CompletionQueue>,
        receive_queue: &Arc<CompletionQueue>,
        options: QueuePairOptions,
    ) -> Result<Self, Error> {
        send_queue.reserve(options.send_requests)?;
        if let Err(error) = receive_queue.reserve(options.receive_requests) {
            send_queue.release(options.send_requests);
            return Err(error);
        }
        let mut raw_options = ffi::QueuePairOptions {
            user_context: ptr::null_mut(),
            send_queue: send_queue.raw(),
            receive_queue: receive_queue.raw(),
            shared_receive_queue: ptr::null_mut(),
            capacity: ffi::Capacity {
                send_requests: options.send_requests,
                receive_requests: options.receive_requests,
                send_segments: options.segments,
                receive_segments: options.segments,
                inline_bytes: options.inline_bytes,
            },
            kind: ffi::QUEUE_PAIR_RELIABLE,
            all_signaled: 0,
        };
        let create = domain.context().functions().create_queue_pair;
        // SAFETY: the domain and both queues are valid.
        let raw = unsafe { create(domain.raw(), &mut raw_options) };
        let Some(raw) = NonNull::new(raw) else {
            let error = Error::last("ibv_create_qp");
            send_queue.release(options.send_requests);
            receive_queue.release(options.receive_requests);
            return Err(error);
        };
        let queue_pair = Self {
            domain: domain.clone(),
            send_queue: send_queue.clone(),
            receive_queue: receive_queue.clone(),
            raw,
            options,
        };
        queue_pair.initialize()?;
        Ok(queue_pair)
    }

    /// The number that the peer needs to connect.
    pub fn number(&self) -> u32 {
        // SAFETY: the queue pair is valid as long as `self`, and its number never changes.
        unsafe { (*self.raw.as_ptr()).number }
    }

    fn initialize(&self) -> Result<(), Error> {
        let mut attributes = ffi::QueuePairAttributes::zeroed();
        attributes.state = ffi::STATE_INIT;
        attributes.port = self.options.port;
        attributes.access = self.options.remote_access.bits();
        self.modify(
            &mut attributes,
            ffi::SET_STATE | ffi::SET_PARTITION_KEY_INDEX | ffi::SET_PORT | ffi::SET_ACCESS,
        )
    }

    /// Connects to the peer, which does the same. Afterwards this side can receive and send.
    /// Messages that it sends before the peer has connected are lost and sent again after
    /// `timeout`, so the peer should confirm first that it has connected.
    ///
    /// RECVs should be posted before the peer is told that this side has connected.
    ///
    /// # Errors
    /// `InvalidOption` for a connection that could wait for ever, or an error of the driver, for
    /// example because the peer's address cannot be reached.
    pub fn connect(&self, connection: &Connection) -> Result<(), Error> {
        connection.check()?;
        let peer = &connection.peer;
        let mut attributes = ffi::QueuePairAttributes::zeroed();
        attributes.state = ffi::STATE_READY_TO_RECEIVE;
        attributes.path_mtu = connection.path_mtu.code().into();
        attributes.partition_key_index = connection.partition_index;
        attributes.peer_number = peer.queue_pair;
        attributes.receive_sequence = peer.packet_sequence;
        attributes.incoming_reads = connection.incoming_reads;
        attributes.min_rnr_timer = connection.min_rnr_timer;
        attributes.path = ffi::Path {
            gid: ffi::Gid(peer.gid),
            flow_label: 0,
            source_gid_index: connection.gid_index,
            hop_limit: 64,
            traffic_class: connection.traffic_class,
            _padding: 0,
            lid: peer.lid,
            service_level: connection.service_level,
            source_path_bits: 0,
            static_rate: 0,
            is_global: connection.has_global_header.into(),
            port: self.options.port,
        };
        self.modify(
            &mut attributes,
            ffi::SET_STATE
                | ffi::SET_PATH
                | ffi::SET_PARTITION_KEY_INDEX
                | ffi::SET_PATH_MTU
                | ffi::SET_PEER_NUMBER
                | ffi::SET_RECEIVE_SEQUENCE
                | ffi::SET_INCOMING_READS
                | ffi::SET_MIN_RNR_TIMER,
        )?;
        let mut attributes = ffi::QueuePairAttributes::zeroed();
        attributes.state = ffi::STATE_READY_TO_SEND;
        attributes.timeout = connection.timeout;
        attributes.retries = connection.retries;
        attributes.rnr_retries = connection.rnr_retries;
        attributes.send_sequence = connection.packet_sequence;
        attributes.outgoing_reads = connection.outgoing_reads;
        self.modify(
            &mut attributes,
            ffi::SET_STATE
                | ffi::SET_TIMEOUT
                | ffi::SET_RETRIES
                | ffi::SET_RNR_RETRIES
                | ffi::SET_SEND_SEQUENCE
                | ffi::SET_OUTGOING_READS,
        )
    }

    /// Ends the connection: all requests that are not finished complete with
    /// `RequestError::Flushed`, also those that were not `signaled`. The peer notices this only
    /// when it sends something.
    ///
    /// # Errors
    /// An error of the driver.
    pub fn fail(&self) -> Result<(), Error> {
        let mut attributes = ffi::QueuePairAttributes::zeroed();
        attributes.state = ffi::STATE_ERROR;
        self.modify(&mut attributes, ffi::SET_STATE)
    }

    fn modify(&self, attributes: &mut ffi::QueuePairAttributes, mask: c_int) -> Result<(), Error> {
        let modify = self.domain.context().functions().modify_queue_pair;
        // SAFETY: the queue pair is valid, and so are the attributes during the call.
        let result = unsafe { modify(self.raw.as_ptr(), attributes, mask) };
        error::check("ibv_modify_qp", result)
    }

    /// Posts requests to the send queue. The device works on them in order.
    ///
    /// # Safety
    /// Until the completion of a request (or of a later request of this queue) was polled, or this
    /// queue pair was dropped:
    ///
    /// - The regions of its segments exist.
    /// - The memory of a READ is not accessed.
    /// - The memory of a SEND or WRITE is not changed.
    ///
    /// This also applies to the first `posted` requests after an error. It does not apply to
    /// `Data::Inline`.
    ///
    /// From the posting of a `Bind` until its key is invalidated, the peer can access that memory.
    /// So it is not accessed, or only read if the binding does not allow writes.
    ///
    /// # Errors
    /// The driver refuses a request if the queue is full, or if it exceeds a limit of the queue
    /// pair.
    pub unsafe fn post_send(&self, requests: &[SendRequest<'_>]) -> Result<(), PostError> {
        // SAFETY: the table of functions is valid as long as the context.
        let post = unsafe { (*self.domain.context().driver()).post_send };
        post_in_batches(requests, SendRequest::prepare, |first, refused| {
            // SAFETY: the queue pair and the list are valid, and the caller guarantees the same for
            // the memory.
            post.map_or(libc::EOPNOTSUPP, |post| unsafe {
                post(self.raw.as_ptr(), first, refused)
            })
        })
    }

    /// Posts requests to the receive queue. Each receives one message, in order.
    ///
    /// # Safety
    /// Until the completion of a request was polled, or this queue pair was dropped, the regions of
    /// its segments exist and their memory is not accessed. This also applies to the first `posted`
    /// requests after an error.
    ///
    /// # Errors
    /// As for `post_send`.
    pub unsafe fn post_receive(&self, requests: &[ReceiveRequest<'_>]) -> Result<(), PostError> {
        // SAFETY: the table of functions is valid as long as the context.
        let post = unsafe { (*self.domain.context().driver()).post_receive };
        let prepare = |request: &ReceiveRequest<'_>, _: &mut ffi::Segment| request.prepare();
        post_in_batches(requests, prepare, |first, refused| {
            // SAFETY: as in `post_send`.
            post.map_or(libc::EOPNOTSUPP, |post| unsafe {
                post(self.raw.as_ptr(), first, refused)
            })
        })
    }
}

impl fmt::Debug for QueuePair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "QueuePair({}, {})",
            self.domain.context().name(),
            self.number()
        )
    }
}

impl Drop for QueuePair {
    fn drop(&mut self) {
        let destroy = self.domain.context().functions().destroy_queue_pair;
        // SAFETY: the queue pair is valid and destroyed only here.
        expect_released(unsafe { destroy(self.raw.as_ptr()) });
        self.send_queue.release(self.options.send_requests);
        self.receive_queue.release(self.options.receive_requests);
    }
}

/// Checks the result of destroying a queue pair, which owners of memory rely on: afterwards, the
/// device must not access the memory of its requests.
fn expect_released(result: c_int) {
    match error::result_of(result) {
        Ok(()) => {}
        // The device was removed, and accesses nothing any more.
        Err(error) if matches!(error.raw_os_error(), Some(libc::EIO | libc::ENODEV)) => {}
        Err(error) => {
            tracing::error!(%error, "a device may still write to memory of a destroyed queue pair; the process ends");
            std::process::abort();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_that_wait_for_ever_are_refused() {
        let peer = Endpoint {
            queue_pair: 1,
            packet_sequence: 0,
            lid: 0,
            gid: [0; 16],
        };
        let connection = Connection::new(peer, 0, 0, Mtu::Bytes1024);
        assert!(connection.check().is_ok());
        let refused = [(0, 6, 6), (32, 6, 6), (14, 7, 6), (14, 6, 7), (14, 6, 8)];
        for (timeout, retries, rnr_retries) in refused {
            let connection = Connection {
                timeout,
                retries,
                rnr_retries,
                ..connection.clone()
            };
            let error = connection.check().unwrap_err();
            assert!(matches!(error, Error::InvalidOption { .. }));
        }
    }
}
