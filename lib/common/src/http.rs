//! The admin port of every process: `/metrics` for Prometheus, `/healthz` for people and probes,
//! and the pages of its role.
//!
//! `/healthz` answers 200 and `ready`, or 503 and one line per reason why the process is not ready.
//! `/readyz` does the same, unless the role has its own answer to whether the next server may be
//! stopped.
//!
//! A page can show more to a request with a token, which it checks itself.
//!
//! Everything else needs no key. So the port refuses unknown names in `Host`: otherwise a web page
//! could read it through the browser of an operator, by pointing its own name at this address (DNS
//! rebinding).
//!
//! One task serves all connections, because these are few pages, which are quickly made. hyper is
//! used directly: a web framework would take more time to compile than everything else in this
//! crate.

mod connections;
pub mod health;

use std::{
    collections::{BTreeMap, VecDeque},
    convert::Infallible,
    fmt, io,
    net::SocketAddr,
    panic::AssertUnwindSafe,
    pin::pin,
    sync::Arc,
    time::Duration,
};

use futures::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use hyper::{
    Method, Request, Response, StatusCode,
    header::{ALLOW, AUTHORIZATION, CONTENT_TYPE, HOST},
    server::conn::http1,
    service::service_fn,
};

use self::connections::{Connection, Connections};
use crate::{
    env::{Env, Task},
    metrics,
    shutdown::ShutdownSignal,
    sync::Mutex,
};

/// How often the samples of histograms are aggregated. Until then each sample takes memory.
const UPKEEP_EVERY: Duration = Duration::from_secs(1);

/// The time limit for sending a request, and for accepting the next part of an answer.
const IDLE_LIMIT: Duration = Duration::from_secs(10);

/// Why a process is not ready: the reason for each part that is not. The process is ready when
/// there is none. Each change is logged.
#[derive(Clone, Debug, Default)]
pub struct Readiness(Arc<Mutex<BTreeMap<&'static str, String>>>);

impl Readiness {
    /// Marks `part` as not ready, and gives the reason.
    pub fn not_ready(&self, part: &'static str, reason: impl Into<String>) {
        let reason = reason.into();
        let old = self.0.lock().insert(part, reason.clone());
        if old.as_ref() != Some(&reason) {
            tracing::info!(part, reason, "not ready");
        }
    }

    /// Marks `part` as ready.
    pub fn ready(&self, part: &'static str) {
        if self.0.lock().remove(part).is_some() {
            tracing::info!(part, "ready");
        }
    }

    /// The parts that are not ready, with their reasons.
    pub fn reasons(&self) -> BTreeMap<&'static str, String> {
        self.0.lock().clone()
    }
}

/// An answer to a request for a page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Answer {
    /// 200 if all is well.
    pub status: StatusCode,
    /// For example "text/plain; charset=utf-8".
    pub content_type: &'static str,
    /// The text of the page.
    pub text: String,
}

impl Answer {
    /// A page of plain text.
    pub fn text(text: String) -> Self {
        Self {
            status: StatusCode::OK,
            content_type: "text/plain; charset=utf-8",
            text,
        }
    }

    /// `ready`, or 503 and one line for each part that is not ready.
    pub fn readiness(reasons: &BTreeMap<&'static str, String>) -> Self {
        if reasons.is_empty() {
            return Self::text("ready\n".to_owned());
        }
        let lines = reasons
            .iter()
            .map(|(part, reason)| format!("{part}: {reason}\n"));
        Self {
            status: StatusCode::SERVICE_UNAVAILABLE,
            ..Self::text(lines.collect())
        }
    }

    /// The answer to a token that is not accepted.
    pub fn wrong_token() -> Self {
        Self {
            status: StatusCode::FORBIDDEN,
            ..Self::text("this is not the token of a listed admin or viewer; `penstock status` prints yours\n".to_owned())
        }
    }

    /// A page of HTML.
    pub fn html(text: String) -> Self {
        Self {
            content_type: "text/html; charset=utf-8",
            ..Self::text(text)
        }
    }
}

/// Makes a page for a request with this token.
type Make = dyn Fn(Option<&str>) -> Answer + Send + Sync;

