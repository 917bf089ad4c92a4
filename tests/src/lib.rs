//! Shared code of the end-to-end tests: a real cluster of real processes, loads, and functions that
//! observe them.
//!
//! All functions panic with a message that says what happened, because only tests use them.

pub mod binary;
pub mod cluster;
pub mod history;
pub mod joined;
pub mod metrics;
pub mod prober;
pub mod process;
pub mod run;
pub mod second_mount;
pub mod tree;
pub mod wait;
pub mod writer;
