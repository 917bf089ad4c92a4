//! Chooses ports for new servers, which keep them.
//!
//! The ports are below the range that the kernel uses for outgoing connections. Otherwise a
//! connection could use the port of a server while the server is stopped.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream},
};

use anyhow::bail;
use common::env::Env;

const FIRST: u16 = 17_000;
const COUNT: u16 = 13_000;
/// The maximum number of attempts. It is only reached on a machine without free ports.
const DRAWS_MAX: u32 = 2_000;

/// Returns `count` free ports of the loopback interface. For a minute, no other new cluster gets
/// them.
pub(crate) fn pick(env: &Env, count: usize) -> anyhow::Result<Vec<u16>> {
    let draw = |_| FIRST + u16::try_from(env.random_below(u64::from(COUNT))).unwrap_or_default();
    let free = (0..DRAWS_MAX)
        .map(draw)
        .filter(|port| reserve(*port).is_ok());
    let ports: Vec<u16> = free.take(count).collect();
    if ports.len() < count {
        bail!(
            "cannot find {count} free ports in {FIRST}..{}",
            FIRST + COUNT
        );
    }
    Ok(ports)
}

/// Leaves a closed connection on the port, which the kernel keeps for a minute (`TIME_WAIT`,
/// tcp(7)). Servers set `SO_REUSEADDR` and can listen there.
///
/// # Errors
/// `AddrInUse` if the port is in use or has such a connection. It may then belong to a service of
/// another cluster that has not started yet, or has just stopped.
fn reserve(port: u16) -> io::Result<()> {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    // Unlike a `TcpListener`, this socket does not set `SO_REUSEADDR`.
    tokio::net::TcpSocket::new_v4()?.bind(address)?;
    let listener = TcpListener::bind(address)?;
    let _client = TcpStream::connect(address)?;
    // The side that closes first keeps the connection.
    listener.accept().map(drop)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_port_is_not_given_to_a_second_cluster() {
        for port in pick(&Env::real(), 20).unwrap() {
            assert_eq!(reserve(port).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        }
    }

    #[test]
    fn ports_are_free_and_distinct() {
        let ports = pick(&Env::real(), 20).unwrap();
        assert_eq!(ports.iter().collect::<BTreeSet<_>>().len(), 20);
        for port in ports {
            TcpListener::bind((Ipv4Addr::LOCALHOST, port)).unwrap();
        }
    }
}
