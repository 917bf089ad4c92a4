//! What the fields of requests mean: ids, parameters, sizes and capabilities
//! (protocol KU2, KU5, KU8). All functions are pure.

use std::collections::HashMap;

use rustix::mount::MountAttrFlags;
use serde::{Deserialize, Serialize};
use tonic::Status;
use types::{dentry::NAME_LENGTH_MAX, rpc::meta::TreeLimits};

use crate::proto::v1::{
    CapacityRange, VolumeCapability,
    volume_capability::{AccessType, access_mode::Mode},
};

/// The directory of the claims, below the top of the tree.
pub(crate) const CLAIMS: &str = "claims";
/// Kubernetes adds parameters and attributes with this prefix.
pub(crate) const KUBERNETES: &str = "csi.storage.k8s.io/";
/// The longest id that the specification allows.
const ID_BYTES_MAX: usize = 128;
/// A small claim can have this many files nevertheless.
const FILES_MIN: u64 = 65_536;
const MOUNT_OPTIONS: [(&str, MountAttrFlags); 5] = [
    ("ro", MountAttrFlags::MOUNT_ATTR_RDONLY),
    ("noexec", MountAttrFlags::MOUNT_ATTR_NOEXEC),
    ("nosuid", MountAttrFlags::MOUNT_ATTR_NOSUID),
    ("nodev", MountAttrFlags::MOUNT_ATTR_NODEV),
    ("noatime", MountAttrFlags::MOUNT_ATTR_NOATIME),
];

/// The answer if the key of the driver does not allow its work (protocol KU1).
pub(crate) fn wrong_key(reason: &str) -> Status {
    Status::failed_precondition(format!(
        "the key of the driver cannot be used: {reason}. Make one with `penstock admin access create NAME cluster.toml --tree /kubernetes \
         --keep-root`, and put this file into the Secret"
    ))
}

pub(crate) fn missing(field: &str) -> Status {
    Status::invalid_argument(format!("the field {field} is missing"))
}

/// What the id of a volume stands for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Volume {
    /// A tree with this name in `CLAIMS`.
    Claim(String),
    /// A directory with these names below the top. It is never changed.
    Static(Vec<String>),
}

impl Volume {
    pub(crate) fn parse(id: &str) -> Result<Self, Status> {
        let is_name = |name: &str| {
            !matches!(name, "." | "..") && !name.contains('\0') && name.len() <= NAME_LENGTH_MAX
        };
        let names = Vec::from_iter(
            id.split('/')
                .filter(|name| !name.is_empty())
                .map(str::to_owned),
        );
        match id {
            "" => Err(missing("volume_id")),
            _ if id.starts_with('/')
                && !names.is_empty()
                && names.iter().all(|name| is_name(name)) =>
            {
                Ok(Self::Static(names))
            }
            _ if !id.starts_with('.') && !id.contains('/') && is_name(id) => {
                Ok(Self::Claim(id.to_owned()))
            }
            _ => Err(Status::invalid_argument(format!(
                "{id:?} is no handle of a volume; write the name of a claim, or a path below the top of the tree without `..`, like /imagenet"
            ))),
        }
    }

    /// Its path, relative to the top of the tree.
    pub(crate) fn path(&self) -> String {
        match self {
            Self::Claim(name) => format!("{CLAIMS}/{name}"),
            Self::Static(names) => names.join("/"),
        }
    }

    pub(crate) fn not_found(&self) -> Status {
        Status::not_found(format!(
            "the tree of the driver has no volume {}",
            self.path()
        ))
    }

    pub(crate) fn not_directory(&self) -> Status {
        Status::invalid_argument(format!(
            "{} leads through a symbolic link or a file; a handle may name only directories",
            self.path()
        ))
    }
}

/// The id of the claim with this name. A hash begins with a character that no other id has.
pub(crate) fn id_of(name: &str) -> String {
    let is_plain = name
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    if is_plain && !name.starts_with('.') && name.len() <= ID_BYTES_MAX {
        name.to_owned()
    } else {
        format!("+{}", blake3::hash(name.as_bytes()).to_hex())
    }
}

/// The parameters of a storage class. They are stored with each claim, as JSON.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Parameters {
    pub(crate) mode: u32,
    bytes_per_file: u64,
    is_cache: bool,
    /// The chain table to which its files are converted (protocol EC11).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) table: Option<u32>,
}

impl Default for Parameters {
    fn default() -> Self {
        Self {
            mode: 0o777,
            bytes_per_file: 16 << 10,
            is_cache: false,
            table: None,
        }
    }
}

