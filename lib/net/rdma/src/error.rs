//! Errors of the setup of RDMA. Each message says what an operator can do.

use std::{ffi::c_int, io};

use rustix::process::{Resource, getrlimit};

/// Why RDMA cannot be used, or which call failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The kernel knows no RDMA device.
    #[error(
        "this host has no RDMA device: load the driver of the network card (`rdma link` lists the devices)"
    )]
    NoDevice,
    /// The kernel has devices, but no files through which programs can use them.
    #[error(
        "/dev/infiniband/uverbs* does not exist: load the module with `modprobe ib_uverbs`, and give containers \
         access to /dev/infiniband"
    )]
    ModuleMissing,
    /// rdma-core is not installed.
    #[error(
        "cannot load the library for RDMA: install rdma-core (on Debian, libibverbs1 and ibverbs-providers): {reason}"
    )]
    LibraryMissing {
        /// The message of the dynamic linker.
        reason: String,
    },
    /// The installed rdma-core lacks a function.
    #[error("the installed libibverbs has no function {function}: install rdma-core 28 or newer")]
    LibraryTooOld {
        /// The name of the function.
        function: String,
    },
    /// rdma-core has no driver for any device of this host.
    #[error(
        "libibverbs has no driver for {devices}: install the drivers of rdma-core (on Debian, ibverbs-providers)"
    )]
    DriverMissing {
        /// The names of the devices.
        devices: String,
    },
    /// The process may not open the device.
    #[error(
        "no permission to use {device}: allow this user to read and write /dev/infiniband/uverbs*"
    )]
    PermissionDenied {
        /// The name of the device.
        device: String,
    },
    /// There is no device of this name, or it was removed.
    #[error("there is no RDMA device {device}: choose one that `rdma link` lists")]
    UnknownDevice {
        /// The name of the device.
        device: String,
    },
    /// The kernel refused to lock memory for the device.
    #[error(
        "{call} could not lock memory: raise the limit, now {limit} bytes, with `LimitMEMLOCK=infinity` in the unit of \
         the service or with `ulimit -l unlimited`"
    )]
    LockedMemory {
        /// The function of libibverbs that failed.
        call: &'static str,
        /// The limit of this process, `RLIMIT_MEMLOCK`.
        limit: u64,
    },
    /// The device does not support a function.
    #[error("this device does not support {function}")]
    Unsupported {
        /// What is missing.
        function: &'static str,
    },
    /// An option has a value that must not be used.
    #[error("option {option}: {reason}")]
    InvalidOption {
        /// The name of the option.
        option: &'static str,
        /// The rule that it breaks.
        reason: &'static str,
    },
    /// Another failure of the library, the driver or the device.
    #[error("{call} failed: {source}")]
    Call {
        /// The function of libibverbs that failed.
        call: &'static str,
        /// The reason.
        source: io::Error,
    },
}

impl Error {
    /// The error of a failed call.
    pub(crate) fn of_call(call: &'static str, source: io::Error) -> Self {
        if source.raw_os_error() == Some(libc::ENOMEM)
            && let Some(limit) = getrlimit(Resource::Memlock).current
        {
            return Self::LockedMemory { call, limit };
        }
        Self::Call { call, source }
    }

    /// The error of a call that has just failed on this thread and has set `errno`.
    pub(crate) fn last(call: &'static str) -> Self {
        Self::of_call(call, io::Error::last_os_error())
    }
}

/// Converts the result of a function of libibverbs. Some return the number of the error, some its
/// negative, and some return -1 and set `errno`.
pub(crate) fn result_of(returned: c_int) -> io::Result<()> {
    match returned {
        0 => Ok(()),
        -1 => Err(io::Error::last_os_error()),
        error => Err(io::Error::from_raw_os_error(error.saturating_abs())),
    }
}

/// Converts the result of a function of libibverbs, with the name of the function for the message.
pub(crate) fn check(call: &'static str, returned: c_int) -> Result<(), Error> {
    result_of(returned).map_err(|source| Error::of_call(call, source))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_conventions_for_errors_are_understood() {
        assert!(result_of(0).is_ok());
        for returned in [libc::EINVAL, -libc::EINVAL] {
            let error = result_of(returned).unwrap_err();
            assert_eq!(error.raw_os_error(), Some(libc::EINVAL));
        }
    }

    #[test]
    fn a_refused_lock_of_memory_names_the_limit() {
        let error = Error::of_call("ibv_reg_mr", io::Error::from_raw_os_error(libc::ENOMEM));
        match getrlimit(Resource::Memlock).current {
            Some(limit) => assert!(error.to_string().contains(&limit.to_string()), "{error}"),
            None => assert!(matches!(error, Error::Call { .. })),
        }
    }
}
