//! Compares our declarations with the header of rdma-core.

use std::{
    io::Write,
    mem::{offset_of, size_of},
    process::{Command, Stdio},
};

use super::{
    ACCESS_BIND_WINDOWS, ACCESS_LOCAL_WRITE, ACCESS_RELAXED_ORDERING, ACCESS_REMOTE_READ,
    ACCESS_REMOTE_WRITE, Binding, COMPLETION_WITH_IMMEDIATE, COMPLETION_WITH_INVALIDATE, Capacity,
    Channel, Context, DEVICE_WINDOW_TYPE_2A, DEVICE_WINDOW_TYPE_2B, DeviceAttributes,
    LINK_LAYER_ETHERNET, LINK_LAYER_INFINIBAND, OPCODE_BIND, OPCODE_INVALIDATE, OPCODE_READ,
    OPCODE_SEND, OPCODE_SEND_AND_INVALIDATE, OPCODE_SEND_WITH_IMMEDIATE, OPCODE_WRITE,
    OPCODE_WRITE_WITH_IMMEDIATE, Operations, PORT_NEEDS_GLOBAL_HEADER, Path, PortAttributes,
    QUEUE_PAIR_RELIABLE, QueuePair, QueuePairAttributes, QueuePairOptions, ReceiveRequest, Region,
    SEND_FENCED, SEND_INLINE, SEND_SIGNALED, SET_ACCESS, SET_INCOMING_READS, SET_MIN_RNR_TIMER,
    SET_OUTGOING_READS, SET_PARTITION_KEY_INDEX, SET_PATH, SET_PATH_MTU, SET_PEER_NUMBER, SET_PORT,
    SET_RECEIVE_SEQUENCE, SET_RETRIES, SET_RNR_RETRIES, SET_SEND_SEQUENCE, SET_STATE, SET_TIMEOUT,
    STATE_ERROR, STATE_INIT, STATE_READY_TO_RECEIVE, STATE_READY_TO_SEND, Segment, SendRequest,
    WINDOW_TYPE_2, Window, WorkCompletion,
};

