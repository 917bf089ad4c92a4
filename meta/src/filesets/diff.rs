//! Compares directories at two times (protocol SN11). It reads no content and fills nothing.

use std::collections::BTreeMap;

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    dentry::Dentry,
    inode::{FileKind, Inode, InodeFlags},
    rpc::meta::{At, DiffEntry, DiffPage, DiffRequest, DiffSnapshots, PageAt},
};

use super::{
    settings,
    side::{self, Location, Side},
};
use crate::{
    error::MetaError,
    operation::{Context, Operation, batch},
    resolve, store,
};

/// The names that one request compares.
const NAMES_MAX: usize = 1024;
/// The most pages of a reply.
const PAGES_MAX: usize = 64;
/// A reply ends at this size, so that it fits into the argument of an ioctl.
const REPLY_BYTES: usize = 14 << 10;
/// What a page or an entry needs in a reply besides its name.
const ENTRY_BYTES: usize = 24;

/// The path above the last page, and what it leads to. Most pages share it with the next one.
struct Parent(Vec<Vec<u8>>, [Location; 2]);

/// A page before its files are compared.
struct Listed {
    page: DiffPage,
    sides: [Side; 2],
    names: BTreeMap<Vec<u8>, [Option<Dentry>; 2]>,
}

#[async_trait]
impl Operation for DiffSnapshots {
    const RECORDED: bool = false;
    const TELLS_CALLER: bool = true;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &At<DiffRequest>,
    ) -> Result<Vec<DiffPage>, MetaError> {
        let top = settings::directory(txn, ctx, request.directory, ReadMode::Snapshot).await?;
        let DiffRequest { from, to, pages } = &request.what;
        let tops = &[
            Location::top(txn, ctx, &top, Some(from)).await?,
            Location::top(txn, ctx, &top, to.as_deref()).await?,
        ];
        let most = txn.batch_size(NAMES_MAX);
        let pages = &pages[..pages.len().min(PAGES_MAX).min(most)];
        // A remote store reads all pages at once, also those for which the reply has no space.
        let limit = most.div_ceil(pages.len().clamp(1, 4));
        kv::rehearse(txn, pages, |txn, at| {
            Box::pin(async move { list(txn, ctx, tops, &mut None, at, limit).await })
        })
        .await;
        let (mut listed, mut count, mut parent) = (Vec::new(), 0, None);
        while let Some(at) = pages.get(listed.len()).filter(|_| count < most) {
            let page = list(txn, ctx, tops, &mut parent, at, limit).await?;
            count += page.names.len();
            listed.push(page);
        }
        let mut names = Vec::new();
        for page in &listed {
            names.extend(page.names.iter().map(|named| (&page.sides, named)));
        }
        let compared = batch::each(txn, ctx, &names, |txn, ctx, (sides, (name, dentries))| {
            Box::pin(compare_files(txn, ctx, sides, name, dentries))
        })
        .await?;
        Ok(reply(listed, compared))
    }
}

/// Compares the path of a page, and lists its names in both states.
async fn list(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    tops: &[Location; 2],
    parent: &mut Option<Parent>,
    at: &PageAt,
    limit: usize,
) -> Result<Listed, MetaError> {
    resolve::check_path(&at.path, &at.after)?;
    let (mut page, mut names) = (DiffPage::default(), BTreeMap::<_, [_; 2]>::new());
    let entered = async {
        let who = ctx.identity();
        let (above, last) = at.path.split_at(at.path.len().saturating_sub(1));
        let found = match parent.take().filter(|it| it.0 == above) {
            Some(known) => known,
            None => Parent(
                above.to_vec(),
                [
                    tops[0].below(txn, who, above).await?,
                    tops[1].below(txn, who, above).await?,
                ],
            ),
        };
        let [old, new] = &parent.insert(found).1;
        let (old, new) = (
            old.below(txn, who, last).await?,
            new.below(txn, who, last).await?,
        );
        let sides = [old.enter(who)?, new.enter(who)?];
        if at.after.is_empty() {
            page.entries.extend(compare(txn, ctx, b"", old, new).await?);
        }
        Ok(sides)
    };
    let sides = match entered.await {
        Err(MetaError::AccessDenied { .. }) => {
            page.is_denied = true;
            [Side::Missing, Side::Missing]
        }
        sides => sides?,
    };
    for (index, side) in sides.iter().enumerate() {
        let (found, end) = side.names(txn, &at.after, limit).await?;
        page.next = page.next.into_iter().chain(end).min();
        for (name, dentry) in found {
            names.entry(name).or_default()[index] = Some(dentry);
        }
    }
    names.retain(|name, _| page.next.as_ref().is_none_or(|next| name <= next));
    Ok(Listed { page, sides, names })
}

