//! `INOS` + inode id + session id (big-endian) -> `FileSession`: a file that is open for writing, a
//! program that runs, or a removed file that is still open.

pub mod unreported;

use kv::{KeyRange, RangeOptions, ReadMode, Transaction};
use types::{
    codec,
    id::{ClientId, InodeId, SessionId},
    inode::{Inode, InodeData, InodeFlags},
    session::FileSession,
};

use super::{decode, inode_key};
use crate::{error::MetaError, store::table};

pub(crate) const PREFIX: [u8; 4] = *b"INOS";

/// The key of a session.
pub fn key(inode: InodeId, session: SessionId) -> Vec<u8> {
    [&inode_key(PREFIX, inode)[..], &session.0.to_be_bytes()].concat()
}

/// All sessions of a file.
pub fn range(inode: InodeId) -> KeyRange {
    KeyRange::prefix(&inode_key(PREFIX, inode))
}

/// All sessions of all files.
pub fn range_of_all() -> KeyRange {
    KeyRange::prefix(&PREFIX)
}

/// A session.
pub async fn load(
    txn: &mut dyn Transaction,
    inode: InodeId,
    session: SessionId,
) -> Result<Option<FileSession>, MetaError> {
    let key = key(inode, session);
    table::load(txn, &key, ReadMode::Serializable).await
}

/// Writes a session.
pub fn store(txn: &mut dyn Transaction, session: &FileSession) {
    txn.set(&key(session.inode, session.id), &codec::encode(session));
}

/// Removes a session.
pub fn clear(txn: &mut dyn Transaction, inode: InodeId, session: SessionId) {
    txn.clear(&key(inode, session));
}

/// Whether a file has a session other than `except`. Conflicts when a session is added or removed
/// meanwhile.
pub async fn any(
    txn: &mut dyn Transaction,
    inode: InodeId,
    except: Option<SessionId>,
) -> Result<bool, MetaError> {
    let options = RangeOptions {
        limit: 2,
        reverse: false,
    };
    let except = except.map(|session| key(inode, session));
    let mut left = Some(range(inode));
    while let Some(range) = left {
        let page = txn
            .get_range(range.clone(), options, ReadMode::Serializable)
            .await?;
        let mut keys = page.items.iter().map(|(key, _)| key.as_ref());
        if keys.any(|key| except.as_deref() != Some(key)) {
            return Ok(true);
        }
        left = page.rest(&range, false);
    }
    Ok(false)
}

/// The sessions of clients other than `client` that run the file as a program, or those that write
/// it.
pub async fn elsewhere(
    txn: &mut dyn Transaction,
    inode: InodeId,
    client: ClientId,
    runs: bool,
    mode: ReadMode,
) -> Result<Vec<FileSession>, MetaError> {
    let mut found = list(txn, inode, mode).await?;
    found.retain(|session| session.runs == runs && session.client != client);
    Ok(found)
}

/// The client that has a file open for writing, if there is exactly one. Conflicts with nothing.
pub async fn only_writer(
    txn: &mut dyn Transaction,
    inode: InodeId,
) -> Result<Option<ClientId>, MetaError> {
    Ok(only_writer_among(
        &list(txn, inode, ReadMode::Snapshot).await?,
    ))
}

/// The client that writes through these sessions of a file, if there is exactly one.
pub fn only_writer_among(sessions: &[FileSession]) -> Option<ClientId> {
    let mut writers = sessions.iter().filter(|session| !session.runs);
    let first = writers.next().map(|session| session.client);
    first.filter(|first| writers.all(|session| session.client == *first))
}

/// The sessions of all files whose keys are neighbours of this one (see `inode_key`).
pub fn range_of_neighbours(inode: InodeId) -> KeyRange {
    let [shared @ .., _] = inode_key(PREFIX, inode);
    KeyRange::prefix(&shared)
}

/// All sessions of a file.
pub async fn list(
    txn: &mut dyn Transaction,
    inode: InodeId,
    mode: ReadMode,
) -> Result<Vec<FileSession>, MetaError> {
    let items = kv::read_all(txn, range(inode), mode).await?;
    items.iter().map(|(key, value)| read(key, value)).collect()
}

/// Decodes the value of a session's key.
pub fn read(key: &[u8], value: &[u8]) -> Result<FileSession, MetaError> {
    decode(key, value)
}

/// Whether the chunks or the length of a file may change without a request that begins a write.
pub(crate) async fn is_busy(txn: &mut dyn Transaction, file: &Inode) -> Result<bool, MetaError> {
    if matches!(
        file.data,
        InodeData::File {
            truncating: Some(_),
            ..
        }
    ) {
        return Ok(true);
    }
    Ok(file.stack().top.is_some()
        && (file.flags.contains(InodeFlags::MAY_BE_WRITTEN) || has_writer(txn, file.id).await?))
}

/// Whether a client has the file open for writing. Conflicts when a session begins or ends.
pub(crate) async fn has_writer(
    txn: &mut dyn Transaction,
    file: InodeId,
) -> Result<bool, MetaError> {
    let sessions = list(txn, file, ReadMode::Serializable).await?;
    Ok(sessions.iter().any(|session| !session.runs))
}

#[cfg(test)]
mod tests {
    use kv::{Kv, mem::MemKv};

    use super::*;

    #[tokio::test]
    async fn a_session_is_found_until_it_is_cleared() {
        let kv = MemKv::new();
        let mut txn = kv.begin();
        let (inode, id) = (InodeId(3), SessionId(0x0a0b));
        let session = FileSession {
            id,
            inode,
            client: ClientId(4),
            opened_ns: 5,
            runs: true,
        };
        assert_eq!(any(&mut *txn, inode, None).await, Ok(false));
        store(&mut *txn, &session);
        assert!(key(inode, id).ends_with(b"\0\0\x0a\x0b"));
        assert_eq!(load(&mut *txn, inode, id).await, Ok(Some(session)));
        assert_eq!(any(&mut *txn, inode, None).await, Ok(true));
        for (client, runs) in [(4, false), (5, true)] {
            let sessions =
                elsewhere(&mut *txn, inode, ClientId(client), true, ReadMode::Snapshot).await;
            assert_eq!(sessions.unwrap().len(), usize::from(runs));
        }
        assert_eq!(any(&mut *txn, inode, Some(id)).await, Ok(false));
        assert_eq!(any(&mut *txn, inode, Some(SessionId(1))).await, Ok(true));
        clear(&mut *txn, inode, id);
        assert_eq!(any(&mut *txn, inode, None).await, Ok(false));
    }
}