/// An expression of C and its value in our declarations.
type Fact = (&'static str, u64);

macro_rules! sizes {
    ($($ours:ty = $theirs:literal;)*) => {
        vec![$((concat!("sizeof(struct ", $theirs, ")"), size_of::<$ours>() as u64),)*]
    };
}

macro_rules! offsets {
    ($($ours:ty = $theirs:literal { $($field:ident = $name:literal,)* })*) => {
        vec![$($((
            concat!("offsetof(struct ", $theirs, ", ", $name, ")"),
            offset_of!($ours, $field) as u64,
        ),)*)*]
    };
}

/// The sizes of the structures that we pass to the library.
fn sizes() -> Vec<Fact> {
    sizes! {
        Operations = "ibv_context_ops";
        DeviceAttributes = "ibv_device_attr";
        PortAttributes = "ibv_port_attr";
        WorkCompletion = "ibv_wc";
        Capacity = "ibv_qp_cap";
        QueuePairOptions = "ibv_qp_init_attr";
        Path = "ibv_ah_attr";
        QueuePairAttributes = "ibv_qp_attr";
        Segment = "ibv_sge";
        Binding = "ibv_mw_bind_info";
        SendRequest = "ibv_send_wr";
        ReceiveRequest = "ibv_recv_wr";
    }
}

/// The positions of all fields that we use.
fn offsets() -> Vec<Fact> {
    let mut facts = offsets_of_objects();
    facts.extend(offsets_of_attributes());
    facts.extend(offsets_of_requests());
    facts
}

fn offsets_of_objects() -> Vec<Fact> {
    offsets! {
        Context = "ibv_context" {
            operations = "ops", completion_vectors = "num_comp_vectors",
        }
        Operations = "ibv_context_ops" {
            alloc_window = "alloc_mw", free_window = "dealloc_mw", poll = "poll_cq",
            request_notification = "req_notify_cq", post_send = "post_send", post_receive = "post_recv",
        }
        Channel = "ibv_comp_channel" { fd = "fd", }
        QueuePair = "ibv_qp" { number = "qp_num", }
        Region = "ibv_mr" { local_key = "lkey", remote_key = "rkey", }
        Window = "ibv_mw" { remote_key = "rkey", }
    }
}

fn offsets_of_attributes() -> Vec<Fact> {
    offsets! {
        DeviceAttributes = "ibv_device_attr" {
            queue_pairs_max = "max_qp", requests_max = "max_qp_wr", flags = "device_cap_flags",
            segments_max = "max_sge", read_segments_max = "max_sge_rd", completions_max = "max_cqe",
            incoming_reads_max = "max_qp_rd_atom", outgoing_reads_max = "max_qp_init_rd_atom",
            windows_max = "max_mw", ports = "phys_port_cnt",
        }
        PortAttributes = "ibv_port_attr" {
            state = "state", active_mtu = "active_mtu", gids = "gid_tbl_len", message_bytes_max = "max_msg_sz",
            lid = "lid", link_layer = "link_layer", flags = "flags",
        }
        Capacity = "ibv_qp_cap" {
            send_requests = "max_send_wr", receive_requests = "max_recv_wr", send_segments = "max_send_sge",
            receive_segments = "max_recv_sge", inline_bytes = "max_inline_data",
        }
        QueuePairOptions = "ibv_qp_init_attr" {
            user_context = "qp_context", send_queue = "send_cq", receive_queue = "recv_cq",
            shared_receive_queue = "srq", capacity = "cap", kind = "qp_type", all_signaled = "sq_sig_all",
        }
        Path = "ibv_ah_attr" {
            gid = "grh.dgid", flow_label = "grh.flow_label", source_gid_index = "grh.sgid_index",
            hop_limit = "grh.hop_limit", traffic_class = "grh.traffic_class", lid = "dlid", service_level = "sl",
            source_path_bits = "src_path_bits", static_rate = "static_rate", is_global = "is_global",
            port = "port_num",
        }
        QueuePairAttributes = "ibv_qp_attr" {
            state = "qp_state", path_mtu = "path_mtu", receive_sequence = "rq_psn", send_sequence = "sq_psn",
            peer_number = "dest_qp_num", access = "qp_access_flags", path = "ah_attr",
            partition_key_index = "pkey_index", outgoing_reads = "max_rd_atomic",
            incoming_reads = "max_dest_rd_atomic", min_rnr_timer = "min_rnr_timer", port = "port_num",
            timeout = "timeout", retries = "retry_cnt", rnr_retries = "rnr_retry",
        }
    }
}

fn offsets_of_requests() -> Vec<Fact> {
    offsets! {
        WorkCompletion = "ibv_wc" {
            id = "wr_id", status = "status", opcode = "opcode", vendor_error = "vendor_err", length = "byte_len",
            immediate = "imm_data", queue_pair = "qp_num", flags = "wc_flags",
        }
        Segment = "ibv_sge" { address = "addr", length = "length", local_key = "lkey", }
        Binding = "ibv_mw_bind_info" {
            region = "mr", address = "addr", length = "length", access = "mw_access_flags",
        }
        SendRequest = "ibv_send_wr" {
            id = "wr_id", next = "next", segments = "sg_list", segment_count = "num_sge", opcode = "opcode",
            flags = "send_flags", immediate = "imm_data", remote_address = "wr.rdma.remote_addr",
            remote_key = "wr.rdma.rkey", window = "bind_mw.mw", window_key = "bind_mw.rkey",
            binding = "bind_mw.bind_info",
        }
        ReceiveRequest = "ibv_recv_wr" {
            id = "wr_id", next = "next", segments = "sg_list", segment_count = "num_sge",
        }
    }
}

fn constants() -> Vec<Fact> {
    let bits = [
        ("IBV_DEVICE_MEM_WINDOW_TYPE_2A", DEVICE_WINDOW_TYPE_2A),
        ("IBV_DEVICE_MEM_WINDOW_TYPE_2B", DEVICE_WINDOW_TYPE_2B),
        ("IBV_LINK_LAYER_INFINIBAND", LINK_LAYER_INFINIBAND.into()),
        ("IBV_LINK_LAYER_ETHERNET", LINK_LAYER_ETHERNET.into()),
        ("IBV_QPF_GRH_REQUIRED", PORT_NEEDS_GLOBAL_HEADER.into()),
        ("IBV_WC_WITH_IMM", COMPLETION_WITH_IMMEDIATE),
        ("IBV_WC_WITH_INV", COMPLETION_WITH_INVALIDATE),
        ("IBV_ACCESS_LOCAL_WRITE", ACCESS_LOCAL_WRITE),
        ("IBV_ACCESS_REMOTE_WRITE", ACCESS_REMOTE_WRITE),
        ("IBV_ACCESS_REMOTE_READ", ACCESS_REMOTE_READ),
        ("IBV_ACCESS_MW_BIND", ACCESS_BIND_WINDOWS),
        ("IBV_ACCESS_RELAXED_ORDERING", ACCESS_RELAXED_ORDERING),
        ("IBV_MW_TYPE_2", WINDOW_TYPE_2),
        ("IBV_QPT_RC", QUEUE_PAIR_RELIABLE),
        ("IBV_QPS_INIT", STATE_INIT),
        ("IBV_QPS_RTR", STATE_READY_TO_RECEIVE),
        ("IBV_QPS_RTS", STATE_READY_TO_SEND),
        ("IBV_QPS_ERR", STATE_ERROR),
        ("IBV_WR_RDMA_WRITE", OPCODE_WRITE),
        ("IBV_WR_RDMA_WRITE_WITH_IMM", OPCODE_WRITE_WITH_IMMEDIATE),
        ("IBV_WR_SEND", OPCODE_SEND),
        ("IBV_WR_SEND_WITH_IMM", OPCODE_SEND_WITH_IMMEDIATE),
        ("IBV_WR_RDMA_READ", OPCODE_READ),
        ("IBV_WR_LOCAL_INV", OPCODE_INVALIDATE),
        ("IBV_WR_BIND_MW", OPCODE_BIND),
        ("IBV_WR_SEND_WITH_INV", OPCODE_SEND_AND_INVALIDATE),
        ("IBV_SEND_FENCE", SEND_FENCED),
        ("IBV_SEND_SIGNALED", SEND_SIGNALED),
        ("IBV_SEND_INLINE", SEND_INLINE),
    ];
    let masks = [
        ("IBV_QP_STATE", SET_STATE),
        ("IBV_QP_ACCESS_FLAGS", SET_ACCESS),
        ("IBV_EVENT_DEVICE_FATAL", super::EVENT_DEVICE_FATAL),
        ("IBV_QP_PKEY_INDEX", SET_PARTITION_KEY_INDEX),
        ("IBV_QP_PORT", SET_PORT),
        ("IBV_QP_AV", SET_PATH),
        ("IBV_QP_PATH_MTU", SET_PATH_MTU),
        ("IBV_QP_TIMEOUT", SET_TIMEOUT),
        ("IBV_QP_RETRY_CNT", SET_RETRIES),
        ("IBV_QP_RNR_RETRY", SET_RNR_RETRIES),
        ("IBV_QP_RQ_PSN", SET_RECEIVE_SEQUENCE),
        ("IBV_QP_MAX_QP_RD_ATOMIC", SET_OUTGOING_READS),
        ("IBV_QP_MIN_RNR_TIMER", SET_MIN_RNR_TIMER),
        ("IBV_QP_SQ_PSN", SET_SEND_SEQUENCE),
        ("IBV_QP_MAX_DEST_RD_ATOMIC", SET_INCOMING_READS),
        ("IBV_QP_DEST_QPN", SET_PEER_NUMBER),
    ];
    let masks = masks.map(|(name, mask)| (name, u64::from(mask.unsigned_abs())));
    let mut facts: Vec<Fact> = bits.map(|(name, bit)| (name, bit.into())).into();
    facts.extend(masks);
    facts
}

/// Compiles a program that contains only `text`. Returns the messages of the compiler if it
/// refuses.
fn compile(text: &str) -> Result<(), String> {
    let mut compiler = Command::new("cc")
        .args(["-fsyntax-only", "-x", "c", "-"])
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|error| error.to_string())?;
    let mut input = compiler.stdin.take().unwrap();
    input.write_all(text.as_bytes()).unwrap();
    drop(input);
    let output = compiler.wait_with_output().unwrap();
    if output.status.success() {
        Ok(())
    } else {
        Err(String::from_utf8_lossy(&output.stderr).into_owned())
    }
}

/// Needs a C compiler and the header (on Debian, the package libibverbs-dev). The variable `CPATH`
/// can name another directory with headers.
#[test]
#[ignore = "the suite `rdma` runs it"]
fn declarations_match_the_header_of_rdma_core() {
    const INCLUDES: &str = "#include <stddef.h>\n#include <infiniband/verbs.h>\n";
    let mut program = INCLUDES.to_owned();
    for (expression, value) in [sizes(), offsets(), constants()].concat() {
        program += &format!("_Static_assert({expression} == {value}, \"{value} in Rust\");\n");
    }
    compile(&program).unwrap_or_else(|messages| panic!("{messages}"));
}

/// Detects accidental changes on hosts without the header. The values are those of all platforms
/// with 64 bits.
#[test]
fn structures_have_their_sizes() {
    let sizes: Vec<u64> = sizes().into_iter().map(|(_, size)| size).collect();
    assert_eq!(sizes, [256, 232, 52, 48, 20, 64, 32, 144, 16, 32, 128, 32]);
}
