//! Simulates a whole cluster in one process. A seed determines all faults.
//!
//! The managers, storage nodes, engines and clients run the production code, on a simulated
//! network, simulated disks and a simulated clock. In the first phase of a run, faults are injected
//! (`faults`) while clients work (`load`). Then all faults end, and the cluster must recover. The
//! results of the clients and the content of the disks must obey
//! `docs/internals/design/replication.md`; `checks` has one file for each rule.
//!
//! `tests/campaign` uses the clients (`load`), their `history` and the `checks` for real processes.

// Without this flag, the seed does not determine which of several ready branches runs first. It is
// not needed to build the documentation.
#[cfg(not(any(tokio_unstable, doc, doctest)))]
compile_error!(
    "the simulation needs `--cfg tokio_unstable`, which .cargo/config.toml sets: RUSTFLAGS in the environment replaces that"
);

pub mod checks;
pub mod directed;
pub mod event_log;
pub mod history;
pub mod load;
pub mod notes;
pub mod operator;
mod run;
pub mod scaling;
pub mod scenario;

mod context;
mod faults;
mod host;
mod intruder;
mod keys;
mod linearize;
mod manager;
mod metadata;
mod pauses;
mod world;

pub use run::{
    CHAIN_MISTAKES, CODE_MISTAKES, FILE_MISTAKES, LAYER_MISTAKES, MARK_MISTAKES, MISTAKES,
    PAUSE_MISTAKES, RARE_MISTAKES, Report, run, run_with,
};
pub use scenario::{Load, Scenario};
