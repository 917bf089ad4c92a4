//! One open card, and the memory that is registered with it.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use common::{
    buf::{BufPool, ProgramBuf, RegionHandle, RegisteredBuf},
    env::{Env, Instant},
    sync::Mutex,
};
use rdma::{Access, Context, MemoryRegion, Port, ProtectionDomain};

use super::{RdmaError, selection::Selected};
use crate::metrics;

/// The state and the addresses of ports are read again after this time.
const PORTS_PERIOD: Duration = Duration::from_secs(5);
/// A card that could not register memory is used again after this time (protocol HS13).
const FULL_PERIOD: Duration = Duration::from_secs(55);
/// Unused memory for messages that is kept. It serves 8 connections.
const MESSAGE_POOL_BYTES: usize = 2 << 20;

/// A registered buffer for each message.
type Messages = (Arc<MemoryRegion>, Vec<RegisteredBuf>);

/// The end of a connection that this process is.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Side {
    Client,
    Server,
}

impl Side {
    /// What the other end may do with the memory for data.
    pub(super) fn remote_access(self) -> Access {
        match self {
            Self::Client => Access::REMOTE_READ | Access::REMOTE_WRITE,
            Self::Server => Access::LOCAL_READ,
        }
    }

    /// Nothing reads the memory for data before a later message has arrived.
    fn data_access(self) -> Access {
        Access::LOCAL_WRITE | Access::RELAXED_ORDERING | self.remote_access()
    }
}

/// The queue pairs and registrations of one side. Some drivers ignore that a queue pair forbids
/// remote access, so a server has a domain in which no memory allows it (protocol HS14).
pub(super) struct Domain {
    /// The number under which memory is registered in it.
    id: u64,
    pub(super) raw: Arc<ProtectionDomain>,
}

impl Domain {
    fn new(context: &Arc<Context>) -> Result<Self, rdma::Error> {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        Ok(Self {
            id: NEXT.fetch_add(1, Ordering::Relaxed),
            raw: ProtectionDomain::new(context)?,
        })
    }
}

/// An open device.
pub(super) struct Card {
    pub(super) name: String,
    pub(super) numa_node: Option<u32>,
    pub(super) selected: Selected,
    pub(super) context: Arc<Context>,
    /// For each `Side`.
    domains: [Domain; 2],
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
    pub(super) fn open(
        name: String,
        numa_node: Option<u32>,
        selected: Selected,
    ) -> Result<Self, rdma::Error> {
        let context = Context::open(&name)?;
        Ok(Self {
            name,
            numa_node,
            full_since: Mutex::default(),
            has_failed: AtomicBool::new(false),
            selected,
            domains: [Domain::new(&context)?, Domain::new(&context)?],
            context,
            ports: Mutex::default(),
            messages: BufPool::new(MESSAGE_POOL_BYTES),
            is_full: AtomicBool::new(false),
        })
    }

    /// Opens a card again that has failed, and lets a full one register memory again in time.
    pub(super) fn recover(card: &mut Arc<Self>, now: Instant) -> Result<Arc<Self>, rdma::Error> {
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

    pub(super) fn domain(&self, side: Side) -> &Domain {
        &self.domains[side as usize]
    }

    pub(super) fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Relaxed)
    }

    pub(super) fn ports(&self, now: Instant) -> Result<Vec<Port>, RdmaError> {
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

    /// The registration of memory for the data of calls.
    pub(super) fn region(
        &self,
        side: Side,
        region: &RegionHandle<'_>,
    ) -> Result<Arc<MemoryRegion>, RdmaError> {
        self.register(side, region, side.data_access())
    }

    /// The registration of the memory of a program, which servers may read and write. It is tried
    /// once for each memory.
    pub(super) async fn program_region(
        self: &Arc<Self>,
        env: &Env,
        into: &ProgramBuf,
    ) -> Option<Arc<MemoryRegion>> {
        let id = self.domain(Side::Client).id;
        if let Some(known) = into.region()?.0.known_registration(id) {
            return Option::clone(&known);
        }
        let (card, into) = (self.clone(), into.clone());
        // Pinning a gigabyte takes a tenth of a second, and waits while the program punches holes.
        let registered = env.blocking(move || {
            let (region, _) = into.region()?;
            let Ok(registered) = region.registration(id, |owner| {
                let (domain, access) = (&card.domain(Side::Client).raw, Side::Client.data_access());
                metrics::registered();
                // SAFETY: `owner` keeps the memory mapped, and its bytes may change at any time
                // anyway.
                let made = unsafe { MemoryRegion::register(domain, region.start, region.length, access, owner) };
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
        side: Side,
        count: usize,
        length: usize,
    ) -> Result<Messages, RdmaError> {
        let mut memory = self.messages.allocate(count * length);
        let region = self.register(side, &memory.region(), Access::LOCAL_WRITE)?;
        Ok((
            region,
            (0..count).map(|_| memory.split_to(length)).collect(),
        ))
    }

    fn register(
        &self,
        side: Side,
        region: &RegionHandle<'_>,
        access: Access,
    ) -> Result<Arc<MemoryRegion>, RdmaError> {
        let domain = self.domain(side);
        let register = |owner| {
            metrics::registered();
            // SAFETY: `owner` keeps the memory allocated. Peers write only to destinations of
            // calls. Nothing refers to their bytes until the peer has replied or its queue pair was
            // destroyed (see `queues` and `calls`).
            unsafe {
                MemoryRegion::register(&domain.raw, region.start, region.length, access, owner)
            }
        };
        let registered = region.registration(domain.id, register);
        Ok(registered.inspect_err(|error| {
            if !self.is_full.swap(true, Ordering::Relaxed) {
                tracing::warn!(device = self.name, %error, "new connections use TCP for a minute");
            }
        })?)
    }
}
