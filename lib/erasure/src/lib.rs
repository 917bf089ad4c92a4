//! Computes the shards of a stripe from each other (protocol EC3). Only this crate knows the
//! library for it.
//!
//! The code is systematic Reed-Solomon over GF(2^8) with the polynomial 0x11d. Its matrix is the
//! Vandermonde matrix `V[r][c] = r^c` times the inverse of its top square (Plank and Ding: Note:
//! Correction to the 1997 tutorial on Reed-Solomon coding, 2005). Each byte depends only on the
//! bytes at the same offset, so all functions also work on a range of the shards.

use std::sync::OnceLock;

use rusty_erasure::{Coder, compat::reed_solomon_erasure_matrix};
use types::{
    code::{BLOCK, Code, DATA_MAX, PARITY_MAX},
    status::{Status, StatusCode},
};

/// Why there is no result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CodeError {
    /// The code is not valid, there are too few shards, or their lengths differ.
    #[error("the shards do not fit their code")]
    Shape,
    /// One of the shards has wrong bytes.
    #[error("the shards of a stripe contradict each other")]
    Inconsistent,
}

impl From<CodeError> for Status {
    fn from(error: CodeError) -> Self {
        let code = match error {
            CodeError::Shape => StatusCode::InvalidArgument,
            CodeError::Inconsistent => StatusCode::DataLost,
        };
        Status::new(code, error.to_string())
    }
}

fn coder(code: Code) -> Result<&'static Coder, CodeError> {
    type Row = [OnceLock<Option<Coder>>; PARITY_MAX as usize + 1];
    static CODERS: [Row; DATA_MAX as usize + 1] = [const { [const { OnceLock::new() }; _] }; _];
    if !code.is_valid() {
        return Err(CodeError::Shape);
    }
    let (data, parity) = (usize::from(code.data), usize::from(code.parity));
    let make = || rusty_erasure::coder(reed_solomon_erasure_matrix(data, parity).ok()?).ok();
    CODERS[data][parity]
        .get_or_init(make)
        .as_ref()
        .ok_or(CodeError::Shape)
}

/// Fills the parity shards. All shards have the same length. Afterwards, data is decoded from each
/// parity shard once, and compared.
///
/// # Errors
/// `Inconsistent` if the processor, the memory or the library has made a mistake.
pub fn encode(code: Code, data: &[&[u8]], parity: &mut [&mut [u8]]) -> Result<(), CodeError> {
    coder(code)?
        .encode(data, parity)
        .map_err(|_| CodeError::Shape)?;
    let parity = parity.iter().map(|shard| &**shard);
    let shards = Vec::from_iter(data.iter().copied().chain(parity));
    for first in (data.len()..shards.len()).step_by(data.len()) {
        let used = first..shards.len().min(first + data.len());
        let replaced = Vec::from_iter(0..used.len());
        let is_used =
            |shard: &usize| used.contains(shard) || (replaced.len()..data.len()).contains(shard);
        let basis = Vec::from_iter((0..shards.len()).map(|it| is_used(&it).then_some(shards[it])));
        compare(code, &basis, &replaced, &shards[..replaced.len()])?;
    }
    Ok(())
}

/// Computes the shard number `wanted` into `out`. `shards` has the data shards and then the parity
/// shards, each as long as `out`.
///
/// # Errors
/// `Inconsistent` if there are more shards than necessary, and they do not all agree.
pub fn decode(
    code: Code,
    shards: &[Option<&[u8]>],
    wanted: usize,
    out: &mut [u8],
) -> Result<(), CodeError> {
    let present = (0..shards.len()).filter(|it| shards[*it].is_some());
    let (mut basis, spare) = (
        shards.to_vec(),
        Vec::from_iter(present.skip(code.data.into())),
    );
    let expected = Vec::from_iter(spare.iter().filter_map(|it| basis[*it].take()));
    if !spare.is_empty() {
        compare(code, &basis, &spare, &expected)?;
    }
    coder(code)?
        .recover(&basis, &[wanted], &mut [out])
        .map_err(|_| CodeError::Shape)
}

/// Checks that the shards with these numbers follow from `basis`.
fn compare(
    code: Code,
    basis: &[Option<&[u8]>],
    numbers: &[usize],
    expected: &[&[u8]],
) -> Result<(), CodeError> {
    let mut computed = Vec::from_iter(expected.iter().map(|shard| vec![0; shard.len()]));
    let mut out = Vec::from_iter(computed.iter_mut().map(Vec::as_mut_slice));
    coder(code)?
        .recover(basis, numbers, &mut out)
        .map_err(|_| CodeError::Shape)?;
    (computed == expected)
        .then_some(())
        .ok_or(CodeError::Inconsistent)
}

/// How many bytes of a shard are stored: all but the blocks of zeros at its end (protocol EC2). So
/// a shard that is rebuilt has the length and the checksum that it had.
pub fn stored_length(shard: &[u8]) -> usize {
    let last = shard
        .chunks(BLOCK as usize)
        .rposition(|block| block.iter().any(|byte| *byte != 0));
    last.map_or(0, |last| shard.len().min((last + 1) * BLOCK as usize))
}

