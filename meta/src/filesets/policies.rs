//! Applies the table of `rules::combining` when a directory gets a policy or a name (protocol HI1).
//!
//! The outer policies are found through the parents, and the inner ones through
//! `store::filesets::inner`. So one transaction decides, however many files there are.

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    fileset::{Policy, Schedule},
    id::{InodeId, ROOT_INODE},
    inode::{Inode, InodeFlags},
    rpc::meta::{At, ListPolicies, PolicyPage},
};

use crate::resolve::view;
use crate::{
    error::{MetaError, Need},
    operation::{Context, Operation},
    resolve::{self, DEPTH_MAX},
    rules::{
        combining,
        permission::{self, Access},
    },
    store::{
        self,
        filesets::{conversion::CONVERSIONS, fileset, inner, trash::Account},
    },
};

/// A name is searched among so many pages of so many names of its directory.
const SEARCHED: (usize, usize) = (32, 1024);
/// The most paths of a reply, and the bytes after which it ends.
const LISTED: (usize, usize) = (32, 4096);

/// The policies that were set on this very directory.
async fn own(txn: &mut dyn Transaction, directory: &Inode) -> Result<Vec<Policy>, MetaError> {
    if !directory.flags.contains(InodeFlags::HAS_POLICIES) {
        return Ok(Vec::new());
    }
    let member = store::limit::member(txn, directory).await?;
    let has = [
        directory.is_top_of_tree(),
        member.has_quota(directory.id),
        member.cache == Some(directory.id),
        directory.data_set == Some(directory.id),
        directory.has_extras()
            && store::upload::load(txn, directory.id)
                .await?
                .is_some_and(|it| !it.is_data_set),
        directory.rare.top_of.is_some(),
    ];
    Ok(Policy::ALL
        .into_iter()
        .filter(|it| has[*it as usize])
        .collect())
}

/// The directories above one, the nearest first.
async fn ancestors(txn: &mut dyn Transaction, directory: &Inode) -> Result<Vec<Inode>, MetaError> {
    let mut all = Vec::new();
    while let Some(id) = all.last().unwrap_or(directory).parent()
        && let Some(parent) = store::inode::load_unsaved(txn, id, ReadMode::Serializable).await?
    {
        if all.len() >= DEPTH_MAX {
            return Err(MetaError::TooLong {
                what: "a path of directories",
                length: DEPTH_MAX,
            });
        }
        all.push(parent);
    }
    Ok(all)
}

/// The next directory with a policy below `top`. `position` has the directories that lead to the
/// previous one, and is empty at the start.
async fn next_below(
    txn: &mut dyn Transaction,
    top: InodeId,
    policy: Policy,
    position: &mut Vec<InodeId>,
) -> Result<Option<Inode>, MetaError> {
    let mut last = InodeId(0);
    loop {
        let parent = position.last().copied().unwrap_or(top);
        let Some(child) = inner::next(txn, parent, policy, last).await? else {
            match position.pop() {
                Some(done) => last = done,
                None => return Ok(None),
            }
            continue;
        };
        let found = store::inode::load_unsaved(txn, child, ReadMode::Serializable).await?;
        // A data set gets its name later.
        let is_there = |it: &Inode| it.nlink > 0 || it.data_set.is_some();
        let Some(found) = found.filter(|it| is_there(it) && it.parent() == Some(parent)) else {
            last = child;
            continue;
        };
        position.push(child);
        last = InodeId(0);
        if own(txn, &found).await?.contains(&policy) {
            return Ok(Some(found));
        }
    }
}

