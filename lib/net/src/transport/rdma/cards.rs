//! The RDMA cards of this host, and which of their addresses a connection uses.
//!
//! The TCP connection decides: only the card of its network interface is used, because the others
//! may belong to GPUs (protocol LK2). If an operator has selected cards, others follow: first those
//! whose address is most similar to that of the peer, then those of the NUMA node of this thread.
//! Selected cards also take turns, so that their bandwidths add up (protocol HS12).

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    env, fmt, fs,
    net::{IpAddr, Ipv6Addr},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use common::{
    env::{Env, Instant},
    sync::Mutex,
};
use rdma::{Gid, GidKind, LinkLayer, Port, PortState};

use super::{
    RdmaError,
    attempts::{ALL_FAILED, Attempts},
    card::Card,
    selection::{OFF, SELECTION, Selected, WITHIN_HOST, names_cards},
};
use crate::frame::{Lane, RdmaAddress, RdmaClass};

/// A client on TCP is named for this long. While it is busy, it connects again sooner.
const ON_TCP_PERIOD: Duration = Duration::from_secs(150);
const ON_TCP_MAX: usize = 64;

/// The number of a protocol in `RdmaAddress`.
pub(super) fn protocol(kind: GidKind) -> u8 {
    match kind {
        GidKind::InfiniBand => 0,
        GidKind::RoceV1 => 1,
        GidKind::RoceV2 => 2,
    }
}

/// How a process uses RDMA. Clones share the cards, which are opened when they are first needed.
#[derive(Clone)]
pub struct Rdma(Arc<Inner>);

struct Inner {
    is_used_within_host: bool,
    class: OnceLock<RdmaClass>,
    cards: OnceLock<Result<Vec<Mutex<Arc<Card>>>, RdmaError>>,
    /// The most addresses that a server had for a connection.
    server_addresses: AtomicUsize,
    /// When clients that have a card have last connected without it.
    on_tcp: Mutex<BTreeMap<IpAddr, Instant>>,
    /// How many addresses there were for the last connection.
    addresses: AtomicUsize,
    attempts: Mutex<Attempts>,
}

impl fmt::Debug for Rdma {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Rdma")
    }
}

/// An address of a card of this host.
#[derive(Clone, Debug)]
pub struct CardAddress {
    /// The device, the port and the index of the GID, as `PENSTOCK_RDMA` names them.
    pub name: String,
    /// The GID as an IP address. On InfiniBand, it does not belong to a network interface.
    pub ip: IpAddr,
    /// The longest packet, in bytes of data.
    pub mtu: usize,
}

impl fmt::Display for CardAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, ip, mtu } = self;
        write!(f, "{name} ({ip}), packets of {mtu} bytes")
    }
}

/// The IP addresses of a TCP connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Path {
    pub(crate) local: IpAddr,
    pub(crate) peer: IpAddr,
}

/// An address that a connection can use.
#[derive(Clone)]
pub(crate) struct Candidate {
    pub(super) card: Arc<Card>,
    pub(super) port: Port,
    pub(super) gid: Gid,
    /// See `RdmaAddress::choice`.
    pub(super) choice: u8,
    /// See `RdmaAddress::rotation`.
    pub(super) rotation: u8,
    /// `None` at a client, which takes that of the server.
    pub(super) class: Option<RdmaClass>,
}

impl fmt::Display for Candidate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.address().fmt(f)
    }
}

impl Candidate {
    fn port_name(&self) -> (String, u8) {
        (self.card.name.clone(), self.port.number)
    }

    fn address(&self) -> CardAddress {
        let Self {
            card, port, gid, ..
        } = self;
        CardAddress {
            name: format!("{}:{}:{}", card.name, port.number, gid.index),
            ip: gid.ip(),
            mtu: port.active_mtu.bytes(),
        }
    }
}

impl Rdma {
    fn new(is_used_within_host: bool) -> Self {
        Self(Arc::new(Inner {
            is_used_within_host,
            cards: OnceLock::new(),
            class: OnceLock::new(),
            server_addresses: AtomicUsize::new(1),
            on_tcp: Mutex::default(),
            addresses: AtomicUsize::new(1),
            attempts: Mutex::default(),
        }))
    }

