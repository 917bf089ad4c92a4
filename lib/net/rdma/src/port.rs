//! Ports of devices and their addresses.
//!
//! On Ethernet (RoCE), a port has a table of global identifiers (GIDs), one for each IP address of
//! its network interface and each version of the protocol. The index of the entry that a queue pair
//! uses determines its source address and the version. The kernel publishes the table with these
//! details only below `/sys/class/infiniband`.

use std::{
    fmt, fs,
    net::{IpAddr, Ipv6Addr},
    path::{Path, PathBuf},
};

use crate::ffi;

/// Where the kernel describes the devices.
const CLASS: &str = "/sys/class/infiniband";

/// The largest number of GIDs that are read for one port. A queue pair names its entry with 8 bits.
const GIDS_MAX: u16 = 256;

/// A port of a device, as it was when it was queried.
#[derive(Clone, Debug)]
pub struct Port {
    /// The number of the port. The first one is 1.
    pub number: u8,
    /// Whether the port can be used.
    pub state: PortState,
    /// The largest packet that the port and its network support.
    pub active_mtu: Mtu,
    /// The kind of network.
    pub link_layer: LinkLayer,
    /// The address in an InfiniBand network. It is 0 on Ethernet.
    pub lid: u16,
    /// Whether each packet must carry GIDs, as on Ethernet and on some virtual InfiniBand ports.
    pub needs_global_header: bool,
    /// The length of the longest message.
    pub message_bytes_max: u32,
    /// The entries of the GID table that are in use.
    pub gids: Vec<Gid>,
}

impl Port {
    /// The GID that suits most connections: on Ethernet, one of RoCE v2, which routers forward. An
    /// IPv4 address is preferred to an IPv6 address, and both to an address that is only valid on
    /// the local link.
    pub fn preferred_gid(&self) -> Option<&Gid> {
        let usable = self.gids.iter().filter(|gid| match self.link_layer {
            LinkLayer::Ethernet => gid.kind == GidKind::RoceV2,
            LinkLayer::InfiniBand | LinkLayer::Unknown => true,
        });
        usable.min_by_key(|gid| match gid.ip() {
            IpAddr::V4(_) => 0,
            IpAddr::V6(address) if !address.is_unicast_link_local() => 1,
            IpAddr::V6(_) => 2,
        })
    }
}

/// The state of a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PortState {
    /// There is no link.
    Down,
    /// There is a link, but the port is not ready. On InfiniBand, it waits for the subnet manager.
    Starting,
    /// The port can be used.
    Active,
}

impl PortState {
    fn of_code(code: u32) -> Self {
        match code {
            4 => Self::Active,
            2 | 3 | 5 => Self::Starting,
            _ => Self::Down,
        }
    }
}

/// The kind of network of a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkLayer {
    /// Queue pairs use RoCE.
    Ethernet,
    /// An InfiniBand network with a subnet manager.
    InfiniBand,
    /// Another kind.
    Unknown,
}

/// The length of the data in a packet. Both sides of a connection must use the same value, the
/// smaller one of their ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[allow(missing_docs, reason = "the names are the lengths")]
pub enum Mtu {
    Bytes256 = 1,
    Bytes512,
    Bytes1024,
    Bytes2048,
    Bytes4096,
}

impl Mtu {
    /// The value with this code in the InfiniBand specification. Peers can exchange codes.
    pub fn of_code(code: u8) -> Option<Self> {
        match code {
            1 => Some(Self::Bytes256),
            2 => Some(Self::Bytes512),
            3 => Some(Self::Bytes1024),
            4 => Some(Self::Bytes2048),
            5 => Some(Self::Bytes4096),
            _ => None,
        }
    }

    /// The code of this value.
    pub fn code(self) -> u8 {
        self as u8
    }

    /// The number of bytes.
    pub fn bytes(self) -> usize {
        128 << self.code()
    }
}

