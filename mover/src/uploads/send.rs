//! Uploads one file. Long files are uploaded in parts, and a mover continues with the parts that
//! the bucket has.

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use client::{Content, Found, Layers, is_outdated};
use common::buf::SharedBuf;
use futures::{
    StreamExt as _, TryStreamExt as _,
    future::{BoxFuture, Shared},
    stream,
};
use types::{
    inode::Inode,
    rpc::meta::{GetAttr, GetWriters, InodeRequest},
    status::{Status, StatusCode},
    upload::{FileVersion, PartialUpload, Upload, UploadedFile},
};

use super::Uploads;
use crate::{
    answers::UploadedPart,
    bucket::{Bucket, Failure, NewObject, PROBE, Present},
};

/// Longer files are uploaded in parts of at least this size.
const PART_BYTES: u64 = 16 << 20;
/// A longer file that has to wait for others is uploaded in parts too, because then only the last
/// request waits.
const EARLY_BYTES: u64 = 1 << 20;
/// The most parts of an object, and its greatest length (Amazon S3 User Guide: Multipart upload
/// limits).
const PARTS_MAX: u64 = 10_000;
const OBJECT_MAX: u64 = 5 << 40;
/// Parts of one file that are uploaded at the same time.
const PARTS_AT_ONCE: usize = 8;
/// The time of an object in a listing can have fractions of a second, and that in a header has
/// none.
const ROUNDING_NS: i64 = 1_000_000_000;

/// What has become of a file.
pub(super) enum Sent {
    Done(UploadedFile),
    /// A program has it open for writing.
    Open,
    /// It is being changed, or its writer has died. The next look decides again.
    Changed,
    /// It was removed.
    Gone,
    /// An older file is not in the bucket, or another object was there than this look expected.
    Waits,
    /// It cannot be uploaded, and this will not pass by itself.
    Refused(String),
}

/// A file on its way.
pub(super) struct Outgoing<'a> {
    pub(super) key: &'a str,
    pub(super) inode: &'a Inode,
    /// Its content, if that was read already. Then the file may change.
    pub(super) content: Option<Bytes>,
    /// What is known of its object.
    pub(super) before: UploadedFile,
    /// This has failed before, so the bucket is asked before content is sent.
    pub(super) is_conflict: bool,
    /// Older files are still being sent.
    pub(super) waits: bool,
    /// Waits for them, and returns whether the object may appear.
    pub(super) may_appear: Shared<BoxFuture<'a, bool>>,
}

impl Outgoing<'_> {
    /// Whether it is uploaded in parts.
    fn is_long(&self) -> bool {
        let is_early = self.waits || self.before.partial.is_some();
        self.content.is_none()
            && self.inode.length() > if is_early { EARLY_BYTES } else { PART_BYTES }
    }
}

/// Where the files of a directory go.
pub(super) struct Target<'a> {
    pub(super) upload: &'a Upload,
    bucket: Arc<Bucket>,
    prefix: &'a str,
    /// Identifies the directory among all clusters.
    name: String,
}

/// Whether the object of a file can be created now.
enum Decision {
    /// It may replace the one with this entity tag. Empty: there is none.
    Free(String),
    /// It is there already.
    Done(String),
    /// An object from here that this look does not know of. It may be newer than the file, if this
    /// mover was suspended.
    Unknown(String),
    Foreign,
}

