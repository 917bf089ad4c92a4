//! The connections of this process, one for each mount.

use std::{path::PathBuf, sync::Arc};

use rustix::io::Errno;

use crate::{connection::Connection, per_process::PerProcess};

/// Identifies a mount: the major and minor number of its device.
pub(crate) type Device = (u32, u32);

/// The connections of this process.
static CONNECTIONS: PerProcess<Vec<(Device, Arc<Connection>)>> = PerProcess::new();

/// The connection to the daemon of a mount. If there is none, or the daemon has ended, connects to
/// the socket that `find_socket` returns.
pub(crate) fn connection(
    device: Device,
    find_socket: impl FnOnce() -> Result<PathBuf, Errno>,
) -> Result<Arc<Connection>, Errno> {
    let mut connections = CONNECTIONS.lock();
    connections.retain(|(_, connection)| connection.is_alive());
    if let Some((_, connection)) = connections.iter().find(|known| known.0 == device) {
        return Ok(connection.clone());
    }
    let connection = Arc::new(Connection::open(&find_socket()?)?);
    connections.push((device, connection.clone()));
    Ok(connection)
}
