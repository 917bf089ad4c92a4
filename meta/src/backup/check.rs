//! Checks the invariants of a store, given a copy of all its records. Backups and tests use it.
//!
//! All records are read twice, in any order: first for the inodes, then for the records that refer
//! to them.

use std::collections::{BTreeMap, BTreeSet};

use types::{
    dentry::Dentry,
    id::{InodeId, ROOT_INODE},
    inode::{FileKind, Inode, InodeData, InodeFlags},
    limit::{Amount, LimitId},
    rpc::meta::Correction,
    version::TruncateVersion,
};

use super::{
    large_map::LargeMap,
    policies::Policies,
    references::{NamedLayer, References},
};
use crate::store::{
    garbage::Garbage,
    limit::{self, LimitMember},
    record::{self, Record},
};

/// The most problems that are described. Further ones are only counted.
const DESCRIBED_MAX: usize = 100;

/// The part of an inode that the checks need.
#[derive(Clone, Copy, Debug, serde::Serialize, serde::Deserialize)]
pub struct Known {
    /// The inode's id.
    pub id: InodeId,
    /// The length of a file as stat(2) shows it, or the inode id of a directory's parent.
    size: u64,
    /// The bytes of a file without its holes.
    data: u64,
    nlink: u32,
    /// How many names were found so far.
    names: u32,
    /// For a directory: how many subdirectories it counts, minus those found so far.
    subdirectories: i64,
    kind: FileKind,
    flags: InodeFlags,
    is_in_data_set: bool,
    is_truncating: bool,
    /// Its chunks are those of `Checked::layers`.
    pub has_layers: bool,
    member: MemberRecord,
    /// For a file.
    chunk_size: u32,
    truncate_version: TruncateVersion,
}

/// Whether the record of an inode that counts for a quota or cache is still to come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
enum MemberRecord {
    Expected,
    NotExpected,
}

/// The state of the first pass.
#[derive(Debug, Default)]
pub struct Inodes {
    all: LargeMap<InodeId, Known>,
    sessions: BTreeSet<InodeId>,
    garbage: BTreeSet<(InodeId, Garbage)>,
    /// The directories of data sets. They have no name until the bucket has been listed.
    data_sets: BTreeSet<InodeId>,
    references: References,
    policies: Policies,
    counted: u64,
    /// For each quota and cache: what its counters say, and the sum over its members.
    used: BTreeMap<LimitId, [Amount; 2]>,
    problems: Problems,
}

/// The state of the second pass.
#[derive(Debug)]
pub struct Names(Inodes);

/// The result.
#[derive(Debug)]
pub struct Checked {
    /// All inodes in the order of their ids.
    pub inodes: LargeMap<InodeId, Known>,
    /// The layers of the files that are not ordinary, also of those in snapshots and in the trash.
    pub layers: LargeMap<InodeId, NamedLayer>,
    /// Violated invariants.
    pub problems: Problems,
}

/// Violated invariants.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Problems {
    /// How many there are.
    pub count: u64,
    /// Descriptions of the first ones.
    pub described: Vec<String>,
    /// What each of these is about.
    pub subjects: Vec<Subject>,
    describes_all: bool,
}

/// What a problem is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subject {
    /// A record that cannot be read, or the whole store.
    Store,
    /// An inode, which may not exist.
    Inode(InodeId),
    /// A name in the first inode, which refers to the second one.
    Name(InodeId, InodeId),
    /// A counter, with what makes it right.
    Counter(Correction),
}

impl Problems {
    fn add(&mut self, subject: Subject, describe: impl FnOnce() -> String) {
        self.count += 1;
        if self.describes_all || self.described.len() < DESCRIBED_MAX {
            self.described.push(describe());
            self.subjects.push(subject);
        }
    }

    fn expect(&mut self, holds: bool, subject: Subject, describe: impl FnOnce() -> String) {
        if !holds {
            self.add(subject, describe);
        }
    }
}

impl Known {
    fn of(inode: &Inode) -> Self {
        let is_truncating = matches!(
            inode.data,
            InodeData::File {
                truncating: Some(_),
                ..
            }
        );
        let size = match inode.data {
            InodeData::Directory { parent, .. } => parent.0,
            _ => inode.length(),
        };
        Self {
            id: inode.id,
            size,
            data: limit::data_of(inode),
            nlink: inode.nlink,
            names: 0,
            subdirectories: 0,
            kind: inode.kind(),
            flags: inode.flags,
            is_in_data_set: inode.data_set.is_some(),
            is_truncating,
            has_layers: inode.has_layers(),
            member: if inode.is_counted() {
                MemberRecord::Expected
            } else {
                MemberRecord::NotExpected
            },
            chunk_size: inode.layout().map_or(1, |layout| layout.chunk_size),
            truncate_version: inode.truncate_version(),
        }
    }

    /// The length of a file.
    pub fn length(&self) -> u64 {
        self.size
    }

    /// Whether the file still has all data that it had at the time of this record, because it was
    /// not truncated since.
    pub fn is_whole(&self, now: &Inode) -> bool {
        now.truncate_version() == self.truncate_version && now.length() >= self.length()
    }

