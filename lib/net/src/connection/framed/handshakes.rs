//! The connections of a protected server that have not shown a known key yet (protocol AU17).
//!
//! A server cannot tell a stranger from a client before it has computed its half of a handshake. So
//! a connection first *waits*, without a buffer and without TLS, until its whole ClientHello has
//! arrived. Then it needs one of the permits.
//!
//! | rule | reason |
//! | --- | --- |
//! | a failed handshake keeps its permit for `PERIOD` | strangers cause at most 256 handshakes per second, and clients are not limited |
//! | a handshake that takes longer than `PERIOD` is closed if another address needs its permit | a replayed ClientHello cannot keep it |
//! | the address with the fewest permits gets the next one | a stranger competes mostly with itself |
//! | within an address, the newest connection gets it | the clients of older ones are about to give up |
//! | if too many wait, the address with the most loses its oldest | silent connections close neither handshakes nor connections of clients |
//!
//! Among equal addresses, those from which a known key has connected are preferred.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use common::{env::Instant, sync::Mutex};
use rustix::{
    net::{RecvFlags, recv},
    process::{Resource, getrlimit},
};
use tokio::{io::Interest, net::TcpStream, sync::oneshot};

use super::{
    CloseReason, Context,
    greeting::{self, Introduced},
    record_close,
};
use crate::{frame::MAGIC, protection::Protection};

/// The most handshakes at a time.
const PERMITS: usize = 64;
/// The most of them for one address, so that a single stranger leaves permits free.
const PERMITS_PER_ADDRESS: usize = 48;
/// How long a failed handshake keeps its permit, and how long a running one may keep it from other
/// addresses. It is much longer than a round trip.
const PERIOD: Duration = Duration::from_millis(250);
/// How long a handshake may take while others of its own address wait. Many clients on one busy
/// machine are slow.
const OWN_PERIOD: Duration = Duration::from_secs(1);
/// The most connections that wait.
const WAITING_MAX: u64 = 1024;
/// The most addresses of clients that are remembered.
const KNOWN_MAX: usize = 1 << 16;
/// The longest first record. A ClientHello of this release has about 200 bytes.
const RECORD_BYTES_MAX: usize = 2048;
/// The most packets in which it may arrive: each one costs processor time.
const PACKETS_MAX: usize = 8;

/// Gives permits for handshakes to new connections, so that strangers cannot keep clients out.
pub(super) struct Handshakes {
    context: Context,
    table: Mutex<Table>,
}

/// Decides which connections wait, and which have a permit.
#[derive(Default)]
struct Table {
    sources: BTreeMap<IpAddr, Source>,
    known: BTreeSet<IpAddr>,
    waiting: usize,
    waiting_max: usize,
    permits: usize,
    next: u64,
}

/// The connections of one address, by their numbers.
#[derive(Default)]
struct Source {
    /// A connection gets a message with its permit. It is closed when the sender is dropped.
    waiting: BTreeMap<u64, oneshot::Sender<()>>,
    /// The waiting connections whose ClientHello has arrived.
    ready: BTreeSet<u64>,
    permits: BTreeSet<u64>,
    is_known: bool,
}

/// Removes a connection from the table when it is dropped.
struct Ticket<'a> {
    table: &'a Mutex<Table>,
    address: IpAddr,
    id: u64,
    /// When its handshake began.
    began: Option<Instant>,
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        self.table.lock().leave(self.address, self.id);
    }
}

impl Handshakes {
    pub(super) fn new(context: &Context) -> Self {
        let descriptors = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let table = Table {
            waiting_max: (descriptors / 8).clamp(1, WAITING_MAX) as usize,
            ..Table::default()
        };
        Self {
            context: context.clone(),
            table: Mutex::new(table),
        }
    }

    /// Finds out who has connected. Returns `None` if the connection was closed.
    pub(super) async fn introduce(
        &self,
        stream: TcpStream,
        peer: SocketAddr,
    ) -> Option<(Introduced, SocketAddr)> {
        let Context { env, config, .. } = &self.context;
        let closed = |reason| record_close(env, &peer.to_string(), &reason);
        let protection = self.context.protection.as_ref();
        if protection.and_then(Protection::own_key).is_none() {
            let introduced = self.begin(stream).await;
            return Some((introduced.map_err(closed).ok()?, peer));
        }
        let address = peer.ip();
        let (id, permit) = self.table.lock().enter(address);
        let mut ticket = Ticket {
            table: &self.table,
            address,
            id,
            began: None,
        };
        let ms = config.handshake_ms_max;
        let shaking = self.shake(stream, &mut ticket, permit);
        let ended = env.timeout(Duration::from_millis(ms), shaking).await;
        match ended.unwrap_or(Err(CloseReason::Handshake { ms })) {
            Ok(introduced) => {
                self.table.lock().remember(address);
                return Some((introduced, peer));
            }
            Err(reason) => closed(reason),
        }
        if let Some(began) = ticket.began {
            env.sleep_until(began + PERIOD).await;
        }
        None
    }

