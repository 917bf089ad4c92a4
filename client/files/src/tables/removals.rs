//! The requests of this client that may remove the last name of a file, while they are under way
//! (protocol DU8).
//!
//! Such a request lists the files that are open when it is sent. **A file that is opened after that
//! is not kept.** So such an open waits for the result, and fails if the file is gone.

use std::{collections::BTreeMap, pin::pin, sync::Arc};

use common::sync::Mutex;
use tokio::sync::Notify;
use types::id::InodeId;

use super::recent::RecentInodes;

/// Which files a request can remove without this client being asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scope {
    /// Any, because the client has no leases.
    Any,
    /// Only the one that it expects, if there is one.
    Expected(Option<InodeId>),
}

/// The running requests that may remove the last name of a file. An open waits for their results.
#[derive(Debug, Default)]
pub(crate) struct Removals {
    under_way: Mutex<UnderWay>,
    ended: Notify,
    /// The inodes whose names the last requests have changed.
    pub(crate) changed: RecentInodes,
}

#[derive(Debug, Default)]
struct UnderWay {
    last: u64,
    requests: BTreeMap<u64, Scope>,
}

/// A request that is under way until this is dropped.
#[derive(Debug)]
pub(crate) struct Removal {
    all: Arc<Removals>,
    number: u64,
}

impl Drop for Removal {
    fn drop(&mut self) {
        self.all.under_way.lock().requests.remove(&self.number);
        self.all.ended.notify_waiters();
    }
}

impl Removals {
    /// To be called before the open files are listed.
    pub(crate) fn begin(self: &Arc<Self>, scope: Scope) -> Removal {
        let under_way = &mut *self.under_way.lock();
        under_way.last += 1;
        under_way.requests.insert(under_way.last, scope);
        Removal {
            all: self.clone(),
            number: under_way.last,
        }
    }

    /// Waits for the requests that can remove a file which has just been opened. Later requests
    /// list the file.
    pub(crate) async fn until_ended(&self, inode: InodeId) {
        let last = self.under_way.lock().last;
        loop {
            let mut ended = pin!(self.ended.notified());
            ended.as_mut().enable();
            if !self.can_remove(inode, last) {
                return;
            }
            ended.await;
        }
    }

    fn can_remove(&self, inode: InodeId, last: u64) -> bool {
        let under_way = self.under_way.lock();
        let mut earlier = under_way.requests.range(..=last);
        earlier.any(|(_, scope)| [Scope::Any, Scope::Expected(Some(inode))].contains(scope))
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn an_open_waits_only_for_earlier_requests_that_can_remove_its_file() {
        let (removals, file) = (Arc::<Removals>::default(), InodeId(5));
        for (scope, waits) in [
            (Scope::Any, true),
            (Scope::Expected(Some(file)), true),
            (Scope::Expected(Some(InodeId(6))), false),
            (Scope::Expected(None), false),
        ] {
            let removal = removals.begin(scope);
            let mut open = pin!(removals.until_ended(file));
            assert_eq!(open.as_mut().now_or_never().is_none(), waits, "{scope:?}");
            let _later = removals.begin(Scope::Any);
            drop(removal);
            assert!(!waits || open.now_or_never().is_some());
        }
    }
}
