//! import_objects: compares a page of a listing of the bucket with the files of the data set, and
//! makes the files as they should be (protocol DS1 to DS4, DS13 and DS23).
//!
//! Each object is looked at alone, so pages can come in any order, and several times. `directories`
//! makes the directories above a file.

mod directories;

use std::collections::{BTreeMap, BTreeSet};

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    acl::Acls,
    codec,
    data_set::{
        DataSet, LeftOut, Listing, ObjectFile, SOURCE_ATTRIBUTE, STRIPE_SIZE, Source, directory_of,
    },
    dentry::{NAME_LENGTH_MAX, Name},
    id::InodeId,
    inode::{FileKind, Inode, InodeData, InodeFlags, RareInode, Times, WrittenBy},
    layout::{FILE_LENGTH_MAX, Layout},
    rare::Rare,
    rpc::meta::{
        IMPORTED_MAX, ImportObjects, ImportReply, ImportRequest, LISTED_MAX, LayoutWish,
        ListedObject, inodes_needed,
    },
    upload::UploadedFile,
    version::TruncateVersion,
};

use super::removals::{is_uploaded, note_time, require_present};
use crate::{
    error::{MetaError, Need},
    filesets::{
        naming::{self, unlinking},
        removal::Removed,
    },
    operation::{Context, Operation},
    ops::check_superuser,
    store,
};

#[async_trait]
impl Operation for ImportObjects {
    /// Otherwise a retry would count nothing.
    const RECORDED: bool = true;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &ImportRequest,
    ) -> Result<ImportReply, MetaError> {
        check_superuser(ctx)?;
        check_page(request)?;
        let (set, directory) = require_present(txn, request.data_set).await?;
        // The mover sends the rest of the page again.
        let objects = &request.objects[..txn.batch_size(LISTED_MAX).min(request.objects.len())];
        kv::rehearse(txn, objects, |txn, object| {
            Box::pin(compare(txn, &set, object, request.listed_ns))
        })
        .await;
        let mut steps = Vec::new();
        for object in objects {
            steps.extend(compare(txn, &set, object, request.listed_ns).await?);
        }
        let mut import = Import::new(ctx, set.clone(), &directory, request.applies, &steps)?;
        let (fork, before) = (&ctx.fork(), &import);
        kv::rehearse(txn, &steps, |txn, step| {
            let mut import = Import {
                ctx: fork,
                ..before.clone()
            };
            Box::pin(async move { import.take(txn, step).await })
        })
        .await;
        for step in &steps {
            import.take(txn, step).await?;
        }
        import.raise_times(txn).await?;
        if import.set != set {
            store::data_set::count_removed(txn, &import.set, import.removed_bytes).await?;
            store::data_set::store(txn, &import.set);
        }
        import.listing.found = objects.len() as u64;
        Ok(ImportReply {
            listing: import.listing,
            now_ns: ctx.now_ns,
        })
    }
}

fn check_page(request: &ImportRequest) -> Result<(), MetaError> {
    let keys = request.objects.iter().map(|object| &*object.key);
    let refused = |reason| Err(MetaError::InvalidArgument { reason });
    if request.objects.len() > LISTED_MAX {
        return refused("a page of a listing has too many objects");
    }
    if !std::iter::once("")
        .chain(keys)
        .is_sorted_by(|one, next| one < next)
    {
        return refused("the keys of a page are not in order");
    }
    if inodes_needed(&request.objects) > IMPORTED_MAX {
        return refused("a page of a listing needs too many directories");
    }
    Ok(())
}

/// Whether a key can be a path.
fn check_key(key: &str) -> Result<(), LeftOut> {
    for name in key.strip_suffix('/').unwrap_or(key).split('/') {
        match name {
            "" | "." | ".." => return Err(LeftOut::NoPath),
            _ if name.contains('\0') => return Err(LeftOut::NoPath),
            _ if name.len() > NAME_LENGTH_MAX => return Err(LeftOut::LongName),
            _ => {}
        }
    }
    Ok(())
}

/// An object that differs from what the data set has.
struct Step<'a> {
    object: &'a ListedObject,
    old: Option<ObjectFile>,
    /// In a data set that is uploaded too: the last object with this key that the cluster has seen.
    seen: Option<UploadedFile>,
    /// Only its time is new.
    is_known: bool,
}

impl Step<'_> {
    /// Whether the object was uploaded from here. It gets no file, also if a program has removed
    /// its own.
    fn is_own(&self) -> bool {
        self.seen
            .as_ref()
            .is_some_and(|seen| seen.version.is_some() && seen.etag == self.object.etag)
    }
}