    /// The state of TLS is on the heap, so that connections that wait have none.
    async fn begin(&self, stream: TcpStream) -> Result<Introduced, CloseReason> {
        Box::pin(greeting::introduce(&self.context, stream)).await
    }

    async fn shake(
        &self,
        stream: TcpStream,
        ticket: &mut Ticket<'_>,
        mut permit: oneshot::Receiver<()>,
    ) -> Result<Introduced, CloseReason> {
        let first = tokio::select! {
            first = first_message(&stream) => first?,
            _ = &mut permit => return Err(CloseReason::Crowded),
        };
        if first == First::Plain {
            return tokio::select! {
                introduced = self.begin(stream) => introduced,
                _ = permit => Err(CloseReason::Crowded),
            };
        }
        let (env, address) = (&self.context.env, ticket.address);
        self.table.lock().set_ready(address, ticket.id);
        permit.await.map_err(|_| CloseReason::Crowded)?;
        if stream.ready(Interest::READABLE).await?.is_read_closed() {
            return Err(CloseReason::PeerClosed);
        }
        let began = *ticket.began.insert(env.now());
        let needed = async {
            loop {
                env.sleep(PERIOD).await;
                let is_late = env.now() >= began + OWN_PERIOD;
                if self.table.lock().is_needed(address, is_late) {
                    break;
                }
            }
        };
        tokio::select! {
            // If this server was slow, the answer of the client is there already.
            biased;
            introduced = self.begin(stream) => introduced,
            () = needed => Err(CloseReason::Crowded),
        }
    }
}

/// How a connection begins.
#[derive(Debug, PartialEq, Eq)]
enum First {
    /// With a frame. Its answer needs no cryptography.
    Plain,
    /// With a complete record of TLS.
    Tls,
}

/// Waits for the first message, and leaves it in the socket.
async fn first_message(stream: &TcpStream) -> Result<First, CloseReason> {
    let peek = || {
        let mut bytes = [0; RECORD_BYTES_MAX];
        let (count, _) = recv(stream, &mut bytes[..], RecvFlags::PEEK)?;
        classify(&bytes[..count])
    };
    for _ in 0..PACKETS_MAX {
        let ready = stream.ready(Interest::READABLE).await?;
        match stream.try_io(Interest::READABLE, peek) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            first => return Ok(first?),
        }
        if ready.is_read_closed() {
            return Err(CloseReason::PeerClosed);
        }
    }
    Err(no_greeting().into())
}

/// Fails with `WouldBlock` if bytes are missing.
fn classify(bytes: &[u8]) -> io::Result<First> {
    match bytes {
        [first, ..] if *first == MAGIC[0] => Ok(First::Plain),
        // The header of a record of the handshake (RFC 8446, section 5.1).
        [0x16, 3, _, high, low, body @ ..] => {
            match usize::from(u16::from_be_bytes([*high, *low])) {
                length if length <= body.len() => Ok(First::Tls),
                length if length - body.len() + bytes.len() > RECORD_BYTES_MAX => {
                    Err(no_greeting())
                }
                _ => Err(io::ErrorKind::WouldBlock.into()),
            }
        }
        [] | [0x16] | [0x16, 3, ..] => Err(io::ErrorKind::WouldBlock.into()),
        _ => Err(no_greeting()),
    }
}

fn no_greeting() -> io::Error {
    let what = "the connection does not begin with a greeting";
    io::Error::new(io::ErrorKind::InvalidData, what)
}

impl Table {
    /// Adds a connection that waits.
    fn enter(&mut self, address: IpAddr) -> (u64, oneshot::Receiver<()>) {
        if self.waiting >= self.waiting_max {
            let oldest = self.sources.iter().filter_map(|(address, source)| {
                let id = *source.waiting.first_key_value()?.0;
                let rank = (Reverse(source.waiting.len()), source.is_known);
                Some((rank, id, *address))
            });
            if let Some((_, id, address)) = oldest.min() {
                self.leave(address, id);
            }
        }
        let (sender, receiver) = oneshot::channel();
        self.next += 1;
        self.waiting += 1;
        let source = self.sources.entry(address).or_default();
        source.is_known = self.known.contains(&address);
        source.waiting.insert(self.next, sender);
        (self.next, receiver)
    }

    /// Notes that a connection needs a permit.
    fn set_ready(&mut self, address: IpAddr, id: u64) {
        if let Some(source) = self.sources.get_mut(&address)
            && source.waiting.contains_key(&id)
        {
            source.ready.insert(id);
            self.grant();
        }
    }

