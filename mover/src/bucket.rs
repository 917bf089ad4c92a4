//! Requests to one bucket. Only this file and `keys` know the library `object_store`, which finds keys and signs requests. The requests are
//! our own, because the library cannot express every key, and repeats requests without counting them.
//!
//! Each method sends one request, and counts it for the data set. The callers decide what is repeated. `write` has the requests that create
//! objects, which are repeated there.

mod write;

use std::{ops::Range, sync::Arc, time::Duration};

use bytes::Bytes;
use common::env::Env;
use http::{
    HeaderMap, HeaderValue, Method, StatusCode,
    header::{ACCEPT_ENCODING, CONTENT_LENGTH, CONTENT_RANGE, ETAG, IF_MATCH, RANGE},
};
use object_store::{
    aws::{AmazonS3Builder, AwsAuthorizer, AwsCredentialProvider},
    client::HttpRequestBody,
};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::Response;
use types::{
    data_set::DataSetUse,
    id::InodeId,
    status::{Status, StatusCode as Code},
};

pub(crate) use self::write::{NewObject, Present};
use crate::{
    answers::{self, Listed},
    config::BucketConfig,
    http_client::{self, Connector},
    keys::KeysFile,
    pace::{Limits, Pace},
    uses::Uses,
};

/// How long a request that changes something may take, and 10 s for each MB.
const WRITE_LIMIT: Duration = Duration::from_secs(120);
/// The most bytes of a listing or an error that are read.
const TEXT_MAX: usize = 16 << 20;
/// Everything except the characters that are never encoded in a signed URL (RFC 3986, section 2.3).
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');
/// The same for keys, whose slashes stay.
const ENCODED_KEY: &AsciiSet = &ENCODED.remove(b'/');

/// Why a request to a bucket has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Failure {
    /// It may succeed if it is repeated.
    #[error("{0}")]
    Again(String),
    /// The keys are wrong or do not allow this, or the object is archived.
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
            Failure::Refused(_) => Code::BucketRefused,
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
}

/// See the module documentation.
#[derive(Debug)]
pub(crate) struct Bucket {
    /// For example `s3://lake`.
    url: String,
    /// Where the keys begin: `https://host/lake/`.
    base: String,
    region: String,
    /// `None` for a public bucket.
    keys: Option<AwsCredentialProvider>,
    http: reqwest::Client,
    uploader: reqwest::Client,
    uses: Arc<Uses>,
    env: Env,
    pub(crate) pace: Pace,
}

impl Bucket {
    /// Opens the bucket with this name. Sends no request.
    pub(crate) fn open(
        env: &Env,
        name: &str,
        config: &BucketConfig,
        uses: &Arc<Uses>,
    ) -> Result<Self, Failure> {
        let keys: Option<AwsCredentialProvider> = if config.anonymous {
            None
        } else if config.keys.as_os_str().is_empty() {
            let found = AmazonS3Builder::from_env()
                .with_bucket_name(name)
                .with_region(&*config.region)
                .with_http_connector(Connector)
                .build();
            let found = found.map_err(|error| Failure::Refused(error.to_string()))?;
            Some(found.credentials().clone())
        } else {
            Some(Arc::new(KeysFile::new(env, &config.keys, &config.profile)))
        };
        let base = match config.endpoint.trim_end_matches('/') {
            // A name with dots does not fit into the certificate of the service.
            "" if name.contains('.') => {
                format!("https://s3.{}.amazonaws.com/{name}/", config.region)
            }
            "" => format!("https://{name}.s3.{}.amazonaws.com/", config.region),
            endpoint => format!("{endpoint}/{name}/"),
        };
        let broken = |error: reqwest::Error| Failure::Refused(with_causes(&error));
        let limits = Limits {
            requests: config.requests_max,
            requests_per_second: config.requests_per_second,
            bytes_per_second: config.bytes_per_second,
        };
        Ok(Self {
            url: format!("s3://{name}"),
            base,
            region: config.region.clone(),
            keys,
            http: http_client::client().map_err(broken)?,
            uploader: http_client::uploader().map_err(broken)?,
            uses: uses.clone(),
            env: env.clone(),
            pace: Pace::new(env, limits),
        })
    }

    fn is_google(&self) -> bool {
        self.base.contains("storage.googleapis.com")
    }

    fn url_of(&self, key: &str) -> String {
        format!("{}{}", self.base, utf8_percent_encode(key, ENCODED_KEY))
    }

    /// Requests a part of an object, and passes its bytes to `take`. Whatever fails, the bytes that were passed on are right.
    pub(crate) async fn get(
        &self,
        part: &Part<'_>,
        mut take: impl FnMut(&[u8]) + Send,
    ) -> Result<(), Failure> {
        let wanted = part.range.end - part.range.start;
        let _permit = self.pace.begin(wanted).await;
        self.uses.count(part.set, |uses| uses.gets += 1);
        let url = self.url_of(part.key);
        let mut headers = HeaderMap::new();
        let range = format!("bytes={}-{}", part.range.start, part.range.end - 1);
        headers.insert(RANGE, header(&range)?);
        headers.insert(IF_MATCH, header(part.etag)?);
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
        let text = |name| {
            let value = response.headers().get(name);
            value.and_then(|value: &HeaderValue| value.to_str().ok())
        };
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
        match is_right && text(ETAG).is_some() {
            true => Ok(()),
            false => Err(Failure::Again(format!(
                "{}: the answer has no entity tag, or not the range that was asked for",
                self.url
            ))),
        }
    }

