//! import_objects: compares a page of a listing of the bucket with the files of the data set, and makes the files as they should be
//! (protocol DS1 to DS4 and DS13).
//!
//! The data set says up to which key the listing was processed. So a page takes effect once, even if two movers send it, and another mover
//! can continue after the death of the first one.

mod compare;
mod finish;

use std::collections::{BTreeMap, BTreeSet};

use async_trait::async_trait;
use kv::{RangeOptions, ReadMode, Transaction};
use types::{
    acl::Acls,
    data_set::{DataSet, DataSetState, LeftOut, ObjectFile, SOURCE_ATTRIBUTE, STRIPE_SIZE, Source},
    dentry::Name,
    extension::Extensions,
    id::InodeId,
    inode::{FileKind, Inode, InodeData, InodeFlags, Times, WrittenBy},
    layout::{FILE_LENGTH_MAX, Layout},
    rpc::meta::{
        IMPORTED_MAX, ImportObjects, ImportRequest, LISTED_MAX, LayoutWish, ListedObject,
        inodes_needed,
    },
    version::TruncateVersion,
};

use self::{
    compare::{Step, check_key},
    finish::finish,
};
use crate::{
    error::{MetaError, Need},
    ops::{Context, Operation, check_superuser, names::unlink, naming},
    store,
    store::object::Which,
};

/// The most files that are compared with one page. If many objects have vanished, the mover sends the rest of the page again.
const KNOWN_MAX: usize = 2 * LISTED_MAX;

#[async_trait]
impl Operation for ImportObjects {
    const RECORDED: bool = false;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &ImportRequest,
    ) -> Result<DataSet, MetaError> {
        check_superuser(ctx)?;
        check_page(request)?;
        let set = store::data_set::require(txn, request.data_set).await?;
        let applies = match set.state {
            DataSetState::Listing => true,
            DataSetState::Refreshing { applies, .. } => applies,
            DataSetState::Ready | DataSetState::Pruning | DataSetState::Removing => {
                return Ok(set);
            }
        };
        if set.listing.up_to != request.after {
            return Ok(set);
        }
        let directory = store::inode::require(txn, set.directory, ReadMode::Serializable).await?;
        if directory.nlink == 0 && set.is_named {
            // A directory above was removed with everything in it.
            return Err(MetaError::Stale {
                inode: set.directory,
            });
        }
        // The mover sends the rest of the page again.
        let count = txn.batch_size(LISTED_MAX).min(request.objects.len());
        let mut objects = &request.objects[..count];
        let is_last = request.is_last && count == request.objects.len();
        let which = Which {
            set: set.directory,
            below: "",
            after: &request.after,
            up_to: objects.last().map(|object| &*object.key),
        };
        let which = match is_last {
            true => Which {
                up_to: None,
                ..which
            },
            false => which,
        };
        let options = RangeOptions {
            limit: txn.batch_size(KNOWN_MAX),
            reverse: false,
        };
        let known = store::object::list(txn, which, options, ReadMode::Serializable);
        let (known, more) = known.await?;
        if more && let Some((last, _)) = known.last() {
            objects = &objects[..objects.partition_point(|object| object.key <= *last)];
        }
        let last_known = known.last().map(|(key, _)| key.clone());
        let last = objects.last().map(|object| object.key.clone());
        let steps = compare::steps(objects, known);
        let mut import = Import::new(ctx, set, directory.tree, applies, &steps)?;
        let (fork, before) = (&ctx.fork(), &import);
        kv::rehearse(txn, &steps, |txn, step| {
            let mut import = Import {
                ctx: fork,
                ..before.clone()
            };
            Box::pin(async move { import.take(txn, step.clone()).await })
        })
        .await;
        for step in steps {
            import.take(txn, step).await?;
        }
        let (mut set, removed_bytes) = (import.set, import.removed_bytes);
        store::data_set::count_removed(txn, &set, removed_bytes).await?;
        set.failure = None;
        set.listing.up_to = last.max(last_known).unwrap_or(set.listing.up_to);
        if is_last && !more {
            finish(txn, ctx, &mut set).await?;
        }
        store::data_set::store(txn, &set);
        Ok(set)
    }
}

