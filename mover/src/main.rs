//! The program `penstock-mover`, which `penstock mover` starts. It is a program of its own, because
//! its libraries take longer to compile than all others (docs/internals/testing/building.md).

use std::process::ExitCode;

use mover::MoverConfig;
use role::Role as _;

#[global_allocator]
static ALLOCATOR: common::counts::Counting<mimalloc::MiMalloc> =
    common::counts::Counting(mimalloc::MiMalloc);

fn main() -> ExitCode {
    role::main::<MoverConfig>(MoverConfig::serve)
}
