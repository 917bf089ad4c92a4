//! Makes and checks the capabilities of clients that have a grant (protocol AU12 to AU14).
//!
//! A capability is a keyed hash (BLAKE3) of a file, of rights, and of the name and the grant of a
//! client. So it is useless to another client, and it ends when the grant changes. It also ends
//! when the server has forgotten its secret. No clock decides that.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use common::{env::Instant, sync::RwLock};
use types::{
    capability::{Capability, Right, Rights, Secret},
    codec,
    grant::Grant,
    id::InodeId,
    status::{Status, StatusCode},
    timeouts::{HEARTBEAT_INTERVAL, HEARTBEAT_LIMIT, SECRET_ENDING, exceeds},
};

/// How many secrets a server accepts.
const SECRETS_MAX: usize = 3;
/// A new secret is used for new capabilities after this time. By then the other servers have got it
/// with their heartbeats.
const SPREAD_PERIOD: Duration = Duration::from_secs(2);
const _: () = assert!(exceeds(
    SPREAD_PERIOD,
    &[HEARTBEAT_INTERVAL, HEARTBEAT_LIMIT]
));
const _: () = assert!(exceeds(
    SECRET_ENDING,
    &[HEARTBEAT_INTERVAL, HEARTBEAT_LIMIT, SPREAD_PERIOD]
));

/// The secrets that a server knows, the newest one first, each with the time at which it arrived.
#[derive(Debug, Default)]
pub(crate) struct Secrets(RwLock<VecDeque<(Secret, Instant)>>);

impl Secrets {
    /// Takes the secret of a reply to a heartbeat.
    pub(crate) fn learn(&self, secret: Secret, now: Instant) {
        let mut secrets = self.0.write();
        if secrets.iter().all(|(known, _)| *known != secret) {
            secrets.push_front((secret, now));
        }
        let spread = secrets.iter().filter(|(_, at)| *at + SECRET_ENDING <= now);
        let oldest = spread.map(|(secret, _)| secret.generation).max();
        secrets.retain(|(secret, _)| Some(secret.generation) >= oldest);
        secrets.truncate(SECRETS_MAX);
    }
}

/// The limits of a client that has a grant, as a server knows them.
#[derive(Clone, Debug)]
pub struct Limited {
    /// What the client may do.
    pub grant: Arc<Grant>,
    /// A hash of its name and its grant.
    holder: [u8; 32],
    secrets: Arc<Secrets>,
}

impl Limited {
    pub(crate) fn new(name: &str, grant: &Grant, secrets: Arc<Secrets>) -> Self {
        Self {
            holder: blake3::hash(&codec::encode_body(&(name, grant))).into(),
            grant: Arc::new(grant.clone()),
            secrets,
        }
    }

    /// Makes a capability for this client. `None` if this server has no secret yet.
    pub fn issue(&self, inode: InodeId, rights: Rights, now: Instant) -> Option<Capability> {
        let secrets = self.secrets.0.read();
        let spread = secrets.iter().find(|(_, at)| *at + SPREAD_PERIOD <= now);
        let (secret, _) = spread.or(secrets.front())?;
        Some(Capability {
            secret: secret.id,
            rights,
            tag: self.tag(secret, inode, rights),
        })
    }

    /// Checks that a capability gives this client a right to a file.
    ///
    /// # Errors
    /// `NoCapability`
    pub fn check(
        &self,
        shown: Option<&Capability>,
        inode: InodeId,
        right: Right,
    ) -> Result<(), Status> {
        let refused = |why: &str| {
            let message = format!("the request for inode {inode} {why}");
            Err(Status::new(StatusCode::NoCapability, message).refused())
        };
        let Some(shown) = shown.filter(|shown| shown.rights.include(right)) else {
            return refused("has no capability that allows it");
        };
        let secrets = self.secrets.0.read();
        let Some((secret, _)) = secrets.iter().find(|(secret, _)| secret.id == shown.secret) else {
            return refused("has a capability that has ended");
        };
        let expected = self.tag(secret, inode, shown.rights);
        // One comparison of numbers, so that its time does not show how many bytes are right.
        match u128::from_le_bytes(expected) ^ u128::from_le_bytes(shown.tag) {
            0 => Ok(()),
            _ => refused("has a capability for another file or client"),
        }
    }

