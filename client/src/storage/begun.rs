//! Updates that a process has begun and that the next process finishes.
//!
//! **Otherwise data could be lost**: an update that a storage node still has to run could overwrite
//! what the next process writes. So the next process first sends each update again under its tag,
//! until the outcome is known. It takes effect once (protocol W2). Bytes in the memory of a program
//! may have changed, so such an update is cancelled instead, and its ring repeats the write.

use std::{io, time::Duration};

use handover::{Field, Found, HandoverRecord, Kind, Location, monotonic_ns};
use serde::{Deserialize, Serialize};
use types::{
    checksum::Checksum,
    chunk::{ChunkId, Update, UpdateTag},
    id::InodeId,
    layout::Layout,
    rpc::storage::Guard,
    status::{Status, StatusCode},
};

use crate::storage::{StorageClient, write_request::Job};

/// An update as the next process finds it.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Begun {
    /// The file. The id of the chunk names only its top layer.
    file: InodeId,
    layout: Layout,
    chunk: ChunkId,
    update: Update,
    payload: Option<Location>,
    checksum: Checksum,
    guard: Guard,
    tag: UpdateTag,
    append: Option<Appended>,
    /// When it was first sent, on the clock that all processes of the host share.
    sent_ns: u64,
}

/// What an append has written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Appended {
    /// The number of the record that counts its bytes.
    record: u64,
    /// How many bytes were in the file before this update.
    before: u64,
}

/// Counts how many bytes of an append are in the file, in a field of a record.
#[derive(Clone, Copy, Debug)]
pub struct AppendRecord<'a> {
    kept: &'a HandoverRecord,
    done: u64,
}

impl<'a> AppendRecord<'a> {
    /// The field that counts them.
    pub const DONE: Field<u64> = Field::SECOND;

    /// `done` bytes are in the file already.
    pub fn new(kept: &'a HandoverRecord, done: u64) -> Self {
        Self { kept, done }
    }

    /// Counts `bytes` more as being in the file.
    #[must_use]
    pub fn after(self, bytes: usize) -> Self {
        Self {
            done: self.done + bytes as u64,
            ..self
        }
    }

    pub(super) fn add(&mut self, bytes: u32) {
        self.done += u64::from(bytes);
        self.kept.set(Self::DONE, self.done);
    }

    fn now(&self) -> Appended {
        Appended {
            record: self.kept.order(),
            before: self.done,
        }
    }
}

/// An update that the previous process has begun.
#[derive(Debug)]
pub struct BegunUpdate(Found<Begun>);

impl BegunUpdate {
    /// The file.
    pub fn inode(&self) -> InodeId {
        self.0.content.file
    }

    /// If it is a part of an append: the number of the record that counts the bytes, and how many
    /// are in the file if the update has succeeded.
    pub fn appended(&self) -> Option<(u64, u64)> {
        let appended = self.0.content.append?;
        let Update::Write { length, .. } = self.0.content.update else {
            return None;
        };
        Some((appended.record, appended.before + u64::from(length)))
    }
}

impl StorageClient {
    /// The updates that the previous process has begun. Each is returned once.
    pub fn begun(&self) -> Vec<BegunUpdate> {
        let begun = self.shared.options.handover.found(Kind::Update);
        begun.into_iter().map(BegunUpdate).collect()
    }

    /// Sends an update of the previous process again until its outcome is known, for up to `limit`
    /// after it was first sent.
    ///
    /// # Errors
    /// When it was refused, or when its outcome is still unknown at the deadline.
    pub async fn finish(&self, begun: &BegunUpdate, limit: Duration) -> Result<(), Status> {
        let (shared, content) = (&self.shared, &begun.0.content);
        let load = |location: Location| -> io::Result<_> {
            let pool = shared.endpoint.buffers();
            let bytes = shared.options.handover.load(pool, location, usize::MAX)?;
            Ok(common::buf::Payload::Buffer(bytes.freeze()))
        };
        let payload = content.payload.map(load).transpose();
        let payload = payload.map_err(|error| {
            let message = format!("the data of an earlier update cannot be read: {error}");
            Status::new(StatusCode::Internal, message)
        })?;
        let job = Job {
            layout: &content.layout,
            chunk: content.chunk,
            update: content.update,
            payload,
            checksum: content.checksum,
            guard: content.guard,
        };
        let age = Duration::from_nanos(monotonic_ns().saturating_sub(content.sent_ns));
        let deadline = shared.env.now() + limit.saturating_sub(age);
        let (done, _is_known) = shared
            .repeat(&job, content.tag, Some(age), None, deadline)
            .await;
        done.map(|_| ())
    }
}

impl super::Shared {
    /// Keeps an update that is about to be sent.
    pub(super) fn keep(
        &self,
        job: &Job<'_>,
        tag: UpdateTag,
        append: Option<&AppendRecord<'_>>,
    ) -> HandoverRecord {
        let handover = &self.options.handover;
        if !handover.is_kept() {
            return HandoverRecord::default();
        }
        let cancellation = job.program().map(|_| job.cancellation());
        let job = cancellation.as_ref().unwrap_or(job);
        let payload = job.buffer();
        let begun = Begun {
            file: job.file(),
            layout: job.layout.clone(),
            chunk: job.chunk,
            update: job.update,
            payload: payload.and_then(|payload| handover.location_of(payload)),
            checksum: job.checksum,
            guard: job.guard,
            tag,
            append: append.map(AppendRecord::now),
            sent_ns: monotonic_ns(),
        };
        handover.keep(Kind::Update, &begun)
    }
}