/// `None` if nothing has to be done for an object.
async fn compare<'a>(
    txn: &mut dyn Transaction,
    set: &DataSet,
    object: &'a ListedObject,
    listed_ns: u64,
) -> Result<Option<Step<'a>>, MetaError> {
    let old = store::object::load(txn, set.directory, &object.key).await?;
    let seen = if set.options.uploads {
        store::upload::load_file(txn, set.directory, &object.key).await?
    } else {
        None
    };
    let is_same = |old: &ObjectFile| old.etag == object.etag && old.length == object.length;
    let is_known =
        old.as_ref().is_some_and(is_same) && seen.as_ref().is_none_or(|it| it.etag == object.etag);
    let is_outdated = seen.as_ref().is_some_and(|seen| seen.noted_ns > listed_ns);
    // While a file is being sent, its own object would look like a foreign one. That has ended if
    // the name belongs to an object again.
    let mut is_sending = seen.as_ref().is_some_and(|seen| seen.is_sending);
    if let Some(old) = old.as_ref().filter(|_| is_sending) {
        let file = store::inode::load(txn, old.inode, ReadMode::Serializable).await?;
        is_sending = file.is_none_or(|file| file.nlink == 0);
    }
    let is_new = !is_known
        || seen
            .as_ref()
            .is_some_and(|it| it.modified_ns != object.modified_ns);
    Ok((is_new && !is_outdated && !is_sending).then_some(Step {
        object,
        old,
        seen,
        is_known,
    }))
}

/// The changes of one page.
#[derive(Clone)]
struct Import<'a> {
    ctx: &'a Context<'a>,
    set: DataSet,
    listing: Listing,
    /// The tree of its directory.
    tree: Option<InodeId>,
    /// What its inodes inherit from that directory.
    rare: Rare<RareInode>,
    /// The changes are made, and not only counted.
    applies: bool,
    /// The layout of the files, with the widest stripe.
    layout: Layout,
    /// The inode ids that were not used yet.
    ids: std::slice::Iter<'a, InodeId>,
    /// Directories that were needed before, by their keys.
    directories: BTreeMap<String, directories::Found>,
    /// The names in the directories that this page has created. The store need not be asked for
    /// others.
    new_names: BTreeMap<InodeId, BTreeSet<String>>,
    /// For each directory, the time of the newest object that this page has added below it.
    times: BTreeMap<InodeId, u64>,
    /// The number of files with a layout so far.
    laid_out: u64,
    /// The lengths of the files that were removed.
    removed_bytes: u64,
}

