//! Extended attributes (xattr(7)).

use futures::future::BoxFuture;
use types::{
    acl::Acls,
    id::InodeId,
    rpc::meta::{
        GetXattr, InodeRequest, ListXattrs, RemoveXattr, SetXattr, SetXattrRequest, XattrMode,
        XattrRequest,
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
            self.parts.writes.settle_closed(inode).await?;
            self.ctx.ask::<GetXattr>(identity, &request).await
        })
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
            self.parts.writes.settle_closed(inode).await?;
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
            let request = SetXattrRequest {
                inode,
                name: name.to_vec(),
                value: value.to_vec(),
                mode,
            };
            if let Some(file) = self.ctx.files.get(inode) {
                // A later report of these writes would remove a capability that is set now.
                self.parts.writes.report_writes(&file).await?;
            }
            let _change = self.ctx.cache.change(inode);
            let set = self.ctx.ask::<SetXattr>(identity, &request).await;
            // An ACL is also a part of the mode.
            self.invalidate_attributes(inode);
            set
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
            let request = XattrRequest {
                inode,
                name: name.to_vec(),
            };
            self.parts.writes.settle_closed(inode).await?;
            let _change = self.ctx.cache.change(inode);
            let removed = self.ctx.ask::<RemoveXattr>(identity, &request).await;
            self.invalidate_attributes(inode);
            removed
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
