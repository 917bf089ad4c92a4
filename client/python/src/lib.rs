//! The compiled part of the Python package `penstock`, which is the module `penstock._core`.
//!
//! The Python side (`client/python/modules`) has the classes that programs use. It is small, and
//! this part does the work: operations on the cluster through the file layer (crate `files`), and
//! rings for the module `hf3fs_py_usrbio`.
//!
//! The global interpreter lock (GIL) is released during all operations that wait for a server or a
//! mount process. The exception is `ioring.prepare`, which asks the mount process when a ring uses
//! memory for the first time, or when the child of a fork uses a registered file of its parent for
//! the first time.
//!
//! After a fork, the child connects by itself, and does not touch the threads and connections of
//! its parent (`threads`, `local`, `pause`). It must make its own rings.

mod attributes;
mod batches;
mod cluster;
mod errors;
mod file;
mod filesets;
mod local;
mod memory;
mod namespace;
mod pause;
mod ranges;
mod threads;
mod usrbio;

use pyo3::prelude::*;

#[pymodule]
fn _core(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add("__version__", env!("CARGO_PKG_VERSION"))?;
    module.add_class::<namespace::Namespace>()?;
    module.add_class::<file::File>()?;
    module.add_class::<filesets::Filesets>()?;
    module.add_class::<batches::Batches>()?;
    module.add_class::<usrbio::Iovec>()?;
    module.add_class::<usrbio::Ioring>()?;
    module.add_function(wrap_pyfunction!(threads::pause_threads, module)?)?;
    module.add_function(wrap_pyfunction!(threads::resume_threads, module)?)?;
    module.add_function(wrap_pyfunction!(cluster::end_connections, module)?)?;
    module.add_function(wrap_pyfunction!(usrbio::register_fd, module)?)?;
    module.add_function(wrap_pyfunction!(usrbio::deregister_fd, module)?)?;
    module.add_function(wrap_pyfunction!(usrbio::extract_mount_point, module)?)?;
    module.add_function(wrap_pyfunction!(usrbio::punch_hole, module)?)
}
