//! Ends the write sessions of files that were closed within a few milliseconds with one request
//! (protocol L1). A program that writes many small files would otherwise cause one for each of
//! them.
//!
//! This is only for files that no other client uses without asking this one first (protocol LE10).
//! Others might wait for the end.

use common::sync::Mutex;
use tokio::sync::{Notify, oneshot};
use types::{
    inode::Inode,
    rpc::meta::{CloseAll, CloseRequest},
    user::Identity,
};

use crate::sessions::Sessions;

/// The most sessions that one request ends.
const TOGETHER_MAX: usize = 64;

/// Sessions that end together.
#[derive(Debug, Default)]
pub(crate) struct Together {
    waiting: Mutex<Vec<Ending>>,
    added: Notify,
}

#[derive(Debug)]
struct Ending {
    identity: Identity,
    request: CloseRequest,
    answer: oneshot::Sender<Option<Inode>>,
}

impl Together {
    /// Ends a session with the next request that `Sessions::end_together` sends. `None` if that
    /// failed, also if other sessions are the reason: the session needs a request of its own.
    pub(crate) async fn end(&self, identity: &Identity, request: &CloseRequest) -> Option<Inode> {
        let (answer, answered) = oneshot::channel();
        self.waiting.lock().push(Ending {
            identity: identity.clone(),
            request: request.clone(),
            answer,
        });
        self.added.notify_one();
        answered.await.ok()?
    }

    /// Those of one user, because a request is made on behalf of one.
    fn take(&self) -> Vec<Ending> {
        let mut waiting = self.waiting.lock();
        let Some(user) = waiting.first().map(|first| first.identity.clone()) else {
            return Vec::new();
        };
        let is_next = |ending: &mut Ending| ending.identity == user;
        waiting.extract_if(.., is_next).take(TOGETHER_MAX).collect()
    }
}

impl Sessions {
    /// Sends the requests, until it is dropped. A single file has a request of its own.
    pub(crate) async fn end_together(&self, together: &Together, is_one: bool) {
        loop {
            let endings = together.take();
            match &endings[..] {
                [] => together.added.notified().await,
                [_] if is_one => tell(endings, vec![None]),
                [first, ..] => {
                    let requests = endings.iter().map(|ending| ending.request.clone());
                    let closed = self.close_all(&first.identity, requests.collect()).await;
                    tell(endings, closed);
                }
            }
        }
    }

    async fn close_all(
        &self,
        identity: &Identity,
        requests: Vec<CloseRequest>,
    ) -> Vec<Option<Inode>> {
        let reply = self.ctx.send::<CloseAll>(identity, &requests).await;
        let Ok(Some(closed)) = reply.value else {
            return vec![None; requests.len()];
        };
        for inode in &closed {
            self.ctx.cache.changed_to(inode, reply.since);
        }
        closed.into_iter().map(Some).collect()
    }
}

fn tell(endings: Vec<Ending>, closed: Vec<Option<Inode>>) {
    for (ending, closed) in endings.into_iter().zip(closed) {
        // Without a receiver, the file system is being dropped.
        let _gone = ending.answer.send(closed).is_err();
    }
}
