//! The mark of a disk: the file `DISK` in its directory. It says which disk this is, and to which
//! node it belongs.
//!
//! A disk whose file system is not mounted looks like an empty directory. If a node took it for a
//! new disk, it would fill the root disk, and the data would be hidden as soon as the disk is
//! mounted. So a node uses only directories with a mark. Only `make` creates one: an operator runs
//! it (`penstock admin disk init`), and so does a node that has never had a disk. The node
//! completes the mark when it first uses the disk, before there is any target on it.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use common::data_dir::{DataDir, DataDirError};
use engine::{disk_dir, existing_disk_dir};
use serde::{Deserialize, Serialize};
use types::id::{ClusterId, DiskId, DiskIndex, NodeId};

/// The name of the file.
const FILE: &str = "DISK";
/// What a directory may contain that becomes a disk: files of `DataDir`, and what a new file system
/// has.
const HARMLESS: [&str; 5] = ["LOCK", "VERSION", "CLUSTER", "lost+found", FILE];

/// The content of the file `DISK`, which identifies a disk and its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mark {
    /// The disk is new: nothing is on it.
    New {
        /// The lost disk of the same node that this one replaces; none for an additional disk.
        replaces: Option<DiskIndex>,
    },
    /// A node uses the disk.
    Used(Owner),
}

/// Which disk it is, and to which node it belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Owner {
    /// Drawn at random when a node first used the disk.
    pub(crate) id: DiskId,
    pub(crate) cluster: ClusterId,
    pub(crate) node: NodeId,
    /// The disk's number in its node.
    pub(crate) index: DiskIndex,
}

/// The mark as TOML. It does not name the cluster, because every data directory of Penstock does
/// that in the same way.
#[derive(Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "snake_case", deny_unknown_fields)]
enum Text {
    New { replaces: Option<u8> },
    Used { id: String, node: u32, index: u8 },
}

/// Why a directory did not become a disk. Nothing in it was changed.
#[derive(Debug, thiserror::Error)]
pub enum InitError {
    /// It is a disk already.
    #[error(
        "{} is disk {index} of node {node} already; if nothing on it is needed, remove all that is in the directory and run \
         this again",
        dir.display()
    )]
    Used {
        /// The directory.
        dir: PathBuf,
        /// Its number in its node.
        index: DiskIndex,
        /// Its node.
        node: NodeId,
    },
    /// The directory is not empty.
    #[error("{} is not empty, it has `{found}`; name an empty or a new directory", dir.display())]
    NotEmpty {
        /// The directory.
        dir: PathBuf,
        /// What was found first.
        found: String,
    },
    /// Its mark cannot be read.
    #[error("{0}")]
    Mark(String),
    /// Another process uses it, or the system refused an operation.
    #[error(transparent)]
    Directory(#[from] DataDirError),
}

impl Mark {
    /// Reads the mark in `dir`; `None` when there is none, or no directory. Changes nothing.
    /// Blocks.
    ///
    /// # Errors
    /// Why the mark cannot be read.
    pub(crate) fn look(dir: &Path) -> Result<Option<Self>, String> {
        match existing_disk_dir(dir) {
            Ok(held) => Self::of(&held),
            Err(DataDirError::Missing { .. }) => Ok(None),
            Err(error) => Err(error.to_string()),
        }
    }

    /// The mark in `dir` if it is that of a new disk. Takes no lock, so that it disturbs no other
    /// process. Blocks.
    pub(crate) fn of_new_disk(dir: &Path) -> Option<Self> {
        match toml::from_str(&fs::read_to_string(dir.join(FILE)).ok()?).ok()? {
            Text::New { replaces } => Some(Self::New {
                replaces: replaces.map(DiskIndex),
            }),
            Text::Used { .. } => None,
        }
    }

    pub(super) fn of(held: &DataDir) -> Result<Option<Self>, String> {
        let path = held.path().join(FILE);
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(format!("cannot read {}: {error}", path.display())),
        };
        let damaged = |what: &str| format!("{} is damaged: {what}", path.display());
        match toml::from_str(&text).map_err(|error| damaged(error.message()))? {
            Text::New { replaces } => Ok(Some(Self::New {
                replaces: replaces.map(DiskIndex),
            })),
            Text::Used { id, node, index } => {
                let cluster = held.cluster().map_err(|error| error.to_string())?;
                Ok(Some(Self::Used(Owner {
                    id: id.parse().map_err(|_| damaged("`id` is no id"))?,
                    cluster: cluster.ok_or_else(|| damaged("it does not belong to a cluster"))?,
                    node: NodeId(node),
                    index: DiskIndex(index),
                })))
            }
        }
    }

    /// Writes the mark into the directory of a disk. It is durable on return. Blocks.
    ///
    /// # Errors
    /// When the directory belongs to another cluster, or cannot be written.
    pub(crate) fn write(self, held: &DataDir) -> Result<(), DataDirError> {
        let text = match self {
            Self::New { replaces } => Text::New {
                replaces: replaces.map(|index| index.0),
            },
            Self::Used(owner) => {
                held.join_cluster(owner.cluster)?;
                Text::Used {
                    id: owner.id.to_string(),
                    node: owner.node.0,
                    index: owner.index.0,
                }
            }
        };
        let text = toml::to_string(&text).expect("words and numbers can be written as TOML");
        held.write(FILE, text.trim_end())
    }
}

