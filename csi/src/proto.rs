//! The code that is generated from the directory `proto`.

#![allow(
    unreachable_pub,
    dead_code,
    clippy::all,
    clippy::pedantic,
    clippy::allow_attributes_without_reason,
    reason = "generated code"
)]

pub(crate) mod v1 {
    tonic::include_proto!("csi.v1");
}

pub(crate) mod kubelet {
    tonic::include_proto!("pluginregistration");
}