fn check_page(request: &ImportRequest) -> Result<(), MetaError> {
    let keys = request.objects.iter().map(|object| &object.key);
    let keys = std::iter::once(&request.after).chain(keys);
    let refused = |reason| Err(MetaError::InvalidArgument { reason });
    if request.objects.len() > LISTED_MAX {
        return refused("a page of a listing has too many objects");
    }
    if !keys.is_sorted_by(|one, next| one < next) {
        return refused("the keys of a listing are not in order");
    }
    if request.objects.is_empty() && !request.is_last {
        return refused("a page of a listing is empty, but not the last one");
    }
    if inodes_needed(&request.objects) > IMPORTED_MAX {
        return refused("a page of a listing needs too many directories");
    }
    Ok(())
}

/// The changes of one page.
#[derive(Clone)]
struct Import<'a> {
    ctx: &'a Context<'a>,
    set: DataSet,
    /// The tree of its directory.
    tree: Option<InodeId>,
    /// The changes are made, and not only counted.
    applies: bool,
    /// The layout of the files, with the widest stripe.
    layout: Layout,
    /// The inode ids that were not used yet.
    ids: std::slice::Iter<'a, InodeId>,
    /// Directories that were needed before, by their keys. `None`: a user has created something else with this name.
    directories: BTreeMap<String, Option<InodeId>>,
    /// The names in the directories that this page has created. The store need not be asked for others.
    new_names: BTreeMap<InodeId, BTreeSet<String>>,
    /// The number of files with a layout so far.
    laid_out: u64,
    /// The lengths of the files that were removed.
    removed_bytes: u64,
}

impl<'a> Import<'a> {
    fn new(
        ctx: &'a Context<'a>,
        set: DataSet,
        tree: Option<InodeId>,
        applies: bool,
        steps: &[Step<'_>],
    ) -> Result<Self, MetaError> {
        let needed = match applies {
            true => inodes_needed(steps.iter().filter_map(Step::created)),
            false => 0,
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
            tree,
            applies,
            layout: layout.ok_or(MetaError::NoChains)?,
            ids: ctx.more_inodes.iter(),
            directories: BTreeMap::new(),
            new_names: BTreeMap::new(),
            laid_out: 0,
            removed_bytes: 0,
        })
    }

    async fn take(&mut self, txn: &mut dyn Transaction, step: Step<'_>) -> Result<(), MetaError> {
        let set = self.set.directory;
        match step {
            Step::Keep => self.set.listing.found += 1,
            Step::Vanished(key) => {
                self.set.listing.vanished += 1;
                if self.applies {
                    store::object::mark_gone(txn, set, &key);
                }
            }
            Step::Replace(object, _) if object.length > FILE_LENGTH_MAX => {
                // The file keeps the old version, as if the object was not listed.
                self.set.listing.found += 1;
                self.set.listing.leave_out(&object.key, LeftOut::TooLong);
            }
            Step::Replace(object, old) => {
                self.set.listing.found += 1;
                self.set.listing.changed += 1;
                if self.applies {
                    self.remove(txn, &object.key, &old).await?;
                    self.create(txn, object, old.parent, last_name(&object.key))?;
                }
            }
            Step::Add(object) => {
                self.set.listing.found += 1;
                if let Err(reason) = self.add(txn, object).await? {
                    self.set.listing.leave_out(&object.key, reason);
                }
            }
        }
        Ok(())
    }

