//! Deferred changes (protocol DG1 to DG21): a mount that has a directory to itself answers changes
//! from memory, and commits them in order and in batches. `delegations` has their log.
//!
//! | module | job |
//! | --- | --- |
//! | `defer`, `private` | decide that a change succeeds, and append it |
//! | `sender` | takes the entries, and sends the batches |
//! | `data` | stores the data of a new file |
//! | `refused` | goes on with data that the chains have not taken in time |
//! | `recovery` | saves the files of an epoch that has failed |
//! | `status` | reports a fence and refused data to the managers |

mod data;
mod defer;
mod private;
mod recovery;
mod refused;
mod sender;
mod status;

pub(crate) use self::{
    defer::{Deferring, Request},
    sender::Sender,
    status::StatusReports,
};
