//! The operations on uploads, which are short: bind_upload, list_uploads, note_upload,
//! list_uploaded, check_upload and keep_file.

use async_trait::async_trait;
use kv::{ReadMode, Transaction};
use types::{
    fileset::Policy,
    inode::FileKind,
    rpc::meta::{
        BindUpload, BindUploadRequest, CheckUpload, CheckUploadReply, CheckUploadRequest, KeepFile,
        LISTED_MAX, ListUploaded, ListUploadedReply, ListUploadedRequest, ListUploads, NoteUpload,
        NoteUploadRequest, RunRequest,
    },
    session::FileSession,
    upload::{PROBLEMS_MAX, UNFINISHED, Upload, UploadedFile, shortened},
};

use super::add_data_set::check_url;
use crate::{
    error::MetaError,
    filesets::policies,
    operation::{Context, Operation},
    ops::check_superuser,
    resolve,
    rules::permission,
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
        if inode.is_replaceable() {
            return Err(MetaError::InvalidArgument {
                reason: "the directory is uploaded as a part of a data set; see `penstock admin dataset remove --help`",
            });
        }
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
        permission::check_mutable(&inode)?;
        inode.note_extras();
        policies::begin(txn, ctx, &mut inode, Policy::Upload).await?;
        store::upload::store(
            txn,
            &Upload {
                directory,
                path: request.path.clone(),
                target: target.clone(),
                ..Upload::default()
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
            // A mover that was suspended reports an old checkpoint.
            let both = known.complete.iter().chain(&upload.complete);
            let upload = Upload {
                ends,
                complete: both.max_by_key(|(_, at_s)| *at_s).cloned(),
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
            let file = UploadedFile {
                noted_ns: ctx.now_ns,
                ..file.clone()
            };
            store::upload::store_file(txn, directory, key, &file);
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

#[async_trait]
impl Operation for CheckUpload {
    const RECORDED: bool = false;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        CheckUploadRequest { directory, files }: &CheckUploadRequest,
    ) -> Result<Option<CheckUploadReply>, MetaError> {
        if files.len() > LISTED_MAX {
            return Err(MetaError::InvalidArgument {
                reason: "the request has too many files",
            });
        }
        resolve::directory(txn, ctx.identity(), *directory, ReadMode::Snapshot).await?;
        let Some(upload) = store::upload::load(txn, *directory).await? else {
            return Ok(None);
        };
        kv::rehearse(txn, files, |txn, (key, _)| {
            Box::pin(store::upload::load_file(txn, *directory, key))
        })
        .await;
        // Only the mover knows which files are logs, but its note cannot name all others.
        let may_be_unfinished = |key: &str| {
            let names_it = upload.in_use.iter().any(|(it, _)| it == shortened(key));
            names_it || upload.in_use.len() >= PROBLEMS_MAX
        };
        let doubted = files.iter().filter(|(key, _)| may_be_unfinished(key));
        let doubted = Vec::from_iter(doubted.map(|(_, version)| version.inode));
        store::inode::prefetch(txn, doubted.into_iter()).await?;
        let (mut arrived, mut problem) = (Vec::new(), None);
        for (key, version) in files {
            // A path can be longer than any key.
            let known = if shortened(key) == key {
                store::upload::load_file(txn, *directory, key).await?
            } else {
                None
            };
            let has_arrived = known.is_some_and(|known| known.version == Some(*version));
            arrived.push(has_arrived);
            if !has_arrived && problem.is_none() {
                let mut problems = upload.problems.iter();
                problem = problems.find(|(it, _)| it == shortened(key)).cloned();
            }
            // The note of the mover can be older than the open that has cleared the flag.
            if !has_arrived && problem.is_none() && may_be_unfinished(key) {
                let file = store::inode::load(txn, version.inode, ReadMode::Snapshot).await?;
                let note = || (shortened(key).to_owned(), UNFINISHED.to_owned());
                problem = file.is_some_and(|it| it.is_unfinished()).then(note);
            }
        }
        // The user may have no right to see the names of other files.
        let others = "other files cannot be uploaded, and newer ones may wait for them; `penstock admin dataset list --uploads` names them";
        let others = (!upload.problems.is_empty()).then(|| others.to_owned());
        Ok(Some(CheckUploadReply {
            arrived,
            problem,
            failure: upload.failure.or(others),
            target: upload.target,
        }))
    }
}

#[async_trait]
impl Operation for KeepFile {
    const RECORDED: bool = true;

    async fn run(
        txn: &mut dyn Transaction,
        ctx: &Context<'_>,
        request: &RunRequest,
    ) -> Result<bool, MetaError> {
        check_superuser(ctx)?;
        let inode = store::inode::require(txn, request.inode, ReadMode::Serializable).await?;
        if inode.nlink == 0 {
            return Err(MetaError::Stale { inode: inode.id });
        }
        // The session is that of a program that runs. So no program could write such a file.
        if inode.kind() != FileKind::File || inode.mode & 0o111 != 0 {
            return Ok(false);
        }
        let session = FileSession {
            id: request.session,
            inode: inode.id,
            client: ctx.caller.client,
            opened_ns: ctx.now_ns,
            runs: true,
        };
        store::session::store(txn, &session);
        Ok(true)
    }
}
