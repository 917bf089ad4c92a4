//! A bucket on this machine, for trying data sets and for tests. Its objects are the files of a
//! directory, or are kept in memory.
//!
//! It answers the requests that a mover sends (`bucket`): lists of keys, parts of objects with
//! `If-Match`, and uploads (`writing`). It does not check signatures, so it listens only for
//! programs of this machine.

mod writing;

use std::{
    collections::BTreeMap,
    convert::Infallible,
    fmt::{self, Write as _},
    fs, io,
    net::SocketAddr,
    ops::{Bound, Range},
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::{Path, PathBuf},
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use bytes::Bytes;
use common::{env::Env, shutdown::ShutdownSignal, sync::Mutex};
use futures::{StreamExt as _, stream};
use http::{
    HeaderMap, Method, Request, Response, StatusCode,
    header::{
        CONTENT_LENGTH, CONTENT_RANGE, ETAG, HeaderName, HeaderValue, IF_MATCH, LAST_MODIFIED,
        RANGE,
    },
};
use http_body_util::{BodyExt as _, StreamBody, combinators::UnsyncBoxBody};
use hyper::{
    body::{Frame, Incoming},
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::TokioIo;
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use tokio::net::TcpListener;

use self::writing::{Change, Parts};

/// The most keys in one page.
const PAGE: usize = 1000;
/// Files are read in pieces of this size.
const PIECE: u64 = 256 << 10;

const REGION: HeaderName = HeaderName::from_static("x-amz-bucket-region");

type Body = UnsyncBoxBody<Bytes, io::Error>;

/// A request, for tests that count or disturb them.
#[derive(Clone, Copy, Debug)]
pub struct Seen<'a> {
    /// For example GET.
    pub method: &'a Method,
    /// The key; `None` for a list of keys.
    pub key: Option<&'a str>,
    /// The header `Range`.
    pub range: Option<&'a str>,
    /// All headers.
    pub headers: &'a HeaderMap,
}

/// What goes wrong with a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Trouble {
    /// The answer begins this much later.
    pub delay: Duration,
    /// The request is answered with this status.
    pub status: Option<StatusCode>,
    /// The code of that error, and the region that it names.
    pub code: Option<&'static str>,
    /// See `code`.
    pub region: Option<&'static str>,
    /// A list has its keys in reverse order.
    pub is_unsorted: bool,
    /// The connection breaks after this many bytes of content.
    pub breaks_after: Option<u64>,
}

type Judge = dyn Fn(Seen<'_>) -> Trouble + Send + Sync;

#[derive(Clone)]
enum Content {
    Memory(Bytes),
    File(PathBuf),
}

#[derive(Clone)]
struct Object {
    content: Content,
    length: u64,
    etag: String,
    modified_s: i64,
}

/// A small S3 server with one bucket, for programs of this machine.
pub struct LocalBucket {
    name: String,
    directory: Option<PathBuf>,
    objects: Mutex<BTreeMap<String, Object>>,
    /// Objects that are being uploaded in parts, by the ids of their uploads.
    uploads: Mutex<BTreeMap<String, Parts>>,
    /// How many uploads have begun.
    begun: AtomicU64,
    /// The version of the file from which an object was uploaded, with the entity tag of the
    /// object.
    versions: Mutex<BTreeMap<String, (String, HeaderValue)>>,
    judge: Box<Judge>,
}

impl fmt::Debug for LocalBucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalBucket")
            .field("name", &self.name)
            .field("directory", &self.directory)
            .finish_non_exhaustive()
    }
}

impl LocalBucket {
    /// A bucket with the files of a directory. Files can be added and changed at any time.
    pub fn of_directory(name: &str, directory: &Path) -> Arc<Self> {
        Arc::new(Self {
            name: name.to_owned(),
            directory: Some(directory.to_owned()),
            objects: Mutex::default(),
            uploads: Mutex::default(),
            begun: AtomicU64::new(0),
            versions: Mutex::default(),
            judge: Box::new(|_| Trouble::default()),
        })
    }