    /// Whether the chunks of a file are fetched from a bucket when they are needed, so that it
    /// lacks nothing.
    pub fn is_in_data_set(&self) -> bool {
        self.is_in_data_set
    }

    /// The bytes of a file without its holes.
    pub fn data(&self) -> u64 {
        self.data
    }

    /// Bytes per chunk of a file.
    pub fn chunk_size(&self) -> u32 {
        self.chunk_size
    }

    /// The kind of the inode.
    pub fn kind(&self) -> FileKind {
        self.kind
    }
}

impl Inodes {
    /// Describes all problems, and not only the first ones.
    pub fn describing_all() -> Self {
        let mut inodes = Self::default();
        inodes.problems.describes_all = true;
        inodes
    }

    /// Reads a record in the first pass.
    pub fn read(&mut self, key: &[u8], value: &[u8]) {
        match record::read(key, value).inspect(|record| {
            self.references.read(record);
            self.policies.read(record);
        }) {
            Ok(Record::Inode(inode)) => self.all.insert(inode.id, Known::of(&inode)),
            Ok(Record::Session(session)) => {
                self.sessions.insert(session.inode);
            }
            Ok(Record::Garbage(entry)) => {
                self.garbage.insert((entry.inode, entry.garbage));
            }
            Ok(Record::DataSet(set)) => {
                self.data_sets.insert(set.directory);
            }
            // Shares wrap around below zero. Only their sum is meaningful.
            Ok(Record::Count(share)) => self.counted = self.counted.wrapping_add(share),
            Ok(Record::Used(id, part)) => {
                let [counted, _] = self.used.entry(id).or_default();
                *counted = counted.plus(part);
            }
            Ok(_) => {}
            Err(error) => self.problems.add(Subject::Store, || error.to_string()),
        }
    }

    /// Ends the first pass.
    pub fn into_names(self) -> Names {
        Names(self)
    }

    fn read_member(&mut self, inode: InodeId, member: &LimitMember) {
        for id in member.ids() {
            let [_, found] = self.used.entry(id).or_default();
            *found = found.plus(member.amount(id.kind));
        }
        let fits = self.all.get(inode).is_some_and(|mut known| {
            let record = std::mem::replace(&mut known.member, MemberRecord::NotExpected);
            self.all.insert(inode, known);
            let has_data = (known.data..=known.size).contains(&member.data);
            record == MemberRecord::Expected
                && (known.kind != FileKind::File || has_data)
                && member.cached <= member.data
                && member
                    .quotas
                    .iter()
                    .all(|it| it.names_outside < known.nlink.max(1))
        });
        let describe =
            || format!("a quota or cache counts inode {inode}, which does not exist or differs");
        self.problems.expect(fits, Subject::Inode(inode), describe);
    }

    fn check_references(&mut self) {
        let is_removed = |layer| {
            [Garbage::Remove, Garbage::Layer]
                .iter()
                .any(|kind| self.garbage.contains(&(layer, *kind)))
        };
        let parent = |id| {
            self.all
                .get(id)
                .filter(|it| it.nlink > 0 && id != ROOT_INODE)
                .map(|it| InodeId(it.size))
        };
        for (inode, text) in [
            self.references.problems(is_removed),
            self.policies.problems(parent),
        ]
        .concat()
        {
            self.problems.add(Subject::Inode(inode), || text);
        }
    }

    fn check_counters(&mut self) {
        for (id, [counted, found]) in &self.used {
            let describe = || {
                format!(
                    "directory {} counts {counted:?}, but contains {found:?}",
                    id.top
                )
            };
            let change = Amount {
                bytes: found.bytes.wrapping_sub(counted.bytes),
                files: found.files.wrapping_sub(counted.files),
            };
            self.problems.expect(
                counted == found,
                Subject::Counter(Correction::Limit(*id, change)),
                describe,
            );
        }
        for known in self.all.values() {
            let describe = || format!("inode {} is marked as counted, but is not", known.id);
            self.problems.expect(
                known.member == MemberRecord::NotExpected,
                Subject::Inode(known.id),
                describe,
            );
        }
    }

    /// Changes the number of subdirectories that were not found yet.
    fn count_subdirectories(&mut self, directory: InodeId, change: i64) {
        if let Some(mut known) = self.all.get(directory) {
            known.subdirectories = known.subdirectories.wrapping_add(change);
            self.all.insert(directory, known);
        }
    }
}

