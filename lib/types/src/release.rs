//! The release of this program, and what it can write (protocol OP20, OP21).

/// The name of this release.
pub const RELEASE: &str = env!("CARGO_PKG_VERSION");

/// A text that occurs once in the file of a program, and the level as two bytes, little-endian.
/// The suite `upgrade` raises the level in a copy of that file, so it has to compile nothing.
static LEVEL_STAMP: [u8; 18] = *b"penstock-level: \x02\x00";

/// The highest level that this release knows. A cluster writes only what all releases with its
/// level can read. Release 0.3.0 has level 1, and 0.4.0 has level 2.
pub fn level() -> u16 {
    // Otherwise the compiler would put the number into the code.
    let [.., low, high] = *std::hint::black_box(&LEVEL_STAMP);
    u16::from_le_bytes([low, high])
}
