//! The space that a file has in its quota (protocol QU3, QU5).

use types::inode::InodeFlags;

use super::*;

const WRITE_TAKES: Duration = Duration::from_millis(10);

/// The count of the data lacks a write that is on its way. Another client must not get that space.
#[tokio::test(start_paused = true)]
async fn the_space_of_a_write_is_not_given_back_while_it_is_under_way() {
    for is_allocated in [false, true] {
        let fixture = fixture().await;
        {
            let mut world = fixture.world.lock();
            (world.length, world.holes) = (1000, 1000);
            (world.flags, world.write_takes) = (InodeFlags::COUNTED, WRITE_TAKES);
        }
        let (handle, files) = (fixture.open(Access::Write).await, &fixture.files);
        if is_allocated {
            let allocation = Allocation {
                zeroes: false,
                extends: true,
            };
            fixture.world.lock().holes = 2000;
            let allocated = files.allocate(&fixture.identity, handle, 0..2000, allocation);
            allocated.await.unwrap();
        }
        let asked = async {
            files.env().sleep(WRITE_TAKES / 2).await;
            files.parts.quotas.give_up_unused(FILE).await;
        };
        tokio::join!(fixture.write(handle, 0, &[1; 600]), asked);
        assert_eq!(fixture.world.lock().reserved, 600, "{is_allocated}");

        // Afterwards, only the count matters.
        let length = fixture.world.lock().length;
        fixture.world.lock().holes = length - 100;
        files.parts.quotas.give_up_unused(FILE).await;
        assert_eq!(fixture.world.lock().reserved, 100, "{is_allocated}");
    }
}

/// A count between the two writes takes the place of the first one for a hole.
#[tokio::test(start_paused = true)]
async fn a_write_that_was_overtaken_asks_for_another_count() {
    let fixture = fixture().await;
    fixture.world.lock().flags = InodeFlags::COUNTED;
    let (handle, files) = (fixture.open(Access::Write).await, &fixture.files);
    let file = files.ctx.files.get(FILE).unwrap();
    let counts = || file.draft().is_some_and(|it| it.report.count_holes);
    fixture.world.lock().write_takes = WRITE_TAKES;
    let overtake = async {
        files.env().sleep(WRITE_TAKES / 2).await;
        fixture.world.lock().write_takes = Duration::ZERO;
        let later = 2 * u64::from(file.layout.chunk_size);
        fixture.write(handle, later, &[2; 10]).await;
        assert!(counts());
        files.parts.quotas.give_up_unused(FILE).await;
        assert!(!counts());
    };
    tokio::join!(fixture.write(handle, 0, &[1; 600]), overtake);
    assert!(counts());
}
