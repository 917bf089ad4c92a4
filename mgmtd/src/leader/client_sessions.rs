//! The clients that have a session with the cluster (protocol M7). The leader keeps them in memory.
//! All functions are pure and get the present time as `now`.
//!
//! Invariant: a client is missing from the list only if it has not renewed its session for the
//! whole expiry time, or has ended it. A new leader does not know the sessions, so it refuses to
//! list them until one expiry time has passed.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use common::env::Instant;
use types::{
    id::ClientId,
    rpc::access::Keyless,
    session::ClientSession,
    status::{Status, StatusCode},
    timeouts::{SESSION_RENEWAL, exceeds},
    usage::{ClientReport, ListedClient, Load},
};

/// The most sessions. More clients are refused, so that memory stays bounded.
const SESSIONS_MAX: usize = 100_000;
/// The most sessions of one key, so that no key takes them all. With the longest descriptions, they
/// still fit into one reply.
const KEY_SESSIONS_MAX: usize = 10_000;
/// The longest description of a session.
const DESCRIPTION_BYTES_MAX: usize = 1024;

/// The most clients in one page of their list.
const PAGE: usize = 1000;
/// The most sessions with which the sources of the load are kept, because these take much more
/// memory than a session.
const DETAILED_MAX: usize = 20_000;

/// A leader has heard from every running client after this time, because they renew their sessions
/// every 10 s.
const HEARD_AFTER: Duration = Duration::from_secs(12);
const _: () = assert!(exceeds(HEARD_AFTER, &[SESSION_RENEWAL]));
const _: () = assert!(exceeds(types::session::CLIENT_GONE_AFTER, &[HEARD_AFTER]));

/// The sessions that one leader knows.
#[derive(Debug)]
pub(crate) struct ClientSessions {
    expiry: Duration,
    began: Instant,
    /// When a new client has made this leader look for expired sessions for the last time.
    expired: Instant,
    sessions: BTreeMap<ClientId, Entry>,
}

#[derive(Debug)]
struct Entry {
    session: ClientSession,
    renewed: Instant,
    /// The name of the client, if its key is on the list. No other client on the list can renew or
    /// end the session.
    owner: Option<String>,
    /// The address from which it was renewed.
    peer: Option<Arc<str>>,
    /// Its last report, and when that has arrived.
    report: Option<(Instant, Arc<ClientReport>)>,
}

impl Entry {
    /// Its report, unless the next one is overdue.
    fn current(&self, now: Instant) -> Option<&Arc<ClientReport>> {
        let (at, report) = self.report.as_ref()?;
        (now < *at + 2 * SESSION_RENEWAL).then_some(report)
    }

    fn listed(&self, now: Instant) -> ListedClient {
        let report = self.report.as_ref().map(|(_, report)| report);
        let text = |field: fn(&ClientReport) -> &String| report.map(|it| field(it).clone());
        let mut description = self.session.description.clone();
        super::reports::clean(&mut description);
        ListedClient {
            id: ListedClient::id_of(self.session.client),
            key: self.owner.clone(),
            host: text(|it| &it.host)
                .or_else(|| self.peer.as_deref().map(str::to_owned))
                .unwrap_or_default(),
            mount_point: text(|it| &it.mount_point).unwrap_or_default(),
            release: text(|it| &it.release).unwrap_or_default(),
            description,
            load: self.current(now).map_or(Load::default(), |it| it.load),
        }
    }
}

impl ClientSessions {
    /// The sessions of a leader whose term begins now.
    pub(crate) fn new(expiry: Duration, now: Instant) -> Self {
        Self {
            expiry,
            began: now,
            expired: now,
            sessions: BTreeMap::new(),
        }
    }

    /// Opens or renews a session.
    ///
    /// # Errors
    /// InvalidArgument for an overlong description; Overloaded when there are too many clients;
    /// Unauthorized when the session belongs to another client.
    pub(crate) fn extend(
        &mut self,
        now: Instant,
        session: ClientSession,
        owner: Option<&str>,
    ) -> Result<(), Status> {
        self.check_owner(session.client, owner)?;
        if session.description.len() > DESCRIPTION_BYTES_MAX {
            let message =
                format!("a session's description has at most {DESCRIPTION_BYTES_MAX} bytes");
            return Err(Status::new(StatusCode::InvalidArgument, message));
        }
        if !self.sessions.contains_key(&session.client) {
            self.check_capacity(now, session.client)?;
        }
        let entry = Entry {
            renewed: now,
            owner: owner.map(str::to_owned),
            peer: None,
            report: self
                .sessions
                .remove(&session.client)
                .and_then(|old| old.report),
            session,
        };
        self.sessions.insert(entry.session.client, entry);
        Ok(())
    }