impl Uploads {
    pub(super) fn target<'a>(&self, upload: &'a Upload) -> Result<Target<'a>, Status> {
        let (bucket, prefix) = self.files.locate(&upload.target)?;
        let cluster = self.duty.client.routing.current().cluster;
        let cluster = cluster.map_or(0, |cluster| cluster.0);
        Ok(Target {
            upload,
            bucket,
            prefix,
            name: format!("{cluster:x}.{}", upload.directory.0),
        })
    }

    /// Uploads a file that is finished.
    pub(super) async fn send(
        &self,
        target: &Target<'_>,
        file: &Outgoing<'_>,
    ) -> Result<Sent, Status> {
        let (key, before) = (file.key, &file.before);
        let (Some(version), Some(layers)) = (FileVersion::of(file.inode), &Layers::of(file.inode))
        else {
            return Ok(Sent::Changed);
        };
        let (object_key, text) = (target.key_of(key), target.text_of(&version));
        let object = NewObject {
            upload: target.upload.directory,
            key: &object_key,
            version: &text,
        };
        let bucket = &*target.bucket;
        let is_long = file.is_long();
        let mut decision = Decision::Free(before.etag.clone());
        if is_long || file.is_conflict {
            decision = decide(bucket, &object, before).await?;
        }
        let is_marked = target.upload.is_data_set && matches!(decision, Decision::Free(_));
        if is_marked && !before.is_sending {
            self.note_file(target, key, target.sending(before)).await?;
        }
        // The second attempt follows if the object that was expected there has been removed.
        for _ in 0..2 {
            let replaces = match decision {
                Decision::Free(replaces) => replaces,
                Decision::Done(etag) => {
                    self.abort(target, key, before).await?;
                    return Ok(Sent::done(version, etag));
                }
                Decision::Unknown(etag) => return self.learn(target, file, etag).await,
                Decision::Foreign => return self.foreign(target, file, is_marked).await,
            };
            let sent = if is_long {
                self.send_parts(target, &object, version, layers, file, &replaces)
                    .await?
            } else {
                self.send_whole(target, &object, version, layers, file, &replaces)
                    .await?
            };
            match sent {
                Ok(Ok(etag)) => return Ok(Sent::done(version, etag)),
                Ok(Err(Failure::Changed)) => decision = decide(bucket, &object, before).await?,
                Ok(Err(failure)) => {
                    // The bucket may also refuse to say whether it has such a key.
                    let is_refused = matches!(failure, Failure::Refused(_));
                    if is_refused && is_marked && !is_long && !before.is_sending {
                        self.note_file(target, key, before.clone()).await?;
                    }
                    return Err(failure.into());
                }
                Err(other) => return Ok(other),
            }
            if is_long && matches!(decision, Decision::Free(_)) {
                // Its parts are gone, so everything has to be sent again.
                break;
            }
        }
        Ok(match decision {
            Decision::Done(etag) => Sent::done(version, etag),
            Decision::Free(_) => {
                let message = "the bucket refuses the object, although there is no foreign one";
                return Err(Status::new(StatusCode::BucketUnavailable, message));
            }
            Decision::Unknown(etag) => self.learn(target, file, etag).await?,
            Decision::Foreign => self.foreign(target, file, is_marked).await?,
        })
    }

    /// Notes what is known of one object.
    pub(super) async fn note_file(
        &self,
        target: &Target<'_>,
        key: &str,
        file: UploadedFile,
    ) -> Result<(), Status> {
        self.note(target.upload, vec![(key.to_owned(), file)]).await
    }

    /// Notes that the object in the bucket has not come from here, so that a refresh shows the
    /// conflict.
    async fn foreign(
        &self,
        target: &Target<'_>,
        file: &Outgoing<'_>,
        is_marked: bool,
    ) -> Result<Sent, Status> {
        if is_marked || file.before.is_sending {
            let known = UploadedFile {
                is_sending: false,
                ..file.before.clone()
            };
            self.note_file(target, file.key, known).await?;
        }
        let reason = "there is another object, which this cluster has not seen; both stay until one of them is removed or renamed";
        Ok(Sent::Refused(reason.to_owned()))
    }

    /// Notes the entity tag of an object. The next look reads it before it lists the files, so it
    /// replaces the object only with newer content.
    async fn learn(
        &self,
        target: &Target<'_>,
        file: &Outgoing<'_>,
        etag: String,
    ) -> Result<Sent, Status> {
        let known = UploadedFile {
            version: None,
            etag,
            is_sending: false,
            ..file.before.clone()
        };
        self.note_file(target, file.key, known).await?;
        Ok(Sent::Waits)
    }

    /// Uploads a file with one request. The inner result is that of the bucket; the outer error
    /// says why nothing was sent.
    async fn send_whole(
        &self,
        target: &Target<'_>,
        object: &NewObject<'_>,
        version: FileVersion,
        layers: &Layers,
        file: &Outgoing<'_>,
        replaces: &str,
    ) -> Result<Result<Result<String, Failure>, Sent>, Status> {
        // Before memory is reserved, which the older files may need.
        if !file.may_appear.clone().await {
            return Ok(Err(Sent::Waits));
        }
        self.abort(target, file.key, &file.before).await?;
        let _memory = self.memory.reserve(version.length).await;
        let data = match &file.content {
            Some(content) => content.clone(),
            None => {
                let data = self.read(version, layers, 0..version.length).await?;
                if let Err(other) = self.check(file.key, version).await? {
                    return Ok(Err(other));
                }
                data
            }
        };
        Ok(Ok(target.bucket.put(object, replaces, data).await))
    }

    /// Uploads a file in parts, and continues an earlier upload of the same version.
    async fn send_parts(
        &self,
        target: &Target<'_>,
        object: &NewObject<'_>,
        version: FileVersion,
        layers: &Layers,
        file: &Outgoing<'_>,
        replaces: &str,
    ) -> Result<Result<Result<String, Failure>, Sent>, Status> {
        let (bucket, key, before) = (&*target.bucket, file.key, &file.before);
        let partial = before.partial.as_ref();
        let same = partial.filter(|partial| partial.version == version);
        if same.is_none() {
            self.abort(target, key, before).await?;
        }
        let id = same.map(|partial| partial.id.clone());
        let sent = self.put_parts(target, object, version, layers, key, before, id);
        let (id, parts) = sent.await?;
        let Some(parts) = parts else {
            bucket.abort(object, &id).await?;
            return Ok(Err(Sent::Changed));
        };
        if let Err(other) = self.check(key, version).await? {
            bucket.abort(object, &id).await?;
            return Ok(Err(other));
        }
        if !file.may_appear.clone().await {
            return Ok(Err(Sent::Waits));
        }
        let completed = bucket.complete(object, replaces, &id, &parts).await;
        if completed == Err(Failure::Changed) {
            bucket.abort(object, &id).await?;
        }
        Ok(Ok(completed))
    }

    /// Uploads the parts that the bucket does not have. Returns the id of the upload and all parts;
    /// `None` if the file was changed or removed.
    async fn put_parts(
        &self,
        target: &Target<'_>,
        object: &NewObject<'_>,
        version: FileVersion,
        layers: &Layers,
        key: &str,
        before: &UploadedFile,
        id: Option<String>,
    ) -> Result<(String, Option<Vec<UploadedPart>>), Status> {
        let bucket = &*target.bucket;
        let known = match &id {
            Some(id) => match bucket.parts(object, id).await {
                Ok(parts) => Some(parts),
                // The bucket has removed them, for example because they were old.
                Err(Failure::Changed) => None,
                Err(failure) => return Err(failure.into()),
            },
            None => None,
        };
        let (id, known) = match (id, known) {
            (Some(id), Some(known)) => (id, known),
            _ => {
                let id = bucket.begin(object).await?;
                let begun = UploadedFile {
                    partial: Some(PartialUpload {
                        id: id.clone(),
                        version,
                    }),
                    ..target.sending(before)
                };
                // Before the first part, so that the parts are found again.
                if let Err(status) = self.note_file(target, key, begun).await {
                    bucket.abort(object, &id).await?;
                    return Err(status);
                }
                (id, Vec::new())
            }
        };
        let size = part_bytes(version.length);
        let parts =
            (1..).zip((0..version.length).step_by(usize::try_from(size).unwrap_or(usize::MAX)));
        let parts = parts.map(|(number, start)| {
            let range = start..(start + size).min(version.length);
            let same = known.iter().find(|part| {
                part.number == number
                    && part.size == range.end - range.start
                    && part.checksum.is_some()
            });
            let (same, id) = (same.cloned(), &id);
            async move {
                if let Some(same) = same {
                    return Ok(Some(same));
                }
                // Otherwise a very long file would hold up the others after it was changed.
                if matches!(
                    self.check(key, version).await?,
                    Err(Sent::Changed | Sent::Gone)
                ) {
                    return Ok(None);
                }
                let _memory = self.memory.reserve(range.end - range.start).await;
                let data = self.read(version, layers, range).await?;
                let part = bucket.put_part(object, id, number, data).await;
                part.map(Some).map_err(Status::from)
            }
        });
        let parts = all_parts(parts.collect()).await?;
        Ok((id, parts))
    }

    /// Removes the parts of an unfinished object from the bucket.
    pub(super) async fn abort(
        &self,
        target: &Target<'_>,
        key: &str,
        file: &UploadedFile,
    ) -> Result<(), Status> {
        if let Some(partial) = &file.partial {
            let object = NewObject {
                upload: target.upload.directory,
                key: &target.key_of(key),
                version: "",
            };
            target.bucket.abort(&object, &partial.id).await?;
        }
        Ok(())
    }

    /// Checks that a file still has this version, and is finished. Returns the number of its
    /// names, or what is different.
    pub(super) async fn check(
        &self,
        key: &str,
        version: FileVersion,
    ) -> Result<Result<u32, Sent>, Status> {
        if version.length > OBJECT_MAX {
            let reason = "the file is longer than 5 TiB, the limit of objects";
            return Ok(Err(Sent::Refused(reason.to_owned())));
        }
        let request = InodeRequest {
            inode: version.inode,
        };
        Ok(match self.duty.ask::<GetWriters>(&request).await {
            Ok((inode, false))
                if has_content(&inode, version) && !self.is_unfinished(key, &inode) =>
            {
                Ok(inode.nlink)
            }
            Ok((inode, _)) if inode.nlink == 0 => Err(Sent::Gone),
            Ok((inode, true)) if has_content(&inode, version) => Err(Sent::Open),
            Ok(_) => Err(Sent::Changed),
            Err(status) if status.code == StatusCode::Stale => Err(Sent::Gone),
            Err(status) if status.code == StatusCode::DataLost => {
                Err(Sent::Refused(status.message))
            }
            Err(status) => return Err(status),
        })
    }

    pub(super) async fn read(
        &self,
        version: FileVersion,
        layers: &Layers,
        range: Range<u64>,
    ) -> Result<Bytes, Status> {
        let client = &self.duty.client;
        let length = usize::try_from(range.end - range.start).unwrap_or(usize::MAX);
        let buf = client.endpoint.buffers().allocate(length);
        // The caller checks that the file has not changed, which also covers a top that is sealed.
        let (mut found, mut buf) = client
            .storage
            .read(Content::FreshLayers(layers), range.start, buf)
            .await;
        if found.as_ref().is_err_and(is_outdated) {
            // Its layers were merged.
            let now = self
                .duty
                .ask::<GetAttr>(&InodeRequest {
                    inode: version.inode,
                })
                .await?;
            if let Some(layers) = Layers::of(&now) {
                (found, buf) = client
                    .storage
                    .read(Content::FreshLayers(&layers), range.start, buf)
                    .await;
            }
        }
        if found? != Found::All && self.is_dense(version).await? {
            let message = "a chunk of the file is lost; restore the file, or run `penstock admin file accept-loss`";
            return Err(Status::new(StatusCode::DataLost, message));
        }
        Ok(Bytes::from_owner(Owner(buf.freeze())))
    }

    /// Whether a file still has this version, and no holes (protocol DU10).
    async fn is_dense(&self, version: FileVersion) -> Result<bool, Status> {
        let request = InodeRequest {
            inode: version.inode,
        };
        match self.duty.ask::<GetWriters>(&request).await {
            Ok((inode, is_written)) => {
                Ok(!is_written && inode.is_dense() && has_content(&inode, version))
            }
            Err(status) if status.code == StatusCode::Stale => Ok(false),
            Err(status) => Err(status),
        }
    }
}

