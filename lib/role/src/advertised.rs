//! The addresses that a server tells others (protocol GR10).
//!
//! An operator names addresses or networks. Without any, a server that listens on all interfaces
//! takes the address from which it reaches the managers. What was found is looked for again while
//! the server runs, because DHCP can change it.

use std::{
    io,
    net::{IpAddr, SocketAddr, ToSocketAddrs, UdpSocket},
    time::Duration,
};

use common::env::Env;
use ipnet::IpNet;
use tokio::sync::watch;
use types::access::{PATH_SEPARATOR, PATHS_MAX, paths};

const LOOK_EVERY: Duration = Duration::from_secs(2);
/// The managers accept 512 bytes, with the key.
const BYTES_MAX: usize = 440;

/// Whether other machines could connect to this `host:port`. A name is not resolved, because only
/// they may know it.
pub fn is_connectable(text: &str) -> bool {
    let is_name = |host: &str| {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        host.bytes().all(is_plain) && host.bytes().any(|byte| byte.is_ascii_alphabetic())
    };
    let text = text.strip_prefix("tcp://").unwrap_or(text);
    match (text.parse::<SocketAddr>(), text.rsplit_once(':')) {
        (Ok(address), _) => {
            !address.ip().is_unspecified() && !address.ip().is_multicast() && address.port() > 0
        }
        (_, Some((host, port))) => is_name(host) && port.parse::<u16>().is_ok_and(|it| it > 0),
        _ => false,
    }
}

/// The address of this machine from which packets to a server are sent. Nothing is sent. Blocks.
///
/// # Errors
/// When there is no route to any of its paths.
pub fn ip_towards(server: &str) -> io::Result<IpAddr> {
    let towards = |host: &str| {
        let peer = host
            .to_socket_addrs()?
            .next()
            .ok_or(io::ErrorKind::NotFound)?;
        let socket = UdpSocket::bind(if peer.is_ipv4() {
            "0.0.0.0:0"
        } else {
            "[::]:0"
        })?;
        socket.connect(peer)?;
        Ok(socket.local_addr()?.ip())
    };
    paths(server)
        .map(towards)
        .reduce(Result::or)
        .unwrap_or(Err(io::ErrorKind::NotFound.into()))
}

fn own_ips() -> Vec<IpAddr> {
    if_addrs::get_if_addrs()
        .unwrap_or_default()
        .iter()
        .map(if_addrs::Interface::ip)
        .collect()
}

/// The paths of a server as one address, without its key. Networks get the port of `listen`.
///
/// # Errors
/// A sentence that says what is wrong with the entries.
pub fn advertised_address(entries: &[String], listen: &str) -> Result<String, String> {
    let port = listen
        .rsplit(':')
        .next()
        .and_then(|it| it.parse().ok())
        .unwrap_or(0);
    let mut found: Vec<String> = Vec::new();
    for entry in entries
        .iter()
        .flat_map(|it| types::access::without_key(it).split(PATH_SEPARATOR))
    {
        if let Ok(network) = entry.parse::<IpNet>() {
            let is_inside = |ip: &IpAddr| {
                network.contains(ip) && ip.is_loopback() == network.addr().is_loopback()
            };
            found.extend(
                own_ips()
                    .into_iter()
                    .filter(is_inside)
                    .map(|ip| SocketAddr::new(ip, port).to_string()),
            );
        } else if is_connectable(entry) || entry.starts_with("mem://") {
            found.push(entry.to_owned());
        } else {
            return Err(format!(
                "other machines cannot connect to this address: `{entry}`; give a name or IP address and a fixed port, like node7:7402, or a network, like 10.1.0.0/16"
            ));
        }
    }
    if let Some((_, twice)) = found
        .iter()
        .enumerate()
        .find(|(index, it)| found[..*index].contains(it))
    {
        return Err(format!(
            "the address {twice} is advertised twice; give each one once"
        ));
    }
    let address = found.join(PATH_SEPARATOR);
    match found.len() {
        0 => Err(format!(
            "this machine has no address in {}; `ip address` lists its addresses",
            entries.join(" or ")
        )),
        1..=PATHS_MAX if address.len() <= BYTES_MAX => Ok(address),
        count => Err(format!(
            "{count} addresses are advertised; a server has at most {PATHS_MAX}, with {BYTES_MAX} characters in all"
        )),
    }
}

/// How a server finds its address.
#[derive(Clone, Debug)]
pub(crate) struct Finder {
    pub(crate) entries: Vec<String>,
    /// With the port that is in use.
    pub(crate) listen: String,
    pub(crate) managers: Vec<String>,
}

impl Finder {
    /// The port, if no address was named at all.
    fn unnamed(&self) -> Option<u16> {
        let listen = self.listen.parse::<SocketAddr>().ok()?;
        (self.entries.is_empty() && listen.ip().is_unspecified() && !self.managers.is_empty())
            .then_some(listen.port())
    }

    pub(crate) fn can_change(&self) -> bool {
        self.unnamed().is_some() || self.entries.iter().any(|it| it.parse::<IpNet>().is_ok())
    }

    /// An unnamed address stays while this machine has it, also if routes change. Blocks.
    pub(crate) fn find(&self, present: &str) -> Result<String, String> {
        match self.unnamed() {
            Some(_) if present.parse().is_ok_and(|it: SocketAddr| own_ips().contains(&it.ip())) => Ok(present.to_owned()),
            Some(port) => match self.managers.iter().find_map(|it| ip_towards(it).ok()) {
                Some(ip) => Ok(SocketAddr::new(ip, port).to_string()),
                None => Err("this machine has no route to the managers, so it cannot find its own address; bring the network up, or set `advertise`".to_owned()),
            },
            None if self.entries.is_empty() => Ok(self.listen.clone()),
            None => advertised_address(&self.entries, &self.listen),
        }
    }

    /// Keeps `address` current, until this is dropped.
    pub(crate) async fn follow(self, env: Env, address: watch::Sender<String>) {
        loop {
            env.sleep(LOOK_EVERY).await;
            let (finder, present) = (self.clone(), address.borrow().clone());
            if let Ok(new) = env.blocking(move || finder.find(&present)).await
                && new != *address.borrow()
            {
                tracing::info!(address = new, "this server has another address now");
                address.send_replace(new);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_and_networks_become_paths_unless_they_are_wrong() {
        let found = |text: &str| {
            advertised_address(
                &Vec::from_iter(text.split(' ').map(str::to_owned)),
                "0.0.0.0:7",
            )
        };
        assert_eq!(
            found("a:1 127.0.0.0/30 203.0.113.0/24").unwrap(),
            "a:1+127.0.0.1:7"
        );
        for (wrong, why) in [
            ("127.0.0.1:7 127.0.0.0/8", "twice"),
            ("a:1 a:2 a:3 a:4 a:5 a:6 a:7 a:8+a:9", "at most 8"),
            ("a:1 0.0.0.0:1", "cannot connect"),
            ("203.0.113.0/24", "no address"),
        ] {
            assert!(found(wrong).unwrap_err().contains(why), "{wrong}");
        }
    }
}