    /// RDMA with processes of other hosts, if both sides have it.
    pub fn between_hosts() -> Self {
        Self::new(env::var(SELECTION).is_ok_and(|selection| selection == WITHIN_HOST))
    }

    /// RDMA with all processes that have it, including those of this host.
    pub fn everywhere() -> Self {
        Self::new(true)
    }

    pub(crate) fn is_used_within_host(&self) -> bool {
        self.0.is_used_within_host
    }

    /// The addresses that connections can use. There is at least one.
    ///
    /// # Errors
    /// A sentence that says why this host cannot use RDMA, and what to do.
    pub async fn addresses(&self, env: &Env) -> Result<Vec<CardAddress>, String> {
        let (inner, now) = (self.0.clone(), env.now());
        let found = env.blocking(move || inner.candidates(now)).await;
        let found = found.map_err(|error| error.to_string())?;
        Ok(found.iter().map(Candidate::address).collect())
    }

    /// Opens the cards, unless that was done before.
    pub(crate) async fn open(&self, env: &Env) {
        if self.0.cards.get().is_none() {
            let inner = self.0.clone();
            let _opened = env.blocking(move || inner.cards().is_ok()).await;
        }
    }

    /// The address for the next attempt with a server; `None` when this host has no cards.
    ///
    /// # Errors
    /// When the last attempt has failed: the time of the next one.
    pub(crate) async fn next_candidate(
        &self,
        env: &Env,
        server: &str,
        lane: Lane,
        path: Path,
    ) -> Result<Option<Candidate>, Instant> {
        if matches!(self.0.cards.get(), Some(Err(_))) {
            return Ok(None);
        }
        let (inner, now) = (self.0.clone(), env.now());
        let find = move || inner.sorted(now, path, ip_as_gid(path.peer), None);
        let mut found = match env.blocking(find).await {
            Ok(found) => found,
            Err(RdmaError::Unused(_)) => return Ok(None),
            Err(error) => {
                tracing::info!(server, %error, "no RDMA now; using TCP");
                return Err(now + ALL_FAILED);
            }
        };
        let count = found.len();
        self.0.addresses.store(count, Ordering::Relaxed);
        let mut attempts = self.0.attempts.lock();
        let pair = attempts.next(server, self.pairs(), now)?;
        let mut rotation = 0;
        if names_cards() {
            rotation = attempts.rotation(server, lane, env.random_u64(), now);
            rotate(&mut found, rotation, Candidate::port_name);
        }
        Ok((count > 0).then(|| Candidate {
            rotation,
            choice: u8::try_from(pair / count).unwrap_or_default(),
            ..found.swap_remove(pair % count)
        }))
    }

    /// How many pairs of addresses can be tried with a server (protocol HS12).
    fn pairs(&self) -> usize {
        self.0.addresses.load(Ordering::Relaxed) * self.0.server_addresses.load(Ordering::Relaxed)
    }

    /// How many addresses there were for the last connection.
    pub(crate) fn address_count(&self) -> u8 {
        u8::try_from(self.0.addresses.load(Ordering::Relaxed)).unwrap_or(u8::MAX)
    }

    pub(crate) fn note_server(&self, server: &RdmaAddress) {
        self.0
            .server_addresses
            .fetch_max(server.choice.into(), Ordering::Relaxed);
    }

    /// Sets the class of all connections to this server. Only the first call counts.
    pub fn set_class(&self, class: RdmaClass) {
        self.0.class.get_or_init(|| class);
    }

    /// Notes that a client with a card has connected without it. A later connection with RDMA does
    /// not undo this, because it can be that of another process on the host.
    pub(crate) fn note_client_on_tcp(&self, client: IpAddr, now: Instant) {
        let mut on_tcp = self.0.on_tcp.lock();
        on_tcp.remove(&client);
        if self.has_cards() && on_tcp.len() < ON_TCP_MAX {
            on_tcp.insert(client, now);
        }
    }

    /// The hosts that have lately used TCP with this server, although both have a card.
    pub fn clients_on_tcp(&self, now: Instant) -> Vec<IpAddr> {
        let mut on_tcp = self.0.on_tcp.lock();
        on_tcp.retain(|_, since| now < *since + ON_TCP_PERIOD);
        on_tcp.keys().map(IpAddr::to_canonical).collect()
    }

