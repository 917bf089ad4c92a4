//! The RDMA cards of this host, and which of their addresses a connection uses.
//!
//! The TCP connection decides: only the card of its network interface is used, because the others
//! may belong to GPUs (protocol LK2). If an operator has selected cards, others follow: first those
//! whose address is most similar to that of the peer, then those of the NUMA node of this thread.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    env, fmt, fs,
    net::IpAddr,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use common::{
    buf::{BufPool, ProgramBuf, RegionHandle, RegisteredBuf},
    env::{Env, Instant},
    sync::Mutex,
};
use rdma::{
    Access, Context, Gid, GidKind, LinkLayer, MemoryRegion, Port, PortState, ProtectionDomain,
};

use super::{
    RdmaError,
    attempts::{ALL_FAILED, Attempts},
};
use crate::{
    frame::{RdmaAddress, RdmaClass},
    metrics,
};

/// Limits RDMA to some devices, for example `mlx5_0,mlx5_1:1:3`: device, port and index of the GID.
/// `off` disables it, and `within-host` uses it also between processes of this host, for tests.
const SELECTION: &str = "PENSTOCK_RDMA";
const WITHIN_HOST: &str = "within-host";
const OFF: &str = "off";

/// The state and the addresses of ports are read again after this time.
const PORTS_PERIOD: Duration = Duration::from_secs(5);

/// A card that could not register memory is used again after this time (protocol HS13).
const FULL_PERIOD: Duration = Duration::from_secs(55);
/// A client on TCP is named for this long. While it is busy, it connects again sooner.
const ON_TCP_PERIOD: Duration = Duration::from_secs(150);
const ON_TCP_MAX: usize = 64;
/// Unused memory for messages that is kept. It serves 8 connections.
const MESSAGE_POOL_BYTES: usize = 2 << 20;

/// The number of a protocol in `RdmaAddress`.
pub(super) fn protocol(kind: GidKind) -> u8 {
    match kind {
        GidKind::InfiniBand => 0,
        GidKind::RoceV1 => 1,
        GidKind::RoceV2 => 2,
    }
}

/// A registered buffer for each message.
type Messages = (Arc<MemoryRegion>, Vec<RegisteredBuf>);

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
    /// `None` at a client, which takes that of the server.
    pub(super) class: Option<RdmaClass>,
}

impl fmt::Display for Candidate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.address().fmt(f)
    }
}

impl Candidate {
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
        let pair = self.0.attempts.lock().next(server, self.pairs(), now)?;
        Ok((count > 0).then(|| Candidate {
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
        let found = self
            .0
            .sorted(now, path, client.gid, Some(client.protocol))?;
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
        let names_cards = env::var(SELECTION).is_ok_and(|it| !it.is_empty() && it != WITHIN_HOST);
        if !local.is_loopback() && !names_cards {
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
                is_other,
                Reverse(common),
                node.is_none() || card.numa_node != node,
            )
        });
        Ok(found)
    }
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

/// What `SELECTION` says about a device.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Selected {
    port: Option<u8>,
    gid: Option<u8>,
}

impl Selected {
    /// What is selected of a device; `None` when it is not used.
    ///
    /// # Errors
    /// When the text is malformed.
    fn of(device: &str, selection: Option<&str>) -> Result<Option<Self>, rdma::Error> {
        let is_limited = |text: &&str| !text.is_empty() && *text != WITHIN_HOST;
        let Some(selection) = selection.filter(is_limited) else {
            return Ok(Some(Self::default()));
        };
        for entry in selection.split(',') {
            let mut parts = entry.trim().split(':');
            let is_this = parts.next() == Some(device);
            let mut number = || parts.next().map(str::parse).transpose();
            match (number(), number()) {
                (Ok(port), Ok(gid)) if is_this => return Ok(Some(Self { port, gid })),
                (Ok(_), Ok(_)) => {}
                _ => {
                    return Err(rdma::Error::InvalidOption {
                        option: SELECTION,
                        reason: "must be `off`, `within-host` or a list of DEVICE, DEVICE:PORT or DEVICE:PORT:GID",
                    });
                }
            }
        }
        Ok(None)
    }

    /// Whether connections may use an address. Without a selection, these are the addresses that
    /// routers forward. On InfiniBand, the first GID of a port is enough.
    fn includes(self, port: &Port, gid: &Gid) -> bool {
        if self.port.is_some_and(|selected| selected != port.number) {
            return false;
        }
        if let Some(selected) = self.gid {
            return selected == gid.index;
        }
        let is_link_local = match gid.ip() {
            IpAddr::V4(ip) => ip.is_link_local(),
            IpAddr::V6(ip) => ip.is_unicast_link_local(),
        };
        match port.link_layer {
            LinkLayer::Ethernet => gid.kind == GidKind::RoceV2 && !is_link_local,
            LinkLayer::InfiniBand => gid.index == 0,
            // Such cards have no reliable connections (Amazon's EFA).
            LinkLayer::Unknown => false,
        }
    }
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

/// An open device.
pub(super) struct Card {
    /// The number under which memory is registered with it.
    id: u64,
    name: String,
    numa_node: Option<u32>,
    selected: Selected,
    pub(super) context: Arc<Context>,
    pub(super) domain: Arc<ProtectionDomain>,
    ports: Mutex<Option<(Instant, Vec<Port>)>>,
    /// The memory for messages. No peer can access it.
    messages: BufPool,
    /// It could not register memory. New connections do not use it, because their calls would fail
    /// or be slow.
    is_full: AtomicBool,
    /// When a new connection has first found that.
    full_since: Mutex<Option<Instant>>,
    has_failed: AtomicBool,
}

impl Card {
    fn open(name: String, numa_node: Option<u32>, selected: Selected) -> Result<Self, rdma::Error> {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let context = Context::open(&name)?;
        Ok(Self {
            id: NEXT.fetch_add(1, Ordering::Relaxed),
            name,
            numa_node,
            full_since: Mutex::default(),
            has_failed: AtomicBool::new(false),
            selected,
            domain: ProtectionDomain::new(&context)?,
            context,
            ports: Mutex::default(),
            messages: BufPool::new(MESSAGE_POOL_BYTES),
            is_full: AtomicBool::new(false),
        })
    }

