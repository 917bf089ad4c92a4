//! Data sets on a real cluster, with a bucket in the process of the test. The bucket counts the
//! requests, not we.

#![allow(clippy::unwrap_used, reason = "a test may")]

mod buckets;
mod changes;
mod coding;
mod first_epoch;
mod reading;
mod regions;
mod space;
mod support;
mod training;
mod trouble;
mod unfinished;
mod uploads;