    /// Notes that RDMA did not work with a server. Returns the time of the next attempt.
    pub(crate) fn failed(&self, env: &Env, server: &str) -> Instant {
        self.0
            .attempts
            .lock()
            .failed(server, self.pairs(), env.now())
    }

    /// Whether this host has cards that are used.
    pub(crate) fn has_cards(&self) -> bool {
        matches!(self.0.cards.get(), Some(Ok(_)))
    }

    pub(crate) fn succeeded(&self, server: &str) {
        self.0.attempts.lock().succeeded(server);
    }

    /// The address with which a server answers a client. Waits for the kernel.
    pub(crate) fn answer(
        &self,
        now: Instant,
        path: Path,
        client: &RdmaAddress,
    ) -> Result<Candidate, RdmaError> {
        let mut found = self
            .0
            .sorted(now, path, client.gid, Some(client.protocol))?;
        let is_near = |it: &Candidate| share_subnet(it.gid.address, client.gid);
        let equal = found.chunk_by_mut(|a, b| is_near(a) == is_near(b)).next();
        rotate(
            equal.unwrap_or_default(),
            client.rotation,
            Candidate::port_name,
        );
        let none = "this host has no address for the protocol of the client";
        self.0.addresses.store(found.len(), Ordering::Relaxed);
        let chosen = found.iter().cycle().nth(client.choice.into());
        Ok(Candidate {
            choice: self.address_count(),
            class: Some(self.0.class.get().copied().unwrap_or_default()),
            ..chosen.ok_or_else(|| RdmaError::Card(none.into()))?.clone()
        })
    }
}

impl Inner {
    fn cards(&self) -> Result<&[Mutex<Arc<Card>>], RdmaError> {
        let opened = self.cards.get_or_init(|| {
            let selection = env::var(SELECTION).ok();
            if selection.as_deref() == Some(OFF) {
                return Err(RdmaError::Unused(format!("{SELECTION} is `off`").into()));
            }
            open(selection.as_deref()).map_err(|error| {
                if matches!(error, rdma::Error::NoDevice) {
                    return RdmaError::Unused(error.to_string().into());
                }
                tracing::warn!(%error, "RDMA is not used");
                RdmaError::Unused(error.to_string().into())
            })
        });
        opened.as_deref().map_err(RdmaError::clone)
    }

    /// All addresses that can be used. There is at least one.
    fn candidates(&self, now: Instant) -> Result<Vec<Candidate>, RdmaError> {
        let (mut found, mut problems) = (Vec::new(), Vec::new());
        for card in self.cards()? {
            let card = match Card::recover(&mut card.lock(), now) {
                Ok(card) => card,
                Err(error) => {
                    problems.push(error.to_string());
                    continue;
                }
            };
            if card.is_full() {
                problems.push(format!("{} could not register memory", card.name));
                continue;
            }
            let ports = match card.ports(now) {
                Ok(ports) => ports,
                Err(error) => {
                    problems.push(format!("{}: {error}", card.name));
                    continue;
                }
            };
            for port in ports {
                let is_selected = |gid: &&Gid| card.selected.includes(&port, gid);
                let gids: Vec<_> = port.gids.iter().filter(is_selected).cloned().collect();
                if port.state != PortState::Active {
                    problems.push(format!(
                        "port {} of {} has no link (`rdma link` shows its state)",
                        port.number, card.name
                    ));
                } else if port.link_layer == LinkLayer::Unknown && gids.is_empty() {
                    problems.push(format!(
                        "{} has no reliable connections, as Amazon's EFA; such cards use TCP",
                        card.name
                    ));
                } else if gids.is_empty() {
                    problems.push(format!(
                        "port {} of {} has no usable GID: give its network interface an IP address, or correct {SELECTION}",
                        port.number, card.name
                    ));
                }
                let is_active = port.state == PortState::Active;
                found.extend(gids.into_iter().filter(|_| is_active).map(|gid| Candidate {
                    card: card.clone(),
                    port: port.clone(),
                    gid,
                    choice: 0,
                    rotation: 0,
                    class: None,
                }));
            }
        }
        if found.is_empty() {
            return Err(RdmaError::Card(problems.join("; ").into()));
        }
        Ok(found)
    }

