//! The `penstock` program under test: `PENSTOCK_BIN`, or the program of this build directory, which
//! is built if necessary.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use common::sync::Mutex;

static BUILT: Mutex<Option<PathBuf>> = Mutex::new(None);

/// The program's file.
pub fn path() -> PathBuf {
    let mut built = BUILT.lock();
    built.get_or_insert_with(find).clone()
}

fn find() -> PathBuf {
    if let Some(path) = std::env::var_os("PENSTOCK_BIN") {
        let path = PathBuf::from(path);
        assert!(
            path.exists(),
            "PENSTOCK_BIN names {}, which is not there",
            path.display()
        );
        return std::path::absolute(path).expect("the working directory is there");
    }
    // Cargo does not build the program of another package for a test, so an outdated one might be
    // tested. `scripts/build` explains the options.
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut build = Command::new(cargo);
    // These describe the package of the test. The build script of `ring` depends on them, so nearly
    // everything would be compiled again.
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            build.env_remove(&name);
        }
    }
    let built = build
        .args(["build", "--quiet", "--workspace", "--example", "loopback"])
        .args(["--bin", "penstock", "--bin", "penstock-mover"])
        .args([
            "--bin",
            "penstock-meta-fdb",
            "--bin",
            "penstock-fdb-substitute",
            "--example",
            "fdb_c",
        ])
        .args(build_dir().ends_with("release").then_some("--release"))
        .current_dir(workspace())
        .status()
        .expect("cargo starts");
    assert!(built.success(), "the penstock program does not build");
    let path = build_dir().join("penstock");
    assert!(
        path.exists(),
        "{} was built but is not there",
        path.display()
    );
    path
}

/// The directory into which programs are built. The file of this test lies below its `build`.
fn build_dir() -> PathBuf {
    let test = std::env::current_exe().expect("a process knows its file");
    let build = test.ancestors().find(|it| it.ends_with("build"));
    build
        .and_then(Path::parent)
        .expect("tests lie in target/PROFILE/build")
        .to_owned()
}

/// A directory on a real disk for the data of tests.
pub fn scratch() -> PathBuf {
    let dir = std::env::var_os("PENSTOCK_TEST_DIR")
        .map_or_else(|| build_dir().join("e2e"), PathBuf::from);
    std::fs::create_dir_all(&dir).expect("the scratch directory can be made");
    dir
}

/// The top of the repository.
pub fn workspace() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("this package lies in the workspace")
}