/// A page of the admin port.
#[derive(Clone)]
pub struct Page {
    path: &'static str,
    make: Arc<Make>,
}

impl fmt::Debug for Page {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Page").field(&self.path).finish()
    }
}

impl Page {
    /// The page at `path`, such as "/workers". `make` is called for each request, and must be fast.
    pub fn new(path: &'static str, make: impl Fn() -> Answer + Send + Sync + 'static) -> Self {
        Self::with_token(path, move |_| make())
    }

    /// A page that depends on the token of the request: `Authorization: Bearer TOKEN`, or
    /// `?token=TOKEN` for browsers.
    pub fn with_token(
        path: &'static str,
        make: impl Fn(Option<&str>) -> Answer + Send + Sync + 'static,
    ) -> Self {
        Self {
            path,
            make: Arc::new(make),
        }
    }
}

/// Serves the admin port until shutdown. Returns the address that it uses. `pages` are those of the
/// role. The text of one with the path `/metrics` is added to the metrics of the process. It
/// answers to `names`, to the name of this machine, and to IP addresses.
///
/// # Errors
/// When the address cannot be bound.
pub async fn serve(
    env: &Env,
    listen: SocketAddr,
    mut names: Vec<String>,
    readiness: Readiness,
    mut pages: Vec<Page>,
    shutdown: ShutdownSignal,
) -> io::Result<(SocketAddr, Task<()>)> {
    let recorder = metrics::install();
    let kept = recorder.clone();
    let listener = tokio::net::TcpListener::bind(listen).await?;
    let address = listener.local_addr()?;
    let more = pages.iter().position(|page| page.path == "/metrics");
    let more = more.map(|position| pages.remove(position));
    pages.push(Page::with_token("/metrics", move |token| {
        let mut answer = more
            .as_ref()
            .map_or_else(|| Answer::text(String::new()), |page| (page.make)(token));
        if answer.status == StatusCode::OK {
            metrics::collect();
            answer.text.insert_str(0, &recorder.render());
        }
        answer
    }));
    let health = Page::new("/healthz", move || Answer::readiness(&readiness.reasons()));
    if pages.iter().all(|page| page.path != "/readyz") {
        pages.push(Page {
            path: "/readyz",
            ..health.clone()
        });
    }
    pages.push(health);
    names.extend(["localhost".to_owned(), crate::text::host_name()]);
    let site = Site { names, pages };
    let clock = env.clone();
    let task = env.spawn("admin-http", async move {
        let upkeep = async {
            loop {
                clock.sleep(UPKEEP_EVERY).await;
                kept.run_upkeep();
            }
        };
        let connections = Connections {
            env: clock.clone(),
            listener,
            idle_limit: IDLE_LIMIT,
            open: VecDeque::new(),
        };
        tokio::select! {
            () = serve_connections(connections, &site, shutdown) => {}
            () = upkeep => {}
        }
    });
    Ok((address, task))
}

/// What an admin port serves, and under which names.
struct Site {
    names: Vec<String>,
    pages: Vec<Page>,
}

/// Serves until shutdown, and then completes the requests in progress.
async fn serve_connections(
    mut connections: Connections,
    site: &Site,
    mut shutdown: ShutdownSignal,
) {
    let mut open = FuturesUnordered::new();
    let end = shutdown.clone();
    loop {
        tokio::select! {
            connection = connections.accept() => {
                let serving = serve_connection(connection, site, end.clone());
                // A page that panics ends only its connection. The panic hook has logged it.
                open.push(AssertUnwindSafe(serving).catch_unwind().map(drop));
            }
            Some(()) = open.next() => {}
            () = shutdown.wait() => break,
        }
    }
    // From now on, connections are refused.
    drop(connections);
    while open.next().await.is_some() {}
}

