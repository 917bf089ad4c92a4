//! Decodes any bytes as one of the messages. The decoded message must not use more memory than was
//! sent, and must stay the same after encoding and decoding it again.
#![no_main]

use libfuzzer_sys::fuzz_target;
use penstock_fuzz::messages;

fuzz_target!(
    init: {
        penstock_fuzz::write_seeds(messages::seeds());
    },
    |data: &[u8]| {
        if let Some((&which, body)) = data.split_first_chunk() {
            messages::read(u16::from_le_bytes(which), body);
        }
    }
);
