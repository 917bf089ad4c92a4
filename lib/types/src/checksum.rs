//! CRC32C checksums (Castagnoli; RFC 3720 appendix B.4) of payloads on the wire, blocks on disk,
//! and headers.

use std::fmt;

use crc_fast::{CrcAlgorithm, Digest};
use serde::{Deserialize, Serialize};

/// From this length on, the widest vector instructions of the processor are used. They are two to
/// three times as fast, but have a higher start cost.
const WIDE_FROM: usize = 1024;

/// The CRC32C of some bytes.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Checksum(pub u32);

impl Checksum {
    /// The checksum of `bytes`.
    pub fn of(bytes: &[u8]) -> Self {
        if bytes.len() < WIDE_FROM {
            return Self::default().append(bytes);
        }
        Self(crc_fast::crc32_iscsi(bytes))
    }

    /// The checksum of what `self` covers followed by `bytes`.
    #[must_use]
    pub fn append(self, bytes: &[u8]) -> Self {
        if bytes.len() < WIDE_FROM {
            return Self(crc32c::crc32c_append(self.0, bytes));
        }
        // The state of the algorithm is the checksum before its final inversion.
        let state = u64::from(!self.0);
        let mut digest = Digest::new_with_init_state(CrcAlgorithm::Crc32Iscsi, state);
        digest.update(bytes);
        Self(u32::try_from(digest.finalize()).expect("this algorithm has 32 bits"))
    }

    /// The checksum of what `self` covers followed by the `length` bytes that `next` covers.
    #[must_use]
    pub fn combine(self, next: Checksum, length: usize) -> Self {
        // Appending n bytes multiplies the checksum by x^(8n). The libraries build matrices for
        // this.
        let (mut product, mut power, mut rest) = (self.0, 1 << (31 - 8), length);
        while rest > 0 {
            if rest & 1 == 1 {
                product = multiply(product, power);
            }
            (power, rest) = (multiply(power, power), rest >> 1);
        }
        Self(product ^ next.0)
    }
}

/// The product of two polynomials modulo that of CRC32C. The highest bit is the coefficient of x^0.
fn multiply(one: u32, mut other: u32) -> u32 {
    const POLYNOMIAL: u32 = 0x82f6_3b78;
    let mut product = 0;
    for bit in (0..32).rev() {
        product ^= other * (one >> bit & 1);
        other = (other >> 1) ^ (POLYNOMIAL * (other & 1));
    }
    product
}

impl fmt::Debug for Checksum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", self.0)
    }
}

impl fmt::Display for Checksum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_check_value_of_the_standard() {
        assert_eq!(Checksum::of(b"123456789"), Checksum(0xe306_9283));
        for length in [0, 1, 255, 4096, (1 << 20) + 3, 1 << 32] {
            let combined = Checksum(0xdead_beef).combine(Checksum(0), length);
            assert_eq!(combined.0, crc32c::crc32c_combine(0xdead_beef, 0, length));
        }
        let combined = Checksum::of(b"12345").combine(Checksum::of(b"6789"), 4);
        assert_eq!(combined, Checksum(0xe306_9283));
        assert_eq!(Checksum::of(b"12345").append(b"6789"), combined);
    }

    #[test]
    fn wide_and_narrow_instructions_agree_for_every_length_and_start() {
        let byte = |i: usize| (i * i / 7).to_le_bytes()[0];
        let bytes: Vec<u8> = (0..3 * WIDE_FROM + 70).map(byte).collect();
        for start in [0, 1, 8, 63] {
            for end in (start..=bytes.len()).step_by(13) {
                let part = &bytes[start..end];
                assert_eq!(Checksum::of(part).0, crc32c::crc32c(part), "{start}..{end}");
                let before = Checksum::of(&bytes[..start]);
                assert_eq!(before.append(part).0, crc32c::crc32c(&bytes[..end]));
            }
        }
    }
}
