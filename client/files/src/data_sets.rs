//! Reads files of data sets, and counts what programs read of them (protocol DS5 and DS19). These files are like others, but their
//! chunks may still be in a bucket.

use std::{collections::BTreeMap, time::Duration};

use client::{Found, StorageClient};
use common::{buf::RegisteredBuf, sync::Mutex};
use types::{
    data_set::DataSetUse,
    id::InodeId,
    rpc::meta::{CountUse, CountUseRequest},
    status::Status,
    user::Identity,
};

use crate::{FileSystem, open_file::OpenFile};

/// How long a report may take. If it fails, its numbers are lost.
const REPORT_LIMIT: Duration = Duration::from_secs(2);

/// What programs have read of each data set since the last report.
#[derive(Debug, Default)]
pub(crate) struct Uses(Mutex<BTreeMap<InodeId, DataSetUse>>);

impl Uses {
    /// Fills `buf` with the bytes of a file from `offset` on, as `StorageClient::read` does.
    pub(crate) async fn read(
        &self,
        storage: &StorageClient,
        file: &OpenFile,
        offset: u64,
        buf: RegisteredBuf,
    ) -> (Result<Found, Status>, RegisteredBuf) {
        let Some(set) = file.data_set else {
            return storage.read(file.inode, &file.layout, offset, buf).await;
        };
        let length = buf.len() as u64;
        let read = storage.read_or_fetch(file.inode, &file.layout, offset, buf);
        // In a box, because ordinary reads should not carry its memory.
        let (missed, buf) = Box::pin(read).await;
        let found = missed.map(|missed| {
            let mut uses = self.0.lock();
            let read = uses.entry(set).or_default();
            read.read_bytes += length;
            read.missed_bytes += missed as u64;
            Found::All
        });
        (found, buf)
    }
}

impl FileSystem {
    /// Reports what programs have read of data sets.
    pub(crate) async fn report_uses(&self) {
        let uses = std::mem::take(&mut *self.shared.uses.0.lock());
        for (data_set, added) in uses {
            let request = CountUseRequest { data_set, added };
            let deadline = self.env().now() + REPORT_LIMIT;
            let meta = &self.shared.client.meta;
            let own = Identity::of_client();
            let counted = meta.call_until::<CountUse>(&own, &request, deadline);
            if let Err(status) = counted.await {
                tracing::debug!(%data_set, %status, "cannot report what was read");
            }
        }
    }
}
