//! Slow and dead connections (protocol GR1).

use futures::future::join_all;
use tokio::net::TcpListener;

use super::*;

/// A client with one connection, and a server behind a link that carries `step` bytes towards it
/// every 10 ms, up to `total`. Also returns the count of these bytes.
async fn behind_link(step: usize, total: usize) -> (Fixture, Endpoint, String, Arc<AtomicUsize>) {
    let fixture = Fixture::new(NetConfig {
        bulk_connections: 0,
        ..NetConfig::default()
    });
    let (_, server) = fixture.serve("127.0.0.1:0").await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, carried) = (
        listener.local_addr().unwrap().to_string(),
        Arc::<AtomicUsize>::default(),
    );
    let (env, counted) = (fixture.env.clone(), carried.clone());
    fixture.env.spawn_detached("link", async move {
        let (mut from_client, mut to_client) = listener.accept().await.unwrap().0.into_split();
        let (mut from_server, mut to_server) =
            TcpStream::connect(server).await.unwrap().into_split();
        let forward = async {
            let mut piece = vec![0; step];
            while let Ok(count @ 1..) = from_client.read(&mut piece).await
                && counted.fetch_add(count, Ordering::Relaxed) < total
            {
                to_server.write_all(&piece[..count]).await.unwrap();
                env.sleep(Duration::from_millis(10)).await;
            }
        };
        drop(tokio::join!(
            forward,
            tokio::io::copy(&mut from_server, &mut to_client)
        ));
    });
    let client = fixture.endpoint();
    (fixture, client, address, carried)
}

fn payload(client: &Endpoint) -> Bulk {
    Bulk::source(client.buffers().allocate_zeroed(1 << 20).freeze())
}

#[tokio::test]
async fn a_slow_payload_and_a_slow_handler_keep_their_connection() {
    let (fixture, client, address, _) = behind_link(3000, usize::MAX).await;
    assert_eq!(
        fixture
            .length(&client, &address, 3500, payload(&client))
            .await,
        Ok(1 << 20)
    );
}

#[tokio::test]
async fn a_payload_that_stands_still_ends_its_connection() {
    // The server knows nothing of the first request, and reports no progress with the second.
    for total in [HEADER_LENGTH, 100_000] {
        let (fixture, client, address, _) = behind_link(1 << 16, total).await;
        let status = fixture
            .length(&client, &address, 0, payload(&client))
            .await
            .unwrap_err();
        assert!(status.message.contains("makes no progress"), "{status}");
    }
}

#[tokio::test]
async fn the_queued_payload_of_ended_calls_is_not_sent() {
    let (fixture, client, address, carried) = behind_link(1 << 16, usize::MAX).await;
    assert!(fixture.is_serving(&client, &address).await);
    let calls = join_all((0..60).map(|_| fixture.length(&client, &address, 0, payload(&client))));
    assert!(
        fixture
            .env
            .timeout(Duration::from_millis(100), calls)
            .await
            .is_err()
    );
    assert!(fixture.is_serving(&client, &address).await);
    assert!(carried.load(Ordering::Relaxed) < 30 << 20);
}