/// Whether the directory of a disk that this process has open has lost its mark, or is another
/// directory now. Blocks.
pub(crate) fn is_lost(dir: &Path) -> bool {
    // The right directory is locked, so it cannot be looked at. Other errors prove nothing: the
    // process may only lack a descriptor.
    Mark::look(dir).is_ok() || dir.join(FILE).try_exists().is_ok_and(|exists| !exists)
}

/// Makes an empty or missing directory a new disk, which its node then uses. Blocks.
///
/// # Errors
/// See `InitError`.
pub fn make(dir: &Path, replaces: Option<DiskIndex>) -> Result<(), InitError> {
    // Checks before it locks, so that nothing is written into a directory that is not empty.
    match existing_disk_dir(dir) {
        Ok(held) => refuse_used(&held)?,
        Err(DataDirError::Missing { .. }) => {}
        Err(error) => return Err(InitError::Directory(error)),
    }
    refuse_content(dir)?;
    let held = disk_dir(dir)?;
    refuse_used(&held)?;
    Ok(Mark::New { replaces }.write(&held)?)
}

fn refuse_used(held: &DataDir) -> Result<(), InitError> {
    match Mark::of(held).map_err(InitError::Mark)? {
        Some(Mark::Used(owner)) => Err(InitError::Used {
            dir: held.path().to_owned(),
            index: owner.index,
            node: owner.node,
        }),
        Some(Mark::New { .. }) | None => Ok(()),
    }
}

fn refuse_content(dir: &Path) -> Result<(), InitError> {
    let failed = |source| {
        let (action, path) = ("list", dir.to_owned());
        InitError::Directory(DataDirError::Io {
            action,
            path,
            source,
        })
    };
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries.map_err(failed)?,
    };
    for entry in entries {
        let name = entry.map_err(failed)?.file_name();
        let name = name.to_string_lossy();
        // A process ended before it had finished a file with this ending.
        if !HARMLESS.contains(&&*name) && !name.ends_with(".new") {
            return Err(InitError::NotEmpty {
                dir: dir.to_owned(),
                found: name.into_owned(),
            });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn owner() -> Owner {
        Owner {
            id: DiskId(0xd15c),
            cluster: ClusterId(0xc1),
            node: NodeId(3),
            index: DiskIndex(7),
        }
    }

    #[test]
    fn the_format_of_marks_stays_as_it_is() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join(FILE);
        let marks = [
            (Mark::New { replaces: None }, "state = \"new\"\n"),
            (
                Mark::New {
                    replaces: Some(DiskIndex(2)),
                },
                "state = \"new\"\nreplaces = 2\n",
            ),
            (
                Mark::Used(owner()),
                "state = \"used\"\nid = \"0000000000000000000000000000d15c\"\nnode = 3\nindex = 7\n",
            ),
        ];
        assert_eq!(Mark::look(&dir.path().join("missing")), Ok(None));
        assert_eq!(Mark::look(dir.path()), Ok(None));
        for (mark, text) in marks {
            mark.write(&disk_dir(dir.path()).unwrap()).unwrap();
            assert_eq!(fs::read_to_string(&file).unwrap(), text);
            assert_eq!(Mark::look(dir.path()), Ok(Some(mark)));
        }
        for damage in ["", "state = \"used\"\nid = \"1\"\nnode = 3\nindex = 7", "x"] {
            fs::write(&file, damage).unwrap();
            let refused = Mark::look(dir.path()).unwrap_err();
            assert!(refused.contains("DISK is damaged"), "{refused}");
        }
    }

    #[test]
    fn only_an_empty_directory_becomes_a_disk() {
        let dir = tempfile::tempdir().unwrap();
        let (new, foreign) = (dir.path().join("a/new"), dir.path().join("foreign"));
        make(&new, None).unwrap();
        // The disk is empty, so an operator may still change the decision.
        let replaces = Some(DiskIndex(1));
        make(&new, replaces).unwrap();
        assert_eq!(Mark::look(&new), Ok(Some(Mark::New { replaces })));
        let held = disk_dir(&new).unwrap();
        let refused = make(&new, None).unwrap_err().to_string();
        assert!(refused.contains("in use by process"), "{refused}");
        Mark::Used(owner()).write(&held).unwrap();
        drop(held);
        let refused = make(&new, None).unwrap_err().to_string();
        assert!(refused.contains("disk 7 of node 3"), "{refused}");
        assert_eq!(Mark::look(&new), Ok(Some(Mark::Used(owner()))));
        fs::create_dir(&foreign).unwrap();
        fs::write(foreign.join("thesis.tex"), "x").unwrap();
        let refused = make(&foreign, None).unwrap_err().to_string();
        assert!(refused.contains("thesis.tex"), "{refused}");
        assert_eq!(fs::read_dir(&foreign).unwrap().count(), 1);
    }
}