fn has_directory(dentries: &[Option<Dentry>; 2]) -> bool {
    dentries
        .iter()
        .flatten()
        .any(|it| it.kind == FileKind::Directory)
}

/// Whether a name leads to one inode in two snapshots, which was last changed before both. That is
/// true of most names, and needs no search for saved records.
async fn is_older_than_both(
    txn: &mut dyn Transaction,
    sides: &[Side; 2],
    dentries: &[Option<Dentry>; 2],
) -> Result<bool, MetaError> {
    let ([Side::Snapshot(old), Side::Snapshot(new)], [Some(one), Some(other)]) = (sides, dentries)
    else {
        return Ok(false);
    };
    if one.inode != other.inode || sides.iter().any(Side::is_unfilled) {
        return Ok(false);
    }
    let present = store::inode::load_unsaved(txn, one.inode, ReadMode::Snapshot).await?;
    Ok(present.is_some_and(|inode| {
        [old, new]
            .iter()
            .all(|it| store::inode::view::belongs_to(&inode, it.snapshot))
    }))
}

/// Compares a name, unless it gets a page of its own.
async fn compare_files(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    sides: &[Side; 2],
    name: &[u8],
    dentries: &[Option<Dentry>; 2],
) -> Result<Option<DiffEntry>, MetaError> {
    if has_directory(dentries) || is_older_than_both(txn, sides, dentries).await? {
        return Ok(None);
    }
    let old = sides[0].load(txn, dentries[0].clone()).await?;
    let new = sides[1].load(txn, dentries[1].clone()).await?;
    compare(txn, ctx, name, old, new).await
}

async fn compare(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    name: &[u8],
    old: Location,
    new: Location,
) -> Result<Option<DiffEntry>, MetaError> {
    let is_in_clone = old.side.is_unfilled();
    // The ctime of a directory comes from the clocks of several servers, so it can miss a change.
    let same_xattrs = old.directory_xattrs(txn).await? == new.directory_xattrs(txn).await?;
    let (old, new) = (old.inode(txn).await?, new.inode(txn).await?);
    match (&old, &new) {
        (Some(old), Some(new)) if same_xattrs && is_unchanged(old, new) => return Ok(None),
        (None, None) => return Ok(None),
        _ => {}
    }
    let file = old
        .as_ref()
        .filter(|it| it.kind() == FileKind::File && !is_in_clone);
    let is_written = match file {
        Some(file) => is_written(txn, ctx, file).await?,
        None => false,
    };
    Ok(Some(DiffEntry {
        name: name.to_vec(),
        old: old.as_ref().map(Inode::kind),
        new: new.as_ref().map(Inode::kind),
        links: new
            .as_ref()
            .filter(|it| side::has_links(it))
            .map(|it| (it.id, it.nlink)),
        is_written,
        has_policies: new.is_some_and(|it| it.flags.contains(InodeFlags::HAS_POLICIES)),
    }))
}

/// A file without a name also has sessions for its readers.
async fn is_written(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    file: &Inode,
) -> Result<bool, MetaError> {
    let present = store::inode::load(txn, file.id, ReadMode::Snapshot).await?;
    Ok(present.is_some_and(|it| it.nlink > 0)
        && ctx
            .is_written(txn, file.id, None, ReadMode::Serializable)
            .await?)
}

/// Each change of a file advances its ctime. The files of a clone get new ids when they are
/// filled, so another id alone is no difference.
fn is_unchanged(old: &Inode, new: &Inode) -> bool {
    let stamp = |it: &Inode| (it.length(), it.times.mtime_ns, it.times.ctime_ns);
    let is_copy = || !side::has_links(old) && !side::has_links(new) && side::same_content(old, new);
    side::same_rights(old, new) && stamp(old) == stamp(new) && (old.id == new.id || is_copy())
}

/// The pages, as far as their names were compared and the reply has space.
fn reply(listed: Vec<Listed>, compared: Vec<Option<DiffEntry>>) -> Vec<DiffPage> {
    let (mut pages, mut compared, mut bytes) = (Vec::new(), compared.into_iter(), 0);
    for Listed {
        mut page, names, ..
    } in listed
    {
        if bytes >= REPLY_BYTES || compared.len() == 0 && !names.is_empty() {
            break;
        }
        bytes += ENTRY_BYTES + page.next.as_ref().map_or(0, Vec::len);
        let mut names = names.into_iter();
        while let Some((name, dentries)) = names.next() {
            let entry = compared.next().flatten();
            if entry.is_some() || has_directory(&dentries) {
                bytes += ENTRY_BYTES + name.len();
            }
            page.entries.extend(entry);
            page.directories
                .extend(has_directory(&dentries).then(|| name.clone()));
            if names.len() > 0 && (bytes >= REPLY_BYTES || compared.len() == 0) {
                page.next = Some(name);
                break;
            }
        }
        pages.push(page);
    }
    pages
}