    /// An empty bucket in memory. `judge` sees each request before it is answered.
    pub fn in_memory(
        name: &str,
        judge: impl Fn(Seen<'_>) -> Trouble + Send + Sync + 'static,
    ) -> Arc<Self> {
        Arc::new(Self {
            name: name.to_owned(),
            directory: None,
            objects: Mutex::default(),
            uploads: Mutex::default(),
            begun: AtomicU64::new(0),
            versions: Mutex::default(),
            judge: Box::new(judge),
        })
    }

    /// Adds or replaces an object in memory. `version` distinguishes its entity tag from those
    /// before.
    pub fn put(&self, key: &str, content: impl Into<Bytes>, version: u64) {
        let content = content.into();
        let object = Object {
            length: content.len() as u64,
            content: Content::Memory(content),
            etag: format!("\"{version:x}\""),
            modified_s: 1_700_000_000,
        };
        self.objects.lock().insert(key.to_owned(), object);
    }

    /// Adds an object whose content is a file, however long it is.
    ///
    /// # Errors
    /// When the file cannot be read.
    pub fn put_file(&self, key: &str, path: &Path) -> io::Result<()> {
        let object = object_of(path)?;
        self.objects.lock().insert(key.to_owned(), object);
        Ok(())
    }

    /// The content of an object in memory.
    pub fn get(&self, key: &str) -> Option<Bytes> {
        let object = self.objects.lock().get(key).cloned()?;
        read(&object.content, 0..object.length).ok()
    }

    /// The keys of the objects in memory.
    pub fn keys(&self) -> Vec<String> {
        self.objects.lock().keys().cloned().collect()
    }

    /// Removes an object from memory.
    pub fn remove(&self, key: &str) {
        self.objects.lock().remove(key);
    }

    /// Serves the bucket until shutdown. Returns the address.
    ///
    /// # Errors
    /// When the address cannot be used.
    pub async fn serve(
        self: &Arc<Self>,
        env: &Env,
        address: &str,
        shutdown: ShutdownSignal,
    ) -> io::Result<SocketAddr> {
        let listener = TcpListener::bind(address).await?;
        let address = listener.local_addr()?;
        let (bucket, clock, mut end) = (self.clone(), env.clone(), shutdown.clone());
        let _task = env.spawn("local-bucket", async move {
            loop {
                let accepted = tokio::select! {
                    accepted = listener.accept() => accepted,
                    () = end.wait() => return,
                };
                let Ok((stream, _)) = accepted else {
                    clock.sleep(Duration::from_millis(50)).await;
                    continue;
                };
                let (bucket, env, mut end) = (bucket.clone(), clock.clone(), shutdown.clone());
                let _connection = clock.spawn("local-bucket-connection", async move {
                    let answer = service_fn(|request: Request<Incoming>| {
                        let bucket = bucket.clone();
                        let env = env.clone();
                        async move { Ok::<_, Infallible>(bucket.answer(&env, request).await) }
                    });
                    let serving =
                        http1::Builder::new().serve_connection(TokioIo::new(stream), answer);
                    tokio::select! {
                        // A client may close its connection at any time.
                        _closed = serving => {}
                        () = end.wait() => {}
                    }
                });
            }
        });
        Ok(address)
    }

    async fn answer(&self, env: &Env, request: Request<Incoming>) -> Response<Body> {
        let (request, body) = request.into_parts();
        let path = request.uri.path().strip_prefix('/').unwrap_or_default();
        let (name, key) = path.split_once('/').unwrap_or((path, ""));
        let key = percent_decode_str(key).decode_utf8_lossy();
        if name != self.name {
            return error(StatusCode::NOT_FOUND, "NoSuchBucket");
        }
        let trouble = (self.judge)(Seen {
            method: &request.method,
            headers: &request.headers,
            key: (!key.is_empty()).then_some(&*key),
            range: request
                .headers
                .get(RANGE)
                .and_then(|range| range.to_str().ok()),
        });
        env.sleep(trouble.delay).await;
        if let Some(status) = trouble.status {
            let mut refusal = error(status, trouble.code.unwrap_or("SlowDown"));
            refusal.headers_mut().extend(
                trouble
                    .region
                    .map(|region| (REGION, HeaderValue::from_static(region))),
            );
            return refusal;
        }
        let query = request.uri.query().unwrap_or_default();
        if key.is_empty() {
            return self.list(query, trouble.is_unsorted);
        }
        let is_read = [Method::GET, Method::HEAD].contains(&request.method);
        if !is_read || query.contains("uploadId=") {
            let Ok(body) = body.collect().await else {
                return error(StatusCode::BAD_REQUEST, "IncompleteBody");
            };
            let answer = self.change(&Change {
                method: &request.method,
                key: &key,
                query,
                headers: &request.headers,
                body: body.to_bytes(),
            });
            // As if the reply was lost.
            return match trouble.breaks_after {
                Some(_) => error(StatusCode::INTERNAL_SERVER_ERROR, "InternalError"),
                None => answer,
            };
        }
        let Some(object) = self.find(&key) else {
            return error(StatusCode::NOT_FOUND, "NoSuchKey");
        };
        let version = self.version_of(&key, &object.etag);
        let mut answer = get(object, &request.headers, trouble.breaks_after);
        let version = version.map(|version| (writing::VERSION, version));
        answer.headers_mut().extend(version);
        if request.method == Method::HEAD {
            *answer.body_mut() = respond(StatusCode::OK, String::new()).into_body();
        }
        answer
    }

    fn find(&self, key: &str) -> Option<Object> {
        if let Some(object) = self.objects.lock().get(key) {
            return Some(object.clone());
        }
        let is_inside = key.split('/').all(|name| !["", ".", ".."].contains(&name));
        let directory = self.directory.as_ref().filter(|_| is_inside)?;
        object_of(&directory.join(key)).ok()
    }

    /// ListObjectsV2.
    fn list(&self, query: &str, is_unsorted: bool) -> Response<Body> {
        let parameter = |name: &str| {
            let found = query.split('&').find_map(|pair| {
                let (key, value) = pair.split_once('=')?;
                (key == name).then(|| percent_decode_str(value).decode_utf8_lossy().into_owned())
            });
            found.unwrap_or_default()
        };
        if query.contains("versions=") {
            return error(StatusCode::NOT_IMPLEMENTED, "NotImplemented");
        }
        // The token is the last key of the page before.
        let (prefix, last) = (parameter("prefix"), parameter("continuation-token"));
        let last = percent_decode_str(&last).decode_utf8_lossy().into_owned();
        let mut files = BTreeMap::new();
        if let Some(directory) = &self.directory
            && let Err(problem) = walk(directory, "", &mut files)
        {
            tracing::warn!(%problem, directory = %directory.display(), "cannot list a local bucket");
            return error(StatusCode::INTERNAL_SERVER_ERROR, "InternalError");
        }
        let objects = self.objects.lock();
        let all = if files.is_empty() {
            &*objects
        } else {
            files.extend(objects.clone());
            &files
        };
        let from = if last.is_empty() || is_unsorted {
            Bound::Included(&prefix)
        } else {
            Bound::Excluded(&last)
        };
        let listed = all
            .range::<String, _>((from, Bound::Unbounded))
            .take_while(|(key, _)| key.starts_with(&prefix));
        let mut page: Vec<_> = if is_unsorted {
            Vec::from_iter(listed.take_while(|(key, _)| last.is_empty() || **key < last))
                .into_iter()
                .rev()
                .collect()
        } else {
            listed.take(PAGE + 1).collect()
        };
        let (more, mut text) = (page.len() > PAGE, String::new());
        page.truncate(PAGE);
        for (key, object) in &page {
            write_object(&mut text, key, object);
        }
        let token = page
            .last()
            .map(|(key, _)| utf8_percent_encode(key, NON_ALPHANUMERIC).to_string());
        let (count, token) = (page.len(), token.unwrap_or_default());
        respond(
            StatusCode::OK,
            format!(
                "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<ListBucketResult><KeyCount>{count}</KeyCount>\
                 <EncodingType>url</EncodingType><IsTruncated>{more}</IsTruncated>\
                 <NextContinuationToken>{token}</NextContinuationToken>{text}</ListBucketResult>"
            ),
        )
    }
}

fn write_object(text: &mut String, key: &str, object: &Object) {
    let key = utf8_percent_encode(key, NON_ALPHANUMERIC);
    let modified = chrono::DateTime::from_timestamp(object.modified_s, 0).unwrap_or_default();
    let etag = object.etag.replace('"', "&quot;");
    let length = object.length;
    let modified = modified.to_rfc3339();
    write!(
        text,
        "<Contents><Key>{key}</Key><LastModified>{modified}</LastModified><ETag>{etag}</ETag><Size>{length}</Size></Contents>"
    )
    .expect("writing to a String");
}

/// Collects the files below a directory. Names that are not UTF-8 cannot be keys.
fn walk(directory: &Path, prefix: &str, files: &mut BTreeMap<String, Object>) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let Ok(name) = entry.file_name().into_string() else {
            continue;
        };
        let (path, key) = (entry.path(), format!("{prefix}{name}"));
        if path.is_dir() {
            walk(&path, &format!("{key}/"), files)?;
        } else if let Ok(object) = object_of(&path) {
            files.insert(key, object);
        }
    }
    Ok(())
}

