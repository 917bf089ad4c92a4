//! The operations on uploads, which are short: bind_upload, list_uploads, note_upload and list_uploaded.

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    inode::FileKind,
    rpc::meta::{
        BindUpload, BindUploadRequest, LISTED_MAX, ListUploaded, ListUploadedReply,
        ListUploadedRequest, ListUploads, NoteUpload, NoteUploadRequest,
    },
    upload::Upload,
};

use super::add_data_set::check_url;
use crate::{
    error::MetaError,
    ops::{Context, Operation, check_superuser},
    store,
};

#[async_trait]
impl Operation for BindUpload {
    const RECORDED: bool = true;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &BindUploadRequest,
    ) -> Result<(), MetaError> {
        check_superuser(ctx)?;
        let directory = request.directory;
        let mode = ReadMode::Serializable;
        let mut inode = store::inode::require(txn, directory, mode).await?;
        if inode.kind() != FileKind::Directory {
            return Err(MetaError::NotDirectory { inode: directory });
        }
        let known = store::upload::load(txn, directory).await?;
        let Some(target) = &request.target else {
            match known {
                Some(upload) if !upload.ends => store::upload::store(
                    txn,
                    &Upload {
                        ends: true,
                        failure: None,
                        ..upload
                    },
                ),
                _ => store::upload::clear(txn, directory).await?,
            }
            return Ok(());
        };
        check_url(target)?;
        match known {
            Some(upload) if upload.target == *target => {
                let ends = false;
                store::upload::store(txn, &Upload { ends, ..upload });
                return Ok(());
            }
            // What is known of the objects belongs to the other bucket.
            Some(_) => {
                return Err(MetaError::InvalidArgument {
                    reason: "the directory is uploaded to another place already; end that first",
                });
            }
            None => {}
        }
        inode.note_extras();
        store::inode::store(txn, &inode);
        store::upload::store(
            txn,
            &Upload {
                directory,
                path: request.path.clone(),
                target: target.clone(),
                files: 0,
                bytes: 0,
                waiting: 0,
                problems: Vec::new(),
                failure: None,
                ends: false,
            },
        );
        Ok(())
    }
}

#[async_trait]
impl Operation for ListUploads {
    const RECORDED: bool = false;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        _request: &(),
    ) -> Result<Vec<Upload>, MetaError> {
        check_superuser(ctx)?;
        store::upload::all(txn).await
    }
}

#[async_trait]
impl Operation for NoteUpload {
    const RECORDED: bool = true;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &NoteUploadRequest,
    ) -> Result<(), MetaError> {
        check_superuser(ctx)?;
        let directory = request.directory;
        let known = store::upload::load(txn, directory).await?;
        // It may have ended, or have begun again with another target.
        let known = known.ok_or(MetaError::Stale { inode: directory })?;
        if let Some(upload) = &request.upload {
            if upload.directory != directory || upload.target != known.target {
                return Err(MetaError::Stale { inode: directory });
            }
            if upload.ends && known.ends {
                // A mover has removed what was unfinished.
                return store::upload::clear(txn, directory).await;
            }
            let ends = known.ends;
            let upload = Upload {
                ends,
                ..upload.clone()
            };
            // Many reports of files at the same time do not conflict.
            if upload != known {
                store::upload::store(txn, &upload);
            }
        }
        for key in &request.removed {
            store::upload::clear_file(txn, directory, key);
        }
        for (key, file) in &request.files {
            store::upload::store_file(txn, directory, key, file);
        }
        Ok(())
    }
}

#[async_trait]
impl Operation for ListUploaded {
    const RECORDED: bool = false;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &ListUploadedRequest,
    ) -> Result<ListUploadedReply, MetaError> {
        check_superuser(ctx)?;
        let listed = store::upload::list_files(
            txn,
            request.directory,
            &request.below,
            &request.after,
            LISTED_MAX,
        );
        let (files, more) = listed.await?;
        Ok(ListUploadedReply { files, more })
    }
}
