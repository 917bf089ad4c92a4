//! Reads and writes the Secrets of the pod's namespace, with its service account.

use std::{fmt, fs, path::Path, time::Duration};

use anyhow::Context as _;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use reqwest::{Certificate, Client, Method, StatusCode};
use serde_json::{Value, json};

/// Where the kubelet puts the credentials of a pod.
const ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// The annotation with the id of the cluster.
const CLUSTER: &str = "penstock.io/cluster";
const ANSWER_LIMIT: Duration = Duration::from_secs(10);

/// A Secret with all fields that the API server has sent. Its version is among them, so it cannot
/// replace a newer one.
pub(super) struct Secret(Value);

impl Secret {
    pub(super) fn new(name: &str, cluster: &str) -> Self {
        Self(
            json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name, "annotations": {CLUSTER: cluster}}}),
        )
    }

    pub(super) fn cluster(&self) -> Option<&str> {
        self.0["metadata"]["annotations"][CLUSTER].as_str()
    }

    pub(super) fn file(&self, name: &str) -> Option<String> {
        String::from_utf8(STANDARD.decode(self.0["data"][name].as_str()?).ok()?).ok()
    }

    pub(super) fn set_file(&mut self, name: &str, text: &str) {
        if !self.0["data"].is_object() {
            self.0["data"] = json!({});
        }
        self.0["data"][name] = STANDARD.encode(text).into();
    }
}

/// The API server has certainly not done what was asked.
#[derive(Debug)]
pub(super) struct Refused(StatusCode, String);

impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the API server has answered {}: {}", self.0, self.1)
    }
}

impl std::error::Error for Refused {}

/// A client of the Kubernetes API for the Secrets of the pod's namespace.
pub(super) struct Secrets {
    client: Client,
    url: String,
}

/// Read each time, because the kubelet renews the token.
fn of_account(name: &str) -> anyhow::Result<String> {
    let path = Path::new(ACCOUNT).join(name);
    let text = fs::read_to_string(&path)
        .with_context(|| format!("cannot read {}; this must run in a pod", path.display()))?;
    Ok(text.trim().to_owned())
}

impl Secrets {
    pub(super) fn of_pod() -> anyhow::Result<Self> {
        let variable = |name| {
            std::env::var(name)
                .with_context(|| format!("{name} is not set; this must run in a pod"))
        };
        let (host, port) = (
            variable("KUBERNETES_SERVICE_HOST")?,
            variable("KUBERNETES_SERVICE_PORT")?,
        );
        let host = if host.contains(':') {
            format!("[{host}]")
        } else {
            host
        };
        // If this fails, there is one already.
        #[expect(deprecated, reason = "the other provider takes minutes to compile")]
        let _installed = rustls::crypto::ring::default_provider()
            .install_default()
            .is_ok();
        let authorities = Certificate::from_pem_bundle(of_account("ca.crt")?.as_bytes())?;
        Ok(Self {
            client: Client::builder()
                .tls_certs_only(authorities)
                .no_proxy()
                .timeout(ANSWER_LIMIT)
                .build()?,
            url: format!(
                "https://{host}:{port}/api/v1/namespaces/{}/secrets",
                of_account("namespace")?
            ),
        })
    }

    pub(super) async fn get(&self, name: &str) -> anyhow::Result<Option<Secret>> {
        match self.send(Method::GET, &format!("/{name}"), None).await {
            Ok(found) => Ok(Some(Secret(found))),
            Err(error)
                if matches!(
                    error.downcast_ref(),
                    Some(Refused(StatusCode::NOT_FOUND, _))
                ) =>
            {
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    pub(super) async fn create(&self, secret: &Secret) -> anyhow::Result<()> {
        self.send(Method::POST, "", Some(secret)).await.map(drop)
    }

    pub(super) async fn replace(&self, secret: &Secret) -> anyhow::Result<()> {
        let name = secret.0["metadata"]["name"]
            .as_str()
            .context("a Secret has no name")?;
        self.send(Method::PUT, &format!("/{name}"), Some(secret))
            .await
            .map(drop)
    }

    async fn send(
        &self,
        method: Method,
        path: &str,
        secret: Option<&Secret>,
    ) -> anyhow::Result<Value> {
        let mut request = self
            .client
            .request(method, format!("{}{path}", self.url))
            .bearer_auth(of_account("token")?);
        if let Some(secret) = secret {
            request = request
                .header("content-type", "application/json")
                .body(secret.0.to_string());
        }
        let response = request
            .send()
            .await
            .context("the API server does not answer")?;
        let status = response.status();
        let answer = serde_json::from_slice::<Value>(&response.bytes().await?)
            .ok()
            .filter(Value::is_object);
        let message = answer
            .as_ref()
            .and_then(|it| it["message"].as_str())
            .unwrap_or_default()
            .to_owned();
        match answer {
            _ if status.is_client_error() => Err(Refused(status, message).into()),
            Some(answer) if status.is_success() => Ok(answer),
            _ => anyhow::bail!("the API server has answered {status}: {message}"),
        }
    }
}
