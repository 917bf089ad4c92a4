//! The fields that a new inode has only in an inner tree, a fileset or a clone.

use serde::{Deserialize, Serialize};

use crate::{
    extension::Extensions,
    fileset::{FilesetId, Membership, Origin, SnapshotTop},
    id::InodeId,
    layer::Stack,
    rare::RareFields,
};

/// The fields that few inodes have.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RareInode {
    /// In an inner tree: the top of the outer tree (protocol KU3).
    pub outer_tree: Option<InodeId>,
    /// The layers of a file that is not ordinary (protocol LY1).
    pub layers: Option<Stack>,
    /// The filesets that it is in, and its stamp (protocol VO2, SN5).
    pub membership: Membership,
    /// The fileset whose top directory it is.
    pub top_of: Option<FilesetId>,
    /// In the top of a fileset: another user than root has made it one (protocol VO2).
    pub is_made_by_user: bool,
    /// In a directory that is filled from a snapshot: from where (protocol CL2).
    pub origin: Option<Box<Origin>>,
    /// In the directory `.snapshots`: its fileset (protocol SN8).
    pub snapshots_of: Option<FilesetId>,
    /// In a directory in `.snapshots`: which snapshot it shows, who has taken it, and when.
    pub snapshot: Option<Box<SnapshotTop>>,
    /// In a snapshot: the inode number that programs see (protocol HI5).
    pub number: Option<u64>,
    /// In an inode without a name: when it got into the trash, in nanoseconds since 1970
    /// (protocol TS1).
    pub trashed_ns: Option<u64>,
    /// In a directory: how often it has come back from the trash. A kernel then knows that it is
    /// not the removed one. In a snapshot: its number.
    pub generation: u64,
    /// In a file: identifies the last change of its mode, owner, times or extended attributes
    /// that a program has asked for (protocol CL14).
    pub attribute_version: u64,
    /// The fields of later releases.
    pub extensions: Extensions,
}

impl RareFields for RareInode {
    const NONE: &'static Self = &Self {
        outer_tree: None,
        layers: None,
        membership: Membership {
            filesets: Vec::new(),
            stamp: 0,
        },
        top_of: None,
        is_made_by_user: false,
        origin: None,
        snapshots_of: None,
        snapshot: None,
        number: None,
        trashed_ns: None,
        generation: 0,
        attribute_version: 0,
        extensions: Extensions::NONE,
    };
}
