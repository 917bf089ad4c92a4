//! Says what a copy at another site lacks, and records what it has got (protocol CP1, CP4).
//!
//! Invariant: **the destination has the base, and perhaps a part of the pending snapshot.** So the
//! record changes before a copy begins, and after it has succeeded.

use std::{
    collections::{BTreeMap, BTreeSet},
    os::unix::ffi::OsStrExt as _,
    path::Path,
    time::{Duration, UNIX_EPOCH},
};

use types::{
    fileset::{SnapshotInfo, Transfer},
    inode::FileKind,
    rpc::meta::{DiffEntry, RecordTransfer},
    status::{Status, StatusCode},
    user::Identity,
};

use super::{Filesets, diff::check_listed, joined};

/// One copy that is about to be made.
#[derive(Clone, Debug)]
pub struct Sending {
    /// The snapshot that the destination is to get.
    pub snapshot: SnapshotInfo,
    /// The one that it has. `None` if all names have to be compared there.
    pub base: Option<SnapshotInfo>,
    /// An earlier run has begun this copy, so a newer one has to follow.
    pub is_repeated: bool,
    /// A snapshot of an earlier run was removed, which is why there is no base.
    pub has_lost_base: bool,
    record: Transfer,
}

/// The names that differ. Each begins with `./`, and that of a directory ends with `/`.
#[derive(Clone, Debug, Default)]
pub struct ChangeLists {
    /// What is gone or is another kind of file now, with children before their parents.
    pub removed: Vec<Vec<u8>>,
    /// What is new or has changed, and the directories of all listed names, with parents first.
    pub changed: BTreeSet<Vec<u8>>,
}

fn listed(names: &[Vec<u8>], kind: FileKind) -> Vec<u8> {
    let slash = if kind == FileKind::Directory && !names.is_empty() {
        "/"
    } else {
        ""
    };
    [
        b"./",
        joined(names).as_os_str().as_bytes(),
        slash.as_bytes(),
    ]
    .concat()
}

impl ChangeLists {
    fn add(&mut self, names: &[Vec<u8>], entry: &DiffEntry) {
        self.removed.extend(
            entry
                .old
                .filter(|_| entry.old != entry.new)
                .map(|kind| listed(names, kind)),
        );
        self.changed
            .extend(entry.new.map(|kind| listed(names, kind)));
        self.changed.extend(
            names
                .split_last()
                .map(|(_, parent)| listed(parent, FileKind::Directory)),
        );
    }
}

/// The beginning of the names of the snapshots for a destination. No name of one has a dot.
fn prefix(name: &str) -> String {
    format!("send.{name}.")
}

impl Filesets {
    async fn transfer(&self, top: &Path, name: &str) -> Result<Option<Transfer>, Status> {
        let all = self
            .get(top)
            .await?
            .map(|it| it.transfers)
            .unwrap_or_default();
        Ok(all.into_iter().find(|it| it.name == name))
    }

