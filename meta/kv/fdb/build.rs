//! Gives the linker a `libfdb_c.so`, so that Penstock can be built where FoundationDB is not
//! installed.
//!
//! The file is the substitute from `tests/fdb`. Programs get only its name, and load the real
//! library when they start. Cargo runs tests with this directory in their search path, so these
//! load the substitute. `FDB_CLIENT_LIB_PATH` names the directory of a real library for both
//! purposes.
#![allow(clippy::print_stdout, reason = "cargo reads the output")]

use std::{env, error::Error, path::PathBuf, process::Command};

const SOURCES: &str = "../../../tests/fdb/src";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed={SOURCES}");
    println!("cargo::rerun-if-env-changed=FDB_CLIENT_LIB_PATH");
    if let Ok(directory) = env::var("FDB_CLIENT_LIB_PATH") {
        println!("cargo::rustc-link-search=native={directory}");
        return Ok(());
    }
    let directory = PathBuf::from(env::var("OUT_DIR")?);
    let built = Command::new(env::var("RUSTC")?)
        .args([
            "--edition=2024",
            "--crate-type=cdylib",
            "--crate-name=fdb_c",
            "-Copt-level=1",
        ])
        .args(["--target", &env::var("TARGET")?])
        .args(env::var("RUSTC_LINKER").map(|linker| format!("-Clinker={linker}")))
        .arg(format!("{SOURCES}/lib.rs"))
        .arg("--out-dir")
        .arg(&directory)
        .status()?;
    if !built.success() {
        return Err("the substitute for FoundationDB's client library does not build".into());
    }
    println!("cargo::rustc-link-search=native={}", directory.display());
    Ok(())
}
