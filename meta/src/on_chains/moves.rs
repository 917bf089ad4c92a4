//! The side of the chains in a move of the namespace (protocol FD9). Errors are sentences for the
//! operator.

use common::data_dir::DataDir;
use kv::{
    Frozen, KeyRange,
    logged::{Cache, entry_of_records},
};
use types::{
    checksum::Checksum, id::NamespaceId, rpc::mgmtd::RecordStoredNamespaceRequest,
    stored_namespace::StoredNamespace,
};

use super::{
    Applied,
    caches::{CHOSEN, EndOfLog},
    files::Files,
    frames::{Cursor, Head, Position, Reader},
};

/// Why a command has failed.
pub type Error = Box<dyn std::error::Error + Send + Sync>;

/// Whether a store has never been a cache of a log, as after a restore.
pub(crate) async fn is_restored(cache: &dyn Cache) -> Result<bool, Error> {
    Ok(Applied::of(cache).await?.1.is_none())
}

/// The checksum of all records, as an image has them.
pub(crate) async fn checksum(store: &dyn Frozen) -> Result<(usize, Checksum), Error> {
    let (mut left, mut sum) = (Some(KeyRange::all()), Default::default());
    while let Some(range) = left {
        let page = store.page(&range).await?;
        add(&mut sum, &entry_of_records(&page.items));
        left = page.rest(&range, false);
    }
    Ok(sum)
}

fn add(sum: &mut (usize, Checksum), bytes: &[u8]) {
    *sum = (sum.0 + bytes.len(), sum.1.append(bytes));
}

impl Files {
    /// Checks that a store has applied the whole log. Returns its end, unless it is sealed.
    pub(crate) async fn open_end(
        &self,
        stored: &StoredNamespace,
        cache: &dyn Cache,
    ) -> Result<Option<u64>, Error> {
        let cursor = Applied::of(cache)
            .await?
            .1
            .map(|it| it.position.cursor)
            .filter(|it| it.file == stored.log.id && stored.next_log.is_none());
        let length = self.length(&stored.log).await?;
        match cursor.and_then(|it| length.checked_sub(it.offset)) {
Some(0) => Ok(Some(length)),
Some(1) => Ok(None),
_ => Err("the store of this server is not at the end of the log. Start this server alone, wait until it serves, and stop it again".into()),
}
    }

    /// After this no server can change the namespace on the chains, and the store has all of it.
    pub(crate) async fn close_log(
        &self,
        stored: &StoredNamespace,
        cache: &dyn Cache,
    ) -> Result<(), Error> {
        if let Some(length) = self.open_end(stored, cache).await? {
            self.seal(&stored.log, length).await?;
        }
        Ok(())
    }

    /// If the log is sealed, lets the server of this store begin a new one at its next start.
    pub(crate) async fn reopen_log(
        &self,
        stored: &StoredNamespace,
        cache: &dyn Cache,
        data: &DataDir,
    ) -> Result<(), Error> {
        if self.open_end(stored, cache).await?.is_none() {
            data.write(CHOSEN, &EndOfLog::find(&self.storage, stored).await?.text())?;
        }
        Ok(())
    }

    /// Writes an image and an empty log, compares the image with the store, and records both.
    pub(crate) async fn take_in(
        &self,
        store: &dyn Frozen,
        namespace: NamespaceId,
        store_count: u64,
    ) -> Result<(), Error> {
        let log = self.new_log().await?;
        let (image, image_bytes) = self
            .new_image(
                store,
                Position {
                    cursor: Self::begin_of(&log),
                    writer: None,
                },
            )
            .await?;
        let (mut reader, mut sum) = (Reader::new(Cursor::start(image.id)), Default::default());
        while reader.cursor.offset < image_bytes {
            for entry in self
                .read(&image, &mut reader, image_bytes)
                .await?
                .iter()
                .filter(|it| matches!(it.head, Head::Records))
            {
                add(&mut sum, &entry.changes);
            }
        }
        if sum != checksum(store).await? {
            return Err("the copy on the chains differs from the store".into());
        }
        let files = StoredNamespace {
            image,
            image_bytes,
            log,
            next_log: None,
        };
        Ok(self
            .send_record(&RecordStoredNamespaceRequest {
                namespace,
                before: None,
                files,
                store_count,
            })
            .await?)
    }
}
