//! Gets the bytes of a chunk from the bucket, whatever fails on the way (protocol DS7).

use std::{ops::Range, time::Duration};

use common::{backoff::Backoff, buf::RegisteredBuf};
use types::status::{Status, StatusCode};

use super::{Fetches, Reason, late};
use crate::{
    bucket::{Failure, Part},
    files::SourceFile,
    refresh::Mode,
};

/// How long a part of an object is requested again and again. Clients ask again as well.
const FETCH_LIMIT: Duration = Duration::from_secs(45);
/// How long a part of an object is requested again and again if no program waits for it.
const AHEAD_LIMIT: Duration = Duration::from_secs(15);
/// When a fetch has failed for this long, operators are told.
const SHOWN_AFTER: Duration = Duration::from_secs(3);
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(1);

impl Fetches {
    /// Requests a part of an object until all of it is here. After a failure it continues where the
    /// answer has ended.
    pub(super) async fn load(
        &self,
        file: &SourceFile,
        range: Range<u64>,
        reason: Reason,
    ) -> Result<RegisteredBuf, Status> {
        let (env, begun) = (&self.client.env, self.client.env.now());
        let deadline = begun
            + if reason == Reason::Ahead {
                AHEAD_LIMIT
            } else {
                FETCH_LIMIT
            };
        let length = usize::try_from(range.end - range.start).unwrap_or(usize::MAX);
        let mut buf = self.client.endpoint.buffers().allocate(length);
        let (mut at, mut backoff) = (0, Backoff::new(PAUSE_MIN, PAUSE_MAX));
        let status = loop {
            let version = file.version.lock().clone();
            let part = Part {
                set: file.set,
                key: &file.key,
                etag: &file.etag,
                length: file.length,
                range: range.start + at as u64..range.end,
                version: version.as_deref(),
                is_ahead: reason == Reason::Ahead,
            };
            let take = |bytes: &[u8]| {
                buf[at..at + bytes.len()].copy_from_slice(bytes);
                at += bytes.len();
            };
            let failure = match env.timeout_at(deadline, file.bucket.get(&part, take)).await {
                Ok(Ok(())) => {
                    self.uses.note_success(file.set);
                    return Ok(buf);
                }
                Ok(Err(Failure::Changed)) if version.is_none() => match file
                    .bucket
                    .find_version(file.set, &file.key, &file.etag)
                    .await
                {
                    Ok(Some(old)) => {
                        *file.version.lock() = Some(old);
                        continue;
                    }
                    Ok(None) => Failure::Changed,
                    Err(failure) => failure,
                },
                Ok(Err(failure)) => failure,
                Err(_) => break late(),
            };
            let pause = backoff.next_delay(env);
            match failure {
                Failure::Changed => break self.changed(file).await,
                Failure::Refused(_) => break failure.into(),
                _ if env.now() + pause >= deadline => {
                    break Status::new(StatusCode::BucketUnavailable, failure.to_string());
                }
                _ if env.now() >= begun + SHOWN_AFTER => {
                    self.uses.note_failure(file.set, failure.to_string())
                }
                Failure::Again(_) | Failure::Keys(_) => {}
            }
            env.sleep(pause).await;
        };
        tracing::info!(key = file.key, %status, "cannot fetch a chunk");
        if reason != Reason::Ahead {
            self.uses.note_failure(file.set, status.message.clone());
        }
        Err(status)
    }

    /// The bucket does not have the version of a file any more. If it has another one, the name
    /// leads to that from now on.
    async fn changed(&self, file: &SourceFile) -> Status {
        let refreshed = async {
            let set = self.lists.set(file.set).await?;
            let (_, prefix) = self.lists.files.locate(&set.source)?;
            let key = file.key.strip_prefix(prefix).unwrap_or(&file.key);
            self.lists.refresh(&set, key, Mode::Add, |_| ()).await
        };
        let what = match refreshed.await {
            Ok(listing) if listing.found > 0 => {
                "was replaced in the bucket; programs that open the file again get the new one"
            }
            _ => "has changed or is gone; run `penstock admin dataset refresh`",
        };
        Status::new(
            StatusCode::Stale,
            format!("the object {} {what}", file.key.escape_debug()),
        )
    }
}