    fn tag(&self, secret: &Secret, inode: InodeId, rights: Rights) -> [u8; 16] {
        let mut message = [0; 42];
        message[..32].copy_from_slice(&self.holder);
        message[32..40].copy_from_slice(&inode.0.to_le_bytes());
        message[40..].copy_from_slice(&[rights.read.into(), rights.write.into()]);
        let mut tag = [0; 16];
        tag.copy_from_slice(&blake3::keyed_hash(&secret.key, &message).as_bytes()[..16]);
        tag
    }
}

#[cfg(test)]
mod tests {
    use common::env::Env;
    use types::version::RoutingVersion;

    use super::*;

    const FILE: InodeId = InodeId(7);
    const READ: Rights = Rights {
        read: true,
        write: false,
    };

    fn secret(number: u8) -> Secret {
        Secret {
            id: [number; 4],
            key: [number; 32],
            generation: RoutingVersion(1),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_capability_is_for_one_file_one_client_and_one_grant() {
        let (secrets, now) = (Arc::<Secrets>::default(), Env::seeded(1).now());
        let client = Limited::new("a", &Grant::default(), secrets.clone());
        assert_eq!(client.issue(FILE, READ, now), None);
        secrets.learn(secret(1), now);
        let issued = client.issue(FILE, READ, now).unwrap();
        let allows = |client: &Limited, shown, inode, right| {
            client.check(Some(&shown), inode, right).is_ok()
        };
        let rights = [Right::Query, Right::Read, Right::Write];
        assert_eq!(
            rights.map(|right| allows(&client, issued, FILE, right)),
            [true, true, false]
        );
        assert!(!allows(&client, issued, InodeId(8), Right::Read));
        let changed = Grant {
            read_only: true,
            ..Grant::default()
        };
        for (name, grant) in [("b", Grant::default()), ("a", changed)] {
            let other = Limited::new(name, &grant, secrets.clone());
            assert!(!allows(&other, issued, FILE, Right::Read));
        }
        let mut raised = issued;
        raised.rights.write = true;
        assert!(!allows(&client, raised, FILE, Right::Write));
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_secret_is_used_when_it_has_spread_and_the_fourth_ends_the_first() {
        let (secrets, now) = (Arc::<Secrets>::default(), Env::seeded(1).now());
        let client = Limited::new("a", &Grant::default(), secrets.clone());
        secrets.learn(secret(1), now);
        let first = client.issue(FILE, READ, now).unwrap();
        let later = now + SPREAD_PERIOD;
        secrets.learn(secret(2), later);
        assert_eq!(client.issue(FILE, READ, later), Some(first));
        let second = client.issue(FILE, READ, later + SPREAD_PERIOD).unwrap();
        assert_eq!(second.secret, secret(2).id);
        let are_valid =
            || [first, second].map(|shown| client.check(Some(&shown), FILE, Right::Read).is_ok());
        for (number, expected) in [(3, [true, true]), (3, [true, true]), (4, [false, true])] {
            secrets.learn(secret(number), later);
            assert_eq!(are_valid(), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_secret_of_a_later_generation_ends_the_others_for_good() {
        let (secrets, now) = (Arc::<Secrets>::default(), Env::seeded(1).now());
        let client = Limited::new("a", &Grant::default(), secrets.clone());
        secrets.learn(secret(1), now);
        let old = client.issue(FILE, READ, now).unwrap();
        let is_valid = || client.check(Some(&old), FILE, Right::Read).is_ok();
        let later = Secret {
            generation: RoutingVersion(2),
            ..secret(2)
        };
        secrets.learn(later.clone(), now);
        secrets.learn(later.clone(), now + SPREAD_PERIOD);
        assert!(is_valid());
        secrets.learn(later, now + SECRET_ENDING);
        assert!(!is_valid());
        // A reply of an earlier leader arrives late.
        secrets.learn(secret(1), now + SECRET_ENDING);
        assert!(!is_valid());
    }
}
