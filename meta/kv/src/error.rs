//! The errors of a store, and their classes. The classes are those of FoundationDB.

use std::io;

/// What a caller can do about an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorClass {
    /// Nothing was committed. Run the transaction again.
    Retryable,
    /// It is unknown whether the transaction was committed. Run it again if that does no harm.
    RetryableMaybeCommitted,
    /// Running the transaction again gives the same error.
    Permanent,
}

/// Why an operation of the store failed. The numbers are FoundationDB's error codes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KvError {
    /// 1020: a key that the transaction has read was changed before it committed.
    #[error("the transaction conflicts with another one")]
    Conflict,
    /// 1007: the transaction is older than the changes that the store remembers.
    #[error("the transaction is too old")]
    TooOld,
    /// 1021: it is unknown whether the commit took effect.
    #[error("it is unknown whether the transaction was committed")]
    CommitUnknown,
    /// The store cannot be reached at the moment (1009, 1031, 1037 and similar errors).
    #[error("the key-value store is not available: {reason}")]
    Unavailable {
        /// What the store said.
        reason: String,
    },
    /// 2101: the transaction exceeds `limits::TRANSACTION_BYTES_MAX`.
    #[error("the transaction is too large")]
    TooLarge,
    /// 2102: a key exceeds `limits::KEY_BYTES_MAX`.
    #[error("a key of the transaction is too long")]
    KeyTooLarge,
    /// 2103: a value exceeds `limits::VALUE_BYTES_MAX`.
    #[error("a value of the transaction is too long")]
    ValueTooLarge,
    /// 2004: a key belongs to the range that the store uses itself.
    #[error("a key of the transaction belongs to the store itself")]
    KeyReserved,
    /// 2017: the transaction was committed before.
    #[error("the transaction was used after its commit")]
    Finished,
    /// The device has no space left for a commit. Nothing was written.
    #[error("no space is left on the device of the key-value store")]
    Full,
    /// A write or a sync failed earlier. The store refuses all operations until it is opened again.
    #[error("the key-value store has stopped: {reason}")]
    Poisoned {
        /// The first failure.
        reason: String,
    },
    /// The operating system returned an error for a read. Nothing was written.
    #[error("cannot {action}: {detail}")]
    Io {
        /// What was tried.
        action: &'static str,
        /// The kind of the system's error.
        kind: io::ErrorKind,
        /// The message of the operating system.
        detail: String,
    },
    /// The store read back other data than it has written.
    #[error("the key-value store is damaged: {detail}")]
    Corrupt {
        /// What is damaged, and where.
        detail: String,
    },
    /// A layer above the store does not allow the commit yet, and the caller should not wait
    /// longer. Nothing was written.
    #[error("{reason}")]
    Busy {
        /// What the commit waits for.
        reason: String,
    },
    /// The store was closed.
    #[error("the key-value store is closed")]
    Closed,
}

impl KvError {
    /// What a caller can do about this error.
    pub fn class(&self) -> ErrorClass {
        match self {
            Self::Conflict | Self::TooOld | Self::Unavailable { .. } => ErrorClass::Retryable,
            Self::CommitUnknown => ErrorClass::RetryableMaybeCommitted,
            Self::TooLarge
            | Self::KeyTooLarge
            | Self::ValueTooLarge
            | Self::KeyReserved
            | Self::Finished
            | Self::Full
            | Self::Poisoned { .. }
            | Self::Io { .. }
            | Self::Corrupt { .. }
            | Self::Busy { .. }
            | Self::Closed => ErrorClass::Permanent,
        }
    }
}

/// Implemented by errors that may contain a `KvError`, so that `transact` knows which ones to
/// retry.
pub trait AsKvError {
    /// The error of the store, if that was the cause.
    fn as_kv_error(&self) -> Option<&KvError>;
}

impl AsKvError for KvError {
    fn as_kv_error(&self) -> Option<&KvError> {
        Some(self)
    }
}
