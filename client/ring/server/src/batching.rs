//! When the I/Os of a ring are started (protocol U4).

use std::time::Duration;

use ring::RingOptions;

/// Decides when the waiting requests of a ring start: when a batch is complete, or has waited long
/// enough.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Batching {
    /// The size of a batch. With 1, each request starts at once.
    size: u32,
    /// How long a request waits for a complete batch. `None`: without a limit.
    pub(crate) timeout: Option<Duration>,
}

impl Batching {
    pub(crate) fn new(options: &RingOptions) -> Self {
        let timeout = (!options.timeout.is_zero()).then_some(options.timeout);
        let starts_at_once = options.depth == 0 || (options.depth < 0 && timeout.is_none());
        let size = options.depth.unsigned_abs();
        Self {
            size: match options.depth {
                _ if starts_at_once => 1,
                // The size is only a wish, and a full ring cannot get more requests.
                ..0 => size.min(options.entries.max(1)),
                _ => size,
            },
            timeout: timeout.filter(|_| !starts_at_once),
        }
    }

    /// Whether a batch fits into a ring with this many entries. Otherwise no batch would ever be
    /// complete.
    pub(crate) fn fits(&self, entries: u32) -> bool {
        self.size <= entries
    }

    /// How many of the requests that wait start now. `is_late` tells that one of them has reached
    /// the timeout.
    pub(crate) fn start(&self, waiting: u32, is_late: bool) -> u32 {
        if is_late {
            waiting
        } else {
            waiting - waiting % self.size
        }
    }
}

#[cfg(test)]
mod tests {
    use ring::Direction;

    use super::*;

    #[test]
    fn requests_start_at_once_or_in_batches() {
        let with = |depth, milliseconds| {
            Batching::new(&RingOptions {
                depth,
                timeout: Duration::from_millis(milliseconds),
                ..RingOptions::new(Direction::Read)
            })
        };
        for batching in [with(0, 0), with(0, 5), with(-8, 0)] {
            assert_eq!((batching.start(0, false), batching.start(9, false)), (0, 9));
            assert!(batching.fits(1) && batching.timeout.is_none());
        }
        for (batching, timeout) in [
            (with(4, 0), None),
            (with(-4, 5), Some(5)),
            (with(4, 5), Some(5)),
        ] {
            assert_eq!((batching.start(3, false), batching.start(9, false)), (0, 8));
            assert_eq!(batching.start(3, true), 3);
            assert_eq!(batching.timeout, timeout.map(Duration::from_millis));
            assert!(batching.fits(4) && !batching.fits(3));
        }
        let entries = RingOptions::new(Direction::Read).entries;
        assert!(with(-100, 5).fits(entries) && !with(100, 5).fits(entries));
    }
}
