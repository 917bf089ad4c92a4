//! The release of this program, and what it can write (protocol OP20, OP21).

/// The name of this release.
pub const RELEASE: &str = env!("CARGO_PKG_VERSION");

/// The highest level that this release knows. A cluster writes only what all releases with its
/// level can read. Release 0.3.0 has level 1, and 0.4.0 has level 2.
pub const fn level() -> u16 {
    2
}

/// From this level on, a cluster is encrypted and protected unless an operator has chosen
/// otherwise (protocol AU25).
pub const CLOSED_BY_DEFAULT: u16 = 2;

/// From this level on, storage nodes know `Update::Scatter` (protocol W16).
pub const SCATTERS: u16 = 2;