impl Sent {
    fn done(version: FileVersion, etag: String) -> Self {
        Self::Done(UploadedFile {
            version: Some(version),
            etag,
            ..UploadedFile::default()
        })
    }
}

/// Whether a file still has the content of this version.
fn has_content(inode: &Inode, version: FileVersion) -> bool {
    // The removal of the last name counts as a write (protocol LE12). A real one changes the
    // modification time.
    let is_same = |now: FileVersion| {
        now == version
            || inode.nlink == 0
                && FileVersion {
                    written_by: version.written_by,
                    ..now
                } == version
    };
    FileVersion::of(inode).is_some_and(is_same)
}

async fn decide(
    bucket: &Bucket,
    object: &NewObject<'_>,
    before: &UploadedFile,
) -> Result<Decision, Status> {
    Ok(match bucket.present(object).await? {
        Present::Nothing => Decision::Free(String::new()),
        Present::Same(etag) => Decision::Done(etag),
        Present::Own(etag) | Present::Foreign(etag, _) if etag == before.etag => {
            Decision::Free(etag)
        }
        Present::Own(etag) => Decision::Unknown(etag),
        Present::Foreign(..) => Decision::Foreign,
    })
}

/// Lets a request send a buffer without a copy.
struct Owner(SharedBuf);

impl AsRef<[u8]> for Owner {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Target<'_> {
    fn key_of(&self, key: &str) -> String {
        format!("{}{key}", self.prefix)
    }

