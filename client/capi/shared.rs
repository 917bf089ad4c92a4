//! The shared library for C programs. It exports the C functions of the crate `capi`.

use capi as _;