/// An entry of the GID table of a port.
#[derive(Clone, PartialEq, Eq)]
pub struct Gid {
    /// The position in the table.
    pub index: u8,
    /// The address.
    pub address: [u8; 16],
    /// The protocol that queue pairs with this address use.
    pub kind: GidKind,
    /// The network interface, on Ethernet.
    pub interface: Option<String>,
}

impl Gid {
    /// The address as an IP address. With RoCE v2, this is an address of the interface.
    pub fn ip(&self) -> IpAddr {
        Ipv6Addr::from(self.address).to_canonical()
    }
}

impl fmt::Debug for Gid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { index, kind, .. } = self;
        let interface = self.interface.as_deref().unwrap_or("no interface");
        write!(f, "{index}: {} ({kind:?}, {interface})", self.ip())
    }
}

/// The protocol that belongs to a GID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GidKind {
    /// InfiniBand.
    InfiniBand,
    /// RoCE v1, directly on Ethernet. Routers do not forward it.
    RoceV1,
    /// RoCE v2, on UDP.
    RoceV2,
}

/// The description of the devices by the kernel.
#[derive(Debug)]
pub(crate) struct Sysfs(PathBuf);

impl Sysfs {
    pub(crate) fn of_kernel() -> Self {
        Self(CLASS.into())
    }

    /// The names of all devices, in alphabetical order.
    pub(crate) fn devices(&self) -> Vec<String> {
        let entries = fs::read_dir(&self.0).into_iter().flatten().flatten();
        let mut names: Vec<String> = entries
            .filter_map(|entry| entry.file_name().into_string().ok())
            .collect();
        names.sort();
        names
    }

    /// The NUMA node that a device is connected to. The kernel reports -1 if there is none.
    pub(crate) fn numa_node(&self, device: &str) -> Option<u32> {
        read(&self.0.join(device).join("device/numa_node"))?
            .parse()
            .ok()
    }

    /// The network interfaces, for all GIDs of a port.
    fn gids(&self, device: &str, port: u8, link_layer: LinkLayer, count: u16) -> Vec<Gid> {
        let port = self.0.join(device).join("ports").join(port.to_string());
        let indexes = 0..=u8::MAX;
        let table = indexes.take(count.min(GIDS_MAX).into());
        let entry = |index: u8| {
            let address: Ipv6Addr = read(&port.join(format!("gids/{index}")))?.parse().ok()?;
            if address.is_unspecified() {
                return None;
            }
            let attributes = port.join("gid_attrs");
            // The kernel calls the type of InfiniBand `IB/RoCE v1`.
            let kind = match (link_layer, read(&attributes.join(format!("types/{index}")))) {
                (_, Some(kind)) if kind == "RoCE v2" => GidKind::RoceV2,
                (LinkLayer::Ethernet, _) => GidKind::RoceV1,
                (LinkLayer::InfiniBand | LinkLayer::Unknown, _) => GidKind::InfiniBand,
            };
            Some(Gid {
                index,
                address: address.octets(),
                kind,
                interface: read(&attributes.join(format!("ndevs/{index}"))),
            })
        };
        table.filter_map(entry).collect()
    }

    /// Combines what the library and the kernel know about a port.
    pub(crate) fn port(&self, device: &str, number: u8, attributes: &ffi::PortAttributes) -> Port {
        let link_layer = match attributes.link_layer {
            ffi::LINK_LAYER_ETHERNET => LinkLayer::Ethernet,
            ffi::LINK_LAYER_INFINIBAND => LinkLayer::InfiniBand,
            _ => LinkLayer::Unknown,
        };
        let mtu = u8::try_from(attributes.active_mtu).ok();
        let gids = u16::try_from(attributes.gids).unwrap_or(GIDS_MAX);
        Port {
            number,
            state: PortState::of_code(attributes.state),
            active_mtu: mtu.and_then(Mtu::of_code).unwrap_or(Mtu::Bytes256),
            link_layer,
            lid: attributes.lid,
            needs_global_header: link_layer == LinkLayer::Ethernet
                || attributes.flags & ffi::PORT_NEEDS_GLOBAL_HEADER != 0,
            message_bytes_max: attributes.message_bytes_max,
            gids: self.gids(device, number, link_layer, gids),
        }
    }
}