impl Parameters {
    pub(crate) fn parse(given: &HashMap<String, String>) -> Result<Self, Status> {
        let mut given = Vec::from_iter(
            given
                .iter()
                .filter(|(name, _)| !name.starts_with(KUBERNETES)),
        );
        given.sort();
        let mut parsed = Self::default();
        for (name, value) in given {
            let wrong = |allowed| {
                Status::invalid_argument(format!(
                    "the parameter {name} is {value:?}; write {allowed}"
                ))
            };
            match name.as_str() {
                "mode" => {
                    let mode = u32::from_str_radix(value, 8)
                        .ok()
                        .filter(|mode| *mode <= 0o7777);
                    parsed.mode = mode.ok_or_else(|| wrong("an octal mode like \"0770\""))?;
                }
                "bytesPerFile" => {
                    parsed.bytes_per_file =
                        size(value).ok_or_else(|| wrong("a size like \"4096\" or 1Mi"))?
                }
                "cache" => {
                    parsed.is_cache = value.parse().map_err(|_| wrong("\"true\" or \"false\""))?
                }
                "table" => {
                    parsed.table = Some(
                        value
                            .parse()
                            .map_err(|_| wrong("the number of a chain table, like \"2\""))?,
                    )
                }
                _ => {
                    let message = format!(
                        "the parameter {name:?} is unknown; allowed are mode, bytesPerFile, cache and table"
                    );
                    return Err(Status::invalid_argument(message));
                }
            }
        }
        if parsed.is_cache && parsed.table.is_some() {
            Err(Status::invalid_argument(
                "the files of a cache are not converted; remove the parameter table",
            ))
        } else {
            Ok(parsed)
        }
    }

    /// A tree that an operator has made has the default ones.
    pub(crate) fn of_note(note: &str) -> Self {
        serde_json::from_str(note).unwrap_or_default()
    }

    pub(crate) fn note(&self) -> String {
        serde_json::to_string(self).expect("numbers can be written as JSON")
    }

    /// The limits of a claim of this size. Without a size it has none.
    pub(crate) fn limits(&self, bytes: Option<u64>) -> Result<TreeLimits, Status> {
        if self.is_cache && bytes.is_none() {
            return Err(Status::invalid_argument(
                "a cache needs a size in capacity_range",
            ));
        }
        Ok(TreeLimits {
            bytes,
            files: bytes.map(|bytes| FILES_MIN.max(bytes / self.bytes_per_file.max(1))),
            // The rest is for files that are being written.
            cache_bytes: bytes
                .filter(|_| self.is_cache)
                .map(|bytes| bytes - bytes / 10),
        })
    }
}

/// A size above zero, as Kubernetes writes it.
fn size(text: &str) -> Option<u64> {
    let units = [("Ki", 10), ("Mi", 20), ("Gi", 30), ("", 0)];
    let (digits, shift) = units
        .iter()
        .find_map(|(unit, shift)| Some((text.strip_suffix(unit)?, shift)))?;
    digits
        .parse::<u64>()
        .ok()?
        .checked_mul(1 << shift)
        .filter(|size| *size > 0)
}

/// The sizes that a request accepts. `None` means that it has no such bound.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sizes {
    least: Option<u64>,
    most: Option<u64>,
}

impl Sizes {
    pub(crate) fn parse(range: Option<&CapacityRange>) -> Result<Self, Status> {
        let (required, limit) =
            range.map_or((0, 0), |range| (range.required_bytes, range.limit_bytes));
        if required < 0 || limit < 0 || limit != 0 && limit < required {
            let message = format!(
                "capacity_range is {required} to {limit} bytes; both must not be negative, and the limit must not be less"
            );
            return Err(Status::invalid_argument(message));
        }
        let [least, most] =
            [required, limit].map(|bytes| Some(bytes.unsigned_abs()).filter(|bytes| *bytes > 0));
        Ok(Self { least, most })
    }

    pub(crate) fn wanted(self) -> Option<u64> {
        self.least.or(self.most)
    }

    /// Whether a claim with this quota fits.
    pub(crate) fn contain(self, bytes: Option<u64>) -> bool {
        (self.least.unwrap_or(0)..=self.most.unwrap_or(u64::MAX))
            .contains(&bytes.unwrap_or(u64::MAX))
    }
}

/// How a volume is to be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Capability {
    pub(crate) flags: MountAttrFlags,
    /// The `fsGroup` of the pod.
    pub(crate) group: Option<u32>,
    /// Only one pod may use the volume (`ReadWriteOncePod`).
    pub(crate) is_exclusive: bool,
}

