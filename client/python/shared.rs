//! The shared library that Python loads. It exports the entry point of the crate `_core`.

use _core as _;
