//! The library for C programs: the functions of `include/hf3fs_usrbio.h`, which are those of 3FS.
//!
//! The crate `ring` does the work. This crate translates between its objects and what a C program
//! has: numbers, pointers and structs.
//!
//! C programs make mistakes that the compiler prevents in Rust: they use structs that nothing has
//! filled in, or copies of a struct that was destroyed. So the structs contain no pointers to
//! objects, but numbers, which are looked up in `tables`. An unknown number is an error, and has no
//! other effect.
//!
//! No panic leaves this library. It is returned as an error: see `call`.

mod call;
mod files;
mod iors;
mod iovs;
mod layout;
mod lock;
mod mount_points;
mod open_ring;
mod requests;
mod tables;
