//! Keyed hashes for the messages of a connection that has begun with TLS (protocol AU16).
//!
//! A packet does not show which process has sent it. So each user of the peer's host who may use
//! its card can send messages to the queue pair of a connection. Only the two ends of the
//! connection have the keys for the hashes.
//!
//! Each direction has its own key and counts its messages. So a message cannot be repeated, left
//! out, or returned to its sender. Payload that travels by READ or WRITE has no such hash.

use blake3::{Hash, Hasher, KEY_LEN, OUT_LEN};
use rustls::Connection;

use super::RdmaError;

/// The bytes of the hash at the end of each message.
pub(super) const HASH_BYTES: usize = OUT_LEN;
/// Distinguishes these keys from others of the same session (RFC 8446, section 7.5).
const LABEL: &[u8] = b"EXPORTER-penstock-rdma";

/// The keys and counts of one side of a connection.
pub(crate) struct Seal {
    sent: Direction,
    received: Direction,
}

struct Direction {
    key: [u8; KEY_LEN],
    count: u64,
}

impl Direction {
    /// The hash of the next message.
    fn next(&mut self, bytes: &[u8]) -> Hash {
        let mut hasher = Hasher::new_keyed(&self.key);
        // The bytes come first, because whole blocks of 1 KiB are hashed in parallel.
        hasher.update(bytes).update(&self.count.to_le_bytes());
        self.count += 1;
        hasher.finalize()
    }
}

impl Seal {
    /// Derives the keys from a session. `None` if its handshake is not complete.
    pub(crate) fn of(session: &Connection) -> Option<Self> {
        let key = |sender: &[u8]| {
            let key = session.export_keying_material([0; KEY_LEN], LABEL, Some(sender));
            key.ok()
        };
        let (client, server) = (key(b"client")?, key(b"server")?);
        Some(match session {
            Connection::Client(_) => Self::new(client, server),
            Connection::Server(_) => Self::new(server, client),
        })
    }

    pub(super) fn new(sent: [u8; KEY_LEN], received: [u8; KEY_LEN]) -> Self {
        let [sent, received] = [sent, received].map(|key| Direction { key, count: 0 });
        Self { sent, received }
    }

    /// Appends the hash to the first `length` bytes of `message`, which has space for it. Returns
    /// the new length.
    pub(super) fn append(&mut self, message: &mut [u8], length: usize) -> usize {
        let hash = self.sent.next(&message[..length]);
        message[length..length + HASH_BYTES].copy_from_slice(hash.as_bytes());
        length + HASH_BYTES
    }

    /// Checks the next message that has arrived. Returns its length without the hash.
    pub(super) fn check(&mut self, message: &[u8]) -> Result<usize, RdmaError> {
        match message.split_last_chunk::<HASH_BYTES>() {
            // Hashes are compared in constant time.
            Some((bytes, hash)) if self.received.next(bytes) == *hash => Ok(bytes.len()),
            _ => Err(RdmaError::Forged),
        }
    }
}

#[cfg(test)]
mod tests {
    use types::access::{Principal, Role};

    use super::*;
    use crate::protection::{Afterwards, Grants, Protection, SecretKey};

    fn protection() -> Protection {
        let key = SecretKey::generate().unwrap();
        let protection = Protection::new(&key, Afterwards::Plain).unwrap();
        let principal = Principal {
            name: "both sides".to_owned(),
            role: Role::Admin,
            node: None,
            invited: false,
        };
        let list = [(protection.own_key().unwrap(), principal)];
        protection.set_principals(list.into(), Grants::new());
        protection
    }

    /// The client and the server after a handshake.
    fn sessions(protection: &Protection) -> [Connection; 2] {
        let mut client = protection.connect(protection.own_key().unwrap()).unwrap();
        let mut server = protection.accept().unwrap();
        let pass = |from: &mut Connection, to: &mut Connection| {
            let mut bytes = Vec::new();
            from.write_tls(&mut bytes).unwrap();
            if !bytes.is_empty() {
                to.read_tls(&mut &bytes[..]).unwrap();
                to.process_new_packets().unwrap();
            }
        };
        assert!(Seal::of(&client).is_none());
        while client.is_handshaking() || server.is_handshaking() {
            pass(&mut client, &mut server);
            pass(&mut server, &mut client);
        }
        [client, server]
    }

    fn sealed(seal: &mut Seal, bytes: &[u8]) -> Vec<u8> {
        let mut message = [bytes, &[0; HASH_BYTES]].concat();
        assert_eq!(seal.append(&mut message, bytes.len()), message.len());
        message
    }

    #[test]
    fn only_the_next_message_of_the_peer_is_accepted() {
        let protection = protection();
        let ([client, server], [other, _]) = (sessions(&protection), sessions(&protection));
        let seal = |session| Seal::of(session).unwrap();
        for (from, to) in [(&client, &server), (&server, &client)] {
            let (mut sender, mut receiver) = (seal(from), seal(to));
            let [first, second] = [b"first", b"other"].map(|bytes| sealed(&mut sender, bytes));
            assert_eq!(receiver.check(&first).ok(), Some(5));
            assert_eq!(receiver.check(&second).ok(), Some(5));
            assert!(receiver.check(&second).is_err(), "repeated");
            assert!(seal(to).check(&second).is_err(), "one is left out");
            assert!(seal(from).check(&first).is_err(), "returned");
            for length in 0..first.len() {
                assert!(seal(to).check(&first[..length]).is_err(), "cut");
                let mut changed = first.clone();
                changed[length] ^= 1;
                assert!(seal(to).check(&changed).is_err(), "changed");
            }
        }
        let foreign = sealed(&mut seal(&other), b"first");
        assert!(seal(&server).check(&foreign).is_err(), "another session");
    }

    #[test]
    fn a_message_has_the_documented_bytes() {
        let mut seal = Seal::new([1; KEY_LEN], [2; KEY_LEN]);
        sealed(&mut seal, b"first");
        let hash = blake3::keyed_hash(&[1; KEY_LEN], b"second\x01\0\0\0\0\0\0\0");
        let expected = [b"second", &hash.as_bytes()[..]].concat();
        assert_eq!(sealed(&mut seal, b"second"), expected);
    }
}