    /// Opens a card again that has failed, and lets a full one register memory again in time.
    fn recover(card: &mut Arc<Self>, now: Instant) -> Result<Arc<Self>, rdma::Error> {
        if card.has_failed.load(Ordering::Relaxed) || card.context.take_failure() {
            card.has_failed.store(true, Ordering::Relaxed);
            card.is_full.store(true, Ordering::Relaxed);
            *card = Arc::new(Self::open(
                card.name.clone(),
                card.numa_node,
                card.selected,
            )?);
            tracing::warn!(
                device = card.name,
                "opened an RDMA device again after its failure"
            );
        }
        let mut since = card.full_since.lock();
        if card.is_full() && now >= *since.get_or_insert(now) + FULL_PERIOD {
            *since = None;
            card.is_full.store(false, Ordering::Relaxed);
        }
        Ok(card.clone())
    }

    /// The access to memory for data. Nothing reads it before a later message has arrived.
    fn data_access() -> Access {
        Access::LOCAL_WRITE | Access::REMOTE_READ | Access::REMOTE_WRITE | Access::RELAXED_ORDERING
    }

    pub(super) fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Relaxed)
    }

    fn ports(&self, now: Instant) -> Result<Vec<Port>, RdmaError> {
        let mut known = self.ports.lock();
        if let Some((since, ports)) = &*known
            && now.saturating_duration_since(*since) < PORTS_PERIOD
        {
            return Ok(ports.clone());
        }
        let ports = self.context.ports()?;
        *known = Some((now, ports.clone()));
        Ok(ports)
    }

    /// The registration of memory for calls. Peers can access it.
    pub(super) fn region(&self, region: &RegionHandle<'_>) -> Result<Arc<MemoryRegion>, RdmaError> {
        self.register(region, Self::data_access())
    }

    /// The registration of the memory of a program, which servers may read and write. It is tried
    /// once for each memory.
    pub(super) async fn program_region(
        self: &Arc<Self>,
        env: &Env,
        into: &ProgramBuf,
    ) -> Option<Arc<MemoryRegion>> {
        if let Some(known) = into.region()?.0.known_registration(self.id) {
            return Option::clone(&known);
        }
        let (card, into) = (self.clone(), into.clone());
        // Pinning a gigabyte takes a tenth of a second, and waits while the program punches holes.
        let registered = env.blocking(move || {
            let (region, _) = into.region()?;
            let Ok(registered) = region.registration(card.id, |owner| {
                let access = Self::data_access();
                metrics::registered();
                // SAFETY: `owner` keeps the memory mapped, and its bytes may change at any time
                // anyway.
                let made = unsafe { MemoryRegion::register(&card.domain, region.start, region.length, access, owner) };
                let made = made.inspect_err(|error| {
                    tracing::warn!(device = card.name, %error, "I/Os with the memory of a program are copied");
                });
                Ok::<_, std::convert::Infallible>(Arc::new(made.ok()))
            });
            Option::clone(&registered)
        });
        registered.await
    }

    /// Buffers of `length` bytes each.
    pub(super) fn message_buffers(
        &self,
        count: usize,
        length: usize,
    ) -> Result<Messages, RdmaError> {
        let mut memory = self.messages.allocate(count * length);
        let region = self.register(&memory.region(), Access::LOCAL_WRITE)?;
        Ok((
            region,
            (0..count).map(|_| memory.split_to(length)).collect(),
        ))
    }

    fn register(
        &self,
        region: &RegionHandle<'_>,
        access: Access,
    ) -> Result<Arc<MemoryRegion>, RdmaError> {
        let register = |owner| {
            metrics::registered();
            // SAFETY: `owner` keeps the memory allocated. Peers write only to destinations of
            // calls. Nothing refers to their bytes until the peer has replied or its queue pair was
            // destroyed (see `queues` and `calls`).
            unsafe {
                MemoryRegion::register(&self.domain, region.start, region.length, access, owner)
            }
        };
        let registered = region.registration(self.id, register);
        Ok(registered.inspect_err(|error| {
            if !self.is_full.swap(true, Ordering::Relaxed) {
                tracing::warn!(device = self.name, %error, "new connections use TCP for a minute");
            }
        })?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_selection_names_devices_ports_and_gids() {
        let of = |selection| Selected::of("mlx5_1", selection);
        let selected = |port, gid| Some(Selected { port, gid });
        assert_eq!(of(None).unwrap(), selected(None, None));
        assert_eq!(of(Some("mlx5_0, mlx5_1")).unwrap(), selected(None, None));
        assert_eq!(of(Some("mlx5_1:2:3")).unwrap(), selected(Some(2), Some(3)));
        assert_eq!(of(Some("mlx5_0:1")).unwrap(), None);
        assert!(of(Some("mlx5_1:eth0")).is_err());
    }

    fn port(number: u8, link_layer: LinkLayer) -> Port {
        Port {
            number,
            state: PortState::Active,
            active_mtu: rdma::Mtu::Bytes4096,
            link_layer,
            lid: 0,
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
