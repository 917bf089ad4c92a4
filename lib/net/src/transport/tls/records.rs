//! Where the records of TLS begin in a stream, and in which parts rustls gets them.
//!
//! After each record, rustls moves what it has of the next one to the start of its buffer. If it
//! has nothing, it frees the buffer and grows another one. So a part ends just behind a header.

/// The header of a record: type, version, and the length of what follows (RFC 8446, section 5.1).
pub(super) const HEADER_BYTES: usize = 5;
/// Short records share a part until it has this many bytes.
const SHARED_BYTES: usize = 2048;

/// The bytes of a record after this header.
pub(super) fn body_bytes(header: &[u8; HEADER_BYTES]) -> usize {
    u16::from_be_bytes([header[3], header[4]]).into()
}

/// Cuts a stream into parts.
#[derive(Default)]
pub(super) struct Parts {
    /// What was not taken of the present part.
    left: usize,
    /// The bytes between the end of that part and the next header.
    body: usize,
}

impl Parts {
    /// The next bytes for rustls. `stream` begins behind those that it has taken. The result is
    /// empty if that is less than a header.
    pub(super) fn next<'a>(&mut self, stream: &'a [u8]) -> &'a [u8] {
        if self.left == 0 {
            while self.left < SHARED_BYTES {
                let rest = stream.get(self.left + self.body..);
                let Some(header) = rest.and_then(<[u8]>::first_chunk) else {
                    let here = self.body.min(stream.len() - self.left);
                    (self.left, self.body) = (self.left + here, self.body - here);
                    break;
                };
                self.left += self.body + HEADER_BYTES;
                self.body = body_bytes(header);
            }
        }
        &stream[..self.left]
    }

    /// Notes that rustls has taken so many bytes of the last part.
    pub(super) fn taken(&mut self, count: usize) {
        self.left -= count;
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    fn stream_of(lengths: &[u16]) -> Vec<u8> {
        let record = |length: &u16| {
            let header = [23, 3, 3].into_iter().chain(length.to_be_bytes());
            header.chain(std::iter::repeat_n(0xff, (*length).into()))
        };
        lengths.iter().flat_map(record).collect()
    }

    #[test]
    fn a_part_is_a_long_record_with_the_header_of_the_next_one() {
        let (stream, mut parts, mut at) = (stream_of(&[16_000; 3]), Parts::default(), 0);
        for length in [16_010, 16_005, 16_000, 0] {
            assert_eq!(parts.next(&stream[at..]).len(), length);
            parts.taken(length);
            at += length;
        }
    }

    proptest! {
        #[test]
        fn only_an_incomplete_header_is_held_back_however_the_bytes_arrive(
            lengths in vec(prop_oneof![0..9_u16, 0..17_000_u16], 1..20),
            steps in vec((prop_oneof![1..9_usize, 1..40_000_usize], 1..20_000_usize), 1..9),
        ) {
            let (stream, mut parts) = (stream_of(&lengths), Parts::default());
            let ends = (0..=lengths.len()).map(|count| stream_of(&lengths[..count]).len());
            let (ends, mut taken, mut arrived) = (Vec::from_iter(ends), 0, 0);
            for (more, most) in steps.into_iter().cycle() {
                arrived = stream.len().min(arrived + more);
                while let count @ 1.. = parts.next(&stream[taken..arrived]).len().min(most) {
                    parts.taken(count);
                    taken += count;
                }
                prop_assert!(taken == arrived || ends.contains(&taken));
                prop_assert!(arrived - taken < HEADER_BYTES);
                if arrived == stream.len() {
                    break;
                }
            }
            prop_assert_eq!(taken, stream.len());
        }
    }
}
