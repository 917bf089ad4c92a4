//! Signs and sends requests, and says what their failures mean (Amazon S3 API Reference: Error
//! responses).

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, StatusCode,
    header::{ACCEPT_ENCODING, CONTENT_LENGTH},
};
use object_store::{
    aws::{AwsAuthorizer, AwsCredential},
    client::HttpRequestBody,
};
use reqwest::Response;

use super::{Bucket, Failure, read_text, text_of, with_causes};
use crate::answers;

/// How long a request that changes something may take, and 10 s for each MB.
const WRITE_LIMIT: Duration = Duration::from_secs(120);
const REGION: HeaderName = HeaderName::from_static("x-amz-bucket-region");
const PAYER: HeaderName = HeaderName::from_static("x-amz-request-payer");
/// The codes of errors that new keys end.
const BAD_KEYS: [&str; 5] = [
    "ExpiredToken",
    "InvalidAccessKeyId",
    "InvalidToken",
    "SignatureDoesNotMatch",
    "TokenRefreshRequired",
];

impl Bucket {
    /// Sends a request, and turns the answers of a failure into one. `path` is the result of
    /// `path_of`.
    pub(super) async fn send(
        &self,
        method: Method,
        path: &str,
        headers: HeaderMap,
        body: Bytes,
    ) -> Result<Response, Failure> {
        let region = self.region.lock().clone();
        let url = format!("{}{path}", self.base(&region));
        let keys = self.keys().await?;
        let mut request = http::Request::new(HttpRequestBody::empty());
        // For example a name of a bucket with a space.
        let invalid =
            |_| Failure::Refused(self.about("its name or its endpoint is not valid in a URL"));
        *request.uri_mut() = url.parse().map_err(invalid)?;
        *request.method_mut() = method.clone();
        *request.headers_mut() = headers;
        if self.config.requester_pays {
            request
                .headers_mut()
                .insert(PAYER, HeaderValue::from_static("requester"));
        }
        if let Some(keys) = &keys {
            // Content has a checksum of its own, which the bucket verifies.
            let signer = AwsAuthorizer::new(keys, "s3", &region).with_sign_payload(body.is_empty());
            let signed = signer.try_authorize(&mut request, None);
            signed.map_err(|error| Failure::Refused(self.about(&error.to_string())))?;
        }
        if self.is_google() {
            // Google decompresses some objects for those who do not accept gzip, and then ignores
            // the range. It also changes this header on the way, so it must not be signed (Cloud
            // Storage documentation: Transcoding of gzip-compressed files).
            let gzip = HeaderValue::from_static("gzip");
            request.headers_mut().insert(ACCEPT_ENCODING, gzip);
        }
        let sent = if [Method::GET, Method::HEAD].contains(&method) {
            self.http.request(method, url)
        } else {
            // Some services refuse such requests without this header, and HTTP libraries leave it
            // out if it is 0.
            let length = HeaderValue::from(body.len());
            request.headers_mut().insert(CONTENT_LENGTH, length);
            let limit = WRITE_LIMIT + Duration::from_micros(10 * body.len() as u64);
            self.uploader.request(method, url).timeout(limit)
        };
        let sent = sent.headers(request.headers().clone()).body(body);
        let response = sent.send().await.map_err(|error| {
            self.pace.slow_down();
            self.odd(&format!("it does not answer: {}", with_causes(&error)))
        })?;
        if response.status().is_success() {
            Ok(response)
        } else {
            Err(self
                .failure(response, path.starts_with('?'), &region, keys.as_deref())
                .await)
        }
    }

    fn about(&self, what: &str) -> String {
        format!("{}: {what}", self.url)
    }

    /// Where the keys of objects begin: `https://host/lake/`.
    fn base(&self, region: &str) -> String {
        let name = self.url.trim_start_matches("s3://");
        match self.config.endpoint.trim_end_matches('/') {
            // A name with dots does not fit into the certificate of the service.
            "" if name.contains('.') => format!("https://s3.{region}.amazonaws.com/{name}/"),
            "" => format!("https://{name}.s3.{region}.amazonaws.com/"),
            endpoint => format!("{endpoint}/{name}/"),
        }
    }

    async fn keys(&self) -> Result<Option<Arc<AwsCredential>>, Failure> {
        let Some(keys) = &self.keys else {
            return Ok(None);
        };
        let missing = |error| Failure::Keys(self.about(&format!("there are no keys: {error}")));
        keys.get_credential().await.map(Some).map_err(missing)
    }

    /// What an answer means whose request was signed for this region and with these keys.
    async fn failure(
        &self,
        response: Response,
        is_list: bool,
        region: &str,
        keys: Option<&AwsCredential>,
    ) -> Failure {
        let status = response.status();
        // It becomes a part of a host name.
        let is_name = |named: &&str| {
            !named.is_empty()
                && named
                    .bytes()
                    .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
        };
        let moved = text_of(&response, REGION)
            .filter(is_name)
            .filter(|named| *named != region);
        if let Some(moved) =
            moved.filter(|_| status.is_redirection() || status == StatusCode::BAD_REQUEST)
        {
            moved.clone_into(&mut self.region.lock());
            return self.odd(&format!("it is in the region {moved}"));
        }
        let reason = answers::error_of(&read_text(response).await.unwrap_or_default());
        let message = self.about(&format!("{status}{reason}"));
        match status {
            // With 409, another request for the same object was under way.
            StatusCode::NOT_FOUND | StatusCode::PRECONDITION_FAILED | StatusCode::CONFLICT
                if !is_list && !reason.contains("NoSuchBucket") =>
            {
                Failure::Changed
            }
            StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE => {
                self.pace.slow_down();
                Failure::Again(message)
            }
            StatusCode::NOT_IMPLEMENTED => Failure::Refused(message),
            _ if status.is_server_error() || status == StatusCode::REQUEST_TIMEOUT => {
                Failure::Again(message)
            }
            _ if self
                .keys_file
                .as_ref()
                .zip(keys)
                .is_some_and(|(file, keys)| file.replace(keys)) =>
            {
                Failure::Again(message)
            }
            _ if BAD_KEYS.iter().any(|code| reason.contains(code)) => Failure::Keys(message),
            _ => Failure::Refused(message),
        }
    }
}