    /// A page of the objects whose keys begin with `prefix`, after the key `after`, or after the page that gave this token. It can be empty
    /// although more follow.
    pub(crate) async fn list(
        &self,
        set: InodeId,
        prefix: &str,
        after: &str,
        token: Option<&str>,
    ) -> Result<Listed, Failure> {
        let _permit = self.pace.begin(0).await;
        self.uses.count(set, |uses| uses.lists += 1);
        let mut query = vec![("encoding-type", "url"), ("list-type", "2")];
        if !prefix.is_empty() {
            query.push(("prefix", prefix));
        }
        match token {
            Some(token) => query.push(("continuation-token", token)),
            None if after.is_empty() => {}
            None => query.push(("start-after", after)),
        }
        let query: Vec<String> = query
            .into_iter()
            .map(|(name, value)| format!("{name}={}", utf8_percent_encode(value, ENCODED)))
            .collect();
        let url = format!("{}?{}", self.base, query.join("&"));
        let headers = HeaderMap::new();
        let sent = self.send(Method::GET, &url, headers, Bytes::new()).await;
        let response = self.counted(set, sent)?;
        let text = read_text(response).await;
        let listed = text.and_then(|text| {
            let wrong = |error| Failure::Again(format!("{}: {error}", self.url));
            answers::parse(&text).map_err(wrong)
        });
        listed.map_err(|failure| self.failed(set, failure))
    }

    /// Sends a request, and turns the answers of a failure into one.
    async fn send(
        &self,
        method: Method,
        url: &str,
        headers: HeaderMap,
        body: Bytes,
    ) -> Result<Response, Failure> {
        let about = |what: &str| format!("{}: {what}", self.url);
        let mut request = http::Request::new(HttpRequestBody::empty());
        *request.uri_mut() = url.parse().map_err(|_| {
            // For example a name of a bucket with a space.
            Failure::Refused(about("its name or its endpoint is not valid in a URL"))
        })?;
        *request.method_mut() = method.clone();
        *request.headers_mut() = headers;
        if let Some(keys) = &self.keys {
            let keys = keys.get_credential().await;
            let keys = keys
                .map_err(|error| Failure::Refused(about(&format!("there are no keys; set `keys` for this bucket in the configuration of the movers: {error}"))))?;
            let signer = AwsAuthorizer::new(&keys, "s3", &self.region);
            // Content has a checksum of its own, which the bucket verifies.
            let signed = signer
                .with_sign_payload(body.is_empty())
                .try_authorize(&mut request, None);
            signed.map_err(|error| Failure::Refused(about(&error.to_string())))?;
        }
        if self.is_google() {
            // Google decompresses some objects for those who do not accept gzip, and then ignores the range. It also changes this header on
            // the way, so it must not be signed (Cloud Storage documentation: Transcoding of gzip-compressed files).
            let gzip = HeaderValue::from_static("gzip");
            request.headers_mut().insert(ACCEPT_ENCODING, gzip);
        }
        let sent = match [Method::GET, Method::HEAD].contains(&method) {
            true => self.http.request(method, url),
            false => {
                // Some services refuse such requests without this header, and HTTP libraries leave it out if it is 0.
                let length = HeaderValue::from(body.len());
                request.headers_mut().insert(CONTENT_LENGTH, length);
                let limit = WRITE_LIMIT + Duration::from_micros(10 * body.len() as u64);
                self.uploader.request(method, url).timeout(limit)
            }
        };
        let sent = sent.headers(request.headers().clone()).body(body);
        let response = sent.send().await.map_err(|error| {
            self.pace.slow_down();
            Failure::Again(about(&format!(
                "it does not answer: {}",
                with_causes(&error)
            )))
        })?;
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let reason = read_text(response).await.unwrap_or_default();
        let reason = answers::error_of(&reason);
        // With 409, another request for the same object was under way.
        let is_changed = matches!(
            status,
            StatusCode::NOT_FOUND | StatusCode::PRECONDITION_FAILED | StatusCode::CONFLICT
        );
        let is_list = url[self.base.len()..].starts_with('?');
        if is_changed && !is_list && !reason.contains("NoSuchBucket") {
            return Err(Failure::Changed);
        }
        let message = about(&format!("{status}{reason}"));
        Err(match status {
            StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE => {
                self.pace.slow_down();
                Failure::Again(message)
            }
            StatusCode::REQUEST_TIMEOUT => Failure::Again(message),
            _ if status.is_server_error() => Failure::Again(message),
            _ => Failure::Refused(message),
        })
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
