//! Values that belong to one process.

use std::{ops::Deref, process};

/// A value that belongs to the process that made it. After a fork, the child has a copy, but never
/// frees it: that could wake threads of the parent, because both processes share their descriptors.
#[derive(Clone, Debug)]
pub(crate) struct Local<T: 'static> {
    process: u32,
    value: Option<T>,
}

impl<T> Local<T> {
    pub(crate) fn new(value: T) -> Self {
        Self {
            process: process::id(),
            value: Some(value),
        }
    }

    /// Whether the value belongs to this process.
    pub(crate) fn is_here(&self) -> bool {
        self.process == process::id()
    }
}

impl<T> Deref for Local<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.value.as_ref().expect("taken only in drop")
    }
}

impl<T> Drop for Local<T> {
    fn drop(&mut self) {
        if !self.is_here() {
            let copy = self.value.take().map(Box::new);
            let _never_freed: Option<&mut T> = copy.map(|copy| Box::leak(copy));
        }
    }
}
