//! Files that get their name when they are complete (protocol TR7).

use discovery::OPERATION_LIMIT;
use futures::future::join_all;
use types::rpc::meta::UNNAMED_MAX;

use super::*;
use crate::ops::publish::STOCK_AGE_MAX;

fn publisher() -> Publisher {
    let mode = NewMode {
        mode: 0o644,
        umask: 0,
    };
    Publisher::new(Identity::root(), ROOT_INODE, mode)
}

impl Fixture {
    async fn publish(&self, publisher: &Publisher) -> Result<(), Status> {
        let published = self
            .files
            .publish(publisher, NEW, b"value", IfTaken::Replace);
        published.await
    }

    /// The number of sessions that have ended since the last call of `asked`, and the other
    /// requests.
    async fn closes_and_others(&self) -> (u32, Vec<Asked>) {
        self.files.ctx.background.idle().await;
        let is_close = |asked: &Asked| matches!(asked, Asked::Close(_, None));
        let (closes, others): (Vec<_>, _) = self.asked().into_iter().partition(is_close);
        (u32::try_from(closes.len()).unwrap(), others)
    }
}

#[tokio::test(start_paused = true)]
async fn a_stock_is_used_until_it_is_old() {
    let (fixture, publisher) = (fixture().await, publisher());
    let requests = [Asked::CreateUnnamed, Asked::Write, Asked::Publish(5)];
    for expected in [&requests[..], &requests[1..]] {
        fixture.publish(&publisher).await.unwrap();
        assert_eq!(fixture.asked(), expected);
    }
    tokio::time::advance(STOCK_AGE_MAX).await;
    fixture.publish(&publisher).await.unwrap();
    let expected = (UNNAMED_MAX - 2, requests.to_vec());
    assert_eq!(fixture.closes_and_others().await, expected);
    fixture.files.discard_stock(&publisher).await;
    let expected = (UNNAMED_MAX - 1, Vec::new());
    assert_eq!(fixture.closes_and_others().await, expected);
}

#[tokio::test(start_paused = true)]
async fn a_stock_that_the_server_has_lost_is_replaced() {
    let (fixture, publisher) = (fixture().await, publisher());
    fixture.publish(&publisher).await.unwrap();
    fixture.asked();
    fixture.world.lock().is_lost = true;
    fixture.publish(&publisher).await.unwrap();
    let attempt = [Asked::Write, Asked::Publish(5)];
    let requests = [&attempt[..], &[Asked::CreateUnnamed], &attempt].concat();
    let expected = (UNNAMED_MAX - 1, requests);
    assert_eq!(fixture.closes_and_others().await, expected);
}

#[tokio::test(start_paused = true)]
async fn tasks_that_wait_for_the_stock_fail_together() {
    let (fixture, publisher) = (fixture().await, publisher());
    fixture.world.lock().hangs = true;
    let began = fixture.files.env().now();
    let results = join_all((0..5).map(|_| fixture.publish(&publisher))).await;
    assert!(results.iter().all(Result::is_err));
    assert!(fixture.files.env().now() - began < 2 * OPERATION_LIMIT);
}
