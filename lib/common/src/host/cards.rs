//! The NUMA nodes of the fastest network cards, as sysfs shows them.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use rustix::thread::{CpuSet, sched_getaffinity};

/// A port of a card whose link is up.
struct Link {
    /// 0 if it is not known.
    megabits: u64,
    /// `None` if it is not known.
    node: Option<usize>,
}

/// For each NUMA node that has one of the fastest cards: those of its processors that this thread
/// may use. Empty if threads gain nothing from staying there.
pub(crate) fn processors_near_cards() -> Vec<Vec<usize>> {
    let Ok(allowed) = sched_getaffinity(None) else {
        return Vec::new();
    };
    let allowed = (0..CpuSet::MAX_CPU).filter(|it| allowed.is_set(*it));
    near_cards(Path::new("/sys"), &Vec::from_iter(allowed))
}

fn near_cards(sys: &Path, allowed: &[usize]) -> Vec<Vec<usize>> {
    let links = links(sys);
    let fastest = links.iter().map(|it| it.megabits).max();
    let links = links.iter().filter(|it| Some(it.megabits) == fastest);
    let nodes: Option<BTreeSet<_>> = links.map(|it| it.node).collect();
    let of_node = |node| {
        let dir = sys.join(format!("devices/system/node/node{node}"));
        let is_there = |processor: &usize| dir.join(format!("cpu{processor}")).exists();
        Vec::from_iter(allowed.iter().copied().filter(is_there))
    };
    // A container may have nearly all of its processors on other nodes.
    let is_useful =
        |near: &Vec<usize>| (allowed.len().div_ceil(8)..allowed.len()).contains(&near.len());
    let near = nodes.into_iter().flatten().map(of_node);
    near.filter(is_useful).collect()
}

fn links(sys: &Path) -> Vec<Link> {
    let ethernet = entries(&sys.join("class/net")).filter_map(|card| {
        let is_up = first_word(&card.join("operstate"))? == "up";
        let megabits = first_word(&card.join("speed")).and_then(|it| it.parse().ok());
        link(&card, megabits.unwrap_or(0)).filter(|_| is_up)
    });
    let rdma = entries(&sys.join("class/infiniband")).flat_map(|card| {
        entries(&card.join("ports")).filter_map(move |port| {
            let is_active = first_word(&port.join("state"))? == "4:";
            let gigabits = first_word(&port.join("rate"))?.parse().unwrap_or(0);
            link(&card, gigabits * 1000).filter(|_| is_active)
        })
    });
    ethernet.chain(rdma).collect()
}

/// `None` for a card without a device, such as a bridge.
fn link(card: &Path, megabits: u64) -> Option<Link> {
    let device = card.join("device").canonicalize().ok()?;
    // A virtio device lies below the PCI device that has the node.
    let node = device
        .ancestors()
        .find_map(|it| first_word(&it.join("numa_node")));
    let node = node.and_then(|it| it.parse().ok());
    Some(Link { megabits, node })
}

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| entry.path())
}

fn first_word(file: &Path) -> Option<String> {
    let text = fs::read_to_string(file).ok()?;
    text.split_whitespace().next().map(String::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks protocol BA10.
    #[test]
    fn threads_go_to_the_nodes_of_the_fastest_cards_that_are_up() {
        let sys = tempfile::tempdir().unwrap();
        let put = |path: &str, text: &str| {
            let path = sys.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("{text}\n")).unwrap();
        };
        let ethernet = |name, state, speed, node| {
            put(&format!("class/net/{name}/operstate"), state);
            put(&format!("class/net/{name}/speed"), speed);
            put(&format!("class/net/{name}/device/numa_node"), node);
        };
        for processor in 0..32 {
            let node = processor / 16;
            put(
                &format!("devices/system/node/node{node}/cpu{processor}"),
                "",
            );
        }
        let all = Vec::from_iter(0..32);
        let (first, second) = all.split_at(16);
        let near = |allowed: &[usize]| near_cards(sys.path(), allowed);
        assert!(near(&all).is_empty());

        ethernet("eno1", "up", "1000", "0");
        ethernet("ens1", "up", "100000", "1");
        ethernet("ens2", "down", "400000", "0");
        put("class/net/bond0/operstate", "up");
        put("class/net/bond0/speed", "200000");
        assert_eq!(near(&all), [second]);
        assert!(near(second).is_empty() && near(first).is_empty() && near(&all[..17]).is_empty());

        put("class/infiniband/mlx5_0/device/numa_node", "0");
        put("class/infiniband/mlx5_0/ports/1/state", "4: ACTIVE");
        put(
            "class/infiniband/mlx5_0/ports/1/rate",
            "100 Gb/sec (4X EDR)",
        );
        assert_eq!(near(&all), [first, second]);

        ethernet("ens3", "up", "100000", "-1");
        assert!(near(&all).is_empty());
    }
}
