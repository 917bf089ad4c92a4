//! Lists a part of a bucket, and makes the files of a data set as they should be (protocol DS13).
//!
//! The keys may come in any order. So the mover remembers a hash of each, and afterwards looks
//! which files have none. Nothing else is kept, and a listing that was interrupted begins again.

use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash, Hasher as _},
    sync::Arc,
    time::Duration,
};

use common::backoff::Backoff;
use types::{
    data_set::{DataSet, DataSetState, Listing},
    id::InodeId,
    rpc::meta::{
        DataSetChange, IMPORTED_MAX, ImportObjects, ImportRequest, ListDataSets, ListedObject,
        PruneObjects, PruneRequest, inodes_needed,
    },
    status::{Status, StatusCode},
    upload::UploadedFile,
};

use crate::{
    bucket::{Failure, PROBE},
    duty::Duty,
    files::Files,
    space::Space,
};

/// Objects that one transaction compares with the files. A bucket sends up to 1000.
const COMPARED_MAX: usize = 250;
/// Files in one page of the metadata server.
pub(crate) const PAGE: u32 = 1000;
/// If more than this part of the objects has vanished, no file is removed: the bucket may be
/// damaged or the wrong one.
const VANISHED_PART: u64 = 10;
/// For how long a request of a listing is repeated.
const PATIENCE: Duration = Duration::from_secs(20);
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// What a refresh does with the changes that it finds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    /// It only counts them.
    DryRun,
    /// It adds and replaces files, and removes none.
    Add,
    /// It also removes files, unless many objects have vanished.
    Apply,
    /// It removes them in any case.
    Force,
}

/// What the work needs.
#[derive(Clone, Debug)]
pub(crate) struct Refresher {
    pub(crate) duty: Duty,
    pub(crate) files: Arc<Files>,
    pub(crate) space: Arc<Space>,
}

/// The objects of a part of a data set, page by page.
pub(crate) struct Pages<'a> {
    tools: &'a Refresher,
    set: &'a DataSet,
    /// See `is_below`.
    part: &'a str,
    /// The token of the next page. `None` at the end.
    next: Option<Option<String>>,
}

impl Pages<'_> {
    /// The next objects, sorted, with keys relative to the data set. `None` at the end.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<ListedObject>>, Status> {
        let Some(token) = self.next.take() else {
            return Ok(None);
        };
        let (bucket, prefix) = self.tools.files.locate(&self.set.source)?;
        let (id, key, env) = (
            self.set.directory,
            format!("{prefix}{}", self.part),
            &self.tools.duty.client.env,
        );
        let (end, mut backoff) = (env.now() + PATIENCE, Backoff::new(PAUSE_MIN, PAUSE_MAX));
        let mut objects = loop {
            let found = if self.part.is_empty() || self.part.ends_with('/') {
                bucket.list(id, &key, token.as_deref()).await.map(|listed| {
                    self.next = listed.more.then_some(listed.token);
                    listed.objects
                })
            } else {
                bucket.head(id, &key).await.map(Vec::from_iter)
            };
            match found {
                Err(Failure::Again(_)) if env.now() < end => backoff.wait(env).await,
                found => break found?,
            }
        };
        // An empty object can stand for the directory itself.
        objects.retain(|object| object.key.starts_with(&key) && object.key.len() > prefix.len());
        for object in &mut objects {
            object.key.drain(..prefix.len());
        }
        objects.retain(|object| !is_probe(object));
        objects.sort_unstable_by(|one, other| one.key.cmp(&other.key));
        objects.dedup_by(|one, other| one.key == other.key);
        Ok(Some(objects))
    }
}

/// Whether a mover has made this object to try the bucket. Its name ends with the ids of a cluster
/// and of a directory.
fn is_probe(object: &ListedObject) -> bool {
    let ids = object
        .key
        .strip_prefix(PROBE)
        .and_then(|ids| ids.split_once('.'));
    object.length == 0
        && ids.is_some_and(|(cluster, directory)| {
            u128::from_str_radix(cluster, 16).is_ok() && directory.parse::<u64>().is_ok()
        })
}

