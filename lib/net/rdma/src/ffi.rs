//! The part of the C interface of libibverbs that this crate uses: structures, constants and
//! functions.
//!
//! Of structures that the library allocates, only the beginning is declared, up to the last field
//! that we read. This is enough because we never copy them. Structures that we pass to the library
//! are complete. The tests compare the layout with the header of rdma-core. The version that is
//! part of each symbol (`IBVERBS_1.1`) selects the functions for these structures. rdma-core keeps
//! them, so that old programs run with new versions of the library.
//!
//! Enums of C are declared as integers, because newer drivers may return values that we do not
//! know.

mod library;

#[cfg(test)]
mod tests;

use std::ffi::{c_char, c_int, c_uint, c_void};

pub(crate) use library::functions;

/// `struct ibv_device`. Only the library reads it.
#[repr(C)]
pub(crate) struct Device {
    _private: [u8; 0],
}

/// `struct ibv_pd`. Only the library reads it.
#[repr(C)]
pub(crate) struct Domain {
    _private: [u8; 0],
}

/// The beginning of `struct ibv_context`.
#[repr(C)]
pub(crate) struct Context {
    _device: *mut Device,
    pub(crate) operations: Operations,
    _command_fd: c_int,
    pub(crate) event_fd: c_int,
    pub(crate) completion_vectors: c_int,
}

/// `struct ibv_async_event`.
#[repr(C)]
#[derive(Default)]
pub(crate) struct AsyncEvent {
    _element: usize,
    pub(crate) kind: c_int,
}

pub(crate) const EVENT_DEVICE_FATAL: c_int = 8;

/// An entry of `Operations` that we do not use.
type Unused = Option<unsafe extern "C" fn()>;

/// `struct ibv_context_ops`: the functions that the header of rdma-core defines inline, and which
/// call the driver without going through the library.
#[repr(C)]
pub(crate) struct Operations {
    _before_alloc_window: [Unused; 7],
    pub(crate) alloc_window: Option<unsafe extern "C" fn(*mut Domain, c_uint) -> *mut Window>,
    _bind_window: Unused,
    pub(crate) free_window: Option<unsafe extern "C" fn(*mut Window) -> c_int>,
    _create_completion_queue: Unused,
    pub(crate) poll:
        Option<unsafe extern "C" fn(*mut CompletionQueue, c_int, *mut WorkCompletion) -> c_int>,
    pub(crate) request_notification:
        Option<unsafe extern "C" fn(*mut CompletionQueue, c_int) -> c_int>,
    _before_post_send: [Unused; 12],
    pub(crate) post_send: Option<
        unsafe extern "C" fn(*mut QueuePair, *mut SendRequest, *mut *mut SendRequest) -> c_int,
    >,
    pub(crate) post_receive: Option<
        unsafe extern "C" fn(
            *mut QueuePair,
            *mut ReceiveRequest,
            *mut *mut ReceiveRequest,
        ) -> c_int,
    >,
    _after_post_receive: [Unused; 5],
}

/// The beginning of `struct ibv_comp_channel`.
#[repr(C)]
pub(crate) struct Channel {
    _context: *mut Context,
    pub(crate) fd: c_int,
}

/// The beginning of `struct ibv_cq`.
#[repr(C)]
pub(crate) struct CompletionQueue {
    _context: *mut Context,
}

/// The beginning of `struct ibv_qp`.
#[repr(C)]
pub(crate) struct QueuePair {
    _context: *mut Context,
    _user_context: *mut c_void,
    _domain: *mut Domain,
    _send_queue: *mut CompletionQueue,
    _receive_queue: *mut CompletionQueue,
    _shared_receive_queue: *mut c_void,
    _handle: u32,
    pub(crate) number: u32,
}

/// The beginning of `struct ibv_mr`.
#[repr(C)]
pub(crate) struct Region {
    _context: *mut Context,
    _domain: *mut Domain,
    _address: *mut c_void,
    _length: usize,
    _handle: u32,
    pub(crate) local_key: u32,
    pub(crate) remote_key: u32,
}

/// The beginning of `struct ibv_mw`.
#[repr(C)]
pub(crate) struct Window {
    _context: *mut Context,
    _domain: *mut Domain,
    pub(crate) remote_key: u32,
}

/// Types for which a value of only zero bytes is valid. C programs clear these structures before
/// they fill them in.
///
/// # Safety
/// The type has no references, no enums of Rust, and nothing else for which zero is not a value.
pub(crate) unsafe trait Zeroed: Sized {
    fn zeroed() -> Self {
        // SAFETY: implementations of this trait guarantee that zero bytes are a valid value.
        unsafe { std::mem::zeroed() }
    }
}

