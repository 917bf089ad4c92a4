//! Finds or creates the directories of a data set.

use std::collections::BTreeSet;

use kv::{ReadMode, Transaction};
use types::{
    data_set::{LeftOut, ObjectFile},
    id::InodeId,
    inode::{FileKind, Inode, InodeData, InodeFlags},
    rpc::meta::ListedObject,
};

use super::{Import, directory_mode, last_name, remove_file};
use crate::{
    error::MetaError,
    filesets::limits::counting,
    store::{self, limit::LimitMember},
};

/// A directory, or why there can be none. `None` if it is missing and changes are only counted.
pub(super) type Found = Result<Option<InodeId>, LeftOut>;

impl Import<'_> {
    /// Takes an object whose key ends with `/`.
    pub(super) async fn add_directory(
        &mut self,
        txn: &mut dyn Transaction,
        object: &ListedObject,
    ) -> Result<Result<(), LeftOut>, MetaError> {
        if object.length > 0 {
            return Ok(Err(LeftOut::NoDirectory));
        }
        let directory = self.directory(txn, &object.key).await?;
        let set = self.set.directory;
        // It stays when there are no other objects below it.
        if directory.is_ok()
            && self.applies
            && let Some(mut known) = store::object::load(txn, set, &object.key).await?
        {
            self.note_times(object);
            known.etag.clone_from(&object.etag);
            store::object::store(txn, set, &object.key, &known);
        }
        Ok(directory.map(drop))
    }

    /// Gives the directories above an object its time, unless they have a later one. Jobs find
    /// their newest checkpoint by these times.
    pub(super) fn note_times(&mut self, object: &ListedObject) {
        let time_ns = u64::try_from(object.modified_ns)
            .unwrap_or_default()
            .min(self.ctx.now_ns);
        let keys = object
            .key
            .match_indices('/')
            .map(|(slash, _)| &object.key[..=slash]);
        let above = keys.filter_map(|key| self.directories.get(key)?.ok()?);
        for directory in above.chain([self.set.directory]) {
            let newest = self.times.entry(directory).or_default();
            *newest = time_ns.max(*newest);
        }
    }

    /// Stores these times. Each must change, because Python and others cache names until then.
    pub(super) async fn raise_times(&self, txn: &mut dyn Transaction) -> Result<(), MetaError> {
        let old = Vec::from_iter(
            self.times
                .keys()
                .copied()
                .filter(|it| !self.new_names.contains_key(it)),
        );
        kv::rehearse(txn, &old, |txn, it| {
            Box::pin(store::directory_times::load(txn, *it))
        })
        .await;
        for directory in old {
            let mut before_ns = store::directory_times::load(txn, directory).await?;
            // After `mkdir` or `utime`, the inode has the time. The top may be new.
            if before_ns.is_none() && directory != self.set.directory {
                let inode = store::inode::require(txn, directory, ReadMode::Snapshot).await?;
                before_ns = u64::try_from(inode.times.mtime_ns).ok();
            }
            if let Some(before_ns) = before_ns {
                store::directory_times::raise(txn, directory, before_ns.saturating_add(1000));
            }
        }
        for (directory, time_ns) in &self.times {
            store::directory_times::raise(txn, *directory, *time_ns);
        }
        Ok(())
    }

    /// The directory with this key, which ends with `/` or is empty.
    pub(super) async fn directory(
        &mut self,
        txn: &mut dyn Transaction,
        key: &str,
    ) -> Result<Found, MetaError> {
        let mut parent = self.set.directory;
        for (slash, _) in key.match_indices('/') {
            let key = &key[..=slash];
            let found = match self.directories.get(key) {
                Some(known) => *known,
                None => self.open_directory(txn, parent, key).await?,
            };
            self.directories.insert(key.to_owned(), found);
            match found {
                Ok(Some(known)) => parent = known,
                missing => return Ok(missing),
            }
        }
        Ok(Ok(Some(parent)))
    }

    async fn open_directory(
        &mut self,
        txn: &mut dyn Transaction,
        parent: InodeId,
        key: &str,
    ) -> Result<Found, MetaError> {
        let (set, file) = (self.set.directory, &key[..key.len() - 1]);
        let name = last_name(file);
        match self.named(txn, parent, name).await? {
            None => {}
            Some(present) if present.data_set != Some(set) => {
                return self.adopt(txn, present, parent, key).await;
            }
            Some(present) if present.kind() == FileKind::Directory => {
                return Ok(Ok(Some(present.id)));
            }
            Some(_) => {
                // There are objects below this one, so its name belongs to a directory.
                if self.applies
                    && let Some(old) = store::object::load(txn, set, file).await?
                {
                    self.removed_bytes = self.removed_bytes.saturating_add(old.length);
                    remove_file(txn, self.ctx, &mut self.set, file, &old).await?;
                    // No program has removed it, so its object has to stay (protocol DS26).
                    store::upload::clear_file(txn, set, file);
                }
                self.listing.leave_out(file, LeftOut::IsDirectory);
            }
        }
        if !self.applies {
            return Ok(Ok(None));
        }
        let data = InodeData::Directory {
            parent,
            layout: None,
        };
        let inode = self.new_inode(data, directory_mode(self.set.options.mode))?;
        self.write_name(txn, parent, name, &inode);
        self.new_names.insert(inode.id, BTreeSet::new());
        store::subdirectories::count(txn, parent, 1);
        self.record_directory(txn, inode.id, parent, key);
        Ok(Ok(Some(inode.id)))
    }

    /// In a data set that is uploaded too, a directory that a program has made takes the objects of
    /// other clusters (protocol DS23).
    async fn adopt(
        &mut self,
        txn: &mut dyn Transaction,
        mut directory: Inode,
        parent: InodeId,
        key: &str,
    ) -> Result<Found, MetaError> {
        let is_plain = directory.kind() == FileKind::Directory
            && directory.data_set.is_none()
            && directory.tree == self.tree
            && directory.filesets().is_empty()
            && directory.origin().is_none()
            && !directory.is_protected();
        if !self.set.options.uploads || !is_plain {
            return Ok(Err(LeftOut::NameTaken));
        }
        if self.applies {
            let counted = store::limit::member(txn, &directory).await?;
            counting::save(txn, &mut directory, &counted, &LimitMember::default()).await?;
            directory.data_set = Some(self.set.directory);
            directory.flags.set(InodeFlags::REPLACEABLE, true);
            directory.times.changed(self.ctx.now_ns);
            store::inode::store(txn, &directory);
            self.record_directory(txn, directory.id, parent, key);
        }
        Ok(Ok(Some(directory.id)))
    }

    fn record_directory(
        &self,
        txn: &mut dyn Transaction,
        inode: InodeId,
        parent: InodeId,
        key: &str,
    ) {
        let known = ObjectFile {
            inode,
            parent,
            length: 0,
            chunk_size: 0,
            etag: String::new(),
        };
        let set = self.set.directory;
        store::object::store(txn, set, key, &known);
        store::object::store_url(txn, set, inode, &format!("{}{key}", self.set.source));
    }
}
