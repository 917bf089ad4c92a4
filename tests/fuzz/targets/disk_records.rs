//! Opens a disk with any bytes as its records: targets, chunks, checksums, channels, and the
//! position from which the log must be applied.
#![no_main]

use libfuzzer_sys::fuzz_target;
use penstock_fuzz::{Disk, Input, run};

fuzz_target!(
    init: {
        // Target 1 on chain 1, and channel 0 of client 1 with its last update.
        let target = [2, 3, 1, 0, 1];
        let channel = [7, 13, 1, 0, 9, 1, 0, 5, 1, 2, 7, 3, 0x90, 0x4e, 1];
        penstock_fuzz::write_seeds(vec![[&[1, 4][..], &target, &channel].concat()]);
    },
    |data: &[u8]| run(one_disk(Input(data)))
);

async fn one_disk(mut input: Input<'_>) {
    let disk = Disk::new().await;
    let (Some(class), Some(slots)) = (input.byte(), input.byte()) else {
        return;
    };
    disk.put_group(class % 4, slots % 8).await;
    while let (Some(which), Some(value)) = (input.byte(), input.string()) {
        match which % 16 {
            0 => disk.put_record(b"L".to_vec(), value.to_vec()).await,
            1 => disk.put_record(value.to_vec(), b"\x02\x00".to_vec()).await,
            2 | 3 => disk.put_record_of(b'T', which >> 4, value).await,
            4..7 => disk.put_record_of(b'S', which >> 4, value).await,
            7..10 => disk.put_record_of(b'D', which >> 4, value).await,
            _ => disk.put_record_of(b'C', which >> 4, value).await,
        }
    }
    disk.survive().await;
}
