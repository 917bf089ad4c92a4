//! Removes the objects of a data set whose files programs have removed or renamed (protocol DS26).
//!
//! This runs only while no file waits. So the new name of a renamed file, and the `latest` that no
//! longer names an old checkpoint, are in the bucket first.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use common::{collect::CollectTree as _, env::Instant};
use futures::future::join_all;
use types::{
    status::Status,
    upload::{Upload, UploadedFile, shortened},
    user::Identity,
};

use super::{Uploads, send::Target};

/// Objects that are removed at the same time.
const AT_ONCE: usize = 64;
/// The notes of removals, and then the removals, each end after this time. The rest is left to the
/// next look, so that new files do not wait.
const LIMIT: Duration = Duration::from_secs(5);

/// An object without a file.
pub(super) struct Removed {
    etag: String,
    /// When a look has found this first.
    since: Instant,
}

impl Uploads {
    /// To be called when a look has found no file that waits. `found` has what the looks before
    /// have found since one has waited.
    pub(super) async fn remove_objects(
        &self,
        target: &Target<'_>,
        found: &mut BTreeMap<String, Removed>,
        shown: &mut Upload,
    ) -> Result<(), Status> {
        let client = &self.duty.client;
        let removed = client
            .removed_files(&Identity::root(), target.upload.directory)
            .await?;
        let (now, mut before, mut due) = (client.env.now(), std::mem::take(found), Vec::new());
        shown.waiting = removed.len() as u64;
        for (key, file) in removed {
            // The files of this look were listed after an earlier one had found the removal, so
            // they include what has replaced the file.
            let since = before
                .remove(&key)
                .filter(|it| it.etag == file.etag)
                .map(|it| it.since);
            if since.is_some_and(|since| now - since >= Duration::from_secs(self.after_s)) {
                due.push((key.clone(), file.clone()));
            }
            found.insert(
                key,
                Removed {
                    etag: file.etag,
                    since: since.unwrap_or(now),
                },
            );
        }
        if !due.is_empty()
            && let Err(status) = target.require_checked_deletes().await
        {
            note_failure(shown, &status);
            return Ok(());
        }
        self.announce_removals(target, &mut due).await?;
        let end = client.env.now() + LIMIT;
        for page in due.chunks(AT_ONCE).take_while(|_| client.env.now() < end) {
            let results = join_all(Vec::from_iter(
                page.iter().map(|(key, file)| target.remove(key, file)),
            ))
            .await;
            let mut noted = Vec::new();
            for ((key, _), result) in page.iter().zip(results) {
                match result {
                    // The record stays until the next refresh, so that a listing that has begun
                    // before does not bring the file back.
                    Ok(left) => {
                        shown.waiting -= u64::from(!left.has_object());
                        noted.push((key.clone(), left));
                    }
                    Err(status) => note_failure(shown, &status),
                }
            }
            if !noted.is_empty() {
                self.note(target.upload, noted).await?;
            }
        }
        Ok(())
    }

    /// Notes that these objects are being removed, and keeps in `due` only those whose files are
    /// still missing afterwards. A file that has returned before the note has counted as uploaded,
    /// so its object has to stay. One that returns later waits for a new upload.
    async fn announce_removals(
        &self,
        target: &Target<'_>,
        due: &mut Vec<(String, UploadedFile)>,
    ) -> Result<(), Status> {
        let unmarked = due.iter().filter(|(_, file)| !file.is_sending);
        let marks = Vec::from_iter(unmarked.map(|(key, file)| (key.clone(), target.sending(file))));
        if marks.is_empty() {
            return Ok(());
        }
        let client = &self.duty.client;
        let end = client.env.now() + LIMIT;
        for page in marks.chunks(AT_ONCE) {
            if client.env.now() >= end {
                break;
            }
            self.note(target.upload, page.to_vec()).await?;
        }
        let removed = client
            .removed_files(&Identity::root(), target.upload.directory)
            .await?;
        let marked = removed.into_iter().filter(|(_, file)| file.is_sending);
        let marked: BTreeSet<String> = marked.map(|(key, _)| key).collect_tree();
        due.retain(|(key, _)| marked.contains(key));
        Ok(())
    }
}

fn note_failure(shown: &mut Upload, status: &Status) {
    let failure = format!(
        "cannot remove the object of a removed file: {}",
        status.message
    );
    shown.failure = Some(shortened(&failure).to_owned());
}