/// To be called before a directory gets a policy. Stores the directory.
///
/// # Errors
/// Incompatible.
pub(crate) async fn begin(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    top: &mut Inode,
    policy: Policy,
) -> Result<(), MetaError> {
    for other in own(txn, top).await?.into_iter().filter(|it| *it != policy) {
        check(
            txn,
            ctx,
            PolicyOf(top, policy.min(other)),
            PolicyOf(top, policy.max(other)),
            policy,
        )
        .await?;
    }
    for other in Policy::ALL
        .into_iter()
        .filter(|it| combining::refuses(policy, *it))
    {
        if let Some(found) = next_below(txn, top.id, other, &mut Vec::new()).await? {
            check(
                txn,
                ctx,
                PolicyOf(top, policy),
                PolicyOf(&found, other),
                policy,
            )
            .await?;
        }
    }
    top.flags.set(InodeFlags::HAS_POLICIES, true);
    store::inode::store(txn, top);
    attach(txn, ctx, top, PolicyOf(top, policy), Some(policy)).await
}

/// To be called when a directory has moved out of `from`, or has come back from the trash.
///
/// # Errors
/// Incompatible.
pub(crate) async fn follow(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    directory: &Inode,
    from: InodeId,
) -> Result<(), MetaError> {
    inner::clear(txn, from, directory.id);
    let own = own(txn, directory).await?;
    for policy in Policy::ALL {
        let found = if own.contains(&policy) {
            Some(directory.clone())
        } else {
            next_below(txn, directory.id, policy, &mut Vec::new()).await?
        };
        if let Some(found) = found {
            attach(txn, ctx, directory, PolicyOf(&found, policy), None).await?;
        }
    }
    Ok(())
}

/// A directory, and one of its policies.
#[derive(Clone, Copy)]
struct PolicyOf<'a>(&'a Inode, Policy);

/// Checks a policy at or below `directory` against all above that, and records the path to it.
async fn attach(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    directory: &Inode,
    policy: PolicyOf<'_>,
    new: Option<Policy>,
) -> Result<(), MetaError> {
    let mut child = Some(directory.id);
    for mut above in ancestors(txn, directory).await? {
        for outer in own(txn, &above).await? {
            check(txn, ctx, PolicyOf(&above, outer), policy, new).await?;
        }
        if let Some(id) = child {
            child = inner::add(txn, above.id, policy.1, id)
                .await?
                .then_some(above.id);
        }
        if !above.flags.contains(InodeFlags::HAS_POLICIES) {
            above.flags.set(InodeFlags::HAS_POLICIES, true);
            store::inode::store(txn, &above);
        }
    }
    Ok(())
}

/// Refuses a pair that the table does not allow. `new` is the policy that is being set.
async fn check(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    outer: PolicyOf<'_>,
    inner: PolicyOf<'_>,
    new: impl Into<Option<Policy>>,
) -> Result<(), MetaError> {
    if !combining::refuses(outer.1, inner.1) {
        return Ok(());
    }
    let new = new.into();
    if inner.1 == Policy::History && new != Some(Policy::History) {
        end_if_unused(txn, inner.0).await?;
    }
    let mut texts = Vec::new();
    for PolicyOf(directory, policy) in [inner, outer] {
        let path = path(txn, ctx, directory, ROOT_INODE)
            .await?
            .unwrap_or_default();
        texts.push(format!(
            "{policy} at /{}",
            String::from_utf8_lossy(&path).escape_debug()
        ));
    }
    Err(MetaError::Incompatible {
        pair: texts.join(" cannot be inside of "),
        is_move: new.is_none(),
    })
}

/// Makes the operation run again without the fileset of this top, if that has no settings and no
/// snapshots. Otherwise a clone would restrict what can be done with its source (protocol VO2).
pub(crate) async fn end_if_unused(txn: &mut dyn Transaction, top: &Inode) -> Result<(), MetaError> {
    if is_unused(txn, top).await? {
        Err(MetaError::Needs(Need::EndFileset(top.id)))
    } else {
        Ok(())
    }
}

