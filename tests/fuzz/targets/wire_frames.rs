//! Sends frames of any kind and content to a server and to a client. Neither may panic. The server
//! must keep serving others, and the client must get a result by its deadline.
#![no_main]

use libfuzzer_sys::fuzz_target;
use penstock_fuzz::{Input, frames};

fuzz_target!(
    init: {
        penstock_fuzz::write_seeds(frames::seeds());
    },
    |data: &[u8]| {
        let mut input = Input(data);
        if let Some(mode) = input.byte() {
            frames::run(mode, &mut input);
        }
    }
);
