//! Versioned encodings: a version of two bytes (little-endian), followed by postcard
//! (specification: postcard.jamesmunns.com/wire-format). When a stored type changes, its version is
//! increased. Any other version is refused (protocol OP20).
//!
//! A type implements `Versioned` in its own module.

use serde::{Serialize, de::DeserializeOwned};

/// Most encodings are shorter, so they need one allocation.
const USUAL_BYTES: usize = 256;

/// A type that is stored or sent with a version.
pub trait Versioned: Serialize + DeserializeOwned {
    /// The version that `encode` writes.
    const VERSION: u16;
}

/// Why bytes could not be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The encoding is incomplete.
    #[error("the encoding has only {length} bytes")]
    Truncated {
        /// How many bytes there are.
        length: usize,
    },
    /// Another release wrote the encoding.
    #[error("encoding has version {found}, this release reads {expected}")]
    Version {
        /// The version of the encoding.
        found: u16,
        /// The version that this release expects.
        expected: u16,
    },
    /// The body cannot be decoded.
    #[error("encoding is damaged: {reason}")]
    Body {
        /// The decoder's message.
        reason: String,
    },
}

/// Encodes `value` with its version.
///
/// # Panics
/// Never for the types of this project: postcard fails only for sequences of unknown length.
pub fn encode<T: Versioned>(value: &T) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(USUAL_BYTES);
    bytes.extend(T::VERSION.to_le_bytes());
    append_body(bytes, value)
}

/// Decodes the output of `encode`.
///
/// # Errors
/// When the encoding is incomplete, damaged, followed by other bytes, or of another version.
pub fn decode<T: Versioned>(bytes: &[u8]) -> Result<T, DecodeError> {
    let Some((version, body)) = bytes.split_first_chunk::<2>() else {
        return Err(DecodeError::Truncated {
            length: bytes.len(),
        });
    };
    let found = u16::from_le_bytes(*version);
    if found == T::VERSION {
        return decode_body(body);
    }
    Err(DecodeError::Version {
        found,
        expected: T::VERSION,
    })
}

/// Encodes `value` without a version. This is for bodies whose version is sent separately (RPC
/// frames).
///
/// # Panics
/// Like `encode`.
pub fn encode_body<T: Serialize>(value: &T) -> Vec<u8> {
    encode_body_with(value, 0)
}

/// Like `encode_body`, and reserves memory for `more` bytes than most encodings have.
pub fn encode_body_with<T: Serialize>(value: &T, more: usize) -> Vec<u8> {
    append_body(Vec::with_capacity(USUAL_BYTES + more), value)
}

/// Appends the encoding of `value` to `bytes`.
pub fn append_body<T: Serialize>(bytes: Vec<u8>, value: &T) -> Vec<u8> {
    postcard::serialize_with_flavor(value, bytes).expect("types of this crate have known lengths")
}

/// Decodes the output of `encode_body`. Additional bytes are refused, because they would be fields
/// that this release does not know.
///
/// # Errors
/// When the encoding is incomplete, damaged, or followed by other bytes.
pub fn decode_body<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    match split_body::<T>(bytes)? {
        (value, []) => Ok(value),
        (_, rest) => Err(DecodeError::Body {
            reason: format!("{} bytes too many", rest.len()),
        }),
    }
}

/// Decodes the output of `encode_body` at the begin of `bytes`. Also returns the bytes after it.
///
/// # Errors
/// When the encoding is incomplete or damaged.
pub fn split_body<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, &[u8]), DecodeError> {
    postcard::take_from_bytes::<T>(bytes).map_err(|error| DecodeError::Body {
        reason: error.to_string(),
    })
}
