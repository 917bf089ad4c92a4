//! Memory that a device can access.
//!
//! A `MemoryRegion` is registered memory. Requests of this process name it with its local key
//! (inside of a `Segment`), and peers name it with its remote key. Both are valid only for queue
//! pairs of the same `ProtectionDomain`. The device checks keys, ranges and permissions of each
//! access, so neither a wrong request nor a peer can reach other memory.

use std::{
    any::Any,
    ffi::c_uint,
    fmt,
    mem::ManuallyDrop,
    ops::BitOr,
    ptr::{self, NonNull},
    sync::Arc,
};

use crate::{device::Context, error::Error, ffi};

/// What regions, windows and queue pairs allow. Combine values with `|`. Everything allows local
/// reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Access(c_uint);

impl Access {
    /// The device can read the memory for requests of this process.
    pub const LOCAL_READ: Self = Self(0);
    /// The device can also write to the memory for requests of this process, which RECV and READ
    /// need.
    pub const LOCAL_WRITE: Self = Self(ffi::ACCESS_LOCAL_WRITE);
    /// Peers can READ.
    pub const REMOTE_READ: Self = Self(ffi::ACCESS_REMOTE_READ);
    /// Peers can WRITE. Regions also need `LOCAL_WRITE`.
    pub const REMOTE_WRITE: Self = Self(ffi::ACCESS_REMOTE_WRITE);
    /// Windows can be bound to the region.
    pub const BIND_WINDOWS: Self = Self(ffi::ACCESS_BIND_WINDOWS);
    /// The device may write the parts of a message in any order, which is faster on some hosts. All
    /// data is there when the request completes, but polling the memory itself does not work.
    /// Devices without this option ignore it.
    pub const RELAXED_ORDERING: Self = Self(ffi::ACCESS_RELAXED_ORDERING);

    pub(crate) fn bits(self) -> c_uint {
        self.0
    }
}

impl BitOr for Access {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

/// The unit of protection. Queue pairs can access only regions of their own domain.
pub struct ProtectionDomain {
    context: Arc<Context>,
    raw: NonNull<ffi::Domain>,
}

// SAFETY: as for Context, the functions of libibverbs may be called by several threads at the same
// time.
unsafe impl Send for ProtectionDomain {}
// SAFETY: as for Send.
unsafe impl Sync for ProtectionDomain {}

impl ProtectionDomain {
    /// Makes a domain.
    ///
    /// # Errors
    /// An error of the driver.
    pub fn new(context: &Arc<Context>) -> Result<Arc<Self>, Error> {
        // SAFETY: the context is open.
        let raw = unsafe { (context.functions().alloc_domain)(context.raw()) };
        let raw = NonNull::new(raw).ok_or_else(|| Error::last("ibv_alloc_pd"))?;
        Ok(Arc::new(Self {
            context: context.clone(),
            raw,
        }))
    }

    /// The device of the domain.
    pub fn context(&self) -> &Arc<Context> {
        &self.context
    }

    pub(crate) fn raw(&self) -> *mut ffi::Domain {
        self.raw.as_ptr()
    }
}

impl fmt::Debug for ProtectionDomain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ProtectionDomain({})", self.context.name())
    }
}

impl Drop for ProtectionDomain {
    fn drop(&mut self) {
        // SAFETY: all objects of the domain hold a reference to it, so they have been freed. It is
        // freed only here.
        let result = unsafe { (self.context.functions().free_domain)(self.raw()) };
        if result != 0 {
            tracing::warn!(result, "cannot free a protection domain");
        }
    }
}

/// Registered memory. Its pages are locked, so that they are neither swapped nor moved.
pub struct MemoryRegion {
    domain: Arc<ProtectionDomain>,
    raw: NonNull<ffi::Region>,
    start: NonNull<u8>,
    length: usize,
    /// Keeps the memory allocated. Dropped after the device has given up the memory, and never if
    /// it refuses.
    owner: ManuallyDrop<Box<dyn Any + Send + Sync>>,
}

// SAFETY: the region gives out addresses and keys, but does not access the memory. The functions of
// libibverbs may be called by several threads at the same time.
unsafe impl Send for MemoryRegion {}
// SAFETY: as for Send.
unsafe impl Sync for MemoryRegion {}