    /// Chooses the snapshots for the next copy to a destination, and takes one if necessary. Only
    /// one program at a time may do this for a destination.
    ///
    /// # Errors
    /// Those of `create_snapshot`; `NotPermitted` if another user has this destination.
    pub async fn begin_send(
        &self,
        top: &Path,
        name: &str,
        every_seconds: Option<u64>,
    ) -> Result<Sending, Status> {
        let (old, all) = (self.transfer(top, name).await?, self.snapshots(top).await?);
        // The owner must not be able to make root believe that the destination has something.
        let known = old.clone().filter(|it| {
            it.user == self.transport.user() || it.user == Identity::UNPRIVILEGED_ROOT
        });
        let mut new = known.unwrap_or(Transfer {
            name: name.to_owned(),
            since_ns: self.env.wall().0,
            ..Transfer::default()
        });
        let find = |number| all.iter().find(|it| Some(it.number) == number).cloned();
        let pending = find(new.pending);
        let base = find(new.base).filter(|_| pending.is_some() || new.pending.is_none());
        let (is_repeated, has_lost_base) =
            (pending.is_some(), base.is_none() && new.base.is_some());
        let now =
            humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_nanos(self.env.wall().0));
        let snapshot = match pending {
            Some(pending) => pending,
            None => {
                self.create_snapshot(top, format!("{}{now}", prefix(name)).as_bytes())
                    .await?
            }
        };
        (new.base, new.pending) = (base.as_ref().map(|it| it.number), Some(snapshot.number));
        new.every_seconds = every_seconds.unwrap_or(new.every_seconds);
        let record = self
            .ask::<RecordTransfer>(top, &[old, Some(new)])
            .await?
            .unwrap_or_default();
        Ok(Sending {
            snapshot,
            base,
            is_repeated,
            has_lost_base,
            record,
        })
    }

    /// What the destination has to change.
    ///
    /// # Errors
    /// `AccessDenied` if the caller may not list a directory.
    pub async fn changes(&self, top: &Path, sending: &Sending) -> Result<ChangeLists, Status> {
        let (from, to) = (
            sending.base.as_ref().map_or(&[][..], |it| &it.name),
            Some(&*sending.snapshot.name),
        );
        let (mut lists, mut links) = (ChangeLists::default(), BTreeMap::<_, u32>::new());
        let denied = self
            .compare(top, &Vec::new(), from, to, |names, entry| {
                lists.add(&names, &entry);
                if let Some(file) = entry.links {
                    *links.entry(file).or_default() += 1;
                }
            })
            .await?;
        check_listed(top, &denied)?;
        // The move of a directory changes no file, so other names of its files may be missing.
        links.retain(|(_, names), found| *found < *names);
        if !links.is_empty() && sending.base.is_some() {
            self.compare(top, &Vec::new(), b"", to, |names, entry| {
                if entry.links.is_some_and(|it| links.contains_key(&it)) {
                    lists.add(&names, &entry);
                }
            })
            .await?;
        }
        lists.removed.sort_unstable_by(|one, other| other.cmp(one));
        for directory in lists.removed.iter().filter(|it| it.ends_with(b"/")) {
            lists.changed.remove(directory);
        }
        Ok(lists)
    }

    /// Records that the destination has the snapshot, and removes the earlier ones.
    ///
    /// # Errors
    /// `InvalidArgument` if another run has changed the record.
    pub async fn finish_send(
        &self,
        top: &Path,
        Sending {
            snapshot, record, ..
        }: Sending,
    ) -> Result<(), Status> {
        let new = Transfer {
            base: record.pending,
            pending: None,
            since_ns: snapshot.created_ns,
            ..record.clone()
        };
        self.ask::<RecordTransfer>(top, &[Some(record.clone()), Some(new)])
            .await?;
        self.remove_sent(top, &record.name, snapshot.number).await
    }

    /// Gives up a snapshot that no command has got, so that the next run need not repeat it.
    ///
    /// # Errors
    /// `InvalidArgument` if another run has changed the record.
    pub async fn cancel_send(&self, top: &Path, sending: &Sending) -> Result<(), Status> {
        let new = Transfer {
            pending: None,
            ..sending.record.clone()
        };
        self.ask::<RecordTransfer>(top, &[Some(sending.record.clone()), Some(new)])
            .await?;
        self.remove_snapshot(top, &sending.snapshot.name).await
    }

    /// Forgets a destination, and removes its snapshots here.
    ///
    /// # Errors
    /// `NotFound`, `NotPermitted`.
    pub async fn end_send(&self, top: &Path, name: &str) -> Result<(), Status> {
        let missing = || {
            Status::new(
                StatusCode::NotFound,
                "it is not sent under this name; `penstock fileset show` lists the names",
            )
        };
        let old = self.transfer(top, name).await?.ok_or_else(missing)?;
        self.ask::<RecordTransfer>(top, &[Some(old), None]).await?;
        self.remove_sent(top, name, u64::MAX).await
    }

    async fn remove_sent(&self, top: &Path, name: &str, before: u64) -> Result<(), Status> {
        for it in self.snapshots(top).await? {
            if it.number < before && it.name.starts_with(prefix(name).as_bytes()) {
                self.remove_snapshot(top, &it.name).await?;
            }
        }
        Ok(())
    }
}
