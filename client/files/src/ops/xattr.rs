//! Extended attributes (xattr(7)).

use futures::future::BoxFuture;
use types::{
    acl::{Acls, DEFAULT_ATTRIBUTE},
    id::InodeId,
    inode::Inode,
    rpc::meta::{
        EditChange, GetXattr, InodeRequest, ListXattrs, RemoveXattr, SetXattr, SetXattrRequest,
        XattrMode, XattrRequest,
    },
    status::{Status, StatusCode},
    user::Identity,
};

use crate::FileSystem;

impl FileSystem {
    /// The value of an extended attribute. Names include their namespace, as in `user.comment`.
    ///
    /// # Errors
    /// `NoAttribute`, `NotSupported`, `AccessDenied`, `Stale`.
    pub fn get_xattr<'a>(
        &'a self,
        identity: &'a Identity,
        inode: InodeId,
        name: &'a [u8],
    ) -> BoxFuture<'a, Result<Vec<u8>, Status>> {
        Box::pin(async move {
            check_name(name)?;
            let request = XattrRequest {
                inode,
                name: name.to_vec(),
            };
            self.parts.reports.commit_edits(inode).await?;
            self.ctx.ask::<GetXattr>(identity, &request).await
        })
    }

    /// The value of an extended attribute if no server has to be asked: `Some(None)` if there is
    /// none. Inodes contain their ACLs, and say whether they have other attributes.
    pub fn cached_xattr(&self, inode: InodeId, name: &[u8]) -> Option<Option<Vec<u8>>> {
        check_name(name).ok()?;
        let value =
            |known: &Inode| (Acls::is_one(name) || !known.has_extras()).then(|| known.acl(name));
        // The kernel asks for capabilities before each write and chown, and no edit sets them.
        if name.starts_with(b"security.") {
            self.ctx.cache.valid(inode, |known, _| value(known))?
        } else {
            self.with_edits(inode, value)?
        }
    }

    /// Whether an inode is known to have no extended attribute.
    pub fn lacks_xattrs(&self, inode: InodeId) -> bool {
        self.with_edits(inode, |it| it.acls.is_empty() && !it.has_extras()) == Some(true)
    }

    fn with_edits<T>(&self, inode: InodeId, question: impl FnOnce(&Inode) -> T) -> Option<T> {
        match self.ctx.files.get(inode).filter(|file| file.has_edits()) {
            Some(file) => Some(question(&file.own_attributes(self.leases())?.0)),
            None => self.ctx.cache.valid(inode, |known, _| question(known)),
        }
    }

    /// The names of all extended attributes.
    ///
    /// # Errors
    /// `Stale` when the inode was removed.
    pub fn list_xattrs<'a>(
        &'a self,
        identity: &'a Identity,
        inode: InodeId,
    ) -> BoxFuture<'a, Result<Vec<Vec<u8>>, Status>> {
        Box::pin(async move {
            let request = InodeRequest { inode };
            self.parts.reports.commit_edits(inode).await?;
            self.ctx.ask::<ListXattrs>(identity, &request).await
        })
    }

    /// Sets an extended attribute.
    ///
    /// # Errors
    /// `Exists` or `NoAttribute` as `mode` says; `NotSupported`, `AccessDenied`, `NotPermitted`,
    /// `NoSpace`, `Stale`.
    pub fn set_xattr<'a>(
        &'a self,
        identity: &'a Identity,
        inode: InodeId,
        name: &'a [u8],
        value: &'a [u8],
        mode: XattrMode,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            check_name(name)?;
            // The next process could not repeat the other modes (protocol CL14).
            if mode == XattrMode::Any
                && let Some(change) = EditChange::of_xattr(name, value)
                && self.edit(identity, inode, change).await?.is_some()
            {
                return Ok(());
            }
            let request = SetXattrRequest {
                inode,
                name: name.to_vec(),
                value: value.to_vec(),
                mode,
            };
            if name.starts_with(b"security.")
                && let Some(file) = self.ctx.files.get(inode)
            {
                // A later report of these writes would remove a capability that is set now.
                self.parts.writes.report_writes(&file).await?;
            }
            self.parts.reports.commit_edits(inode).await?;
            self.ctx.errors.check_no_lost_edits(inode)?;
            let _change = self.ctx.cache.change(inode);
            self.ctx.ask::<SetXattr>(identity, &request).await
        })
    }

    /// Removes an extended attribute.
    ///
    /// # Errors
    /// `NoAttribute`, `NotSupported`, `AccessDenied`, `NotPermitted`, `Stale`.
    pub fn remove_xattr<'a>(
        &'a self,
        identity: &'a Identity,
        inode: InodeId,
        name: &'a [u8],
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            check_name(name)?;
            if name == DEFAULT_ATTRIBUTE
                && self
                    .edit(identity, inode, EditChange::DefaultAcl(None))
                    .await?
                    .is_some()
            {
                return Ok(());
            }
            let request = XattrRequest {
                inode,
                name: name.to_vec(),
            };
            self.parts.reports.commit_edits(inode).await?;
            let _change = self.ctx.cache.change(inode);
            self.ctx.ask::<RemoveXattr>(identity, &request).await
        })
    }
}

/// Refuses the namespace `system`, except for the two POSIX ACLs.
fn check_name(name: &[u8]) -> Result<(), Status> {
    if name.starts_with(b"system.") && !Acls::is_one(name) {
        let message =
            "the only supported attributes in the namespace `system` are the two POSIX ACLs";
        return Err(Status::new(StatusCode::NotSupported, message));
    }
    Ok(())
}