/// `union ibv_gid`. The union also contains integers of 64 bits, which determine its alignment.
#[repr(C, align(8))]
#[derive(Clone, Copy)]
pub(crate) struct Gid(pub(crate) [u8; 16]);

/// `struct ibv_device_attr`.
#[repr(C)]
pub(crate) struct DeviceAttributes {
    _firmware: [u8; 64],
    _node_guid: u64,
    _system_guid: u64,
    _region_bytes_max: u64,
    _page_sizes: u64,
    _vendor: [u32; 3],
    pub(crate) queue_pairs_max: c_int,
    pub(crate) requests_max: c_int,
    pub(crate) flags: c_uint,
    pub(crate) segments_max: c_int,
    pub(crate) read_segments_max: c_int,
    _completion_queues_max: c_int,
    pub(crate) completions_max: c_int,
    _regions_max: c_int,
    _domains_max: c_int,
    pub(crate) incoming_reads_max: c_int,
    _before_outgoing_reads: [c_int; 2],
    pub(crate) outgoing_reads_max: c_int,
    _before_windows: [c_int; 4],
    pub(crate) windows_max: c_int,
    _after_windows: [c_int; 11],
    _partition_keys_max: u16,
    _ack_delay: u8,
    pub(crate) ports: u8,
}

// SAFETY: the structure has only integers.
unsafe impl Zeroed for DeviceAttributes {}

/// Bits of `DeviceAttributes::flags`.
pub(crate) const DEVICE_WINDOW_TYPE_2A: c_uint = 1 << 23;
pub(crate) const DEVICE_WINDOW_TYPE_2B: c_uint = 1 << 24;

/// `struct ibv_port_attr`.
#[repr(C)]
pub(crate) struct PortAttributes {
    pub(crate) state: c_uint,
    _mtu_max: c_uint,
    pub(crate) active_mtu: c_uint,
    pub(crate) gids: c_int,
    _capabilities: u32,
    pub(crate) message_bytes_max: u32,
    _counters: [u32; 2],
    _partition_keys: u16,
    pub(crate) lid: u16,
    _subnet_manager_lid: u16,
    _before_link_layer: [u8; 8],
    pub(crate) link_layer: u8,
    pub(crate) flags: u8,
    _capabilities_2: u16,
}

// SAFETY: the structure has only integers.
unsafe impl Zeroed for PortAttributes {}

pub(crate) const PORT_NEEDS_GLOBAL_HEADER: u8 = 1;
pub(crate) const LINK_LAYER_INFINIBAND: u8 = 1;
pub(crate) const LINK_LAYER_ETHERNET: u8 = 2;

/// `struct ibv_wc`.
#[repr(C)]
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct WorkCompletion {
    pub(crate) id: u64,
    pub(crate) status: c_uint,
    pub(crate) opcode: c_uint,
    pub(crate) vendor_error: u32,
    pub(crate) length: u32,
    /// Immediate data in network byte order, or the invalidated key.
    pub(crate) immediate: u32,
    pub(crate) queue_pair: u32,
    _source_queue_pair: u32,
    pub(crate) flags: c_uint,
    _partition_key_index: u16,
    _source_lid: u16,
    _service_level: u8,
    _path_bits: u8,
}

/// Bits of `WorkCompletion::flags`.
pub(crate) const COMPLETION_WITH_IMMEDIATE: c_uint = 1 << 1;
pub(crate) const COMPLETION_WITH_INVALIDATE: c_uint = 1 << 3;

/// Bits of the access to regions, windows and queue pairs.
pub(crate) const ACCESS_LOCAL_WRITE: c_uint = 1;
pub(crate) const ACCESS_REMOTE_WRITE: c_uint = 1 << 1;
pub(crate) const ACCESS_REMOTE_READ: c_uint = 1 << 2;
pub(crate) const ACCESS_BIND_WINDOWS: c_uint = 1 << 4;
pub(crate) const ACCESS_RELAXED_ORDERING: c_uint = 1 << 20;

/// The type of a window whose key changes with each binding, and which requests of a queue pair
/// bind.
pub(crate) const WINDOW_TYPE_2: c_uint = 2;

/// `struct ibv_qp_cap`.
#[repr(C)]
#[derive(Clone, Copy)]
pub(crate) struct Capacity {
    pub(crate) send_requests: u32,
    pub(crate) receive_requests: u32,
    pub(crate) send_segments: u32,
    pub(crate) receive_segments: u32,
    pub(crate) inline_bytes: u32,
}

/// `struct ibv_qp_init_attr`.
#[repr(C)]
pub(crate) struct QueuePairOptions {
    pub(crate) user_context: *mut c_void,
    pub(crate) send_queue: *mut CompletionQueue,
    pub(crate) receive_queue: *mut CompletionQueue,
    pub(crate) shared_receive_queue: *mut c_void,
    pub(crate) capacity: Capacity,
    pub(crate) kind: c_uint,
    pub(crate) all_signaled: c_int,
}