impl<'a> Import<'a> {
    fn new(
        ctx: &'a Context<'a>,
        set: DataSet,
        directory: &Inode,
        applies: bool,
        steps: &[Step<'_>],
    ) -> Result<Self, MetaError> {
        let needed = if applies {
            inodes_needed(steps.iter().map(|step| step.object))
        } else {
            0
        };
        if ctx.more_inodes.len() < needed {
            return Err(MetaError::Needs(Need::Inodes(needed)));
        }
        let wish = LayoutWish {
            table: set.options.table,
            chunk_size: Some(set.options.chunk_size),
            stripe_size: Some(STRIPE_SIZE),
        };
        let layout = ctx.picker.of_directory(&ctx.routing, None, &wish);
        Ok(Self {
            ctx,
            set,
            listing: Listing::default(),
            tree: directory.tree,
            rare: directory.inherited_without_filesets(),
            applies,
            layout: layout.ok_or(MetaError::NoChains)?,
            ids: ctx.more_inodes.iter(),
            directories: BTreeMap::new(),
            new_names: BTreeMap::new(),
            times: BTreeMap::new(),
            laid_out: 0,
            removed_bytes: 0,
        })
    }

    async fn take(&mut self, txn: &mut dyn Transaction, step: &Step<'_>) -> Result<(), MetaError> {
        let object = step.object;
        let taken = match check_key(&object.key) {
            Err(reason) => Err(reason),
            Ok(()) if object.key.ends_with('/') => self.add_directory(txn, object).await?,
            // A file keeps the old version, as if the object was not listed.
            Ok(()) if object.length > FILE_LENGTH_MAX => Err(LeftOut::TooLong),
            Ok(()) if step.is_known || step.is_own() => {
                if self.applies && !step.is_known {
                    self.record(txn, step, InodeId(0), InodeId(0));
                }
                if let Some(seen) = step.seen.as_ref().filter(|_| self.applies) {
                    note_time(txn, self.ctx, self.set.directory, object, seen).await?;
                }
                Ok(())
            }
            Ok(()) => self.add_file(txn, step).await?,
        };
        if let Err(reason) = taken {
            self.listing.leave_out(&object.key, reason);
        }
        Ok(())
    }

    /// Adds or replaces a file, or says why there can be none.
    async fn add_file(
        &mut self,
        txn: &mut dyn Transaction,
        step: &Step<'_>,
    ) -> Result<Result<(), LeftOut>, MetaError> {
        let (key, mut is_new) = (&*step.object.key, step.old.is_none());
        let parent = match self.directory(txn, directory_of(key)).await? {
            Ok(parent) => parent,
            Err(reason) => return Ok(Err(reason)),
        };
        if let Some(parent) = parent {
            let (name, mut mode) = (last_name(key), self.set.options.mode);
            if let Some(present) = self.named(txn, parent, name).await? {
                let is_ours = present.data_set == Some(self.set.directory);
                if is_ours && present.kind() == FileKind::Directory {
                    return Ok(Err(LeftOut::IsDirectory));
                }
                if !is_ours && !is_uploaded(txn, step.seen.as_ref(), &present).await? {
                    return Ok(Err(LeftOut::NameTaken));
                }
                is_new = false;
                // A file that was opened for writing is a copy, with the same owner.
                if (is_ours || present.uid == self.set.options.uid) && present.mode != mode {
                    mode = present.mode & 0o777;
                }
                if self.applies {
                    self.removed_bytes += present.length() * u64::from(is_ours);
                    let name = Name::new(parent, name.as_bytes());
                    let _held = unlinking::drop_link(
                        txn,
                        self.ctx,
                        present,
                        name,
                        None,
                        Removed::Temporary,
                    )
                    .await?;
                }
            }
            if self.applies {
                self.create(txn, step, parent, mode)?;
            }
        }
        self.listing.added += u64::from(is_new);
        self.listing.changed += u64::from(!is_new);
        Ok(Ok(()))
    }

    /// What has this name already.
    async fn named(
        &self,
        txn: &mut dyn Transaction,
        parent: InodeId,
        name: &str,
    ) -> Result<Option<Inode>, MetaError> {
        let known = self.new_names.get(&parent);
        if known.is_some_and(|names| !names.contains(name)) {
            return Ok(None);
        }
        let mode = ReadMode::Serializable;
        match store::dentry::load(txn, parent, name.as_bytes(), mode).await? {
            Some(dentry) => store::inode::require(txn, dentry.inode, mode)
                .await
                .map(Some),
            None => Ok(None),
        }
    }

    /// Creates the file of an object.
    fn create(
        &mut self,
        txn: &mut dyn Transaction,
        step: &Step<'_>,
        parent: InodeId,
        mode: u32,
    ) -> Result<(), MetaError> {
        let object = step.object;
        let data = InodeData::File {
            length: object.length,
            truncate_version: TruncateVersion(0),
            layout: self.layout_for(object.length)?,
            truncating: None,
            holes: 0,
            written_by: WrittenBy::default(),
        };
        let mut inode = self.new_inode(data, mode)?;
        inode.id.0 |= InodeId::CACHED;
        inode.times.mtime_ns = object.modified_ns;
        inode.times.atime_ns = object.modified_ns;
        inode.note_extras();
        let source = Source {
            url: format!("{}{}", self.set.source, object.key),
            etag: object.etag.clone(),
        };
        let source = source.to_attribute();
        store::xattr::store(txn, inode.id, SOURCE_ATTRIBUTE, &source);
        self.write_name(txn, parent, last_name(&object.key), &inode);
        self.note_times(object);
        self.record(txn, step, inode.id, parent);
        if self.set.options.uploads {
            let seen = UploadedFile {
                version: None,
                etag: object.etag.clone(),
                noted_ns: self.ctx.now_ns,
                partial: step.seen.as_ref().and_then(|seen| seen.partial.clone()),
                is_sending: false,
                modified_ns: object.modified_ns,
            };
            store::upload::store_file(txn, self.set.directory, &object.key, &seen);
        }
        Ok(())
    }

    /// Writes the record of an object, and counts it instead of the old one.
    fn record(
        &mut self,
        txn: &mut dyn Transaction,
        step: &Step<'_>,
        inode: InodeId,
        parent: InodeId,
    ) {
        let ListedObject {
            key, length, etag, ..
        } = step.object;
        if let Some(old) = &step.old {
            uncount(&mut self.set, key, old);
        }
        let file = ObjectFile {
            inode,
            parent,
            length: *length,
            chunk_size: self.layout.chunk_size,
            etag: etag.clone(),
        };
        store::object::store(txn, self.set.directory, key, &file);
        let set = &mut self.set;
        set.files += 1;
        set.bytes = set.bytes.saturating_add(*length);
        set.fingerprint = set.fingerprint.wrapping_add(hash(key, &file));
    }

    fn new_inode(&mut self, data: InodeData, mode: u32) -> Result<Inode, MetaError> {
        // The files that were left out of the calculation need none.
        let id = self.ids.next().ok_or(MetaError::InvalidArgument {
            reason: "a page of a listing needs more inodes than were counted",
        })?;
        Ok(Inode {
            id: *id,
            uid: self.set.options.uid,
            gid: self.set.options.gid,
            mode,
            nlink: 1,
            times: Times::new(self.ctx.now_ns),
            acls: Acls::default(),
            flags: if self.set.options.uploads {
                InodeFlags::REPLACEABLE
            } else {
                InodeFlags::NONE
            },
            data_set: Some(self.set.directory),
            data,
            tree: self.tree,
            rare: self.rare.clone(),
        })
    }

    fn write_name(
        &mut self,
        txn: &mut dyn Transaction,
        parent: InodeId,
        name: &str,
        inode: &Inode,
    ) {
        naming::give_imported_name(txn, inode, parent, name);
        store::server::counters::count(txn, self.ctx.node, 1);
        if let Some(names) = self.new_names.get_mut(&parent) {
            names.insert(name.to_owned());
        }
    }

    /// A file is spread over as many chains as it has chunks.
    fn layout_for(&mut self, length: u64) -> Result<Layout, MetaError> {
        let chunks = length.div_ceil(u64::from(self.layout.chunk_size));
        let stripe_size = u32::try_from(chunks).unwrap_or(u32::MAX);
        let wanted = Layout {
            stripe_size: stripe_size.clamp(1, STRIPE_SIZE),
            ..self.layout.clone()
        };
        self.laid_out += 1;
        let seed = self.ctx.seed.wrapping_add(self.laid_out);
        let layout = self.ctx.picker.pick(&self.ctx.routing, Some(&wanted), seed);
        layout.ok_or(MetaError::NoChains)
    }
}

/// The part of a file in `DataSet::fingerprint`.
fn hash(key: &str, file: &ObjectFile) -> u64 {
    let hash = blake3::hash(&codec::encode_body(&(key, file.length, &file.etag)));
    u64::from_le_bytes(std::array::from_fn(|at| hash.as_bytes()[at]))
}

fn uncount(set: &mut DataSet, key: &str, file: &ObjectFile) {
    set.files = set.files.saturating_sub(1);
    set.bytes = set.bytes.saturating_sub(file.length);
    set.fingerprint = set.fingerprint.wrapping_sub(hash(key, file));
}

/// The last name in a key.
pub(crate) fn last_name(key: &str) -> &str {
    key.rsplit('/').next().unwrap_or(key)
}

/// Those who may read a file may also search its directory.
pub(crate) fn directory_mode(mode: u32) -> u32 {
    mode | (mode & 0o444) >> 2
}

/// Removes a file of a data set. Programs that have it open can go on reading.
pub(crate) async fn remove_file(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    set: &mut DataSet,
    key: &str,
    file: &ObjectFile,
) -> Result<(), MetaError> {
    store::object::clear(txn, set.directory, key);
    uncount(set, key, file);
    let inode = store::inode::load(txn, file.inode, ReadMode::Serializable).await?;
    // It never gets another name. But a program may have removed it, and may have given this name
    // to a file of its own.
    if let Some(inode) = inode.filter(|inode| inode.nlink > 0) {
        let name = last_name(key).as_bytes();
        store::dentry::clear_unsaved(txn, file.parent, name);
        store::directory_times::raise(txn, file.parent, ctx.now_ns);
        let _held = unlinking::drop_link(
            txn,
            ctx,
            inode,
            Name::new(file.parent, name),
            None,
            Removed::Temporary,
        )
        .await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_that_cannot_be_paths_are_left_out() {
        for key in ["a", "a/b", "a/", "a b\n", "\u{fc}", "..a"] {
            assert_eq!(check_key(key), Ok(()), "{key:?}");
        }
        for key in ["/", "/a", "a//b", "a//", "./a", "a/..", "a\0"] {
            assert_eq!(check_key(key), Err(LeftOut::NoPath), "{key:?}");
        }
        let long = format!("a/{}", "x".repeat(256));
        assert_eq!(check_key(&long), Err(LeftOut::LongName));
    }
}
