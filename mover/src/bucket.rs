//! Requests to one bucket. Only this file and `keys` know the library `object_store`, which finds
//! keys and signs requests. The requests are our own, because the library cannot express every key,
//! and repeats requests without counting them.
//!
//! Each method sends one request, and counts it for the data set. The callers decide what is
//! repeated. `write` has the requests that create objects, which are repeated there. `send` signs
//! requests, and says what their failures mean.

mod http_client;
mod keys;
mod pace;
mod send;
mod write;

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use common::{env::Env, sync::Mutex};
use http::{
    HeaderMap, HeaderValue, Method, StatusCode,
    header::{CONTENT_LENGTH, CONTENT_RANGE, ETAG, HeaderName, IF_MATCH, LAST_MODIFIED, RANGE},
};
use object_store::aws::{AmazonS3Builder, AwsCredentialProvider};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::Response;
use types::{
    data_set::DataSetUse,
    id::InodeId,
    rpc::meta::ListedObject,
    status::{Status, StatusCode as Code},
};

pub(crate) use self::write::{NewObject, Present};
use self::{
    http_client::Connector,
    keys::KeysFile,
    pace::{Limits, Pace},
};
use crate::{
    answers::{self, Listed},
    config::BucketConfig,
    uses::Uses,
};

/// The most bytes of a listing or an error that are read.
const TEXT_MAX: usize = 16 << 20;
/// Everything except the characters that are never encoded in a signed URL (RFC 3986, section 2.3).
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');
/// The characters that are encoded in the key of an object. Its slashes stay.
const ENCODED_KEY: &AsciiSet = &ENCODED.remove(b'/');

/// How the names of the objects begin with which movers try a bucket. They get no files.
pub(crate) const PROBE: &str = ".penstock-probe-";

/// Why a request to a bucket has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Failure {
    /// It may succeed if it is repeated.
    #[error("{0}")]
    Again(String),
    /// The keys are missing, wrong or expired. Reads wait for new ones, as in an outage.
    #[error("{0}; check the keys of this bucket in the configuration of the movers")]
    Keys(String),
    /// The keys do not allow this, or the object is archived.
    #[error("{0}")]
    Refused(String),
    /// The object has another entity tag, or does not exist any more.
    #[error("the object has changed or is gone; run `penstock admin dataset refresh`")]
    Changed,
}

impl From<Failure> for Status {
    fn from(failure: Failure) -> Self {
        let code = match failure {
            Failure::Again(_) => Code::BucketUnavailable,
            Failure::Keys(_) | Failure::Refused(_) => Code::BucketRefused,
            Failure::Changed => Code::Stale,
        };
        Self::new(code, failure.to_string())
    }
}

/// A part of an object.
#[derive(Clone, Debug)]
pub(crate) struct Part<'a> {
    /// The data set that pays for it.
    pub(crate) set: InodeId,
    pub(crate) key: &'a str,
    pub(crate) etag: &'a str,
    /// The length of the whole object.
    pub(crate) length: u64,
    /// Which bytes.
    pub(crate) range: Range<u64>,
    /// The id of the version, if it is not the newest one.
    pub(crate) version: Option<&'a str>,
    /// No program waits for it.
    pub(crate) is_ahead: bool,
}

/// The client of one bucket. Each method sends one request and counts it.
#[derive(Debug)]
pub(crate) struct Bucket {
    /// For example `s3://lake`.
    url: String,
    config: BucketConfig,
    /// The region that the configuration names, until the service names another one.
    region: Mutex<String>,
    /// `None` for a public bucket.
    keys: Option<AwsCredentialProvider>,
    /// Where they come from, if that is a file.
    keys_file: Option<Arc<KeysFile>>,
    http: reqwest::Client,
    uploader: reqwest::Client,
    uses: Arc<Uses>,
    env: Env,
    pub(crate) pace: Pace,
    /// Whether the service checks the condition of a DELETE.
    checks_deletes: tokio::sync::OnceCell<bool>,
}

