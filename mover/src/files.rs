//! The files of data sets: which object each stands for, and where its chunks are. This never
//! changes, so it is asked for once.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use client::Client;
use common::{env::Instant, sync::Mutex};
use types::{
    data_set::{SOURCE_ATTRIBUTE, Source},
    id::InodeId,
    layout::Layout,
    rpc::meta::{GetAttr, GetXattr, InodeRequest, XattrRequest},
    status::{Status, StatusCode},
    user::Identity,
};

use crate::{
    bucket::{Bucket, Failure},
    config::BucketConfig,
    uses::Uses,
};

/// How many files are remembered.
const KNOWN_MAX: usize = 100_000;

/// A file, and the object that it stands for.
#[derive(Debug)]
pub(crate) struct SourceFile {
    pub(crate) inode: InodeId,
    pub(crate) set: InodeId,
    pub(crate) layout: Layout,
    pub(crate) length: u64,
    pub(crate) bucket: Arc<Bucket>,
    pub(crate) key: String,
    pub(crate) etag: String,
    /// The id of its version in the bucket, once the object has been replaced.
    pub(crate) version: Mutex<Option<String>>,
}

impl SourceFile {
    /// The bytes of the object that a chunk holds.
    pub(crate) fn range_of(&self, index: u32) -> Range<u64> {
        let size = u64::from(self.layout.chunk_size);
        let start = (u64::from(index) * size).min(self.length);
        start..(start + size).min(self.length)
    }
}

/// A cache of the object and the layout that belong to each file of a data set.
#[derive(Debug)]
pub(crate) struct Files {
    client: Client,
    config: BTreeMap<String, BucketConfig>,
    uses: Arc<Uses>,
    buckets: Mutex<BTreeMap<String, Arc<Bucket>>>,
    known: Mutex<BTreeMap<InodeId, Arc<SourceFile>>>,
}

impl Files {
    pub(crate) fn new(
        client: &Client,
        config: &BTreeMap<String, BucketConfig>,
        uses: &Arc<Uses>,
    ) -> Self {
        Self {
            client: client.clone(),
            config: config.clone(),
            uses: uses.clone(),
            buckets: Mutex::default(),
            known: Mutex::default(),
        }
    }

    /// Splits a URL into the bucket and the key.
    pub(crate) fn locate<'a>(&self, url: &'a str) -> Result<(Arc<Bucket>, &'a str), Status> {
        let split = url
            .strip_prefix("s3://")
            .and_then(|url| url.split_once('/'));
        let (name, key) = split.ok_or_else(|| {
            let message = format!("`{url}` is not the URL of an object");
            Status::new(StatusCode::InvalidArgument, message)
        })?;
        Ok((self.bucket(name)?, key))
    }

    fn bucket(&self, name: &str) -> Result<Arc<Bucket>, Failure> {
        let mut buckets = self.buckets.lock();
        if let Some(bucket) = buckets.get(name) {
            return Ok(bucket.clone());
        }
        let config = self.config.get(&format!("s3://{name}"));
        let config = config.cloned().unwrap_or_default();
        let bucket = Bucket::open(&self.client.env, name, &config, &self.uses)?;
        let bucket = Arc::new(bucket);
        buckets.insert(name.to_owned(), bucket.clone());
        Ok(bucket)
    }

    /// One line for each bucket that is in use.
    pub(crate) fn paces(&self) -> String {
        let buckets = self.buckets.lock();
        let lines = buckets.iter().map(|(name, bucket)| {
            let (under_way, allowed) = bucket.pace.now();
            format!("s3://{name}: {under_way} of {allowed} requests")
        });
        lines.collect::<Vec<_>>().join(", ")
    }

    /// The file with this inode.
    ///
    /// # Errors
    /// `InvalidArgument` when the file belongs to no data set; `Stale` when it was removed.
    pub(crate) async fn get(
        &self,
        inode: InodeId,
        deadline: Instant,
    ) -> Result<Arc<SourceFile>, Status> {
        if let Some(known) = self.known.lock().get(&inode) {
            return Ok(known.clone());
        }
        let (root, request) = (Identity::root(), InodeRequest { inode });
        let attribute = XattrRequest {
            inode,
            name: SOURCE_ATTRIBUTE.to_vec(),
        };
        let meta = &self.client.meta;
        let (found, source) = tokio::join!(
            meta.call_until::<GetAttr>(&root, &request, deadline),
            meta.call_until::<GetXattr>(&root, &attribute, deadline),
        );
        let found = found?;
        // Users can give other files such an attribute, but these do not belong to a data set.
        let (Some(set), Some(layout)) = (found.data_set, found.layout()) else {
            let message = format!("inode {inode} is no file of a data set");
            return Err(Status::new(StatusCode::InvalidArgument, message));
        };
        let source = Source::of_attribute(&source?).ok_or_else(|| {
            let message = format!("the source of inode {inode} cannot be read");
            Status::new(StatusCode::Internal, message)
        })?;
        let (bucket, key) = self.locate(&source.url)?;
        let file = Arc::new(SourceFile {
            inode,
            set,
            layout: layout.clone(),
            length: found.length(),
            bucket,
            key: key.to_owned(),
            etag: source.etag,
            version: Mutex::default(),
        });
        let mut known = self.known.lock();
        if known.len() >= KNOWN_MAX {
            known.clear();
        }
        known.insert(inode, file.clone());
        Ok(file)
    }

    /// The file was removed.
    pub(crate) fn forget(&self, inode: InodeId) {
        self.known.lock().remove(&inode);
    }
}