/// See `end_if_unused`. The fileset of a tree stays, because claims rely on it (protocol KU26).
pub(crate) async fn is_unused(txn: &mut dyn Transaction, top: &Inode) -> Result<bool, MetaError> {
    let Some(id) = top.rare.top_of.filter(|_| !top.is_top_of_tree()) else {
        return Ok(false);
    };
    if let Some(directory) = view::snapshots_of(txn, top, ReadMode::Serializable).await?
        && !store::dentry::is_empty(txn, directory.id).await?
    {
        return Ok(false);
    }
    let record = fileset::load(txn, id).await?;
    Ok(
        record.is_some_and(|it| it.schedule == Schedule::default() && it.trash_seconds == 0)
            && CONVERSIONS
                .load(txn, id, ReadMode::Serializable)
                .await?
                .is_none()
            && fileset::state(txn, id).await?.transfers.is_empty()
            && store::filesets::trash::amount(txn, Account::Fileset(id))
                .await?
                .files
                == 0,
    )
}

/// The path from `top` to a directory, for people. `None` if it does not lie there.
pub(crate) async fn path(
    txn: &mut dyn Transaction,
    ctx: &Context<'_>,
    directory: &Inode,
    top: InodeId,
) -> Result<Option<Vec<u8>>, MetaError> {
    let mut chain = ancestors(txn, directory).await?;
    chain.insert(0, directory.clone());
    let Some(end) = chain.iter().position(|it| it.id == top) else {
        return Ok(None);
    };
    let (mut names, mut may_know) = (Vec::new(), true);
    for pair in chain[..=end].windows(2).rev() {
        if ctx
            .caller
            .grant
            .as_ref()
            .is_some_and(|grant| !grant.covers(&pair[1]))
        {
            continue;
        }
        may_know &= permission::check(ctx.identity(), &pair[1], Access::SEARCH).is_ok();
        let may_list =
            may_know && permission::check(ctx.identity(), &pair[1], Access::READ).is_ok();
        let name = if may_list {
            name_of(txn, pair[1].id, pair[0].id).await?
        } else {
            None
        };
        names.push(name.unwrap_or_else(|| format!("(inode {})", pair[0].id).into_bytes()));
    }
    let mut path = names.join(&b'/');
    path.truncate(LISTED.1);
    Ok(Some(path))
}

async fn name_of(
    txn: &mut dyn Transaction,
    parent: InodeId,
    child: InodeId,
) -> Result<Option<Vec<u8>>, MetaError> {
    let mut last = Vec::new();
    for _ in 0..SEARCHED.0 {
        let (names, more) = store::dentry::list(txn, parent, &last, SEARCHED.1).await?;
        for (name, dentry) in names {
            if dentry.inode == child {
                return Ok(Some(name));
            }
            last = name;
        }
        if !more {
            break;
        }
    }
    Ok(store::data_set::load(txn, child)
        .await?
        .map(|it| it.name().into()))
}

#[async_trait]
impl Operation for ListPolicies {
    const RECORDED: bool = false;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &At<(Policy, Vec<InodeId>)>,
    ) -> Result<PolicyPage, MetaError> {
        let top =
            resolve::unfilled_directory(txn, ctx.identity(), request.directory, ReadMode::Snapshot)
                .await?;
        let (policy, mut position) = request.what.clone();
        position.truncate(DEPTH_MAX);
        let mut page = PolicyPage::default();
        if position.is_empty() && own(txn, &top).await?.contains(&policy) {
            page.paths.push(Vec::new());
        }
        for _ in 0..txn.batch_size(LISTED.0) {
            let Some(found) = next_below(txn, top.id, policy, &mut position).await? else {
                return Ok(page);
            };
            let moved = MetaError::InvalidArgument {
                reason: "a directory was moved meanwhile; try again",
            };
            page.paths
                .push(path(txn, ctx, &found, top.id).await?.ok_or(moved)?);
            if page.paths.iter().map(Vec::len).sum::<usize>() >= LISTED.1 {
                break;
            }
        }
        page.next = Some(position);
        Ok(page)
    }
}