impl MemoryRegion {
    /// Registers `length` bytes from `start`. The kernel locks each page, so regions should be
    /// large and be reused.
    ///
    /// `owner` keeps the memory allocated. It is dropped when the region is dropped, after the
    /// device has given up the memory.
    ///
    /// # Safety
    /// - The memory is allocated, readable, and writable if `access` allows writes. It stays so
    ///   until `owner` is dropped. A weak reference to the memory is not enough, because a peer may
    ///   still have the remote key.
    /// - If `access` allows remote writes, a peer that knows the remote key can write at any time
    ///   while the region exists. No reference (`&` or `&mut`) to memory to which a peer may be
    ///   writing is used. The protocol between both sides has to ensure this. A peer that breaks
    ///   the protocol can change data, but cannot reach other memory. Memory that is referenced all
    ///   the time must be in a region without remote writes, or behind a `MemoryWindow`.
    ///
    /// # Errors
    /// `LockedMemory` when the limit of locked memory is too low, or an error of the driver.
    pub unsafe fn register(
        domain: &Arc<ProtectionDomain>,
        start: NonNull<u8>,
        length: usize,
        access: Access,
        owner: impl Any + Send + Sync,
    ) -> Result<Arc<Self>, Error> {
        let address = start.as_ptr();
        // SAFETY: the domain is valid, and the caller guarantees the same for the memory.
        let raw = unsafe {
            (domain.context.functions().register)(
                domain.raw(),
                address.cast(),
                length,
                address.expose_provenance() as u64,
                access.bits(),
            )
        };
        let raw = NonNull::new(raw).ok_or_else(|| Error::last("ibv_reg_mr"))?;
        Ok(Arc::new(Self {
            domain: domain.clone(),
            raw,
            start,
            length,
            owner: ManuallyDrop::new(Box::new(owner)),
        }))
    }

    /// The domain of the region.
    pub fn domain(&self) -> &Arc<ProtectionDomain> {
        &self.domain
    }

    /// Describes `length` bytes at `offset` for a request of this process. Returns `None` if they
    /// are not inside the region, or if they are 4 GiB or more.
    pub fn segment(&self, offset: usize, length: usize) -> Option<Segment> {
        if offset.checked_add(length)? > self.length {
            return None;
        }
        // SAFETY: the region is valid as long as `self`, and its keys never change.
        let local_key = unsafe { (*self.raw.as_ptr()).local_key };
        Some(Segment(ffi::Segment {
            address: self.address() + offset as u64,
            length: u32::try_from(length).ok()?,
            local_key,
        }))
    }

    /// The start of the region for requests of a peer. Other positions are at higher addresses with
    /// the same key.
    pub fn remote(&self) -> RemoteMemory {
        RemoteMemory {
            address: self.address(),
            // SAFETY: as in `segment`.
            key: unsafe { (*self.raw.as_ptr()).remote_key },
        }
    }

    fn address(&self) -> u64 {
        self.start.as_ptr().addr() as u64
    }
}

impl fmt::Debug for MemoryRegion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "MemoryRegion({} bytes)", self.length)
    }
}

impl Drop for MemoryRegion {
    fn drop(&mut self) {
        // SAFETY: the region is valid and freed only here.
        let result = unsafe { (self.domain.context.functions().deregister)(self.raw.as_ptr()) };
        if result == 0 {
            // SAFETY: this is the only place that drops the owner.
            unsafe { ManuallyDrop::drop(&mut self.owner) };
        } else {
            tracing::error!(
                result,
                bytes = self.length,
                "a device does not give up registered memory, which therefore stays allocated"
            );
        }
    }
}

/// A part of a region, as requests of this process name it.
#[repr(transparent)]
#[derive(Clone, Copy, Debug)]
pub struct Segment(ffi::Segment);

impl Segment {
    /// The number of bytes.
    pub fn length(&self) -> u32 {
        self.0.length
    }
}

/// The position of memory of a peer. Peers send this to each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RemoteMemory {
    /// The address in the peer's process.
    pub address: u64,
    /// The key that permits the access.
    pub key: u32,
}

impl RemoteMemory {
    /// The position `offset` bytes later. The device refuses positions outside of the registered
    /// memory.
    #[must_use]
    pub fn at(self, offset: u64) -> Self {
        Self {
            address: self.address.wrapping_add(offset),
            ..self
        }
    }
}

/// Gives one peer access to a part of a region for a limited time, with a key of its own.
///
/// Each binding has a new key. It is valid for the queue pair that performs the binding, from then
/// until its invalidation. So a peer cannot access the memory after the request for which it got
/// the key. The steps are:
///
/// 1. Post `Operation::Bind` with the result of `bind`, and after it, on the same queue pair, the
///    message with the key. The device performs them in order.
/// 2. After the peer's answer, post `Operation::Invalidate` with the key, unless the peer has
///    answered with `Operation::SendAndInvalidate`. The memory is safe from the peer when this
///    request has completed, or when the completion of the RECV contains the key.
///
/// After a failure of one of these steps, drop the window.
pub struct MemoryWindow {
    domain: Arc<ProtectionDomain>,
    raw: NonNull<ffi::Window>,
    /// The key of the last binding.
    key: u32,
    /// The region of the last binding. It cannot be freed while a window is bound to it.
    region: Option<Arc<MemoryRegion>>,
}