impl Capability {
    pub(crate) fn parse(given: &VolumeCapability) -> Result<Self, Status> {
        let invalid = |message: String| Err(Status::invalid_argument(message));
        let mount = match given
            .access_type
            .as_ref()
            .ok_or_else(|| missing("access_type"))?
        {
            AccessType::Mount(mount) => mount,
            AccessType::Block(_) => {
                return invalid(
                    "block volumes are not supported; use volumeMode: Filesystem".to_owned(),
                );
            }
        };
        let mut flags = match given
            .access_mode
            .as_ref()
            .map_or(Mode::Unknown, |it| it.mode())
        {
            Mode::Unknown => return Err(missing("access_mode")),
            Mode::SingleNodeReaderOnly | Mode::MultiNodeReaderOnly => {
                MountAttrFlags::MOUNT_ATTR_RDONLY
            }
            _ => MountAttrFlags::empty(),
        };
        if !["", "penstock"].contains(&&*mount.fs_type) {
            return invalid(format!(
                "the fsType {:?} is not supported; leave it out, or write penstock",
                mount.fs_type
            ));
        }
        for option in mount
            .mount_flags
            .iter()
            .flat_map(|options| options.split(','))
        {
            let Some((_, flag)) = MOUNT_OPTIONS.iter().find(|(name, _)| *name == option) else {
                // Its value may be a secret.
                let name = option.split('=').next().unwrap_or_default();
                let allowed = MOUNT_OPTIONS.map(|(name, _)| name).join(", ");
                return invalid(format!(
                    "the mount option {name:?} is unknown; allowed are {allowed}"
                ));
            };
            flags |= *flag;
        }
        let group = match (&*mount.volume_mount_group, mount.volume_mount_group.parse()) {
            ("", _) => None,
            (_, Ok(group)) if group != u32::MAX => Some(group),
            (group, _) => {
                return invalid(format!(
                    "volume_mount_group is {group:?}; write the number of a group"
                ));
            }
        };
        Ok(Self {
            flags,
            group,
            is_exclusive: given
                .access_mode
                .is_some_and(|it| it.mode() == Mode::SingleNodeSingleWriter),
        })
    }

    pub(crate) fn is_read_only(self) -> bool {
        self.flags.contains(MountAttrFlags::MOUNT_ATTR_RDONLY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_name_has_an_id_of_its_own_that_is_a_claim() {
        let (longest, long) = ("x".repeat(ID_BYTES_MAX), "x".repeat(ID_BYTES_MAX + 1));
        for name in ["pvc-1.a_b", &longest] {
            assert_eq!(id_of(name), name);
        }
        for name in ["..", ".lock", "/etc", "a/b", "a b", &long, &id_of("a b")] {
            let id = id_of(name);
            assert!(id != name && id.len() <= ID_BYTES_MAX);
            assert_eq!(Volume::parse(&id).unwrap(), Volume::Claim(id));
        }
    }

    #[test]
    fn no_handle_leads_out_of_the_tree() {
        assert_eq!(Volume::parse("//a/b/").unwrap().path(), "a/b");
        for id in [
            "",
            "/",
            ".",
            "..",
            ".lock",
            "a/b",
            "../a",
            "/..",
            "/a/../b",
            "/a/./b",
            "a\0",
            &"x".repeat(256),
        ] {
            assert_eq!(
                Volume::parse(id).unwrap_err().code(),
                tonic::Code::InvalidArgument,
                "{id}"
            );
        }
    }

    #[test]
    fn limits_follow_the_size_and_the_stored_parameters() {
        let given = [
            ("bytesPerFile", "1Ki"),
            ("cache", "true"),
            ("csi.storage.k8s.io/pvc/name", "x"),
        ];
        let given = HashMap::from(given.map(|(name, value)| (name.to_owned(), value.to_owned())));
        let stored = Parameters::of_note(&Parameters::parse(&given).unwrap().note());
        let limits = stored.limits(Some(1000 << 20)).unwrap();
        assert_eq!(
            (limits.files, limits.cache_bytes),
            (Some(1000 << 10), Some(900 << 20))
        );
        let small = Parameters::of_note("").limits(Some(1)).unwrap();
        assert_eq!((small.files, small.cache_bytes), (Some(FILES_MIN), None));
        assert!(stored.limits(None).is_err());
        assert_eq!(
            ["0", "Ki", "1K", "-1", "99999999999Gi"].map(size),
            [None; 5]
        );
    }
}
