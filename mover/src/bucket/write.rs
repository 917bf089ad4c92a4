//! The requests that create objects. None of them replaces an object that was not expected there
//! (protocol DS16).

use std::time::Duration;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use common::backoff::Backoff;
use http::{
    HeaderMap, HeaderName, Method,
    header::{ETAG, IF_MATCH, IF_NONE_MATCH},
};
use reqwest::Response;
use types::{checksum::Checksum, id::InodeId};

use super::{Bucket, Failure, header, modified_ns, path_of, read_text, text_of};
use crate::answers::{self, UploadedPart};

/// Says from which directory and which version of a file an object comes. So a mover recognizes an
/// object of its own, also if it has not got the reply.
const VERSION: HeaderName = HeaderName::from_static("x-amz-meta-penstock-version");
/// How often a request is sent before the file has to wait.
const ATTEMPTS: u32 = 4;
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(2);
const CHECKSUM: HeaderName = HeaderName::from_static("x-amz-checksum-crc32c");
const ENCRYPTION: HeaderName = HeaderName::from_static("x-amz-server-side-encryption");
const KMS_KEY: HeaderName = HeaderName::from_static("x-amz-server-side-encryption-aws-kms-key-id");
const ALGORITHM: HeaderName = HeaderName::from_static("x-amz-checksum-algorithm");

/// A new object.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NewObject<'a> {
    /// The directory that is uploaded.
    pub(crate) upload: InodeId,
    pub(crate) key: &'a str,
    /// What identifies the directory, `/`, and what identifies the version of the file.
    pub(crate) version: &'a str,
}

/// What the bucket has under the key of a new object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Present {
    /// Nothing.
    Nothing,
    /// This version of the file, with this entity tag.
    Same(String),
    /// Another version that was uploaded from the same directory.
    Own(String),
    /// An object that was not uploaded from here, and when it was made, in nanoseconds since 1970.
    Foreign(String, i64),
}

/// The checksum as the bucket expects it: the bytes of the number, most significant first, in
/// Base64.
fn checksum_of(data: &[u8]) -> String {
    BASE64_STANDARD.encode(Checksum::of(data).0.to_be_bytes())
}

impl Bucket {
    /// The headers that let a request fail unless the bucket has the object with this entity tag.
    /// Empty: unless it has none.
    fn condition(&self, replaces: &str) -> Result<HeaderMap, Failure> {
        if self.is_google() {
            // Cloud Storage documentation: Request preconditions, and XML API multipart uploads.
            return Err(Failure::Refused(format!(
                "{}: files cannot be uploaded to Google Cloud Storage, which would not protect existing objects; use another bucket",
                self.url
            )));
        }
        let mut headers = HeaderMap::new();
        match replaces {
            "" => headers.insert(IF_NONE_MATCH, header("*")?),
            etag => headers.insert(IF_MATCH, header(etag)?),
        };
        Ok(headers)
    }

    /// The headers of the request that begins an object.
    fn describe(&self, object: &NewObject<'_>) -> Result<HeaderMap, Failure> {
        let mut headers = HeaderMap::new();
        headers.insert(VERSION, header(object.version)?);
        if !self.config.kms_key.is_empty() {
            headers.insert(ENCRYPTION, header("aws:kms")?);
            headers.insert(KMS_KEY, header(&self.config.kms_key)?);
        }
        Ok(headers)
    }

    /// Creates an object with one request, or replaces the one with this entity tag. Returns the
    /// new entity tag.
    ///
    /// # Errors
    /// `Changed` if there is another object than expected.
    pub(crate) async fn put(
        &self,
        object: &NewObject<'_>,
        replaces: &str,
        data: Bytes,
    ) -> Result<String, Failure> {
        let mut headers = self.condition(replaces)?;
        headers.extend(self.describe(object)?);
        headers.insert(CHECKSUM, header(&checksum_of(&data))?);
        let url = path_of(object.key, &[]);
        let response = self.write(object, Method::PUT, &url, headers, data).await?;
        self.etag_of(&response)
    }

    /// Begins an object that is uploaded in parts. Returns the id of the upload.
    pub(crate) async fn begin(&self, object: &NewObject<'_>) -> Result<String, Failure> {
        // The object is completed with a condition.
        self.condition("")?;
        let mut headers = self.describe(object)?;
        headers.insert(ALGORITHM, header("CRC32C")?);
        let url = path_of(object.key, &[("uploads", "")]);
        let response = self.write(object, Method::POST, &url, headers, Bytes::new());
        let text = read_text(response.await?).await?;
        answers::upload_id(&text).map_err(|error| self.odd(&error))
    }

    /// Uploads a part. Numbers begin at 1.
    pub(crate) async fn put_part(
        &self,
        object: &NewObject<'_>,
        id: &str,
        number: u32,
        data: Bytes,
    ) -> Result<UploadedPart, Failure> {
        let (checksum, size) = (checksum_of(&data), data.len() as u64);
        let mut headers = HeaderMap::new();
        headers.insert(CHECKSUM, header(&checksum)?);
        let url = path_of(
            object.key,
            &[("partNumber", &number.to_string()), ("uploadId", id)],
        );
        let response = self.write(object, Method::PUT, &url, headers, data).await?;
        Ok(UploadedPart {
            number,
            etag: self.etag_of(&response)?,
            checksum: Some(checksum),
            size,
        })
    }