    /// Checks that a new client can get a session.
    fn check_capacity(&mut self, now: Instant, client: ClientId) -> Result<(), Status> {
        // Not for each request, because this reads all sessions.
        if now >= self.expired + Duration::from_secs(1) {
            self.expired = now;
            self.expire(now);
        }
        let first = ClientId(client.key_part() << 64);
        let following = self.sessions.range(first..);
        let of_key = following.take_while(|(other, _)| other.key_part() == client.key_part());
        let message = if self.sessions.len() >= SESSIONS_MAX {
            format!("there are {SESSIONS_MAX} client sessions, which is the maximum")
        } else if of_key.count() >= KEY_SESSIONS_MAX {
            format!(
                "{KEY_SESSIONS_MAX} clients use this key, which is the maximum; make another key"
            )
        } else {
            return Ok(());
        };
        Err(Status::new(StatusCode::Overloaded, message))
    }

    /// Ends a session at once. It is no error if there is none.
    ///
    /// # Errors
    /// Unauthorized when it belongs to another client.
    pub(crate) fn end(&mut self, client: ClientId, owner: Option<&str>) -> Result<(), Status> {
        self.check_owner(client, owner)?;
        self.sessions.remove(&client);
        Ok(())
    }

    /// Returns the description of a client.
    ///
    /// # Errors
    /// UnknownEntity when it has no session; Unauthorized when that belongs to another client.
    pub(crate) fn describe(&self, client: ClientId, owner: Option<&str>) -> Result<String, Status> {
        self.check_owner(client, owner)?;
        let description = self
            .sessions
            .get(&client)
            .map(|entry| entry.session.description.clone());
        description
            .ok_or_else(|| Status::new(StatusCode::UnknownEntity, "the client has no session"))
    }

    /// The host and the mount point of a client, if the caller owns its session.
    pub(crate) fn name(
        &self,
        now: Instant,
        client: ClientId,
        owner: Option<&str>,
    ) -> Result<String, Status> {
        let description = self.describe(client, owner)?;
        Ok(self.name_of(now, client).unwrap_or(description))
    }

    /// The host and the mount point of a client that has a session.
    pub(crate) fn name_of(&self, now: Instant, client: ClientId) -> Option<String> {
        Some(self.sessions.get(&client)?.listed(now).name())
    }

    fn check_owner(&self, client: ClientId, owner: Option<&str>) -> Result<(), Status> {
        match self.sessions.get(&client) {
            // A request without a key arrives only in an open cluster, where a client can get or
            // lose its key.
            Some(entry)
                if entry
                    .owner
                    .as_deref()
                    .zip(owner)
                    .is_some_and(|(own, other)| own != other) =>
            {
                let message = "the session belongs to a client with another key";
                Err(Status::new(StatusCode::Unauthorized, message))
            }
            _ => Ok(()),
        }
    }

    /// Lists the sessions.
    ///
    /// # Errors
    /// NotReady while clients of an earlier leader may not have renewed with this one.
    pub(crate) fn list(&mut self, now: Instant) -> Result<Vec<ClientSession>, Status> {
        let known_at = self.began + self.expiry;
        if now < known_at {
            let message = format!(
                "this manager has just become the leader, and knows all client sessions in {} s",
                (known_at - now).as_secs() + 1
            );
            return Err(Status::new(StatusCode::NotReady, message));
        }
        self.expire(now);
        Ok(self
            .sessions
            .values()
            .map(|entry| entry.session.clone())
            .collect())
    }

    /// Takes the report of a client that has a session.
    ///
    /// # Errors
    /// Unauthorized when the session belongs to another client.
    pub(crate) fn take_report(
        &mut self,
        now: Instant,
        client: ClientId,
        owner: Option<&str>,
        mut report: ClientReport,
    ) -> Result<(), Status> {
        self.check_owner(client, owner)?;
        if self.sessions.len() > DETAILED_MAX {
            report.sources = Vec::new();
        }
        if let Some(entry) = self.sessions.get_mut(&client) {
            entry.report = Some((now, Arc::new(report)));
        }
        Ok(())
    }

