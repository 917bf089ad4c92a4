//! Finds and opens devices.
//!
//! A `Context` is an open device. Everything else in this crate belongs to a context and keeps it
//! open.

use std::{
    ffi::{CStr, c_int},
    fmt, fs, io,
    ptr::NonNull,
    sync::Arc,
};

use crate::{
    error::{self, Error},
    ffi::{self, Functions, Zeroed},
    port::{Port, Sysfs},
};

/// Where the kernel makes the files through which programs use devices.
const DEVICE_FILES: &str = "/dev/infiniband";

/// A device of this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Device {
    /// The name, for example `mlx5_0`.
    pub name: String,
    /// The NUMA node that the device is connected to. Threads and memory of this node reach it
    /// fastest.
    pub numa_node: Option<u32>,
}

/// Lists the devices that this process can open. There is at least one.
///
/// # Errors
/// The errors say why RDMA cannot be used on this host: `NoDevice`, `ModuleMissing`,
/// `LibraryMissing`, `LibraryTooOld` or `DriverMissing`.
pub fn devices() -> Result<Vec<Device>, Error> {
    let sysfs = Sysfs::of_kernel();
    let known = sysfs.devices();
    if known.is_empty() {
        return Err(Error::NoDevice);
    }
    if !has_device_files() {
        return Err(Error::ModuleMissing);
    }
    let list = DeviceList::load(ffi::functions()?)?;
    let device = |name: String| Device {
        numa_node: sysfs.numa_node(&name),
        name,
    };
    let mut devices: Vec<Device> = list.names().map(device).collect();
    devices.sort_by(|a, b| a.name.cmp(&b.name));
    if devices.is_empty() {
        return Err(Error::DriverMissing {
            devices: known.join(", "),
        });
    }
    Ok(devices)
}

fn has_device_files() -> bool {
    let files = fs::read_dir(DEVICE_FILES).into_iter().flatten().flatten();
    files
        .into_iter()
        .any(|file| file.file_name().to_string_lossy().starts_with("uverbs"))
}

/// The library's list of devices.
struct DeviceList {
    functions: &'static Functions,
    list: NonNull<*mut ffi::Device>,
    count: usize,
}

impl DeviceList {
    fn load(functions: &'static Functions) -> Result<Self, Error> {
        let mut count: c_int = 0;
        // SAFETY: the pointer is valid during the call.
        let list = unsafe { (functions.get_device_list)(&mut count) };
        let list = NonNull::new(list).ok_or_else(|| Error::last("ibv_get_device_list"))?;
        Ok(Self {
            functions,
            list,
            count: usize::try_from(count).unwrap_or(0),
        })
    }

    fn devices(&self) -> &[*mut ffi::Device] {
        // SAFETY: the library returned an array of this length, which lives until `drop`.
        unsafe { std::slice::from_raw_parts(self.list.as_ptr(), self.count) }
    }

    fn name(&self, device: *mut ffi::Device) -> String {
        // SAFETY: the device is in the list, so it is valid, and so is its name.
        let name = unsafe { CStr::from_ptr((self.functions.get_device_name)(device)) };
        name.to_string_lossy().into_owned()
    }

    fn names(&self) -> impl Iterator<Item = String> {
        self.devices().iter().map(|device| self.name(*device))
    }
}

impl Drop for DeviceList {
    fn drop(&mut self) {
        // SAFETY: the list came from the library and is freed only here. Opened devices stay valid
        // without it.
        unsafe { (self.functions.free_device_list)(self.list.as_ptr()) };
    }
}

/// An open device.
pub struct Context {
    functions: &'static Functions,
    raw: NonNull<ffi::Context>,
    name: String,
}

// SAFETY: all functions of libibverbs may be called by several threads at the same time, except for
// the functions that free an object. Those are called only in `drop`.
unsafe impl Send for Context {}
// SAFETY: as for Send.
unsafe impl Sync for Context {}

impl Context {
    /// Opens the device of this name.
    ///
    /// # Errors
    /// `UnknownDevice`, `PermissionDenied`, `ModuleMissing`, or an error of the library or driver.
    pub fn open(name: &str) -> Result<Arc<Self>, Error> {
        let functions = ffi::functions()?;
        let list = DeviceList::load(functions)?;
        let mut devices = list.devices().iter();
        let Some(device) = devices.find(|device| list.name(**device) == name) else {
            return Err(Error::UnknownDevice {
                device: name.to_owned(),
            });
        };
        // SAFETY: the device is in the list, which is still alive.
        let raw = unsafe { (functions.open_device)(*device) };
        let Some(raw) = NonNull::new(raw) else {
            return Err(refused(name, io::Error::last_os_error()));
        };
        Ok(Arc::new(Self {
            functions,
            raw,
            name: name.to_owned(),
        }))
    }