    /// The record of an object while it is being replaced or removed. In a data set, it has to say
    /// so (protocol DS26).
    pub(super) fn sending(&self, before: &UploadedFile) -> UploadedFile {
        let is_sending = self.upload.is_data_set;
        UploadedFile {
            version: before.version.filter(|_| !is_sending),
            is_sending,
            ..before.clone()
        }
    }

    /// Fails unless the bucket removes only the object that a request names by its entity tag
    /// (protocol DS26).
    pub(super) async fn require_checked_deletes(&self) -> Result<(), Status> {
        let probe = NewObject {
            upload: self.upload.directory,
            key: &self.key_of(&format!("{PROBE}{}", self.name)),
            version: &self.name,
        };
        Ok(self.bucket.require_checked_deletes(&probe).await?)
    }

    /// Removes the object that a record stands for, and no other one. Returns the new record, which
    /// has an object only if that came from here without a note.
    pub(super) async fn remove(
        &self,
        key: &str,
        file: &UploadedFile,
    ) -> Result<UploadedFile, Status> {
        let object = NewObject {
            upload: self.upload.directory,
            key: &self.key_of(key),
            version: &self.name,
        };
        // This comes first, because not all services check the condition of a DELETE.
        let is_seen = match self.bucket.present(&object).await? {
            // It may be the object of a newer file, if this mover was suspended. The next looks
            // find that out.
            Present::Own(etag) if etag != file.etag && file.is_sending => {
                return Ok(UploadedFile {
                    etag,
                    ..file.clone()
                });
            }
            Present::Own(etag) => etag == file.etag,
            // The same content has the same entity tag, also if another cluster has written it
            // again.
            Present::Foreign(etag, modified_ns) => {
                etag == file.etag && modified_ns <= file.modified_ns.saturating_add(ROUNDING_NS)
            }
            Present::Nothing | Present::Same(_) => false,
        };
        if is_seen {
            self.bucket.remove(&object, &file.etag).await?;
        }
        Ok(UploadedFile::default())
    }