fn object_of(path: &Path) -> io::Result<Object> {
    let metadata = fs::metadata(path)?;
    if !metadata.is_file() {
        return Err(io::ErrorKind::IsADirectory.into());
    }
    Ok(Object {
        content: Content::File(path.to_owned()),
        length: metadata.len(),
        etag: format!(
            "\"{:x}-{:x}-{:x}-{:x}\"",
            metadata.ino(),
            metadata.len(),
            metadata.mtime(),
            metadata.mtime_nsec()
        ),
        modified_s: metadata.mtime(),
    })
}

/// GetObject.
fn get(object: Object, headers: &HeaderMap, breaks_after: Option<u64>) -> Response<Body> {
    let text = |name: HeaderName| {
        let value = headers.get(name);
        value.and_then(|value| value.to_str().ok())
    };
    if text(IF_MATCH).is_some_and(|etag| etag != object.etag && etag != "*") {
        return error(StatusCode::PRECONDITION_FAILED, "PreconditionFailed");
    }
    let length = object.length;
    let (status, range) = match text(RANGE).map(|range| parse_range(range, length)) {
        None => (StatusCode::OK, 0..length),
        Some(Some(range)) => (StatusCode::PARTIAL_CONTENT, range),
        Some(None) => return error(StatusCode::RANGE_NOT_SATISFIABLE, "InvalidRange"),
    };
    let mut response = Response::new(body(object.content, range.clone(), breaks_after));
    *response.status_mut() = status;
    let set = response.headers_mut();
    set.insert(CONTENT_LENGTH, HeaderValue::from(range.end - range.start));
    set.extend(HeaderValue::from_str(&object.etag).map(|etag| (ETAG, etag)));
    let modified = chrono::DateTime::from_timestamp(object.modified_s, 0).unwrap_or_default();
    let modified = modified.to_rfc2822().replace("+0000", "GMT");
    set.extend(HeaderValue::from_str(&modified).map(|time| (LAST_MODIFIED, time)));
    if status == StatusCode::PARTIAL_CONTENT {
        let shown = format!("bytes {}-{}/{length}", range.start, range.end - 1);
        set.extend(HeaderValue::from_str(&shown).map(|range| (CONTENT_RANGE, range)));
    }
    response
}

