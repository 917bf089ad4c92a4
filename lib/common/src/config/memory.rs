//! The memory budget of a client, and the limits that follow it.

use std::sync::OnceLock;

use crate::host::{self, memory_bytes};

/// About the sum of all limits that a client gives to [`scaled`].
const FULL_BUDGET: u64 = 3 << 30;
/// With a smaller budget, single requests would not fit into their limits.
pub const BUDGET_MIN: u64 = 128 << 20;

static BUDGET: OnceLock<u64> = OnceLock::new();

/// Sets the memory for the buffers and caches of the client in this process, before it starts
/// (protocol HS9). The default is half of [`memory_bytes`]. Returns the budget that applies.
pub fn set_budget(bytes: Option<u64>) -> u64 {
    let bytes = bytes.unwrap_or_else(|| memory_bytes() / 2);
    *BUDGET.get_or_init(|| bytes.clamp(BUDGET_MIN, budget_max()))
}

/// The largest budget that a client uses on this host.
pub fn budget_max() -> u64 {
    FULL_BUDGET * host::size() as u64
}

/// Changes a limit in proportion to the budget.
pub fn scaled(limit: usize) -> usize {
    let share = |budget| usize::try_from(limit as u64 * budget / FULL_BUDGET).ok();
    BUDGET.get().and_then(share).unwrap_or(limit)
}

/// Like `scaled`, for the limit of one file. It need not shrink, because that of all files does.
pub fn enlarged(limit: usize) -> usize {
    scaled(limit).max(limit)
}
