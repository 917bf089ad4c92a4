//! The release of this program, and what it can write (protocol OP20, OP21).

/// The name of this release.
pub const RELEASE: &str = env!("CARGO_PKG_VERSION");

/// The highest level that this release knows. A cluster writes only what all releases with its level can read.
///
/// | level | first release | what it allows |
/// | --- | --- | --- |
/// | 0 | builds before 0.2.0 | |
/// | 1 | 0.2.0 | settings in the managers' log, and jobs that change the number of replicas or relieve full disks |
/// | 2 | 0.2.0 | standing invitations |
/// | 3 | 0.2.0 | layers and filesets |
/// | 4 | 0.2.0 | erasure coding, and tables of filesets |
/// | 5 | 0.2.0 | claims of node ids |
pub const LEVEL: u16 = 5;

/// The level that layers and filesets need. Older servers would remove shared chunks, and would take updates of sealed layers.
pub const LAYERS_LEVEL: u16 = 3;

/// The level that groups and the tables of filesets need. Older servers would neither rebuild shards nor remove them.
pub const CODES_LEVEL: u16 = 4;

/// The level from which the map names the process that holds each node id. Older managers cannot read these entries of the log.
pub const HOLDERS_LEVEL: u16 = 5;