    /// The name of the device.
    pub fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn functions(&self) -> &'static Functions {
        self.functions
    }

    pub(crate) fn raw(&self) -> *mut ffi::Context {
        self.raw.as_ptr()
    }

    /// The functions of the driver. A driver may replace them while it is in use, so they are read
    /// before each call.
    pub(crate) fn driver(&self) -> *const ffi::Operations {
        // SAFETY: the context is valid as long as `self`. This only computes an address.
        unsafe { &raw const (*self.raw.as_ptr()).operations }
    }

    /// The limits of the device.
    ///
    /// # Errors
    /// An error of the driver.
    pub fn limits(&self) -> Result<Limits, Error> {
        let mut attributes = ffi::DeviceAttributes::zeroed();
        // SAFETY: both pointers are valid during the call.
        let result = unsafe { (self.functions.query_device)(self.raw(), &mut attributes) };
        error::check("ibv_query_device", result)?;
        Ok(Limits::new(&attributes))
    }

    /// The current state and addresses of a port. The first port has number 1.
    ///
    /// # Errors
    /// An error of the driver, also if there is no such port.
    pub fn port(&self, number: u8) -> Result<Port, Error> {
        let mut attributes = ffi::PortAttributes::zeroed();
        // SAFETY: both pointers are valid during the call. The function fills in a beginning of the
        // structure.
        let result = unsafe { (self.functions.query_port)(self.raw(), number, &mut attributes) };
        error::check("ibv_query_port", result)?;
        Ok(Sysfs::of_kernel().port(&self.name, number, &attributes))
    }

    /// All ports of the device.
    ///
    /// # Errors
    /// An error of the driver.
    pub fn ports(&self) -> Result<Vec<Port>, Error> {
        let count = self.limits()?.ports;
        (1..=count).map(|number| self.port(number)).collect()
    }

    /// The position of a partition key in the table of a port. Full membership is preferred,
    /// whatever the highest bit of `key` says.
    pub fn partition_index(&self, port: u8, key: u16) -> Option<u16> {
        let entry = |index: u16| {
            let mut found = 0;
            // SAFETY: both pointers are valid during the call.
            let result = unsafe {
                (self.functions.query_partition_key)(self.raw(), port, index.into(), &mut found)
            };
            (result == 0).then_some((index, u16::from_be(found)))
        };
        best_partition((0..=u16::MAX).map_while(entry), key)
    }

    /// Takes the asynchronous events that have arrived. Returns whether the device has failed or
    /// was removed, so that it must be opened again.
    pub fn take_failure(&self) -> bool {
        // SAFETY: the context and its descriptor are valid as long as `self`.
        unsafe {
            libc::fcntl(
                (*self.raw.as_ptr()).event_fd,
                libc::F_SETFL,
                libc::O_NONBLOCK,
            )
        };
        let mut event = ffi::AsyncEvent::default();
        // SAFETY: both pointers are valid during the call.
        while unsafe { (self.functions.get_async_event)(self.raw(), &mut event) } == 0 {
            // SAFETY: the library keeps the object of an event until this call.
            unsafe { (self.functions.ack_async_event)(&mut event) };
            tracing::debug!(device = self.name, event.kind, "event of an RDMA device");
            if event.kind == ffi::EVENT_DEVICE_FATAL {
                return true;
            }
        }
        io::Error::last_os_error().kind() != io::ErrorKind::WouldBlock
    }

    /// The number of interrupts that completion queues can be distributed over.
    pub fn completion_vectors(&self) -> u32 {
        // SAFETY: the context is valid as long as `self`, and the library never changes this field.
        let count = unsafe { (*self.raw.as_ptr()).completion_vectors };
        u32::try_from(count).unwrap_or(1).max(1)
    }
}

impl fmt::Debug for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Context").field(&self.name).finish()
    }
}

impl Drop for Context {
    fn drop(&mut self) {
        // SAFETY: all objects of the context hold a reference to it, so they have been freed. It is
        // closed only here.
        let result = unsafe { (self.functions.close_device)(self.raw()) };
        if result != 0 {
            tracing::warn!(device = self.name, result, "cannot close an RDMA device");
        }
    }
}

