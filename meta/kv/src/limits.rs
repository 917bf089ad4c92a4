//! The limits of FoundationDB. Every implementation enforces them, so that transactions which work
//! on one also work on all others.

use std::time::Duration;

/// The longest prefix that a store can add to its keys. Prefixes allow several stores to share a
/// cluster.
pub const PREFIX_BYTES_MAX: usize = 64;
/// The longest key. FoundationDB's limit of 10,000 bytes includes the prefix, and the four bytes
/// with the position of a versionstamp.
pub const KEY_BYTES_MAX: usize = 10_000 - PREFIX_BYTES_MAX - 4;
/// The longest value.
pub const VALUE_BYTES_MAX: usize = 100_000;
/// The most bytes of all written keys and values and all conflict ranges of a transaction together.
pub const TRANSACTION_BYTES_MAX: usize = 10_000_000;
/// How long a transaction can live after its first read. Later reads and a later commit may fail
/// with `TooOld`.
pub const TRANSACTION_AGE_MAX: Duration = Duration::from_secs(5);
/// A page of a range read ends after about this many bytes, even if its limit of items is not
/// reached.
pub const PAGE_BYTES_MAX: usize = 1 << 20;
