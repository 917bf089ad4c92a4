//! Commits the write-back logs of mounts (protocol DG1 to DG19).
//!
//! `batch` runs the entries of one request in one transaction, `ledger` has the epoch and its
//! delegations meanwhile, and `changes` runs the ordinary operations. `refused` is the end of a
//! file that was committed without its data.
//!
//! `leases::delegations` makes all other requests wait for these logs.

pub(crate) mod batch;
mod changes;
pub(crate) mod ledger;
mod refused;
