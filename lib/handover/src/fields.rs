//! The values of a record that change in place. A record has two of them, and each changes with one
//! store to memory.

use std::marker::PhantomData;

/// A value that fits into 64 bits. A field that was never set has the value that 0 decodes to.
pub trait Word: Copy {
    /// The bits of the value.
    fn encode(self) -> u64;
    /// The value of these bits. They may be damaged.
    fn decode(bits: u64) -> Self;
}

impl Word for u64 {
    fn encode(self) -> u64 {
        self
    }

    fn decode(bits: u64) -> Self {
        bits
    }
}

impl Word for bool {
    fn encode(self) -> u64 {
        self.into()
    }

    fn decode(bits: u64) -> Self {
        bits != 0
    }
}

impl Word for Option<u32> {
    fn encode(self) -> u64 {
        self.map_or(0, |number| 1 << 32 | u64::from(number))
    }

    fn decode(bits: u64) -> Self {
        u32::try_from(bits.checked_sub(1 << 32)?).ok()
    }
}

/// One of the two values, with its type. The type of a record gives it a name with a constant.
#[derive(Clone, Copy, Debug)]
pub struct Field<T> {
    pub(crate) index: usize,
    value: PhantomData<T>,
}

impl<T: Word> Field<T> {
    /// The first value. Only this one can be set before the record becomes valid.
    pub const FIRST: Self = Self::at(0);
    /// The second value.
    pub const SECOND: Self = Self::at(1);

    const fn at(index: usize) -> Self {
        let value = PhantomData;
        Self { index, value }
    }
}