// SAFETY: as for MemoryRegion.
unsafe impl Send for MemoryWindow {}
// SAFETY: as for Send.
unsafe impl Sync for MemoryWindow {}

impl MemoryWindow {
    /// Makes a window that is not bound.
    ///
    /// # Errors
    /// `Unsupported` when the driver has no windows (see `Limits::windows`), or another error of
    /// the driver.
    pub fn new(domain: &Arc<ProtectionDomain>) -> Result<Self, Error> {
        const UNSUPPORTED: Error = Error::Unsupported {
            function: "memory windows",
        };
        // SAFETY: the table of functions is valid as long as the context.
        let alloc = unsafe { (*domain.context.driver()).alloc_window }.ok_or(UNSUPPORTED)?;
        // SAFETY: the domain is valid.
        let raw = unsafe { alloc(domain.raw(), ffi::WINDOW_TYPE_2) };
        let raw = NonNull::new(raw).ok_or_else(|| Error::last("ibv_alloc_mw"))?;
        Ok(Self {
            domain: domain.clone(),
            // SAFETY: the window was just made.
            key: unsafe { (*raw.as_ptr()).remote_key },
            raw,
            region: None,
        })
    }

    /// Prepares a binding to `length` bytes at `offset` of a region, which must allow
    /// `BIND_WINDOWS`. `access` is `REMOTE_READ`, `REMOTE_WRITE` or both. Returns `None` if the
    /// bytes are not inside the region, or if there are none. The previous binding must have been
    /// invalidated.
    pub fn bind(
        &mut self,
        region: &Arc<MemoryRegion>,
        offset: usize,
        length: usize,
        access: Access,
    ) -> Option<Binding<'_>> {
        if length == 0 || offset.checked_add(length)? > region.length {
            return None;
        }
        // SAFETY: the window is valid, and `&mut self` excludes other uses. Some drivers expect the
        // key of the previous binding here, and others write it themselves.
        unsafe { (*self.raw.as_ptr()).remote_key = self.key };
        self.key = next_key(self.key);
        self.region = Some(region.clone());
        Some(Binding {
            window: self,
            remote: RemoteMemory {
                address: region.address() + offset as u64,
                key: self.key,
            },
            length: length as u64,
            access,
        })
    }
}

/// The key of the next binding. The device chooses the upper 24 bits, and programs change the
/// others.
fn next_key(key: u32) -> u32 {
    (key & !0xff) | (key.wrapping_add(1) & 0xff)
}

impl fmt::Debug for MemoryWindow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("MemoryWindow").field(&self.region).finish()
    }
}

impl Drop for MemoryWindow {
    fn drop(&mut self) {
        // SAFETY: the table of functions is valid as long as the context.
        let free = unsafe { (*self.domain.context.driver()).free_window };
        // SAFETY: the window is valid and freed only here.
        let result = free.map(|free| unsafe { free(self.raw.as_ptr()) });
        if result != Some(0) {
            tracing::warn!(?result, "cannot free a memory window");
        }
    }
}

/// A binding that is ready to be posted.
#[derive(Clone, Copy, Debug)]
pub struct Binding<'a> {
    window: &'a MemoryWindow,
    remote: RemoteMemory,
    length: u64,
    access: Access,
}

impl Binding<'_> {
    /// What the peer needs for its access.
    pub fn remote(&self) -> RemoteMemory {
        self.remote
    }

    /// Describes the binding in a request.
    pub(crate) fn fill(&self, request: &mut ffi::SendRequest) {
        let region = self.window.region.as_ref();
        request.window = self.window.raw.as_ptr();
        request.window_key = self.remote.key;
        request.binding = ffi::Binding {
            region: region.map_or(ptr::null_mut(), |region| region.raw.as_ptr()),
            address: self.remote.address,
            length: self.length,
            access: self.access.bits(),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_of_a_window_differ_only_in_their_last_byte() {
        assert_eq!(next_key(0x1234_5678), 0x1234_5679);
        assert_eq!(next_key(0x1234_56ff), 0x1234_5600);
        assert_eq!(next_key(u32::MAX), 0xffff_ff00);
    }

    #[test]
    fn access_is_combined() {
        let access = Access::LOCAL_WRITE | Access::REMOTE_READ | Access::LOCAL_READ;
        assert_eq!(access.bits(), 5);
    }
}
