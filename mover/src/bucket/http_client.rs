//! The HTTP client for buckets. The library `object_store` uses it too, to ask for the keys of a
//! machine's role.

use std::time::Duration;

use async_trait::async_trait;
use object_store::{
    ClientOptions,
    client::{
        HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    },
};

const CONNECT_LIMIT: Duration = Duration::from_secs(5);
/// A response that makes no progress for this long counts as broken.
const STALL_LIMIT: Duration = Duration::from_secs(10);

/// A new client, with connections of its own, for requests without content.
pub(super) fn client() -> reqwest::Result<reqwest::Client> {
    builder().read_timeout(STALL_LIMIT).build()
}

/// A new client for requests with content. The limit of the other client would include the time to
/// send it, so each request needs its own.
pub(super) fn uploader() -> reqwest::Result<reqwest::Client> {
    builder().build()
}

fn builder() -> reqwest::ClientBuilder {
    #[allow(
        deprecated,
        reason = "aws-lc, which has post-quantum algorithms, takes minutes to compile"
    )]
    let provider = rustls::crypto::ring::default_provider();
    // Fails if it was called before.
    let _installed = provider.install_default();
    reqwest::Client::builder()
        .connect_timeout(CONNECT_LIMIT)
        // An answer from another place would not be signed for.
        .redirect(reqwest::redirect::Policy::none())
}

/// Lets `object_store` use the client.
#[derive(Debug)]
pub(super) struct Connector;

impl HttpConnector for Connector {
    fn connect(&self, _options: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = client().map_err(|error| object_store::Error::Generic {
            store: "HTTP",
            source: Box::new(error),
        })?;
        Ok(HttpClient::new(Service(client)))
    }
}

#[derive(Debug)]
struct Service(reqwest::Client);

#[async_trait]
impl HttpService for Service {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let failed = |error: reqwest::Error| {
            let kind = if error.is_connect() {
                HttpErrorKind::Connect
            } else {
                HttpErrorKind::Request
            };
            HttpError::new(kind, error)
        };
        let (parts, body) = request.into_parts();
        let body = body.as_bytes().cloned().unwrap_or_default();
        let sent = self.0.request(parts.method, parts.uri.to_string());
        let sent = sent.headers(parts.headers).body(body).send();
        let response = sent.await.map_err(failed)?;
        let (status, headers) = (response.status(), response.headers().clone());
        // Keys are short.
        let body = response.bytes().await.map_err(failed)?;
        let mut answer = HttpResponse::new(body.into());
        *answer.status_mut() = status;
        *answer.headers_mut() = headers;
        Ok(answer)
    }
}