async fn serve_connection(connection: Connection, site: &Site, mut shutdown: ShutdownSignal) {
    let answer = service_fn(|request: Request<_>| {
        std::future::ready(Ok::<_, Infallible>(answer(site, &request)))
    });
    let mut serving = pin!(http1::Builder::new().serve_connection(connection, answer));
    let served = tokio::select! {
        served = &mut serving => served,
        () = shutdown.wait() => {
            serving.as_mut().graceful_shutdown();
            serving.await
        }
    };
    if let Err(error) = served {
        tracing::debug!(%error, "a connection to the admin port failed");
    }
}

fn answer<T>(Site { names, pages }: &Site, request: &Request<T>) -> Response<String> {
    let path = request.uri().path();
    let mut response = Response::new(String::new());
    let mut hosts = request.headers().get_all(HOST).iter();
    if !hosts.all(|host| host.to_str().is_ok_and(|host| is_known_host(host, names))) {
        *response.status_mut() = StatusCode::MISDIRECTED_REQUEST;
        *response.body_mut() = "this port does not answer to this name; use its IP address, or start the server with --name NAME\n".to_owned();
        return response;
    }
    let Some(page) = pages.iter().find(|page| page.path == path) else {
        let paths: Vec<&str> = pages.iter().map(|page| page.path).collect();
        *response.status_mut() = StatusCode::NOT_FOUND;
        *response.body_mut() = format!("there is no page {path}; there are {}\n", paths.join(", "));
        return response;
    };
    if ![Method::GET, Method::HEAD].contains(request.method()) {
        *response.status_mut() = StatusCode::METHOD_NOT_ALLOWED;
        let allowed = hyper::header::HeaderValue::from_static("GET, HEAD");
        response.headers_mut().insert(ALLOW, allowed);
        return response;
    }
    let answer = (page.make)(token_of(request));
    *response.status_mut() = answer.status;
    let content_type = hyper::header::HeaderValue::from_static(answer.content_type);
    response.headers_mut().insert(CONTENT_TYPE, content_type);
    *response.body_mut() = answer.text;
    response
}

fn token_of<T>(request: &Request<T>) -> Option<&str> {
    let header = request
        .headers()
        .get(AUTHORIZATION)
        .and_then(|it| it.to_str().ok());
    header
        .and_then(|it| it.strip_prefix("Bearer "))
        .or_else(|| {
            let mut fields = request.uri().query()?.split('&');
            fields.find_map(|field| field.strip_prefix("token="))
        })
}

