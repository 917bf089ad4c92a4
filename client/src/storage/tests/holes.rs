//! Holes in files with layers, and how many requests they cost (protocol LY12).

use std::collections::BTreeSet;

use types::{chunk::ChunkId, code::Code, id::InodeId, layer::Stack, layout::FILE_LENGTH_MAX};

use super::{CHUNK, Fixture, INODE};
use crate::Layers;

const TOP: InodeId = InodeId(90);
/// The last chunk of the longest file.
const LAST: u32 = u32::MAX - 1;

/// A file of this length whose frozen layer has the chunks `frozen`, and whose top has `own`.
fn file(fixture: &Fixture, length: u64, frozen: &[u32], own: &[u32]) -> Layers {
    let mut disk = fixture.disk.lock();
    disk.chunks.clear();
    for (inode, indices) in [(INODE, frozen), (TOP, own)] {
        for &index in indices {
            disk.chunks.insert(ChunkId { inode, index }, vec![1; 10]);
        }
    }
    let mut stack = Stack::ordinary(INODE);
    stack.freeze(&fixture.layout, length);
    stack.top = Some(TOP);
    Layers::new(INODE, stack, fixture.layout.clone())
}

async fn data_of(fixture: &Fixture, layers: &Layers) -> Vec<u32> {
    let lengths = fixture.client.visible_lengths(layers).await.unwrap();
    Vec::from_iter(lengths.into_iter().filter(|it| it.1 > 0).map(|it| it.0))
}

#[tokio::test(start_paused = true)]
async fn a_punch_sends_updates_only_for_chunks_that_exist() {
    let fixture = Fixture::new().await;
    let layers = file(&fixture, FILE_LENGTH_MAX, &[0, 7, 1 << 30], &[7, LAST]);
    let client = &fixture.client;
    client.punch_layers(&layers, 1..=LAST).await.unwrap();
    {
        let disk = fixture.disk.lock();
        // A listing for each layer and chain, and two updates for each of three chunks.
        assert_eq!((disk.listings, disk.arrived.len()), (4, 6));
    }
    assert_eq!(data_of(&fixture, &layers).await, [0]);
}

#[tokio::test(start_paused = true)]
async fn a_seek_lists_only_the_chunks_that_follow_its_offset() {
    let fixture = Fixture::new().await;
    let frozen = Vec::from_iter((0..1000).map(|number| number << 20));
    let layers = file(&fixture, FILE_LENGTH_MAX, &frozen, &[LAST]);
    let (client, middle) = (&fixture.client, frozen[500]);
    let found = [
        client.next_data_in(&layers, middle - 9..=LAST).await,
        client.next_hole_in(&layers, middle..=LAST).await,
        client.next_data_in(&layers, frozen[999] + 1..=LAST).await,
    ];
    assert_eq!(found, [middle, middle + 1, LAST].map(|it| Ok(Some(it))));
    assert_eq!(fixture.disk.lock().listings, 3 * 4);
}

#[tokio::test(start_paused = true)]
async fn seeks_and_punches_are_right_for_each_range() {
    let fixture = Fixture::new().await;
    // The limit hides the frozen chunk 10. A page has two chunks, so the ranges span several.
    let (frozen, own) = ([0, 1, 2, 3, 4, 6, 8, 10], [3, 5, 11, 12]);
    let (client, length) = (&fixture.client, 9 * u64::from(CHUNK) - 1);
    for range in (0..14).flat_map(|first| (first..14).map(move |last| first..=last)) {
        let layers = file(&fixture, length, &frozen, &own);
        let mut data = BTreeSet::from([0, 1, 2, 3, 4, 5, 6, 8, 11, 12]);
        assert_eq!(
            client.next_hole_in(&layers, range.clone()).await,
            Ok(range.clone().find(|it| !data.contains(it)))
        );
        client.punch_layers(&layers, range.clone()).await.unwrap();
        data.retain(|it| !range.contains(it));
        assert_eq!(
            client.next_data_in(&layers, *range.start()..=LAST).await,
            Ok(data.range(range.start()..).next().copied())
        );
        assert_eq!(data_of(&fixture, &layers).await, Vec::from_iter(data));
    }
}

#[tokio::test(start_paused = true)]
async fn a_coded_layer_is_data_up_to_its_limit() {
    let fixture = Fixture::new().await;
    let (count, client) = (40_000, &fixture.client);
    let length = u64::from(count) * u64::from(CHUNK);
    let (mut stack, mut coded) = (Stack::ordinary(INODE), fixture.layout.clone());
    coded.rare.edit().coding = Some(Code { data: 2, parity: 1 }.coding(length, CHUNK));
    stack.freeze(&coded, length);
    stack.top = Some(TOP);
    let layers = Layers::new(INODE, stack, fixture.layout.clone());
    client.punch_layers(&layers, 5..=6).await.unwrap();
    let found = [
        client.next_hole_in(&layers, 0..=LAST).await,
        client.next_data_in(&layers, 5..=LAST).await,
        client.next_hole_in(&layers, 7..=LAST).await,
        client.next_data_in(&layers, count..=LAST).await,
    ];
    assert_eq!(found, [Some(5), Some(7), Some(count), None].map(Ok));
}