    /// The parts that the bucket has.
    ///
    /// # Errors
    /// `Changed` if it does not know the upload.
    pub(crate) async fn parts(
        &self,
        object: &NewObject<'_>,
        id: &str,
    ) -> Result<Vec<UploadedPart>, Failure> {
        let (mut found, mut after) = (Vec::new(), 0);
        loop {
            let url = path_of(
                object.key,
                &[("part-number-marker", &after.to_string()), ("uploadId", id)],
            );
            let headers = HeaderMap::new();
            let response = self.write(object, Method::GET, &url, headers, Bytes::new());
            let text = read_text(response.await?).await?;
            let (parts, next) = answers::parts(&text).map_err(|error| self.odd(&error))?;
            found.extend(parts);
            match next {
                Some(next) if next > after => after = next,
                _ => return Ok(found),
            }
        }
    }

    /// Makes an object of its parts. Only now it appears. Returns its entity tag.
    ///
    /// # Errors
    /// `Changed` if there is another object than expected.
    pub(crate) async fn complete(
        &self,
        object: &NewObject<'_>,
        replaces: &str,
        id: &str,
        parts: &[UploadedPart],
    ) -> Result<String, Failure> {
        let url = path_of(object.key, &[("uploadId", id)]);
        let body = Bytes::from(answers::complete(parts));
        let headers = self.condition(replaces)?;
        let response = self.write(object, Method::POST, &url, headers, body);
        let text = read_text(response.await?).await?;
        answers::completed(&text).map_err(|error| self.odd(&error))
    }

    /// Removes the parts of an object that was not completed.
    pub(crate) async fn abort(&self, object: &NewObject<'_>, id: &str) -> Result<(), Failure> {
        let url = path_of(object.key, &[("uploadId", id)]);
        let headers = HeaderMap::new();
        let aborted = self.write(object, Method::DELETE, &url, headers, Bytes::new());
        match aborted.await {
            Ok(_) | Err(Failure::Changed) => Ok(()),
            Err(failure) => Err(failure),
        }
    }

    /// Removes an object if it has this entity tag. Returns false if the service says that it has
    /// no such object.
    pub(crate) async fn remove(&self, object: &NewObject<'_>, etag: &str) -> Result<bool, Failure> {
        let (url, headers) = (path_of(object.key, &[]), self.condition(etag)?);
        match self
            .write(object, Method::DELETE, &url, headers, Bytes::new())
            .await
        {
            Ok(_) => Ok(true),
            Err(Failure::Changed) => Ok(false),
            Err(failure) => Err(failure),
        }
    }

    /// Makes sure that `remove` spares an object with another entity tag. The first call tries that
    /// with an empty object under this key.
    ///
    /// # Errors
    /// `Refused` if it does not, unless the configuration accepts that.
    pub(crate) async fn require_checked_deletes(
        &self,
        probe: &NewObject<'_>,
    ) -> Result<(), Failure> {
        let find_out = async || {
            match self.put(probe, "", Bytes::new()).await {
                // An earlier attempt may have left it.
                Ok(_) | Err(Failure::Changed) => {}
                Err(failure) => return Err(failure),
            }
            let is_accepted = self
                .remove(probe, "\"00000000000000000000000000000000\"")
                .await?;
            match self.present(probe).await? {
                Present::Nothing => Ok(false),
                // Its presence alone proves nothing, because a PUT can arrive late.
                Present::Same(etag) | Present::Own(etag) | Present::Foreign(etag, _) => {
                    self.remove(probe, &etag).await.map(|_| !is_accepted)
                }
            }
        };
        if self.config.unchecked_deletes || *self.checks_deletes.get_or_try_init(find_out).await? {
            return Ok(());
        }
        Err(Failure::Refused(format!(
            "{} ignores If-Match in a DELETE, so it could remove what was just written under the same name; \
             to accept that, set `unchecked_deletes = true` for this bucket in the configuration of the movers, and restart them",
            self.url
        )))
    }

    /// Looks which object is there now.
    pub(crate) async fn present(&self, object: &NewObject<'_>) -> Result<Present, Failure> {
        let url = path_of(object.key, &[]);
        let headers = HeaderMap::new();
        let head = self.write(object, Method::HEAD, &url, headers, Bytes::new());
        let response = match head.await {
            Ok(response) => response,
            Err(Failure::Changed) => return Ok(Present::Nothing),
            Err(failure) => return Err(failure),
        };
        let version = response.headers().get(VERSION);
        let version = version.and_then(|version| version.to_str().ok());
        let directory = |version: &str| version.split('/').next().map(str::to_owned);
        Ok(match version {
            Some(version) if version == object.version => Present::Same(self.etag_of(&response)?),
            Some(version) if directory(version) == directory(object.version) => {
                Present::Own(self.etag_of(&response)?)
            }
            _ => Present::Foreign(self.etag_of(&response)?, modified_ns(&response)),
        })
    }

    /// Sends a request, some times if necessary. If only the reply was lost, the next attempt fails
    /// with `Changed`.
    async fn write(
        &self,
        object: &NewObject<'_>,
        method: Method,
        url: &str,
        headers: HeaderMap,
        body: Bytes,
    ) -> Result<Response, Failure> {
        let mut backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
        for _ in 1..ATTEMPTS {
            let permit = self.pace.begin(body.len() as u64).await;
            let sent = self.send(method.clone(), url, headers.clone(), body.clone());
            let sent = self.counted(object.upload, sent.await);
            drop(permit);
            if !matches!(sent, Err(Failure::Again(_))) {
                return sent;
            }
            backoff.wait(&self.env).await;
        }
        let _permit = self.pace.begin(body.len() as u64).await;
        let sent = self.send(method, url, headers, body).await;
        self.counted(object.upload, sent)
    }

    fn etag_of(&self, response: &Response) -> Result<String, Failure> {
        let etag = text_of(response, ETAG).map(str::to_owned);
        etag.ok_or_else(|| self.odd("an answer has no entity tag"))
    }
}
