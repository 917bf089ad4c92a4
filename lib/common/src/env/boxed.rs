//! Puts a future on the heap without copying it.
//!
//! A future is as large as its deepest `await`, often several KiB, of which only its arguments are
//! initialised at first. `Box::pin` builds it on the stack and copies all of it.

use std::pin::Pin;

/// Like `Box::pin(make())`. The memory is there first, so the compiler builds the future in it.
#[inline(always)]
pub fn pin_with<F: Future>(make: impl FnOnce() -> F) -> Pin<Box<F>> {
    let memory = Box::new_uninit();
    Box::into_pin(Box::write(memory, make()))
}