    /// The addresses for a connection, the best ones first.
    fn sorted(
        &self,
        now: Instant,
        path: Path,
        peer: [u8; 16],
        only: Option<u8>,
    ) -> Result<Vec<Candidate>, RdmaError> {
        let mut found = self.candidates(now)?;
        found.retain(|candidate| only.is_none_or(|only| only == protocol(candidate.gid.kind)));
        let local = path.local.to_canonical();
        let interfaces = if_addrs::get_if_addrs().unwrap_or_default();
        let interface = interfaces.iter().find(|it| it.ip() == local);
        // On InfiniBand, no GID has the address of the interface.
        let has_interface = |Candidate { card, port, .. }: &Candidate| {
            let device = format!("/sys/class/infiniband/{}", card.name);
            interface.is_some_and(|it| belongs_to_port(&it.name, &device, port))
        };
        let is_on_path = |it: &Candidate| it.gid.ip() == local || has_interface(it);
        if !local.is_loopback() && !names_cards() {
            found.retain(is_on_path);
            if found.is_empty() {
                let why = format!(
                    "no card has the address {local}; advertise the network of the cards, or name them in {SELECTION}"
                );
                return Err(RdmaError::Card(why.into()));
            }
        }
        let node = current_numa_node();
        found.sort_by_cached_key(|candidate @ Candidate { card, gid, .. }| {
            let is_other = (gid.ip() != local, !is_on_path(candidate));
            let common = common_bits(gid.address, peer);
            (
                !share_subnet(gid.address, peer),
                is_other,
                Reverse(common),
                node.is_none() || card.numa_node != node,
            )
        });
        Ok(found)
    }
}

/// Moves the best address of the port whose turn it is to the front.
fn rotate<T, P: Ord>(addresses: &mut [T], rotation: u8, port_of: impl Fn(&T) -> P) {
    let mut seen = BTreeSet::new();
    let firsts = (0..addresses.len()).filter(|&index| seen.insert(port_of(&addresses[index])));
    if let Some(&index) = Vec::from_iter(firsts).iter().cycle().nth(rotation.into()) {
        addresses[..=index].rotate_right(1);
    }
}

/// Whether two GIDs are probably in one subnet: they do not say how long its prefix is.
fn share_subnet(a: [u8; 16], b: [u8; 16]) -> bool {
    let is_ipv4 = Ipv6Addr::from(a).to_ipv4_mapped().is_some();
    common_bits(a, b) >= if is_ipv4 { 120 } else { 64 }
}

/// Whether a network interface belongs to this port. `device` is the card's directory in sysfs.
fn belongs_to_port(interface: &str, device: &str, port: &Port) -> bool {
    // The ports of a card can lead to different fabrics. This file counts them from 0.
    fs::read_to_string(format!("{device}/device/net/{interface}/dev_port")).is_ok_and(|text| {
        port.link_layer != LinkLayer::InfiniBand
            || text.trim().parse().ok() == port.number.checked_sub(1)
    })
}

/// The number of bits at the start in which two addresses are equal.
fn common_bits(a: [u8; 16], b: [u8; 16]) -> u32 {
    (u128::from_be_bytes(a) ^ u128::from_be_bytes(b)).leading_zeros()
}

/// The GID of RoCE v2 for an IP address.
fn ip_as_gid(ip: IpAddr) -> [u8; 16] {
    match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
        IpAddr::V6(ip) => ip.octets(),
    }
}

/// The NUMA node of the processor that runs this thread.
fn current_numa_node() -> Option<u32> {
    let processor = rustix::thread::sched_getcpu();
    let entries = fs::read_dir(format!("/sys/devices/system/cpu/cpu{processor}")).ok()?;
    entries.flatten().find_map(|entry| {
        let name = entry.file_name();
        name.to_str()?.strip_prefix("node")?.parse().ok()
    })
}

