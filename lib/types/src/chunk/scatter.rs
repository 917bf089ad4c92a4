//! The payload of `Update::Scatter` (protocol W16). Each range has two `u32`s in little-endian
//! order, the bytes that are skipped before it and its own length, and then its bytes.

/// The most bytes from the start of the first range to the end of the last one.
pub const SPAN_MAX: u32 = 1 << 20;
/// The bytes before each range.
const HEADER_BYTES: usize = 8;

/// The length of the payload for ranges of these lengths.
pub fn payload_length(lengths: impl Iterator<Item = usize>) -> usize {
    lengths.map(|length| HEADER_BYTES + length).sum()
}

/// Fills a payload with ranges, each with its offset in the span.
///
/// # Panics
/// If they are not in order, overlap, or do not fit into a span or into the payload.
pub fn encode<'a>(ranges: impl Iterator<Item = (u64, &'a [u8])>, mut payload: &mut [u8]) {
    let mut end = 0;
    for (offset, bytes) in ranges {
        let length = bytes.len() as u64;
        let numbers = [offset - end, length].map(|it| u32::try_from(it).expect("it is in a span"));
        let own = payload.split_off_mut(..HEADER_BYTES + bytes.len());
        let (header, rest) = own.expect("it has space").split_at_mut(HEADER_BYTES);
        header.copy_from_slice(numbers.map(u32::to_le_bytes).as_flattened());
        rest.copy_from_slice(bytes);
        end = offset + length;
    }
}

/// Writes the ranges of a payload over the old bytes of their span. `None` if the payload is cut
/// short, or its last range does not end where the span does.
pub fn apply(mut payload: &[u8], mut span: &mut [u8]) -> Option<()> {
    let number = |payload: &mut &[u8]| {
        let bytes = payload.split_off(..size_of::<u32>())?.try_into().ok()?;
        usize::try_from(u32::from_le_bytes(bytes)).ok()
    };
    while !payload.is_empty() {
        let (skipped, length) = (number(&mut payload)?, number(&mut payload)?);
        span.split_off_mut(..skipped)?;
        let into = span.split_off_mut(..length)?;
        into.copy_from_slice(payload.split_off(..length)?);
    }
    span.is_empty().then_some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAYLOAD: &[u8] = b"\0\0\0\0\x02\0\0\0ab\x03\0\0\0\x01\0\0\0c";

    #[test]
    fn ranges_replace_their_bytes_and_keep_those_between_them() {
        let ranges = [(0, &b"ab"[..]), (5, b"c")];
        let mut payload = vec![0; payload_length(ranges.iter().map(|it| it.1.len()))];
        encode(ranges.into_iter(), &mut payload);
        assert_eq!(payload, PAYLOAD);
        let mut span = *b"123456";
        assert_eq!((apply(PAYLOAD, &mut span), &span), (Some(()), b"ab345c"));
    }

    #[test]
    fn only_the_whole_payload_fits_and_only_its_own_span() {
        for cut in 0..=PAYLOAD.len() {
            for length in 3..10 {
                let fits = apply(&PAYLOAD[..cut], &mut vec![0; length]).is_some();
                assert_eq!(fits, cut == PAYLOAD.len() && length == 6, "{cut} {length}");
            }
        }
        assert_eq!(apply(&[0xff; 64], &mut [0; 64]), None);
    }
}