/// Two limited members of a partition cannot reach each other. Full ones have the highest bit.
fn best_partition(table: impl Iterator<Item = (u16, u16)>, key: u16) -> Option<u16> {
    let members = table.filter(|it| it.1 << 1 == key << 1);
    members.min_by_key(|it| !it.1).map(|it| it.0)
}

/// Why the library could not open a device. It tries a second path after the first one, so the
/// number of its error is often that of a missing file although permissions are the reason.
fn refused(device: &str, source: io::Error) -> Error {
    match source.raw_os_error() {
        Some(libc::EACCES | libc::EPERM | libc::ENOENT) if has_device_files() => {
            Error::PermissionDenied {
                device: device.to_owned(),
            }
        }
        Some(libc::ENOENT) => Error::ModuleMissing,
        _ => Error::of_call("ibv_open_device", source),
    }
}

/// The limits of a device. Drivers may support less in combination, for example fewer requests if
/// each has many segments.
#[derive(Clone, Debug)]
pub struct Limits {
    /// The number of ports.
    pub ports: u8,
    /// The number of queue pairs.
    pub queue_pairs: u32,
    /// The number of requests in each queue of a queue pair.
    pub requests: u32,
    /// The number of segments of a request.
    pub segments: u32,
    /// The number of segments of a READ.
    pub read_segments: u32,
    /// The number of entries of a completion queue.
    pub completions: u32,
    /// The number of READs of a peer that a queue pair answers at the same time.
    pub incoming_reads: u8,
    /// The number of READs that a queue pair has under way at the same time.
    pub outgoing_reads: u8,
    /// The number of memory windows whose keys are valid for one binding. It is 0 if the device
    /// does not support them.
    pub windows: u32,
}

impl Limits {
    fn new(attributes: &ffi::DeviceAttributes) -> Self {
        let count = |value: c_int| u32::try_from(value).unwrap_or(0);
        let small_count = |value: c_int| u8::try_from(value.clamp(0, 255)).unwrap_or(0);
        let window_types = ffi::DEVICE_WINDOW_TYPE_2A | ffi::DEVICE_WINDOW_TYPE_2B;
        let has_windows = attributes.flags & window_types != 0;
        Self {
            ports: attributes.ports,
            queue_pairs: count(attributes.queue_pairs_max),
            requests: count(attributes.requests_max),
            segments: count(attributes.segments_max),
            read_segments: count(attributes.read_segments_max),
            completions: count(attributes.completions_max),
            incoming_reads: small_count(attributes.incoming_reads_max),
            outgoing_reads: small_count(attributes.outgoing_reads_max),
            windows: if has_windows {
                count(attributes.windows_max)
            } else {
                0
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// This test runs on hosts with and without devices. It compares the result with the files of
    /// the kernel.
    #[test]
    fn the_list_has_devices_or_says_what_is_missing() {
        let known = Sysfs::of_kernel().devices();
        match devices() {
            Ok(devices) => {
                assert!(!devices.is_empty());
                assert!(devices.iter().all(|device| known.contains(&device.name)));
            }
            Err(Error::NoDevice) => assert!(known.is_empty()),
            Err(Error::ModuleMissing) => assert!(!has_device_files()),
            Err(Error::DriverMissing { devices }) => assert_eq!(devices, known.join(", ")),
            Err(error) => assert!(matches!(error, Error::LibraryMissing { .. }), "{error}"),
        }
    }

    #[test]
    fn full_membership_in_a_partition_is_preferred() {
        let best = |key| best_partition((0..).zip([0xffff, 0x0001, 0x8001, 0x0002]), key);
        let found = [0x0001, 0x8001, 0x8002, 0x0003].map(best);
        assert_eq!(found, [Some(2), Some(2), Some(3), None]);
    }

    #[test]
    fn an_unknown_device_is_an_error() {
        let error = Context::open("no_such_device").unwrap_err();
        // Without the kernel modules, the library cannot list devices.
        let expected = matches!(
            error,
            Error::UnknownDevice { .. } | Error::LibraryMissing { .. } | Error::Call { .. }
        );
        assert!(expected, "{error}");
    }

    #[test]
    fn a_refusal_to_open_names_its_reason() {
        let refused = |number| refused("mlx5_0", io::Error::from_raw_os_error(number));
        assert!(matches!(refused(libc::EIO), Error::Call { .. }));
        if has_device_files() {
            assert!(matches!(
                refused(libc::ENOENT),
                Error::PermissionDenied { .. }
            ));
        } else {
            assert!(matches!(refused(libc::ENOENT), Error::ModuleMissing));
        }
    }
}
