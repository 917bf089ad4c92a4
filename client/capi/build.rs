//! Stores the longer of its two names in the shared library. `scripts/install-libraries` overwrites
//! it with the shorter one in a copy, so the library is compiled only once.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-link-arg=-Wl,-soname,libhf3fs_api_shared.so");
}