    /// Adds a file or a directory, or says why there can be none.
    async fn add(
        &mut self,
        txn: &mut dyn Transaction,
        object: &ListedObject,
    ) -> Result<Result<(), LeftOut>, MetaError> {
        if let Err(reason) = check_key(&object.key) {
            return Ok(Err(reason));
        }
        if object.key.ends_with('/') {
            return self.add_directory(txn, object).await;
        }
        if object.length > FILE_LENGTH_MAX {
            return Ok(Err(LeftOut::TooLong));
        }
        let name = last_name(&object.key);
        let above = &object.key[..object.key.len() - name.len()];
        let Ok(parent) = self.directory(txn, above).await? else {
            return Ok(Err(LeftOut::NameTaken));
        };
        if let Some(parent) = parent {
            if let Some(taken) = self.taken(txn, parent, name).await? {
                return Ok(Err(taken.reason()));
            }
            if self.applies {
                self.create(txn, object, parent, name)?;
            }
        }
        self.set.listing.added += 1;
        Ok(Ok(()))
    }

    async fn add_directory(
        &mut self,
        txn: &mut dyn Transaction,
        object: &ListedObject,
    ) -> Result<Result<(), LeftOut>, MetaError> {
        if object.length > 0 {
            return Ok(Err(LeftOut::NoDirectory));
        }
        let Ok(directory) = self.directory(txn, &object.key).await? else {
            return Ok(Err(LeftOut::NameTaken));
        };
        if directory.is_some() && self.applies {
            // It stays when there are no other objects below it.
            let set = self.set.directory;
            let known = store::object::load(txn, set, &object.key).await?;
            if let Some(mut known) = known {
                known.etag.clone_from(&object.etag);
                store::object::store(txn, set, &object.key, &known);
            }
        }
        Ok(Ok(()))
    }

    /// The directory with this key, which ends with `/` or is empty. It is created if changes are applied, else it can be `None`.
    ///
    /// The inner error says that a user has created something else with this name.
    async fn directory(
        &mut self,
        txn: &mut dyn Transaction,
        key: &str,
    ) -> Result<Result<Option<InodeId>, Taken>, MetaError> {
        let mut parent = self.set.directory;
        for (slash, _) in key.match_indices('/') {
            let key = &key[..=slash];
            let known = match self.directories.get(key) {
                Some(known) => *known,
                None => match self.open_directory(txn, parent, key).await? {
                    // Only counted.
                    Ok(None) => return Ok(Ok(None)),
                    Ok(found) => {
                        self.directories.insert(key.to_owned(), found);
                        found
                    }
                    Err(_taken) => {
                        self.directories.insert(key.to_owned(), None);
                        None
                    }
                },
            };
            match known {
                Some(known) => parent = known,
                None => return Ok(Err(Taken::User)),
            }
        }
        Ok(Ok(Some(parent)))
    }

    async fn open_directory(
        &mut self,
        txn: &mut dyn Transaction,
        parent: InodeId,
        key: &str,
    ) -> Result<Result<Option<InodeId>, Taken>, MetaError> {
        let set = self.set.directory;
        if let Some(known) = store::object::load(txn, set, key).await? {
            // Users can remove it while it is empty.
            let mode = ReadMode::Serializable;
            if store::inode::load(txn, known.inode, mode).await?.is_some() {
                return Ok(Ok(Some(known.inode)));
            }
        }
        let file = &key[..key.len() - 1];
        let name = last_name(file);
        match self.taken(txn, parent, name).await? {
            None => {}
            Some(Taken::Object) => {
                // There are objects below this one, so its name belongs to a directory.
                if self.applies
                    && let Some(old) = store::object::load(txn, set, file).await?
                {
                    self.remove(txn, file, &old).await?;
                }
                self.set.listing.leave_out(file, LeftOut::IsDirectory);
            }
            Some(taken) => return Ok(Err(taken)),
        }
        if !self.applies {
            return Ok(Ok(None));
        }
        let data = InodeData::Directory {
            parent,
            layout: None,
        };
        let mode = directory_mode(self.set.options.mode);
        let inode = self.new_inode(data, mode)?;
        self.write_name(txn, parent, name, &inode);
        self.new_names.insert(inode.id, BTreeSet::new());
        store::subdirectories::count(txn, parent, 1);
        let known = ObjectFile {
            inode: inode.id,
            parent,
            length: 0,
            chunk_size: 0,
            etag: String::new(),
        };
        store::object::store(txn, set, key, &known);
        Ok(Ok(Some(inode.id)))
    }