/// `bytes=FIRST-LAST` or `bytes=FIRST-` (RFC 9110, section 14.1.2).
fn parse_range(text: &str, length: u64) -> Option<Range<u64>> {
    let (first, last) = text.strip_prefix("bytes=")?.split_once('-')?;
    let first = first.parse().ok()?;
    let end = match last {
        "" => length,
        last => last.parse::<u64>().ok()?.saturating_add(1).min(length),
    };
    (first < end).then_some(first..end)
}

fn body(content: Content, range: Range<u64>, breaks_after: Option<u64>) -> Body {
    let breaks_at = breaks_after.map(|bytes| range.start + bytes);
    let pieces = stream::unfold((content, range), move |(content, range)| async move {
        if range.is_empty() {
            return None;
        }
        if breaks_at.is_some_and(|at| range.start >= at) {
            let broken = io::Error::from(io::ErrorKind::ConnectionReset);
            return Some((Err(broken), (content, 0..0)));
        }
        let end = range.end.min(range.start + PIECE);
        let end = end.min(breaks_at.unwrap_or(end));
        let piece = read(&content, range.start..end);
        Some((piece, (content, end..range.end)))
    });
    StreamBody::new(pieces.map(|piece| piece.map(Frame::data))).boxed_unsync()
}

fn read(content: &Content, range: Range<u64>) -> io::Result<Bytes> {
    let position = |at| usize::try_from(at).map_err(io::Error::other);
    match content {
        Content::Memory(bytes) => Ok(bytes.slice(position(range.start)?..position(range.end)?)),
        Content::File(path) => {
            let mut piece = vec![0; position(range.end - range.start)?];
            fs::File::open(path)?.read_exact_at(&mut piece, range.start)?;
            Ok(piece.into())
        }
    }
}

fn error(status: StatusCode, code: &str) -> Response<Body> {
    respond(status, format!("<Error><Code>{code}</Code></Error>"))
}

fn respond(status: StatusCode, text: String) -> Response<Body> {
    let whole = stream::once(std::future::ready(Ok(Frame::data(Bytes::from(text)))));
    let mut response = Response::new(StreamBody::new(whole).boxed_unsync());
    *response.status_mut() = status;
    response
}