/// The type of a reliable connected queue pair.
pub(crate) const QUEUE_PAIR_RELIABLE: c_uint = 2;

/// `struct ibv_ah_attr`, with `struct ibv_global_route` at its start.
#[repr(C)]
#[derive(Clone, Copy)]
pub(crate) struct Path {
    pub(crate) gid: Gid,
    pub(crate) flow_label: u32,
    pub(crate) source_gid_index: u8,
    pub(crate) hop_limit: u8,
    pub(crate) traffic_class: u8,
    pub(crate) _padding: u8,
    pub(crate) lid: u16,
    pub(crate) service_level: u8,
    pub(crate) source_path_bits: u8,
    pub(crate) static_rate: u8,
    pub(crate) is_global: u8,
    pub(crate) port: u8,
}

/// `struct ibv_qp_attr`.
#[repr(C)]
pub(crate) struct QueuePairAttributes {
    pub(crate) state: c_uint,
    _current_state: c_uint,
    pub(crate) path_mtu: c_uint,
    _migration_state: c_uint,
    _queue_key: u32,
    pub(crate) receive_sequence: u32,
    pub(crate) send_sequence: u32,
    pub(crate) peer_number: u32,
    pub(crate) access: c_uint,
    _capacity: Capacity,
    pub(crate) path: Path,
    _alternate_path: Path,
    pub(crate) partition_key_index: u16,
    _alternate_partition_key_index: u16,
    _drained: [u8; 2],
    pub(crate) outgoing_reads: u8,
    pub(crate) incoming_reads: u8,
    pub(crate) min_rnr_timer: u8,
    pub(crate) port: u8,
    pub(crate) timeout: u8,
    pub(crate) retries: u8,
    pub(crate) rnr_retries: u8,
    _alternate: [u8; 2],
    _rate_limit: u32,
}

// SAFETY: the structure has only integers.
unsafe impl Zeroed for QueuePairAttributes {}

/// Values of `QueuePairAttributes::state`.
pub(crate) const STATE_INIT: c_uint = 1;
pub(crate) const STATE_READY_TO_RECEIVE: c_uint = 2;
pub(crate) const STATE_READY_TO_SEND: c_uint = 3;
pub(crate) const STATE_ERROR: c_uint = 6;

/// Bits that say which fields of `QueuePairAttributes` to use.
pub(crate) const SET_STATE: c_int = 1;
pub(crate) const SET_ACCESS: c_int = 1 << 3;
pub(crate) const SET_PARTITION_KEY_INDEX: c_int = 1 << 4;
pub(crate) const SET_PORT: c_int = 1 << 5;
pub(crate) const SET_PATH: c_int = 1 << 7;
pub(crate) const SET_PATH_MTU: c_int = 1 << 8;
pub(crate) const SET_TIMEOUT: c_int = 1 << 9;
pub(crate) const SET_RETRIES: c_int = 1 << 10;
pub(crate) const SET_RNR_RETRIES: c_int = 1 << 11;
pub(crate) const SET_RECEIVE_SEQUENCE: c_int = 1 << 12;
pub(crate) const SET_OUTGOING_READS: c_int = 1 << 13;
pub(crate) const SET_MIN_RNR_TIMER: c_int = 1 << 15;
pub(crate) const SET_SEND_SEQUENCE: c_int = 1 << 16;
pub(crate) const SET_INCOMING_READS: c_int = 1 << 17;
pub(crate) const SET_PEER_NUMBER: c_int = 1 << 20;

/// `struct ibv_sge`.
#[repr(C)]
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Segment {
    pub(crate) address: u64,
    pub(crate) length: u32,
    pub(crate) local_key: u32,
}

/// `struct ibv_mw_bind_info`.
#[repr(C)]
#[derive(Clone, Copy)]
pub(crate) struct Binding {
    pub(crate) region: *mut Region,
    pub(crate) address: u64,
    pub(crate) length: u64,
    pub(crate) access: c_uint,
}

/// `struct ibv_send_wr`. Its unions are declared with the members that we use, and padded to the
/// size of the largest.
#[repr(C)]
#[derive(Clone, Copy)]
pub(crate) struct SendRequest {
    pub(crate) id: u64,
    pub(crate) next: *mut SendRequest,
    pub(crate) segments: *const Segment,
    pub(crate) segment_count: c_int,
    pub(crate) opcode: c_uint,
    pub(crate) flags: c_uint,
    /// Immediate data in network byte order, or the key to invalidate.
    pub(crate) immediate: u32,
    pub(crate) remote_address: u64,
    pub(crate) remote_key: u32,
    _atomic: [u32; 5],
    _extended_queue: u32,
    pub(crate) window: *mut Window,
    pub(crate) window_key: u32,
    pub(crate) binding: Binding,
}

