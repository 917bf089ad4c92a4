//! Makes requests, reads and writes wait for the write-back log (protocol DG9 to DG11).

use std::pin::pin;

use types::{
    id::InodeId,
    rpc::{Rpc as _, meta},
    status::Status,
};

use super::{Context, disconnected};
use crate::{
    delegations::{Order, order::Passed, state::State},
    operation,
};

impl Context {
    /// Waits until `is_done` holds for the state, as long as the operation may.
    pub(crate) async fn until_log(
        &self,
        is_done: impl Fn(&mut State) -> Result<bool, Status>,
    ) -> Result<(), Status> {
        let (delegations, mut ended) = (&self.delegations, self.connection.0.signal());
        let waiting = async {
            loop {
                let progress = pin!(delegations.progress.notified());
                if is_done(&mut delegations.lock())? {
                    return Ok(());
                }
                self.check_connected()?;
                tokio::select! {
                    biased;
                    () = progress => {}
                    () = ended.wait() => return Err(disconnected()),
                }
            }
        };
        let _step = common::trace::step("write-back log", common::trace::Subject::None);
        operation::wait(self.env(), Box::pin(waiting))
            .await?
            .map_err(Status::refused)
    }

    /// Waits until the entry with this number is committed, or the mount is fenced.
    pub(crate) async fn until_committed(&self, number: u64) -> Result<(), Status> {
        crate::metrics::awaited(meta::WriteBack::NAME);
        self.delegations.lock().log.hurry(number, self.env().now());
        self.until_log(|it| Ok(it.log.committed() >= number || it.fence.is_some()))
            .await
    }

    /// Waits until a request may be sent.
    ///
    /// # Errors
    /// `DataLost` for a change on a fenced mount; `DeadlineExceeded`.
    pub(crate) async fn pass(&self, order: Order) -> Result<Passed<'_>, Status> {
        let delegations = &self.delegations;
        let mut passed = Passed {
            delegations,
            epoch: None,
            behind: None,
            is_open: false,
        };
        let is_read = matches!(order, Order::Free | Order::Read(_));
        if order == Order::Free || delegations.is_idle() && !delegations.is_enabled() {
            return Ok(passed);
        }
        let awaited = {
            // Under the lock, so that the reply is older than each later change.
            let (mut state, since) = (delegations.lock(), self.leases().asks());
            let last = state.log.last_change().filter(|_| state.fence.is_none());
            passed.behind = Some((since, state.log.committed(), last.unwrap_or(0)));
            match order {
                Order::Read(inode) | Order::Session(inode) => {
                    state.log.let_go(inode, since.asked);
                    last.and(state.log.last_change_of(inode))
                }
                Order::Report(inode) | Order::Change(inode) => {
                    state.log.let_go(inode, since.asked);
                    last
                }
                Order::Free | Order::Unresolved | Order::Recalling => last,
            }
        };
        if let Some(number) = awaited {
            Box::pin(self.until_committed(number)).await?;
        }
        if !is_read {
            let state = delegations.lock();
            if matches!(
                order,
                Order::Change(_) | Order::Unresolved | Order::Recalling
            ) {
                state.check_fence()?;
            }
            passed.epoch = state.epoch_for(order);
            passed.is_open = matches!(order, Order::Change(_));
        }
        Ok(passed)
    }

    /// Waits until data of a file may be sent to the chains.
    pub(crate) async fn until_writable(&self, file: InodeId) -> Result<(), Status> {
        if !self.delegations.is_idle() {
            Box::pin(self.pass(Order::Change(file)))
                .await?
                .note_outcome();
            Box::pin(self.until_log(|it| it.has_stored(Some(file)))).await?;
        }
        Ok(())
    }

    /// Waits until the chains have all data of a file that no buffer has.
    pub(crate) async fn until_readable(&self, file: InodeId) -> Result<(), Status> {
        if self.delegations.has_data_of(file) {
            Box::pin(self.pass(Order::Read(file))).await?;
            Box::pin(self.until_log(|it| it.has_stored(Some(file)))).await?;
        }
        Ok(())
    }

    /// Waits until all changes so far are durable, for an fsync of this inode (protocol DG10).
    pub(crate) async fn until_durable(&self, inode: InodeId) -> Result<(), Status> {
        self.delegations.note_durable(inode);
        if !self.delegations.is_idle() {
            Box::pin(self.pass(Order::Change(inode)))
                .await?
                .note_outcome();
            Box::pin(self.until_log(|it| it.has_stored(None))).await?;
        }
        Ok(())
    }

    /// Commits the log, and ends its epoch, because the client ends.
    pub(crate) async fn end_log(&self) {
        self.delegations.enable(false);
        self.delegations.lock().end_at_once(self.env().now());
        self.delegations.may_send.notify_one();
        if let Err(status) = self
            .until_log(|it| Ok(!it.has_begun() && it.refused.is_empty()))
            .await
        {
            tracing::warn!(%status, "the write-back log is not committed");
        }
    }
}
