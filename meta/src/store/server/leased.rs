//! `LEAS` + client (big-endian) -> `Home`: a client that may have leases. **Its write leases end
//! only with this record** (protocol MS9).

use kv::{ReadMode, Transaction};
use serde::{Deserialize, Serialize};
use types::{
    codec::Versioned,
    id::{ClientId, ProcessId},
};

use crate::{
    error::MetaError,
    store::table::{self, Table},
};

pub(crate) const PREFIX: [u8; 4] = *b"LEAS";
const TABLE: Table<u128, Home> = Table::new(PREFIX);

/// Where a client has its term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Home {
    /// The server.
    pub process: ProcessId,
    /// `FollowRequest::moves` of the request that has brought the client there.
    pub moves: u64,
    /// The server has ended in order, and the client has given up its leases on names and
    /// attributes.
    pub has_ended: bool,
}

impl Versioned for Home {
    const VERSION: u16 = 1;
}

/// Writes or removes the record of a client.
pub fn store(txn: &mut dyn Transaction, client: ClientId, home: Option<&Home>) {
    match home {
        Some(home) => TABLE.store(txn, client.0, home),
        None => TABLE.clear(txn, client.0),
    }
}

/// The records of these clients, in one round trip.
pub async fn load(
    txn: &mut dyn Transaction,
    clients: &[ClientId],
    mode: ReadMode,
) -> Result<Vec<Option<Home>>, MetaError> {
    let keys: Vec<Vec<u8>> = clients.iter().map(|client| TABLE.key(client.0)).collect();
    if txn.is_remote() {
        txn.prefetch(keys.clone().into()).await?;
    }
    let mut homes = Vec::with_capacity(keys.len());
    for key in keys {
        homes.push(table::load(txn, &key, mode).await?);
    }
    Ok(homes)
}

/// The clients that may have leases.
pub async fn all(txn: &mut dyn Transaction) -> Result<Vec<(ClientId, Home)>, MetaError> {
    let all = TABLE
        .all(txn, TABLE.after(None), ReadMode::Snapshot)
        .await?;
    Ok(all.into_iter().map(|(id, it)| (ClientId(id), it)).collect())
}

#[cfg(test)]
mod tests {
    use kv::{Kv, mem::MemKv};

    use super::*;

    #[tokio::test]
    async fn clients_are_listed_until_they_are_cleared() {
        let (kv, [one, other]) = (MemKv::new(), [1, 1 << 100].map(ClientId));
        let home = Home {
            process: ProcessId(5),
            moves: 300,
            has_ended: true,
        };
        assert_eq!(types::codec::encode(&home), b"\x01\0\x05\xac\x02\x01");
        let mut txn = kv.begin();
        store(&mut *txn, one, Some(&home));
        store(&mut *txn, other, Some(&home));
        store(&mut *txn, one, None);
        assert_eq!(all(&mut *txn).await, Ok(vec![(other, home)]));
    }
}