/// Stands for a key or an object within this process.
pub(crate) fn hash_of(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

impl Refresher {
    /// The record of a data set, which may be a second old.
    pub(crate) async fn set(&self, id: InodeId) -> Result<DataSet, Status> {
        match self.space.set(id) {
            Some(set) => Ok(set),
            None => self.present(id).await,
        }
    }

    /// The same as it is now.
    pub(crate) async fn present(&self, id: InodeId) -> Result<DataSet, Status> {
        let mut sets = self.duty.ask::<ListDataSets>(&()).await?.into_iter();
        let found = sets
            .find(|(set, _)| set.directory == id)
            .map(|(set, _)| set);
        found.ok_or_else(|| Status::new(StatusCode::Stale, "the data set was removed"))
    }

    pub(crate) fn pages<'a>(&'a self, set: &'a DataSet, part: &'a str) -> Pages<'a> {
        Pages {
            tools: self,
            set,
            part,
            next: Some(None),
        }
    }

    /// Refreshes a part of a data set (`is_below`), and returns what was found.
    ///
    /// # Errors
    /// Those of the bucket; `Conflict` if too many objects have vanished; `Stale` if the data set
    /// is being removed.
    pub(crate) async fn refresh(
        &self,
        set: &DataSet,
        part: &str,
        mode: Mode,
        mut progress: impl FnMut(&Listing) + Send,
    ) -> Result<Listing, Status> {
        let (id, mut listing, mut keys) = (set.directory, Listing::default(), Vec::new());
        let mut request = ImportRequest {
            data_set: id,
            objects: Vec::new(),
            applies: mode != Mode::DryRun,
            listed_ns: 0,
        };
        request.listed_ns = self.duty.ask::<ImportObjects>(&request).await?.now_ns;
        let mut pages = self.pages(set, part);
        while let Some(objects) = pages.next().await? {
            keys.extend(objects.iter().map(|object| hash_of(&object.key)));
            self.import(&mut request, &objects, &mut listing).await?;
            progress(&listing);
            if set.state == DataSetState::Listing {
                self.duty
                    .change(id, DataSetChange::Listed(listing.clone(), false))
                    .await?;
            }
        }
        if mode == Mode::Add {
            return Ok(listing);
        }
        keys.sort_unstable();
        let (mut uploads, mut files) = (BTreeMap::new(), self.present(id).await?.files);
        let is_suspect = if set.options.uploads {
            uploads = self
                .unlisted(set, part, &mut keys, request.listed_ns)
                .await?;
            listing.vanished = uploads.values().filter(|it| it.has_object()).count() as u64;
            files = listing.vanished;
            // Programs of other clusters remove checkpoints all the time, but hardly all of them.
            keys.is_empty() && uploads.values().any(|file| file.version.is_some())
        } else {
            listing.vanished = self.sweep(id, part, &keys, None).await?;
            listing.vanished.saturating_mul(VANISHED_PART) > files
        };
        let (vanished, is_refused) = (
            listing.vanished,
            mode == Mode::Apply && set.is_named && is_suspect,
        );
        if request.applies && (vanished > 0 || set.options.uploads) && !is_refused {
            self.sweep(id, part, &keys, Some(request.listed_ns)).await?;
            for keys in Vec::from_iter(uploads.into_keys()).chunks(COMPARED_MAX) {
                self.prune(id, keys.to_vec(), request.listed_ns).await?;
            }
        }
        if part.is_empty() && request.applies {
            self.duty
                .change(id, DataSetChange::Listed(listing.clone(), true))
                .await?;
        }
        if is_refused {
            let message = format!(
                "{vanished} of {files} objects have vanished from the bucket, so no file was removed; if this is right, run `penstock admin dataset refresh --force`"
            );
            self.duty
                .change(id, DataSetChange::Failed(Some(message.clone())))
                .await?;
            return Err(Status::new(StatusCode::Conflict, message));
        }
        Ok(listing)
    }

    async fn import(
        &self,
        request: &mut ImportRequest,
        mut left: &[ListedObject],
        listing: &mut Listing,
    ) -> Result<(), Status> {
        while !left.is_empty() {
            let mut now = &left[..left.len().min(COMPARED_MAX)];
            while inodes_needed(now) > IMPORTED_MAX && now.len() > 1 {
                now = &now[..now.len() / 2];
            }
            request.objects = now.to_vec();
            let part = self.duty.ask::<ImportObjects>(request).await?.listing;
            left = &left[usize::try_from(part.found)
                .unwrap_or(usize::MAX)
                .clamp(1, now.len())..];
            listing.add(part);
        }
        Ok(())
    }

    /// What is known of the objects of a data set with `--upload` that a listing has not found.
    /// Adds those to `listed` that exist all the same.
    async fn unlisted(
        &self,
        set: &DataSet,
        part: &str,
        listed: &mut Vec<u64>,
        listed_ns: u64,
    ) -> Result<BTreeMap<String, UploadedFile>, Status> {
        let is_listed = |key: &str| listed.binary_search(&hash_of(key)).is_ok();
        // These include the objects from here, which have no other record until a refresh has seen
        // them.
        let mut known = self.duty.uploaded(set.directory, part).await?;
        known.retain(|key, file| {
            file.noted_ns < listed_ns && !file.is_under_way() && !is_listed(key)
        });
        // MinIO does not list `a/b` while there is an object `a`.
        let may_be_hidden = |key: &&String| {
            key.match_indices('/')
                .any(|(slash, _)| is_listed(&key[..slash]))
        };
        for key in Vec::from_iter(known.keys().filter(may_be_hidden).cloned()) {
            if self
                .pages(set, &key)
                .next()
                .await?
                .is_some_and(|objects| !objects.is_empty())
            {
                listed.push(hash_of(&key));
                known.remove(&key);
            }
        }
        listed.sort_unstable();
        Ok(known)
    }

    /// Removes the files of objects that a listing has not found.
    async fn prune(
        &self,
        data_set: InodeId,
        keys: Vec<String>,
        listed_ns: u64,
    ) -> Result<(), Status> {
        let mut request = PruneRequest {
            data_set,
            keys,
            listed_ns,
        };
        while !request.keys.is_empty() {
            let done = self.duty.ask::<PruneObjects>(&request).await? as usize;
            request.keys.drain(..done.clamp(1, request.keys.len()));
        }
        Ok(())
    }

    /// Counts the files whose keys were not listed. With the time of the listing, it also removes
    /// them.
    async fn sweep(
        &self,
        data_set: InodeId,
        part: &str,
        listed: &[u64],
        listed_ns: Option<u64>,
    ) -> Result<u64, Status> {
        let (mut count, mut after) = (0, Some(String::new()));
        while let Some(from) = after {
            let page = self.duty.objects(data_set, part, &from, PAGE).await?;
            let keys = page.files.into_iter().map(|(key, _)| key);
            let keys: Vec<String> = keys
                .filter(|key| listed.binary_search(&hash_of(key)).is_err())
                .collect();
            count += keys.len() as u64;
            if let Some(listed_ns) = listed_ns {
                self.prune(data_set, keys, listed_ns).await?;
            }
            after = page.next;
        }
        Ok(count)
    }
}