fn open(selection: Option<&str>) -> Result<Vec<Mutex<Arc<Card>>>, rdma::Error> {
    let (mut cards, mut problem) = (Vec::new(), None);
    for device in rdma::devices()? {
        if let Some(selected) = Selected::of(&device.name, selection)? {
            let name = device.name.clone();
            let opened = Card::open(device.name, device.numa_node, selected);
            let opened = opened.and_then(|card| Ok((card.context.ports()?, card)));
            let (ports, card) = match opened {
                Ok(opened) => opened,
                // The others may work.
                Err(error) => {
                    tracing::warn!(device = name, %error, "this RDMA device is not used");
                    problem = Some(error);
                    continue;
                }
            };
            let gids = ports.iter().flat_map(|port| {
                let selected = port.gids.iter();
                selected.filter(move |gid| card.selected.includes(port, gid))
            });
            let gids: Vec<_> = gids.collect();
            tracing::info!(device = card.name, numa_node = ?card.numa_node, ?gids, "RDMA device");
            cards.push(Mutex::new(Arc::new(card)));
        }
    }
    if let Some(problem) = problem.filter(|_| cards.is_empty()) {
        return Err(problem);
    }
    if cards.is_empty() {
        return Err(rdma::Error::UnknownDevice {
            device: selection.unwrap_or_default().to_owned(),
        });
    }
    Ok(cards)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks protocol HS12.
    #[test]
    fn ports_take_turns_with_their_best_addresses() {
        let rotated = |rotation| {
            let mut addresses = ["a1", "a2", "b1", "c1", "b2"];
            rotate(&mut addresses, rotation, |it| it.as_bytes()[0]);
            addresses.join(" ")
        };
        let expected = ["a1 a2 b1 c1 b2", "b1 a1 a2 c1 b2", "c1 a1 a2 b1 b2"];
        assert_eq!([0, 1, 2].map(rotated), expected);
        assert_eq!([3, 4, 5].map(rotated), expected);
    }

    fn port(number: u8, link_layer: LinkLayer) -> Port {
        Port {
            number,
            state: PortState::Active,
            active_mtu: rdma::Mtu::Bytes4096,
            link_layer,
            lid: 0,
            needs_global_header: false,
            message_bytes_max: 1 << 30,
            gids: Vec::new(),
        }
    }

    /// Checks protocol HS12.
    #[test]
    fn an_ipoib_interface_belongs_to_one_port_of_one_card() {
        let device = tempfile::tempdir().unwrap();
        for (interface, text) in [("ib0", "0\n"), ("ib1", "1\n")] {
            let dir = device.path().join("device/net").join(interface);
            fs::create_dir_all(&dir).unwrap();
            fs::write(dir.join("dev_port"), text).unwrap();
        }
        let device = device.path().to_str().unwrap();
        let ports = |interface| {
            [1, 2].map(|it| belongs_to_port(interface, device, &port(it, LinkLayer::InfiniBand)))
        };
        assert_eq!(ports("ib0"), [true, false]);
        assert_eq!(ports("ib1"), [false, true]);
        assert_eq!(ports("ib2"), [false, false]);
    }

    #[test]
    fn link_local_addresses_and_roce_v1_are_not_used_unless_selected() {
        let gid = |index, ip: &str, kind| Gid {
            index,
            address: ip_as_gid(ip.parse().unwrap()),
            kind,
            interface: None,
        };
        let port = Port {
            gids: vec![
                gid(0, "fe80::1", GidKind::RoceV2),
                gid(1, "10.0.0.1", GidKind::RoceV1),
                gid(2, "10.0.0.1", GidKind::RoceV2),
                gid(3, "169.254.1.1", GidKind::RoceV2),
                gid(4, "fd00::1", GidKind::RoceV2),
            ],
            ..port(1, LinkLayer::Ethernet)
        };
        let indexes = |selected: Selected| {
            let gids = port.gids.iter().filter(|gid| selected.includes(&port, gid));
            gids.map(|gid| gid.index).collect::<Vec<_>>()
        };
        assert_eq!(indexes(Selected::default()), [2, 4]);
        let (port_1, port_2) = (Some(1), Some(2));
        assert_eq!(
            indexes(Selected {
                port: port_1,
                gid: Some(0)
            }),
            [0]
        );
        assert!(
            indexes(Selected {
                port: port_2,
                gid: None
            })
            .is_empty()
        );
    }
}