    /// Who uses this name already.
    async fn taken(
        &self,
        txn: &mut dyn Transaction,
        parent: InodeId,
        name: &str,
    ) -> Result<Option<Taken>, MetaError> {
        if self
            .new_names
            .get(&parent)
            .is_some_and(|names| !names.contains(name))
        {
            return Ok(None);
        }
        let mode = ReadMode::Serializable;
        let Some(dentry) = store::dentry::load(txn, parent, name.as_bytes(), mode).await? else {
            return Ok(None);
        };
        let inode = store::inode::require(txn, dentry.inode, mode).await?;
        let is_ours = inode.data_set == Some(self.set.directory);
        Ok(Some(match inode.kind() {
            _ if !is_ours => Taken::User,
            FileKind::Directory => Taken::Directory,
            _ => Taken::Object,
        }))
    }

    /// Creates the file of an object.
    fn create(
        &mut self,
        txn: &mut dyn Transaction,
        object: &ListedObject,
        parent: InodeId,
        name: &str,
    ) -> Result<(), MetaError> {
        let data = InodeData::File {
            length: object.length,
            truncate_version: TruncateVersion(0),
            layout: self.layout_for(object.length)?,
            truncating: None,
            holes: 0,
            written_by: WrittenBy::default(),
        };
        let mut inode = self.new_inode(data, self.set.options.mode)?;
        inode.times.mtime_ns = object.modified_ns;
        inode.times.atime_ns = object.modified_ns;
        inode.note_extras();
        let source = Source {
            url: format!("{}{}", self.set.source, object.key),
            etag: object.etag.clone(),
        };
        let source = source.to_attribute();
        store::xattr::store(txn, inode.id, SOURCE_ATTRIBUTE, &source);
        self.write_name(txn, parent, name, &inode);
        let file = ObjectFile {
            inode: inode.id,
            parent,
            length: object.length,
            chunk_size: self.layout.chunk_size,
            etag: object.etag.clone(),
        };
        store::object::store(txn, self.set.directory, &object.key, &file);
        self.set.files += 1;
        self.set.bytes = self.set.bytes.saturating_add(object.length);
        Ok(())
    }

    async fn remove(
        &mut self,
        txn: &mut dyn Transaction,
        key: &str,
        file: &ObjectFile,
    ) -> Result<(), MetaError> {
        self.removed_bytes = self.removed_bytes.saturating_add(file.length);
        remove_file(txn, self.ctx, &mut self.set, key, file).await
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
            flags: InodeFlags::NONE,
            data_set: Some(self.set.directory),
            data,
            tree: self.tree,
            extensions: Extensions::NONE,
        })
    }

    fn write_name(
        &mut self,
        txn: &mut dyn Transaction,
        parent: InodeId,
        name: &str,
        inode: &Inode,
    ) {
        naming::give_imported_name(txn, self.ctx, inode, parent, name);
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

/// Who uses a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Taken {
    /// Something that does not belong to the data set.
    User,
    /// A directory of the data set.
    Directory,
    /// A file of the data set.
    Object,
}

impl Taken {
    fn reason(self) -> LeftOut {
        match self {
            Self::Directory => LeftOut::IsDirectory,
            Self::User | Self::Object => LeftOut::NameTaken,
        }
    }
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
    store::dentry::clear(txn, file.parent, last_name(key).as_bytes());
    store::directory_times::raise(txn, file.parent, ctx.now_ns);
    let inode = store::inode::load(txn, file.inode, ReadMode::Serializable).await?;
    if let Some(inode) = inode {
        let name = Name::new(file.parent, last_name(key).as_bytes());
        let _held = unlink::drop_link(txn, ctx, inode, name, None).await?;
    }
    set.files = set.files.saturating_sub(1);
    set.bytes = set.bytes.saturating_sub(file.length);
    Ok(())
}