/// The content of a file without the line break. Entries that are not in use cannot be read.
fn read(path: &Path) -> Option<String> {
    let content = fs::read_to_string(path).ok()?;
    let content = content.trim();
    (!content.is_empty()).then(|| content.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ffi::Zeroed;

    fn write(dir: &Path, file: &str, content: &str) {
        let path = dir.join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    /// The files of a card with two addresses, as the kernel writes them.
    fn card(dir: &Path) -> Sysfs {
        write(dir, "mlx5_0/device/numa_node", "1\n");
        write(dir, "rxe0/device/numa_node", "-1\n");
        let gids = "mlx5_0/ports/1/gids";
        let entries = [
            ("fe80:0000:0000:0000:5054:00ff:fe12:3456", "IB/RoCE v1"),
            ("fe80:0000:0000:0000:5054:00ff:fe12:3456", "RoCE v2"),
            ("0000:0000:0000:0000:0000:ffff:0a00:0001", "IB/RoCE v1"),
            ("0000:0000:0000:0000:0000:ffff:0a00:0001", "RoCE v2"),
        ];
        for (index, (address, kind)) in entries.into_iter().enumerate() {
            let attributes = "mlx5_0/ports/1/gid_attrs";
            write(dir, &format!("{gids}/{index}"), &format!("{address}\n"));
            write(
                dir,
                &format!("{attributes}/types/{index}"),
                &format!("{kind}\n"),
            );
            write(dir, &format!("{attributes}/ndevs/{index}"), "eth0\n");
        }
        write(
            dir,
            &format!("{gids}/4"),
            "0000:0000:0000:0000:0000:0000:0000:0000\n",
        );
        Sysfs(dir.to_owned())
    }

    #[test]
    fn devices_are_read_from_the_files_of_the_kernel() {
        let dir = tempfile::tempdir().unwrap();
        let sysfs = card(dir.path());
        assert_eq!(sysfs.devices(), ["mlx5_0", "rxe0"]);
        assert_eq!(sysfs.numa_node("mlx5_0"), Some(1));
        assert_eq!(sysfs.numa_node("rxe0"), None);
        assert!(Sysfs(dir.path().join("missing")).devices().is_empty());
    }

    #[test]
    fn a_port_prefers_the_ipv4_address_of_roce_v2() {
        let dir = tempfile::tempdir().unwrap();
        let mut attributes = ffi::PortAttributes::zeroed();
        attributes.state = 4;
        attributes.active_mtu = 5;
        attributes.gids = 255;
        attributes.link_layer = ffi::LINK_LAYER_ETHERNET;
        let mut port = card(dir.path()).port("mlx5_0", 1, &attributes);
        assert_eq!(
            (port.state, port.active_mtu),
            (PortState::Active, Mtu::Bytes4096)
        );
        assert_eq!(port.gids.len(), 4);
        let gid = port.preferred_gid().unwrap();
        assert_eq!((gid.index, gid.kind), (3, GidKind::RoceV2));
        assert_eq!(gid.ip(), IpAddr::from([10, 0, 0, 1]));
        assert_eq!(gid.interface.as_deref(), Some("eth0"));
        port.gids.truncate(3);
        assert_eq!(port.preferred_gid().unwrap().index, 1);
        port.gids.truncate(1);
        assert_eq!(port.preferred_gid(), None);
    }

    #[test]
    fn codes_of_mtus_are_those_of_the_specification() {
        for code in 0..=u8::MAX {
            let mtu = Mtu::of_code(code);
            assert_eq!(mtu.is_some(), (1..=5).contains(&code));
            assert_eq!(mtu.map_or(code, Mtu::code), code);
        }
        assert_eq!(Mtu::Bytes4096.bytes(), 4096);
        assert!(Mtu::Bytes1024 < Mtu::Bytes2048);
    }
}
