//! Why a server does not start, as far as it does not depend on the role.

use std::{io, path::PathBuf};

use common::data_dir::DataDirError;

/// Why a server does not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A setting has a value that cannot work.
    #[error("the configuration is not valid: {reason}")]
    Config {
        /// The key, and what is wrong with its value.
        reason: String,
    },
    /// The data directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The data may be old (protocol M14).
    #[error(
        "another process had the node id of this server when this one last ran, so its data may lack acknowledged writes. Keep the data \
         of both, and read docs/operate/duplicates.md before you remove the file {}",
        mark.display()
    )]
    Duplicate {
        /// The file that says so.
        mark: PathBuf,
    },
    /// The address for requests cannot be used.
    #[error(transparent)]
    Listen(#[from] net::ServeError),
    /// The address of the admin port cannot be used.
    #[error(
        "cannot serve the admin port at {address}: {source}; choose another address with `admin_listen`"
    )]
    Admin {
        /// The address.
        address: String,
        /// The error of the system.
        source: io::Error,
    },
}