impl Bucket {
    /// Opens the bucket with this name. Sends no request.
    pub(crate) fn open(
        env: &Env,
        name: &str,
        config: &BucketConfig,
        uses: &Arc<Uses>,
    ) -> Result<Self, Failure> {
        let has_file = !config.anonymous && !config.keys.as_os_str().is_empty();
        let keys_file =
            has_file.then(|| Arc::new(KeysFile::new(env, &config.keys, &config.profile)));
        let keys: Option<AwsCredentialProvider> = if config.anonymous {
            None
        } else if let Some(file) = &keys_file {
            Some(file.clone())
        } else {
            let found = AmazonS3Builder::from_env()
                .with_bucket_name(name)
                .with_region(&*config.region)
                .with_http_connector(Connector)
                .build();
            let found = found.map_err(|error| Failure::Refused(error.to_string()))?;
            Some(found.credentials().clone())
        };
        let broken = |error: reqwest::Error| Failure::Refused(with_causes(&error));
        let limits = Limits {
            requests: config.requests_max,
            requests_per_second: config.requests_per_second,
            bytes_per_second: config.bytes_per_second,
        };
        Ok(Self {
            url: format!("s3://{name}"),
            config: config.clone(),
            region: Mutex::new(config.region.clone()),
            keys,
            keys_file,
            http: http_client::client().map_err(broken)?,
            uploader: http_client::uploader().map_err(broken)?,
            uses: uses.clone(),
            env: env.clone(),
            pace: Pace::new(env, limits),
            checks_deletes: tokio::sync::OnceCell::new(),
        })
    }

    fn is_google(&self) -> bool {
        self.config.endpoint.contains("storage.googleapis.com")
    }

    /// Requests a part of an object, and passes its bytes to `take`. Whatever fails, the bytes that
    /// were passed on are right.
    pub(crate) async fn get(
        &self,
        part: &Part<'_>,
        mut take: impl FnMut(&[u8]) + Send,
    ) -> Result<(), Failure> {
        let wanted = part.range.end - part.range.start;
        let _permit = if part.is_ahead {
            self.pace.begin_behind(wanted).await
        } else {
            self.pace.begin(wanted).await
        };
        self.uses.count(part.set, |uses| uses.gets += 1);
        let version = part.version.map(|id| ("versionId", id));
        let url = path_of(part.key, version.as_slice());
        let mut headers = HeaderMap::new();
        let range = format!("bytes={}-{}", part.range.start, part.range.end - 1);
        headers.insert(RANGE, header(&range)?);
        // SeaweedFS compares this with the newest version. The entity tag of the answer is checked
        // in any case.
        if part.version.is_none() {
            headers.insert(IF_MATCH, header(part.etag)?);
        }
        let sent = self.send(Method::GET, &url, headers, Bytes::new()).await;
        let response = self.counted(part.set, sent)?;
        self.check_part(part, &response)
            .map_err(|failure| self.failed(part.set, failure))?;
        let (mut left, mut response) = (wanted, response);
        while left > 0 {
            let next = response.chunk().await.map_err(|error| {
                let message = format!(
                    "{}: the connection broke: {}",
                    self.url,
                    with_causes(&error)
                );
                self.failed(part.set, Failure::Again(message))
            })?;
            let Some(next) = next else {
                let message = format!("{} has sent {left} bytes too few", self.url);
                return Err(self.failed(part.set, Failure::Again(message)));
            };
            // A server may ignore the end of the range.
            let length = (next.len() as u64).min(left);
            let bytes = &next[..usize::try_from(length).unwrap_or(next.len())];
            take(bytes);
            left -= length;
            self.uses
                .count(part.set, |uses| uses.fetched_bytes += length);
        }
        Ok(())
    }

    /// Some servers ignore `If-Match` or `Range`.
    fn check_part(&self, part: &Part<'_>, response: &Response) -> Result<(), Failure> {
        let text = |name| text_of(response, name);
        if text(ETAG).is_some_and(|etag| etag != part.etag) {
            return Err(Failure::Changed);
        }
        let is_right = match response.status() {
            StatusCode::PARTIAL_CONTENT => {
                let last = part.range.end - 1;
                let expected = format!("bytes {}-{last}/{}", part.range.start, part.length);
                text(CONTENT_RANGE) == Some(&*expected)
            }
            _ => {
                let length = part.length.to_string();
                part.range == (0..part.length) && text(CONTENT_LENGTH) == Some(&*length)
            }
        };
        if is_right && text(ETAG).is_some() {
            Ok(())
        } else {
            Err(Failure::Again(format!(
                "{}: the answer has no entity tag, or not the range that was asked for",
                self.url
            )))
        }
    }

    /// A page of the objects whose keys begin with `prefix`, after the page that gave this token.
    /// It can be empty although more follow.
    pub(crate) async fn list(
        &self,
        set: InodeId,
        prefix: &str,
        token: Option<&str>,
    ) -> Result<Listed, Failure> {
        let mut query = vec![("encoding-type", "url"), ("list-type", "2")];
        query.extend((!prefix.is_empty()).then_some(("prefix", prefix)));
        query.extend(token.map(|token| ("continuation-token", token)));
        let listed = self.listing(set, &query).await?;
        let listed = answers::parse(&listed).map_err(|error| self.failed(set, self.odd(&error)))?;
        if listed.more
            && listed
                .token
                .as_deref()
                .is_none_or(|next| Some(next) == token)
        {
            return Err(self.failed(set, self.odd("its listing does not say where it continues")));
        }
        Ok(listed)
    }

