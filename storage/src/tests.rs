//! Tests of whole chains in one process, with the real service, drivers and engines, and a network
//! in memory. The tests act as the manager and publish the maps.

mod batches;
mod cluster;
mod damage;
mod failure;
mod forgetting;
mod hostile;
mod membership;
mod reading;
mod resyncing;
mod scattering;
mod scrubbing;
mod sealing;
mod storm;
mod unreadable;
mod writing;