    /// A page of the clients for operators, and the last one in it if there may be more.
    pub(crate) fn page(
        &self,
        now: Instant,
        after: Option<ClientId>,
    ) -> (Vec<ListedClient>, Option<ClientId>) {
        use std::ops::Bound::{Excluded, Unbounded};
        let rest = self
            .sessions
            .range((after.map_or(Unbounded, Excluded), Unbounded));
        let page: Vec<_> = rest
            .filter(|(_, it)| now < it.renewed + self.expiry)
            .take(PAGE)
            .collect();
        let last = page.get(PAGE - 1).map(|(id, _)| **id);
        (page.iter().map(|(_, it)| it.listed(now)).collect(), last)
    }

    /// The reports of the clients that have any load, each with the name of its client.
    pub(crate) fn busy(&self, now: Instant) -> Vec<(String, Arc<ClientReport>)> {
        let busy = self.sessions.values().filter_map(|entry| {
            let report = entry.current(now).filter(|it| it.load != Load::default())?;
            Some((entry.listed(now).name(), report.clone()))
        });
        busy.collect()
    }

    /// Notes the address from which a client has renewed its session.
    pub(crate) fn note_peer(&mut self, client: ClientId, peer: Arc<str>) {
        if let Some(entry) = self.sessions.get_mut(&client) {
            entry.peer = Some(peer);
        }
    }

    /// The clients that have renewed their sessions without a listed key.
    pub(crate) fn keyless(&mut self, now: Instant) -> Vec<Keyless> {
        self.expire(now);
        let keyless = self.sessions.values().filter(|entry| entry.owner.is_none());
        let describe = |entry: &Entry| Keyless {
            description: format!(
                "{}, from {}",
                entry.session.description.escape_debug(),
                entry.peer.as_deref().unwrap_or("an unknown address")
            ),
            is_needed: false,
        };
        keyless.map(describe).collect()
    }

    /// Whether this leader has had the time to hear from every running client.
    pub(crate) fn has_heard_all(&self, now: Instant) -> bool {
        now >= self.began + HEARD_AFTER.min(self.expiry)
    }

    fn expire(&mut self, now: Instant) {
        self.sessions
            .retain(|_, entry| now < entry.renewed + self.expiry);
    }
}

#[cfg(test)]
mod tests {
    use common::env::Env;

    use super::*;

    const EXPIRY: Duration = Duration::from_secs(60);

    fn session(client: u128) -> ClientSession {
        ClientSession {
            client: ClientId(client),
            description: "a mount".to_owned(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_leader_lists_no_sessions_before_a_full_expiry() {
        let start = Env::seeded(1).now();
        let mut sessions = ClientSessions::new(EXPIRY, start);
        sessions.extend(start, session(1), None).unwrap();
        let early = sessions.list(start + EXPIRY - Duration::from_millis(1));
        assert_eq!(early.unwrap_err().code, StatusCode::NotReady);
        sessions
            .extend(start + EXPIRY / 2, session(2), None)
            .unwrap();
        assert_eq!(sessions.list(start + EXPIRY).unwrap(), [session(2)]);
        assert_eq!(sessions.list(start + EXPIRY * 2).unwrap(), []);
    }

    #[tokio::test(start_paused = true)]
    async fn one_key_cannot_take_all_sessions() {
        let start = Env::seeded(1).now();
        let mut sessions = ClientSessions::new(EXPIRY, start);
        let mut extend = |at, client| sessions.extend(at, session(client), None).is_ok();
        let count = KEY_SESSIONS_MAX as u128;
        assert!((0..count).all(|number| extend(start, 5 << 64 | number)));
        assert!(!extend(start, 5 << 64 | count));
        assert!(extend(start, 5 << 64) && extend(start, 4 << 64) && extend(start, 6 << 64));
        assert!(extend(start + EXPIRY, 5 << 64 | count));
    }

    #[tokio::test(start_paused = true)]
    async fn an_ended_session_is_removed_at_once() {
        let start = Env::seeded(1).now();
        let mut sessions = ClientSessions::new(EXPIRY, start);
        let later = start + EXPIRY;
        let owner = Some("gpu-1");
        sessions.extend(later, session(1), owner).unwrap();
        let other = Some("gpu-2");
        assert!(sessions.end(ClientId(1), other).is_err());
        assert!(sessions.extend(later, session(1), other).is_err());
        assert_eq!(sessions.list(later).unwrap(), [session(1)]);
        sessions.end(ClientId(1), owner).unwrap();
        assert_eq!(sessions.list(later).unwrap(), []);
    }
}
