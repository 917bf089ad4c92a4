//! Removes a directory with everything in it (protocol TR4).
//!
//! The metadata server removes a small tree with one request. Of a larger one, the client removes
//! the files in the top directory, and treats each directory in it as another tree.

use futures::{StreamExt as _, TryStreamExt as _, future::BoxFuture, stream};
use types::{
    dentry::Name,
    id::InodeId,
    inode::FileKind,
    rpc::meta::{NameRequest, ReadDir, ReadDirEntry, ReadDirRequest, RemoveSmallTree},
    status::{Status, StatusCode},
    user::Identity,
};

use crate::FileSystem;

/// How many names are listed with one request.
const PAGE_NAMES: u32 = 512;
/// How many files are removed at the same time.
const UNLINKS_MAX: usize = 64;

/// What is left to do. The steps are in a list, because a tree can be deeper than the stack allows.
enum Step {
    /// Remove the tree with this name.
    Remove(NameRequest),
    /// Remove the names after this one from a directory.
    Empty(InodeId, Vec<u8>),
    /// Remove a directory that was emptied.
    Rmdir(NameRequest),
}

impl FileSystem {
    /// Removes a directory with everything in it. Symlinks are not followed. The user needs the
    /// same permissions as for listing each directory and removing each name.
    ///
    /// A small tree is removed completely or not at all. After an error, a part of a larger one may
    /// be gone. Files that are open for reading here may lose their content. A large tree can take
    /// longer than one [`operation`](Self::operation) may.
    ///
    /// # Errors
    /// `NotFound`, `NotDirectory`, `AccessDenied`, `NotPermitted`; `NotEmpty` when another client
    /// adds names meanwhile.
    pub fn remove_tree<'a>(
        &'a self,
        identity: &'a Identity,
        parent: InodeId,
        name: &'a [u8],
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            let name = name.to_vec();
            let mut steps = self
                .try_tree(identity, NameRequest { parent, name })
                .await?;
            while let Some(step) = steps.pop() {
                steps.extend(unless_gone(match step {
                    Step::Remove(tree) => self.try_tree(identity, tree).await,
                    Step::Empty(inode, after) => self.empty_page(identity, inode, after).await,
                    Step::Rmdir(NameRequest { parent, name }) => {
                        let removed = self.rmdir(identity, parent, &name).await;
                        removed.map(|_changed| Vec::new())
                    }
                })?);
            }
            Ok(())
        })
    }

    /// Asks the server to remove a tree. Returns what is left to do, with the next step at the end.
    async fn try_tree(&self, identity: &Identity, tree: NameRequest) -> Result<Vec<Step>, Status> {
        let change = self
            .ctx
            .cache
            .change_name(Name::new(tree.parent, &tree.name));
        let is_removed = self.ctx.ask::<RemoveSmallTree>(identity, &tree).await?;
        drop(change);
        if is_removed {
            return Ok(Vec::new());
        }
        let top = self.lookup(identity, tree.parent, &tree.name).await?;
        Ok(vec![
            Step::Rmdir(tree),
            Step::Empty(top.value.id, Vec::new()),
        ])
    }

    /// Removes the files of one page of a directory. Returns what is left to do, with the next step
    /// at the end.
    async fn empty_page(
        &self,
        identity: &Identity,
        parent: InodeId,
        after: Vec<u8>,
    ) -> Result<Vec<Step>, Status> {
        let request = ReadDirRequest {
            inode: parent,
            after,
            limit: PAGE_NAMES,
            attributes: false,
        };
        let page = self.ctx.ask::<ReadDir>(identity, &request).await?;
        let last = page.entries.last().filter(|_| page.more);
        let mut steps = Vec::from_iter(last.map(|last| Step::Empty(parent, last.name.clone())));
        let mut files = Vec::new();
        for ReadDirEntry { name, dentry, .. } in page.entries {
            match dentry.kind {
                FileKind::Directory => steps.push(Step::Remove(NameRequest { parent, name })),
                _ => files.push(name),
            }
        }
        let unlink = |name: Vec<u8>| async move {
            unless_gone(self.unlink(identity, parent, &name).await.map(drop))
        };
        let files = stream::iter(files).map(Ok);
        files.try_for_each_concurrent(UNLINKS_MAX, unlink).await?;
        Ok(steps)
    }
}

/// It is no error if another client has removed a part of the tree.
fn unless_gone<T: Default>(result: Result<T, Status>) -> Result<T, Status> {
    match result {
        Err(status) if matches!(status.code, StatusCode::NotFound | StatusCode::Stale) => {
            Ok(T::default())
        }
        result => result,
    }
}
