//! Loads libibverbs at run time, so that the same program also runs on hosts without it.
//!
//! Functions are looked up by name and version. If a future rdma-core changes the structures of a
//! function, it gives the new function another version and keeps the old one, which is the one that
//! matches our declarations.

use std::{
    ffi::{CStr, c_void},
    ptr::NonNull,
    sync::OnceLock,
};

use super::Functions;
use crate::error::Error;

const LIBRARY: &CStr = c"libibverbs.so.1";

/// Declares `Functions`, a table of the functions with these types, and `Functions::load`.
macro_rules! declare_functions {
    ($($name:ident: $symbol:literal $version:literal ($($argument:ty),*) -> $result:ty;)*) => {
        /// The functions of libibverbs that this crate calls. The man page of each function
        /// describes it.
        pub(crate) struct Functions {
            $(pub(crate) $name: unsafe extern "C" fn($($argument),*) -> $result,)*
        }

        impl Functions {
            /// Looks up all functions.
            ///
            /// # Safety
            /// The library is libibverbs.
            unsafe fn load(library: &library::Library) -> Result<Self, crate::error::Error> {
                Ok(Self {
                    $($name: {
                        let symbol = library.find($symbol, $version)?;
                        // SAFETY: the declaration matches the function of this name and version.
                        unsafe {
                            std::mem::transmute::<
                                std::ptr::NonNull<c_void>,
                                unsafe extern "C" fn($($argument),*) -> $result,
                            >(symbol)
                        }
                    },)*
                })
            }
        }
    };
}

pub(super) use declare_functions;

/// A loaded library. It is never unloaded, because drivers keep threads and references to it.
pub(super) struct Library(NonNull<c_void>);

impl Library {
    pub(super) fn open(name: &CStr) -> Result<Self, Error> {
        // SAFETY: the name ends with a zero byte. Loading runs the initialization of the library.
        // The names that this crate uses belong to rdma-core, whose initialization has no
        // requirements.
        let library = unsafe { libc::dlopen(name.as_ptr(), libc::RTLD_NOW | libc::RTLD_LOCAL) };
        NonNull::new(library)
            .map(Self)
            .ok_or_else(|| Error::LibraryMissing {
                reason: last_error(),
            })
    }

    pub(super) fn find(&self, name: &CStr, version: &CStr) -> Result<NonNull<c_void>, Error> {
        // SAFETY: the handle is valid because libraries are never unloaded, and both names end with
        // a zero byte.
        let symbol = unsafe { libc::dlvsym(self.0.as_ptr(), name.as_ptr(), version.as_ptr()) };
        NonNull::new(symbol).ok_or_else(|| Error::LibraryTooOld {
            function: name.to_string_lossy().into_owned(),
        })
    }
}

/// The message of the last failure of the dynamic linker on this thread.
fn last_error() -> String {
    // SAFETY: the call has no requirements.
    let message = unsafe { libc::dlerror() };
    if message.is_null() {
        return "unknown reason".to_owned();
    }
    // SAFETY: the message is a string of C, which stays valid until the next call of the dynamic
    // linker on this thread.
    let message = unsafe { CStr::from_ptr(message) };
    message.to_string_lossy().into_owned()
}

/// The functions of libibverbs. Loads the library when it is first needed. After a failure, the
/// next call tries again.
pub(crate) fn functions() -> Result<&'static Functions, Error> {
    static FUNCTIONS: OnceLock<Functions> = OnceLock::new();
    if let Some(functions) = FUNCTIONS.get() {
        return Ok(functions);
    }
    let library = Library::open(LIBRARY)?;
    // SAFETY: this name belongs to libibverbs on every distribution.
    let functions = unsafe { Functions::load(&library) }?;
    Ok(FUNCTIONS.get_or_init(|| functions))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_library_is_an_error_that_says_what_to_install() {
        let Err(error) = Library::open(c"libibverbs-that-does-not-exist.so.1") else {
            panic!("this library does not exist");
        };
        assert!(matches!(error, Error::LibraryMissing { .. }));
        let message = error.to_string();
        assert!(message.contains("install rdma-core"), "{message}");
        assert!(
            message.contains("libibverbs-that-does-not-exist.so.1"),
            "{message}"
        );
    }

    #[test]
    fn a_missing_function_is_an_error() {
        // The C library is always there.
        let library = Library::open(c"libc.so.6").unwrap();
        let Err(error) = library.find(c"ibv_open_device", c"IBVERBS_1.1") else {
            panic!("the C library has no such function");
        };
        assert!(
            matches!(error, Error::LibraryTooOld { function } if function == "ibv_open_device")
        );
    }

    /// Where rdma-core is installed, it has all functions with the versions that we declare.
    #[test]
    fn an_installed_library_has_all_functions() {
        match functions() {
            Ok(_) => {}
            Err(Error::LibraryMissing { reason }) => assert!(reason.contains("libibverbs.so.1")),
            Err(error) => panic!("{error}"),
        }
    }
}