#[cfg(test)]
mod tests {
    use reed_solomon_erasure::galois_8::ReedSolomon;

    use super::*;

    fn stripe(code: Code, data: Vec<Vec<u8>>) -> Vec<Vec<u8>> {
        let mut parity = vec![vec![0xff; data[0].len()]; code.parity.into()];
        let sources = Vec::from_iter(data.iter().map(Vec::as_slice));
        encode(
            code,
            &sources,
            &mut Vec::from_iter(parity.iter_mut().map(Vec::as_mut_slice)),
        )
        .unwrap();
        [data, parity].concat()
    }

    fn random(code: Code, length: usize) -> Vec<Vec<u8>> {
        let mut state = 1_u64;
        let mut byte = || {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            state.to_be_bytes()[0]
        };
        stripe(
            code,
            Vec::from_iter((0..code.data).map(|_| Vec::from_iter((0..length).map(|_| byte())))),
        )
    }

    fn all_codes() -> impl Iterator<Item = Code> {
        (2..=DATA_MAX).flat_map(|data| (1..=PARITY_MAX).map(move |parity| Code { data, parity }))
    }

    /// The vector of docs/internals/format/layout.md. Backblaze has published it for the same
    /// matrix.
    #[test]
    fn the_parity_has_the_golden_bytes() {
        let data = [b"ABCD", b"EFGH", b"IJKL", b"MNOP"].map(|it| it.to_vec());
        let shards = stripe("4+2".parse().unwrap(), data.to_vec());
        assert_eq!(
            shards[4..],
            [[0x51, 0x52, 0x53, 0x49], [0x55, 0x56, 0x57, 0x25]]
        );
    }

    /// The lengths cover the vector instructions and the bytes after them.
    #[test]
    fn another_library_computes_the_same_parity_for_each_code() {
        for (code, length) in
            all_codes().flat_map(|code| [1, 63, 64, 333, 4096].map(|it| (code, it)))
        {
            let other = ReedSolomon::new(code.data.into(), code.parity.into()).unwrap();
            assert_eq!(other.verify(&random(code, length)), Ok(true), "{code}");
        }
    }

    #[test]
    fn both_libraries_decode_each_pattern_of_losses() {
        for code in ["2+1", "2+4", "4+2", "8+3", "12+4"].map(|it| it.parse::<Code>().unwrap()) {
            let (whole, other) = (
                random(code, 77),
                ReedSolomon::new(code.data.into(), code.parity.into()).unwrap(),
            );
            let patterns =
                (1..1_u32 << code.width()).filter(|it| it.count_ones() <= code.parity.into());
            for lost in patterns {
                let is_there = |shard: usize| lost >> shard & 1 == 0;
                let left = Vec::from_iter(
                    (0..code.width()).map(|it| is_there(it).then(|| &whole[it][..])),
                );
                for wanted in (0..code.width()).filter(|it| !is_there(*it)) {
                    let mut out = [0xff; 77];
                    decode(code, &left, wanted, &mut out).unwrap();
                    assert_eq!(out[..], whole[wanted]);
                }
                let mut copies = Vec::from_iter(left.iter().map(|it| it.map(<[u8]>::to_vec)));
                other.reconstruct(&mut copies).unwrap();
                assert_eq!(Vec::from_iter(copies.into_iter().flatten()), whole);
            }
        }
    }

    #[test]
    fn a_spare_shard_reveals_each_wrong_one() {
        let code = Code { data: 4, parity: 2 };
        for wrong in 1..code.width() {
            let mut shards = random(code, 100);
            shards[wrong][99] ^= 1;
            let left =
                Vec::from_iter((0..code.width()).map(|it| (it > 0).then(|| &shards[it][..])));
            assert_eq!(
                decode(code, &left, 0, &mut [0; 100]),
                Err(CodeError::Inconsistent)
            );
        }
    }

    #[test]
    fn shards_of_a_wrong_shape_are_refused() {
        let (code, shard) = (Code { data: 2, parity: 1 }, Some(&[1_u8, 2][..]));
        for (code, shards, wanted) in [
            (code, vec![None, None, shard], 0),
            (code, vec![None, shard], 0),
            (code, vec![None, shard, Some(&[1][..])], 0),
            (code, vec![None, shard, shard], 3),
            (
                Code {
                    data: 200,
                    parity: 1,
                },
                vec![None, shard, shard],
                0,
            ),
        ] {
            assert_eq!(
                decode(code, &shards, wanted, &mut [0; 2]),
                Err(CodeError::Shape)
            );
        }
    }

    #[test]
    fn only_whole_blocks_of_zeros_at_the_end_are_not_stored() {
        let mut shard = [0; 3 * BLOCK as usize];
        assert_eq!(stored_length(&shard), 0);
        shard[BLOCK as usize] = 1;
        assert_eq!(stored_length(&shard), 2 * BLOCK as usize);
    }
}