// SAFETY: the structure has only integers and raw pointers.
unsafe impl Zeroed for SendRequest {}

pub(crate) const OPCODE_WRITE: c_uint = 0;
pub(crate) const OPCODE_WRITE_WITH_IMMEDIATE: c_uint = 1;
pub(crate) const OPCODE_SEND: c_uint = 2;
pub(crate) const OPCODE_SEND_WITH_IMMEDIATE: c_uint = 3;
pub(crate) const OPCODE_READ: c_uint = 4;
pub(crate) const OPCODE_INVALIDATE: c_uint = 7;
pub(crate) const OPCODE_BIND: c_uint = 8;
pub(crate) const OPCODE_SEND_AND_INVALIDATE: c_uint = 9;

/// Bits of `SendRequest::flags`.
pub(crate) const SEND_FENCED: c_uint = 1;
pub(crate) const SEND_SIGNALED: c_uint = 1 << 1;
pub(crate) const SEND_INLINE: c_uint = 1 << 3;

/// `struct ibv_recv_wr`.
#[repr(C)]
#[derive(Clone, Copy)]
pub(crate) struct ReceiveRequest {
    pub(crate) id: u64,
    pub(crate) next: *mut ReceiveRequest,
    pub(crate) segments: *const Segment,
    pub(crate) segment_count: c_int,
}

// SAFETY: the structure has only integers and raw pointers.
unsafe impl Zeroed for ReceiveRequest {}

library::declare_functions! {
    get_device_list: c"ibv_get_device_list" c"IBVERBS_1.1" (*mut c_int) -> *mut *mut Device;
    free_device_list: c"ibv_free_device_list" c"IBVERBS_1.1" (*mut *mut Device) -> ();
    get_device_name: c"ibv_get_device_name" c"IBVERBS_1.1" (*mut Device) -> *const c_char;
    open_device: c"ibv_open_device" c"IBVERBS_1.1" (*mut Device) -> *mut Context;
    get_async_event: c"ibv_get_async_event" c"IBVERBS_1.1" (*mut Context, *mut AsyncEvent) -> c_int;
    ack_async_event: c"ibv_ack_async_event" c"IBVERBS_1.1" (*mut AsyncEvent) -> ();
    query_partition_key: c"ibv_query_pkey" c"IBVERBS_1.1" (*mut Context, u8, c_int, *mut u16) -> c_int;
    close_device: c"ibv_close_device" c"IBVERBS_1.1" (*mut Context) -> c_int;
    query_device: c"ibv_query_device" c"IBVERBS_1.1" (*mut Context, *mut DeviceAttributes) -> c_int;
    query_port: c"ibv_query_port" c"IBVERBS_1.1" (*mut Context, u8, *mut PortAttributes) -> c_int;
    alloc_domain: c"ibv_alloc_pd" c"IBVERBS_1.1" (*mut Context) -> *mut Domain;
    free_domain: c"ibv_dealloc_pd" c"IBVERBS_1.1" (*mut Domain) -> c_int;
    register: c"ibv_reg_mr_iova2" c"IBVERBS_1.8"
        (*mut Domain, *mut c_void, usize, u64, c_uint) -> *mut Region;
    deregister: c"ibv_dereg_mr" c"IBVERBS_1.1" (*mut Region) -> c_int;
    create_channel: c"ibv_create_comp_channel" c"IBVERBS_1.0" (*mut Context) -> *mut Channel;
    destroy_channel: c"ibv_destroy_comp_channel" c"IBVERBS_1.0" (*mut Channel) -> c_int;
    create_completion_queue: c"ibv_create_cq" c"IBVERBS_1.1"
        (*mut Context, c_int, *mut c_void, *mut Channel, c_int) -> *mut CompletionQueue;
    destroy_completion_queue: c"ibv_destroy_cq" c"IBVERBS_1.1" (*mut CompletionQueue) -> c_int;
    get_notification: c"ibv_get_cq_event" c"IBVERBS_1.1"
        (*mut Channel, *mut *mut CompletionQueue, *mut *mut c_void) -> c_int;
    acknowledge_notifications: c"ibv_ack_cq_events" c"IBVERBS_1.1"
        (*mut CompletionQueue, c_uint) -> ();
    create_queue_pair: c"ibv_create_qp" c"IBVERBS_1.1"
        (*mut Domain, *mut QueuePairOptions) -> *mut QueuePair;
    modify_queue_pair: c"ibv_modify_qp" c"IBVERBS_1.1"
        (*mut QueuePair, *mut QueuePairAttributes, c_int) -> c_int;
    destroy_queue_pair: c"ibv_destroy_qp" c"IBVERBS_1.1" (*mut QueuePair) -> c_int;
}
