//! Which cards, ports and addresses an operator has selected.

use std::{env, net::IpAddr};

use rdma::{Gid, GidKind, LinkLayer, Port};

/// Limits RDMA to some devices, for example `mlx5_0,mlx5_1:1:3`: device, port and index of the GID.
/// `off` disables it, and `within-host` uses it also between processes of this host, for tests.
pub(super) const SELECTION: &str = "PENSTOCK_RDMA";
pub(super) const WITHIN_HOST: &str = "within-host";
pub(super) const OFF: &str = "off";

/// Whether an operator has selected the cards.
pub(super) fn names_cards() -> bool {
    env::var(SELECTION).is_ok_and(|it| !it.is_empty() && it != WITHIN_HOST)
}

/// What `SELECTION` says about a device.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Selected {
    pub(super) port: Option<u8>,
    pub(super) gid: Option<u8>,
}

impl Selected {
    /// What is selected of a device; `None` when it is not used.
    ///
    /// # Errors
    /// When the text is malformed.
    pub(super) fn of(device: &str, selection: Option<&str>) -> Result<Option<Self>, rdma::Error> {
        let is_limited = |text: &&str| !text.is_empty() && *text != WITHIN_HOST;
        let Some(selection) = selection.filter(is_limited) else {
            return Ok(Some(Self::default()));
        };
        for entry in selection.split(',') {
            let mut parts = entry.trim().split(':');
            let is_this = parts.next() == Some(device);
            let mut number = || parts.next().map(str::parse).transpose();
            match (number(), number()) {
                (Ok(port), Ok(gid)) if is_this => return Ok(Some(Self { port, gid })),
                (Ok(_), Ok(_)) => {}
                _ => {
                    return Err(rdma::Error::InvalidOption {
                        option: SELECTION,
                        reason: "must be `off`, `within-host` or a list of DEVICE, DEVICE:PORT or DEVICE:PORT:GID",
                    });
                }
            }
        }
        Ok(None)
    }

    /// Whether connections may use an address. Without a selection, these are the addresses that
    /// routers forward. On InfiniBand, the first GID of a port is enough.
    pub(super) fn includes(self, port: &Port, gid: &Gid) -> bool {
        if self.port.is_some_and(|selected| selected != port.number) {
            return false;
        }
        if let Some(selected) = self.gid {
            return selected == gid.index;
        }
        let is_link_local = match gid.ip() {
            IpAddr::V4(ip) => ip.is_link_local(),
            IpAddr::V6(ip) => ip.is_unicast_link_local(),
        };
        match port.link_layer {
            LinkLayer::Ethernet => gid.kind == GidKind::RoceV2 && !is_link_local,
            LinkLayer::InfiniBand => gid.index == 0,
            // Such cards have no reliable connections (Amazon's EFA).
            LinkLayer::Unknown => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_selection_names_devices_ports_and_gids() {
        let of = |selection| Selected::of("mlx5_1", selection);
        let selected = |port, gid| Some(Selected { port, gid });
        assert_eq!(of(None).unwrap(), selected(None, None));
        assert_eq!(of(Some("mlx5_0, mlx5_1")).unwrap(), selected(None, None));
        assert_eq!(of(Some("mlx5_1:2:3")).unwrap(), selected(Some(2), Some(3)));
        assert_eq!(of(Some("mlx5_0:1")).unwrap(), None);
        assert!(of(Some("mlx5_1:eth0")).is_err());
    }
}