impl Names {
    /// Reads a record in the second pass.
    pub fn read(&mut self, key: &[u8], value: &[u8]) {
        let inodes = &mut self.0;
        let (id, what, can_have_it): (InodeId, &str, fn(Known) -> bool) =
            match record::read(key, value) {
                Ok(Record::Name {
                    directory,
                    name,
                    dentry,
                }) => return self.read_name(directory, &name, dentry),
                Ok(Record::LimitMember(id, member)) => return inodes.read_member(id, &member),
                Ok(Record::DirectoryTimes(id)) => (id, "the times of a directory", |known| {
                    known.kind == FileKind::Directory
                }),
                Ok(Record::Subdirectories(id, count)) => {
                    inodes.count_subdirectories(id, count.cast_signed());
                    (id, "a number of directories", |known| {
                        known.kind == FileKind::Directory
                    })
                }
                Ok(Record::Extra(id)) => (id, "an extended attribute", |known| {
                    known.flags.contains(InodeFlags::HAS_EXTRAS)
                }),
                Ok(Record::Lock(id)) if id.source().is_none() => (id, "a lock", |known| {
                    known.flags.contains(InodeFlags::HAS_LOCKS)
                }),
                Ok(Record::Unreported(id)) => (id, "a length to be asked for", |known| {
                    known.kind == FileKind::File
                }),
                Ok(Record::Session(session)) => (session.inode, "a write session", |known| {
                    known.kind == FileKind::File
                }),
                // The first pass has read these records, and has reported damaged ones.
                Ok(_) | Err(_) => return,
            };
        let holds = inodes.all.get(id).is_some_and(can_have_it);
        let describe =
            || format!("{what} belongs to inode {id}, which does not exist or cannot have it");
        inodes.problems.expect(holds, Subject::Inode(id), describe);
    }

    fn read_name(&mut self, directory: InodeId, name: &[u8], dentry: Dentry) {
        let inodes = &mut self.0;
        if dentry.kind == FileKind::Directory {
            inodes.count_subdirectories(directory, -1);
        }
        let shown = || {
            format!(
                "the name `{}` in directory {directory}",
                name.escape_ascii()
            )
        };
        let above = inodes.all.get(directory).map(|known| known.kind);
        let is_directory = above == Some(FileKind::Directory);
        let (problems, subject) = (&mut inodes.problems, Subject::Name(directory, dentry.inode));
        problems.expect(is_directory, subject, || {
            format!("{} is in an inode that is not a directory", shown())
        });
        let Some(mut known) = inodes.all.get(dentry.inode) else {
            return problems.add(subject, || {
                format!("{} refers to an inode that does not exist", shown())
            });
        };
        known.names += 1;
        inodes.all.insert(known.id, known);
        let is_left_out = known.is_in_data_set || known.flags.contains(InodeFlags::IN_SNAPSHOT);
        if let Some(id) = inodes
            .policies
            .missing(directory, known.id)
            .filter(|_| !is_left_out)
        {
            problems.add(subject, || {
                format!(
                    "{} is not in fileset {id}, so its snapshots lack it",
                    shown()
                )
            });
        }
        problems.expect(known.kind == dentry.kind, subject, || {
            format!(
                "{} refers to an inode of another kind than it states",
                shown()
            )
        });
        let is_elsewhere = known.kind == FileKind::Directory && known.size != directory.0;
        problems.expect(!is_elsewhere, subject, || {
            let above = known.size;
            format!("{} refers to a directory whose parent is {above}", shown())
        });
    }

    /// Ends the second pass.
    pub fn finish(mut self) -> Checked {
        self.0.check_counters();
        self.0.check_references();
        let Inodes {
            all,
            sessions,
            garbage,
            data_sets,
            references,
            counted,
            mut problems,
            ..
        } = self.0;
        for known in all.values() {
            let (id, subject) = (known.id, Subject::Inode(known.id));
            let is_kept = known.nlink > 0
                || match known.kind {
                    FileKind::Directory => {
                        garbage.contains(&(id, Garbage::Tree))
                            || data_sets.contains(&id)
                            || id.snapshot_top().is_some()
                            || references.cloning.contains(&id)
                    }
                    FileKind::File => sessions.contains(&id),
                    FileKind::Symlink | FileKind::Special(_) => false,
                };
            problems.expect(is_kept, subject, || {
                format!("inode {id} has no name and is not in use")
            });
            let expected = if id == ROOT_INODE { 0 } else { known.nlink };
            problems.expect(known.names == expected, subject, || {
                let found = known.names;
                format!("inode {id} has {found} names instead of {expected}")
            });
            // Names in a directory that is being removed are not counted.
            let is_counted = known.subdirectories == 0 || known.nlink == 0;
            let correction = Correction::Subdirectories(id, known.subdirectories.wrapping_neg());
            problems.expect(is_counted, Subject::Counter(correction), || {
                let wrong = known.subdirectories;
                format!("directory {id} counts {wrong} more directories than it contains")
            });
            let is_finished = !known.is_truncating || garbage.contains(&(id, Garbage::Truncate));
            problems.expect(is_finished, subject, || {
                format!(
                    "inode {id} has an unfinished truncate without an entry in the garbage queue"
                )
            });
            let is_removed = garbage.contains(&(id, Garbage::Remove));
            problems.expect(!is_removed, subject, || {
                format!("inode {id} exists, but its chunks are queued for removal")
            });
        }
        let count = all.count();
        problems.expect(all.contains(ROOT_INODE), Subject::Store, || {
            "there is no root directory".to_owned()
        });
        let correction = Correction::Inodes(count.wrapping_sub(counted).cast_signed());
        problems.expect(counted == count, Subject::Counter(correction), || {
            format!("the inode counter is {counted}, but there are {count} inodes")
        });
        Checked {
            inodes: all,
            layers: references.layers,
            problems,
        }
    }
}