    /// A version of a file as the bucket keeps it beside the object.
    fn text_of(&self, version: &FileVersion) -> String {
        format!(
            "{}/{}.{}.{}.{}.{}",
            self.name,
            version.inode.0,
            version.truncate_version.0,
            version.length,
            version.mtime_ns,
            version.written_by.last_s()
        )
    }
}

/// The size of the parts of an object: a multiple of `PART_BYTES`.
fn part_bytes(length: u64) -> u64 {
    length.div_ceil(PARTS_MAX).next_multiple_of(PART_BYTES)
}

/// Runs the uploads of parts, until one finds that the file has changed.
async fn all_parts(
    uploads: Vec<impl Future<Output = Result<Option<UploadedPart>, Status>>>,
) -> Result<Option<Vec<UploadedPart>>, Status> {
    let (mut running, mut parts) = (stream::iter(uploads).buffered(PARTS_AT_ONCE), Vec::new());
    while let Some(part) = running.try_next().await? {
        let Some(part) = part else {
            return Ok(None);
        };
        parts.push(part);
    }
    Ok(Some(parts))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[test]
    fn the_longest_files_fit_into_ten_thousand_parts() {
        for length in [PART_BYTES + 1, 160 << 30, (160 << 30) + 1, OBJECT_MAX] {
            let size = part_bytes(length);
            assert!(size.is_multiple_of(PART_BYTES) && length.div_ceil(size) <= PARTS_MAX);
        }
        assert_eq!(part_bytes(PART_BYTES + 1), PART_BYTES);
    }

    #[tokio::test]
    async fn no_more_parts_are_sent_after_the_file_has_changed() {
        let begun = AtomicUsize::new(0);
        let changed = || async {
            begun.fetch_add(1, Ordering::Relaxed);
            Ok(None)
        };
        let parts = all_parts((0..1000).map(|_| changed()).collect()).await;
        assert!(parts.unwrap().is_none());
        assert!(begun.into_inner() <= PARTS_AT_ONCE);
    }
}