/// Whether the header `Host` has an IP address, or one of these names.
fn is_known_host(host: &str, names: &[String]) -> bool {
    let Ok(authority) = host.parse::<hyper::http::uri::Authority>() else {
        return false;
    };
    let host = authority
        .host()
        .trim_matches(['[', ']'])
        .trim_end_matches('.');
    host.parse::<std::net::IpAddr>().is_ok()
        || names.iter().any(|name| name.eq_ignore_ascii_case(host))
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::{TcpListener, TcpStream},
    };

    use super::*;
    use crate::{http::health::Health, shutdown::Shutdown};

    #[tokio::test]
    async fn idle_connections_are_limited_and_do_not_block_others() {
        let (env, shutdown) = (Env::real(), Shutdown::new());
        let (listen, ready) = ("127.0.0.1:0".parse().unwrap(), Readiness::default());
        let serving = serve(
            &env,
            listen,
            Vec::new(),
            ready,
            Vec::new(),
            shutdown.signal(),
        );
        let (address, _task) = serving.await.unwrap();
        let mut idle = Vec::new();
        for _ in 0..300 {
            idle.push(TcpStream::connect(address).await.unwrap());
        }
        assert_eq!(health::ask(&env, &address.to_string()).await, Health::Ready);
        let mut open = 0;
        for mut stream in idle {
            let read = env.timeout(Duration::from_millis(1), stream.read_u8());
            open += usize::from(read.await.is_err());
        }
        assert!(open <= 64, "{open} are still open");
    }

    #[test]
    fn only_addresses_and_known_names_are_answered() {
        let site = Site {
            names: vec!["node1".to_owned()],
            pages: vec![Page::new("/", || Answer::text(String::new()))],
        };
        let status = |host| {
            answer(
                &site,
                &Request::get("/").header(HOST, host).body(()).unwrap(),
            )
            .status()
        };
        for host in ["10.0.0.1:7410", "[::1]:7410", "Node1", "node1.:80"] {
            assert_eq!(status(host), StatusCode::OK, "{host}");
        }
        for host in ["node1.example.org", "10.0.0.1.example.org:7410", "", "a b"] {
            assert_eq!(status(host), StatusCode::MISDIRECTED_REQUEST, "{host}");
        }
    }

    #[test]
    fn a_token_comes_from_the_header_or_the_query() {
        let request = Request::get("/").header(AUTHORIZATION, "Bearer one");
        assert_eq!(token_of(&request.body(()).unwrap()), Some("one"));
        for (path, token) in [
            ("/?a=b&token=two", Some("two")),
            ("/?a=b", None),
            ("/", None),
        ] {
            assert_eq!(token_of(&Request::get(path).body(()).unwrap()), token);
        }
    }

    /// Sends a request and returns the whole answer.
    async fn ask(address: SocketAddr, request: &str) -> String {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let request =
            format!("{request} HTTP/1.1\r\nHost: localhost:1\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        answer
    }

    #[tokio::test]
    async fn pages_are_served_until_shutdown() {
        let (env, shutdown) = (Env::real(), Shutdown::new());
        let (listen, readiness) = ("127.0.0.1:0".parse().unwrap(), Readiness::default());
        let page = Page::new("/role", || Answer::text("a page\n".to_owned()));
        let broken = Page::new("/broken", || panic!("this panic belongs to a test"));
        let (signal, kept) = (shutdown.signal(), readiness.clone());
        let serving = serve(&env, listen, Vec::new(), kept, vec![page, broken], signal);
        let (address, task) = serving.await.unwrap();
        assert_eq!(ask(address, "GET /broken").await, "");
        let page = ask(address, "GET /role").await;
        assert!(page.starts_with("HTTP/1.1 200 OK\r\n"), "{page}");
        assert!(
            page.contains("text/plain") && page.ends_with("\r\n\r\na page\n"),
            "{page}"
        );
        let head = ask(address, "HEAD /role").await;
        assert!(
            head.contains("content-length: 7") && head.ends_with("\r\n\r\n"),
            "{head}"
        );
        let wrong = ask(address, "POST /role").await;
        assert!(
            wrong.starts_with("HTTP/1.1 405") && wrong.contains("GET, HEAD"),
            "{wrong}"
        );
        let missing = ask(address, "GET /").await;
        assert!(missing.starts_with("HTTP/1.1 404"), "{missing}");
        assert!(
            missing.ends_with("/role, /broken, /metrics, /readyz, /healthz\n"),
            "{missing}"
        );
        readiness.not_ready("store", "closed");
        let health = ask(address, "GET /healthz").await;
        assert!(
            health.starts_with("HTTP/1.1 503") && health.ends_with("store: closed\n"),
            "{health}"
        );
        // A connection without a request does not delay the end.
        let _idle = TcpStream::connect(address).await.unwrap();
        shutdown.trigger();
        let ended = env.timeout(Duration::from_secs(5), task.join()).await;
        assert!(ended.is_ok(), "still serving");
    }

    #[tokio::test]
    async fn a_connection_with_an_endless_request_is_closed() {
        let env = Env::real();
        let connections = Connections {
            env: env.clone(),
            listener: TcpListener::bind("127.0.0.1:0").await.unwrap(),
            idle_limit: Duration::from_millis(200),
            open: VecDeque::new(),
        };
        let address = connections.listener.local_addr().unwrap();
        let shutdown = Shutdown::new();
        let signal = shutdown.signal();
        let _serving = env.spawn("admin-http", async move {
            let (names, pages) = (Vec::new(), Vec::new());
            serve_connections(connections, &Site { names, pages }, signal).await;
        });
        let mut stream = TcpStream::connect(address).await.unwrap();
        let trickle = async {
            while stream.write_all(b"G").await.is_ok() {
                env.sleep(Duration::from_millis(20)).await;
            }
        };
        let ended = env.timeout(Duration::from_secs(5), trickle).await;
        assert!(ended.is_ok(), "still open");
    }
}