    /// Removes a connection, if it is still there.
    fn leave(&mut self, address: IpAddr, id: u64) {
        let Some(source) = self.sources.get_mut(&address) else {
            return;
        };
        source.ready.remove(&id);
        self.waiting -= usize::from(source.waiting.remove(&id).is_some());
        let had_permit = source.permits.remove(&id);
        if source.waiting.is_empty() && source.permits.is_empty() {
            self.sources.remove(&address);
        }
        if had_permit {
            self.permits -= 1;
            self.grant();
        }
    }

    /// Grants one permit, if one is free and needed.
    fn grant(&mut self) {
        if self.permits >= PERMITS {
            return;
        }
        let sources = self.sources.values_mut();
        let next = sources
            .filter(|source| source.permits.len() < PERMITS_PER_ADDRESS)
            .filter_map(|source| Some((*source.ready.last()?, source)))
            .min_by_key(|(id, source)| (source.permits.len(), !source.is_known, Reverse(*id)));
        if let Some((id, source)) = next
            && let Some(sender) = source.waiting.remove(&id)
        {
            source.ready.remove(&id);
            source.permits.insert(id);
            self.waiting -= 1;
            self.permits += 1;
            // A connection that has ended returns the permit with its ticket.
            let _ended = sender.send(()).is_err();
        }
    }

    /// Whether a connection waits that has a better right to a permit than a slow handshake of this
    /// address.
    fn is_needed(&self, address: IpAddr, is_late: bool) -> bool {
        let own = self.sources.get(&address);
        let own = own.map_or(0, |source| source.permits.len());
        self.sources.iter().any(|(other, source)| {
            !source.ready.is_empty()
                && ((is_late && *other == address) || source.permits.len() < own)
        })
    }

    /// Notes that a client has connected from this address.
    fn remember(&mut self, address: IpAddr) {
        if self.known.insert(address) && self.known.len() > KNOWN_MAX {
            self.known.pop_first();
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;

    fn address(number: u8) -> IpAddr {
        [10, 0, 0, number].into()
    }

    fn table() -> Table {
        Table {
            waiting_max: 100,
            ..Table::default()
        }
    }

    fn greet(table: &mut Table, from: u8) -> (u64, oneshot::Receiver<()>) {
        let (id, permit) = table.enter(address(from));
        table.set_ready(address(from), id);
        (id, permit)
    }

    #[test]
    fn silent_connections_take_no_permit_and_close_only_their_own() {
        let mut table = table();
        let (_, mut other) = table.enter(address(2));
        let (_, mut first) = table.enter(address(1));
        for _ in 0..5000 {
            table.enter(address(1));
        }
        assert_eq!((table.waiting, table.permits), (100, 0));
        assert_eq!(first.try_recv(), Err(TryRecvError::Closed));
        assert_eq!(other.try_recv(), Err(TryRecvError::Empty));
        assert_eq!(greet(&mut table, 1).1.try_recv(), Ok(()));
    }

    #[test]
    fn the_next_permit_goes_to_the_address_with_the_fewest() {
        let mut table = table();
        let flood: Vec<u64> = (0..60).map(|_| greet(&mut table, 1).0).collect();
        assert_eq!(table.permits, PERMITS_PER_ADDRESS);
        for _ in 0..30 {
            greet(&mut table, 2);
        }
        assert_eq!(table.permits, PERMITS);
        table.remember(address(3));
        let (_, mut known) = greet(&mut table, 3);
        let (_, mut new) = greet(&mut table, 4);
        table.leave(address(1), flood[0]);
        assert_eq!(known.try_recv(), Ok(()));
        assert_eq!(new.try_recv(), Err(TryRecvError::Empty));
        table.leave(address(1), flood[1]);
        assert_eq!(new.try_recv(), Ok(()));
        assert!(table.is_needed(address(1), false) && !table.is_needed(address(3), true));
        for (id, from) in (1..=table.next).flat_map(|id| (1..=4).map(move |from| (id, from))) {
            table.leave(address(from), id);
        }
        assert_eq!(
            (table.waiting, table.permits, table.sources.len()),
            (0, 0, 0)
        );
    }

    #[test]
    fn only_a_short_and_complete_record_asks_for_a_permit() {
        let kind = |bytes: &[u8]| classify(bytes).map_err(|error| error.kind());
        let record = [0x16, 3, 1, 0, 2, 1, 0];
        for length in 0..record.len() {
            assert_eq!(kind(&record[..length]), Err(io::ErrorKind::WouldBlock));
        }
        assert_eq!(kind(&record), Ok(First::Tls));
        assert_eq!(kind(&MAGIC), Ok(First::Plain));
        for wrong in [&[0x16, 3, 1, 8, 0][..], b"GET /"] {
            assert_eq!(kind(wrong), Err(io::ErrorKind::InvalidData));
        }
    }
}
