//! Common code of the benchmarks: a load generator, fio as the reference on the same disk,
//! statistics of the kernel about processes, and the table of results. `penstock bench` and the
//! benchmark of the engine use it.
//!
//! The speed of a machine varies. So our program and fio run alternately in several rounds, and the
//! result is the median of the ratios. A result below its goal does not make the run fail; the goal
//! is only displayed.
#![warn(missing_docs)]
#![warn(clippy::cast_possible_truncation, clippy::cast_sign_loss)]

use std::error::Error;

pub mod fio;
pub mod latency;
pub mod load;
pub mod process;
pub mod scratch;
pub mod table;

/// The error of a benchmark, for display.
pub type Failure = Box<dyn Error + Send + Sync>;

/// The size of a chunk, and of large requests.
pub const LARGE_BYTES: u32 = 1 << 20;
/// The size of small requests.
pub const SMALL_BYTES: u32 = 4096;