    async fn listing(&self, set: InodeId, query: &[(&str, &str)]) -> Result<String, Failure> {
        let _permit = self.pace.begin(0).await;
        self.uses.count(set, |uses| uses.lists += 1);
        let sent = self
            .send(
                Method::GET,
                &path_of("", query),
                HeaderMap::new(),
                Bytes::new(),
            )
            .await;
        let text = read_text(self.counted(set, sent)?).await;
        self.counted(set, text)
    }

    /// The id of the version of an object that has this entity tag. `None` if the bucket keeps no
    /// versions, or does not show them.
    pub(crate) async fn find_version(
        &self,
        set: InodeId,
        key: &str,
        etag: &str,
    ) -> Result<Option<String>, Failure> {
        match self
            .listing(set, &[("prefix", key), ("versions", "")])
            .await
        {
            Ok(text) => Ok(answers::version_with(&text, key, etag)),
            Err(Failure::Refused(_)) => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    /// The object with this key, as a listing would show it. It counts as one.
    pub(crate) async fn head(
        &self,
        set: InodeId,
        key: &str,
    ) -> Result<Option<ListedObject>, Failure> {
        let _permit = self.pace.begin(0).await;
        self.uses.count(set, |uses| uses.lists += 1);
        let response = match self
            .send(
                Method::HEAD,
                &path_of(key, &[]),
                HeaderMap::new(),
                Bytes::new(),
            )
            .await
        {
            Err(Failure::Changed) => return Ok(None),
            sent => self.counted(set, sent)?,
        };
        let length = text_of(&response, CONTENT_LENGTH).and_then(|length| length.parse().ok());
        // Some services answer for directories too, without these headers.
        Ok(length
            .zip(text_of(&response, ETAG))
            .map(|(length, etag)| ListedObject {
                key: key.to_owned(),
                length,
                etag: etag.to_owned(),
                modified_ns: modified_ns(&response),
            }))
    }

    fn odd(&self, what: &str) -> Failure {
        Failure::Again(format!("{}: {what}", self.url))
    }

    fn counted<T>(&self, set: InodeId, sent: Result<T, Failure>) -> Result<T, Failure> {
        sent.map_err(|failure| self.failed(set, failure))
    }

    fn failed(&self, set: InodeId, failure: Failure) -> Failure {
        self.uses
            .count(set, |uses: &mut DataSetUse| uses.failures += 1);
        tracing::debug!(%failure, "a request to a bucket has failed");
        failure
    }
}

/// The part of a URL that follows the bucket.
fn path_of(key: &str, query: &[(&str, &str)]) -> String {
    let mut path = utf8_percent_encode(key, ENCODED_KEY).to_string();
    for (number, (name, value)) in query.iter().enumerate() {
        let separator = if number == 0 { '?' } else { '&' };
        path = format!(
            "{path}{separator}{name}={}",
            utf8_percent_encode(value, ENCODED)
        );
    }
    path
}

/// When an object was made, in nanoseconds since 1970, rounded to seconds. 0 if the answer does not
/// say.
fn modified_ns(response: &Response) -> i64 {
    let time = text_of(response, LAST_MODIFIED)
        .and_then(|time| chrono::DateTime::parse_from_rfc2822(time).ok());
    time.and_then(|time| time.timestamp_nanos_opt())
        .unwrap_or_default()
}

fn text_of(response: &Response, name: HeaderName) -> Option<&str> {
    response.headers().get(name)?.to_str().ok()
}

fn header(value: &str) -> Result<HeaderValue, Failure> {
    HeaderValue::from_str(value)
        .map_err(|_| Failure::Refused(format!("`{value}` cannot be sent in a header")))
}

async fn read_text(mut response: Response) -> Result<String, Failure> {
    let broken = |error| Failure::Again(format!("the connection broke: {}", with_causes(&error)));
    let mut text = Vec::new();
    while let Some(next) = response.chunk().await.map_err(broken)? {
        if text.len() + next.len() > TEXT_MAX {
            return Err(Failure::Again("the answer is too long".to_owned()));
        }
        text.extend_from_slice(&next);
    }
    String::from_utf8(text).map_err(|_| Failure::Again("the answer is not UTF-8".to_owned()))
}

/// The message of an error alone often says nothing.
fn with_causes(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(next) = cause {
        let next_text = next.to_string();
        if !text.contains(&next_text) {
            text = format!("{text}: {next_text}");
        }
        cause = next.source();
    }
    text
}
