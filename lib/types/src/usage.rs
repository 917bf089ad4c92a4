//! Who causes the load of a cluster (protocol OP31). It only informs operators, and each client
//! says what it likes about itself.

use serde::{Deserialize, Serialize};

use crate::id::{ClientId, InodeId};

/// The most entries of each kind of `Source` in the report of a client.
pub const SOURCES_MAX: usize = 8;

/// What programs ask of the file system: in all, or per second. The JSON form is a stable
/// interface.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Load {
    /// Bytes that they ask to read.
    pub read_bytes: u64,
    /// Bytes that they write.
    pub written_bytes: u64,
    /// Reads, writes and all other operations.
    pub operations: u64,
}

impl Load {
    /// One operation without data.
    pub const OPERATION: Self = Self::read(0);

    /// One read.
    pub const fn read(bytes: u64) -> Self {
        Self {
            read_bytes: bytes,
            written_bytes: 0,
            operations: 1,
        }
    }

    /// One write.
    pub const fn write(bytes: u64) -> Self {
        Self {
            written_bytes: bytes,
            ..Self::OPERATION
        }
    }

    /// Adds another load. The sums do not overflow.
    #[inline]
    pub fn add(&mut self, other: Self) {
        self.read_bytes = self.read_bytes.saturating_add(other.read_bytes);
        self.written_bytes = self.written_bytes.saturating_add(other.written_bytes);
        self.operations = self.operations.saturating_add(other.operations);
    }

    /// This load times a fraction, rounded up.
    #[must_use]
    pub fn scaled(self, numerator: u64, denominator: u64) -> Self {
        let scale = |count: u64| {
            let scaled =
                (u128::from(count) * u128::from(numerator)).div_ceil(denominator.max(1).into());
            u64::try_from(scaled).unwrap_or(u64::MAX)
        };
        Self {
            read_bytes: scale(self.read_bytes),
            written_bytes: scale(self.written_bytes),
            operations: scale(self.operations),
        }
    }

    /// One number by which loads are ordered. An operation costs the servers about as much as
    /// 64 KiB of data.
    pub fn weight(self) -> u64 {
        let bytes = self.read_bytes.saturating_add(self.written_bytes);
        bytes.saturating_add(self.operations.saturating_mul(64 << 10))
    }
}

/// The sums of the loads of equal keys: the `count` largest ones, the largest first.
pub fn largest<K: Ord>(loads: impl IntoIterator<Item = (K, Load)>, count: usize) -> Vec<(K, Load)> {
    let mut sums = std::collections::BTreeMap::<K, Load>::new();
    for (key, load) in loads {
        sums.entry(key).or_default().add(load);
    }
    let mut sums = Vec::from_iter(sums);
    sums.sort_by_key(|(_, load)| std::cmp::Reverse(load.weight()));
    sums.truncate(count);
    sums
}

/// What a part of a client's load belongs to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Source {
    /// A user, by its id.
    User(u32),
    /// A process, by its name and id.
    Program(String, u32),
    /// A control group, by its path. Kubernetes has one for each pod, and Slurm for each job.
    ControlGroup(String),
    /// A directory with a quota.
    Quota(InodeId),
}

/// What a client sends with the renewal of its session.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientReport {
    /// The name of its machine.
    pub host: String,
    /// Empty if it is no mount.
    pub mount_point: String,
    /// Its `release::RELEASE`.
    pub release: String,
    /// Per second, since its last report.
    pub load: Load,
    /// The largest parts of that, of each kind.
    pub sources: Vec<(Source, Load)>,
}

/// Whether an operator looks at the load now. Then clients report more often.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Watched {
    /// None does.
    #[default]
    No,
    /// One does, and the cluster has no quotas.
    Yes,
    /// One does, so clients also find out to which quotas their load belongs.
    WithQuotas,
}

/// A client that has a session. The JSON form is a stable interface.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedClient {
    /// Its id, in hexadecimal digits.
    pub id: String,
    /// The name of its key; `None` in an open cluster.
    pub key: Option<String>,
    /// The name of its machine, or its address if it has not reported that.
    pub host: String,
    /// Empty if it is no mount.
    pub mount_point: String,
    /// Empty if it has not reported that.
    pub release: String,
    /// What it is, in its own words.
    pub description: String,
    /// Per second.
    pub load: Load,
}

impl ListedClient {
    /// The form of `id`.
    pub fn id_of(client: ClientId) -> String {
        format!("{:032x}", client.0)
    }

    /// Where it is, for people.
    pub fn name(&self) -> String {
        if self.mount_point.is_empty() {
            format!("{} ({})", self.host, self.description)
        } else {
            format!("{}:{}", self.host, self.mount_point)
        }
    }
}

/// The largest loads per second in the cluster, each with a name, the largest first. The JSON form
/// is a stable interface.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Top {
    /// Of all clients.
    pub total: Load,
    /// By client.
    pub clients: Vec<(String, Load)>,
    /// By process.
    pub programs: Vec<(String, Load)>,
    /// By user id, on all machines.
    pub users: Vec<(String, Load)>,
    /// By control group, on all machines.
    pub control_groups: Vec<(String, Load)>,
    /// By the directory of a quota.
    pub quotas: Vec<(String, Load)>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loads_are_summed_and_ordered_and_do_not_overflow() {
        let loads = [
            ("small", Load::read(1)),
            ("large", Load::write(u64::MAX)),
            ("often", Load::OPERATION.scaled(100, 1)),
            ("large", Load::write(1)),
        ];
        let found = largest(loads, 2);
        assert_eq!([found[0].0, found[1].0], ["large", "often"]);
        assert_eq!(found[0].1.scaled(3, 2).written_bytes, u64::MAX);
        assert_eq!(Load::OPERATION.scaled(1, 10), Load::OPERATION);
    }
}
