//! Creates objects: PutObject, and uploads in parts. Preconditions are checked, and checksums too.

use std::{collections::BTreeMap, fs, io, path::Path};

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode,
    header::{ETAG, IF_MATCH, IF_NONE_MATCH},
};
use rustix::fs::{XattrFlags, getxattr, setxattr};
use types::checksum::Checksum;

use super::{Body, Content, LocalBucket, Object, error, object_of, respond};
use crate::answers::CRC32C;

/// The header that names the version of a file.
pub(super) const VERSION: HeaderName = HeaderName::from_static("x-amz-meta-penstock-version");

/// The extended attribute with the entity tag and the version of an object in a directory. Without
/// it, a mover that was killed would take its own objects for those of others.
const VERSION_ATTRIBUTE: &str = "user.penstock.version";

/// The parts of an object that is not complete.
#[derive(Debug, Default)]
pub(super) struct Parts {
    version: Option<HeaderValue>,
    parts: BTreeMap<u32, (String, Bytes)>,
}

/// A request that changes something.
pub(super) struct Change<'a> {
    pub(super) method: &'a Method,
    pub(super) key: &'a str,
    pub(super) query: &'a str,
    pub(super) headers: &'a HeaderMap,
    pub(super) body: Bytes,
}

impl Change<'_> {
    fn parameter(&self, name: &str) -> Option<&str> {
        let mut pairs = self
            .query
            .split('&')
            .filter_map(|pair| pair.split_once('='));
        pairs.find(|(key, _)| *key == name).map(|(_, value)| value)
    }

    fn header(&self, name: impl http::header::AsHeaderName) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }
}

impl LocalBucket {
    pub(super) fn change(&self, change: &Change<'_>) -> Response<Body> {
        let id = change.parameter("uploadId");
        match (change.method.as_str(), id) {
            ("PUT", None) => self.put_object(change),
            ("POST", None) => self.begin(change),
            ("PUT", Some(id)) => self.put_part(change, id),
            ("GET", Some(id)) => self.list_parts(id),
            ("POST", Some(id)) => self.complete(change, id),
            ("DELETE", Some(id)) => match self.uploads.lock().remove(id) {
                Some(_) => respond(StatusCode::NO_CONTENT, String::new()),
                None => error(StatusCode::NOT_FOUND, "NoSuchUpload"),
            },
            ("DELETE", None) if !self.may_replace(change) => {
                error(StatusCode::PRECONDITION_FAILED, "PreconditionFailed")
            }
            ("DELETE", None) => {
                let file = match self.find(change.key).map(|object| object.content) {
                    Some(Content::File(path)) if self.directory.is_some() => fs::remove_file(path),
                    _ => Ok(()),
                };
                self.remove(change.key);
                respond(
                    file.map_or(StatusCode::INTERNAL_SERVER_ERROR, |()| {
                        StatusCode::NO_CONTENT
                    }),
                    String::new(),
                )
            }
            _ => error(StatusCode::METHOD_NOT_ALLOWED, "MethodNotAllowed"),
        }
    }

    /// Whether the object that is there now may be replaced.
    fn may_replace(&self, change: &Change<'_>) -> bool {
        let now = self.find(change.key).map(|object| object.etag);
        let is_right = change
            .header(IF_MATCH)
            .is_none_or(|etag| now.as_deref() == Some(etag));
        is_right && (change.header(IF_NONE_MATCH) != Some("*") || now.is_none())
    }

    fn put_object(&self, change: &Change<'_>) -> Response<Body> {
        if !has_right_checksum(change) {
            return error(StatusCode::BAD_REQUEST, "BadDigest");
        }
        let version = change.headers.get(VERSION).cloned();
        self.store(change, version, change.body.clone())
    }

    fn store(
        &self,
        change: &Change<'_>,
        version: Option<HeaderValue>,
        content: Bytes,
    ) -> Response<Body> {
        if !self.may_replace(change) {
            return error(StatusCode::PRECONDITION_FAILED, "PreconditionFailed");
        }
        let is_inside = |key: &str| key.split('/').all(|name| !["", ".", ".."].contains(&name));
        let object = match &self.directory {
            Some(_) if !is_inside(change.key) => {
                return error(StatusCode::BAD_REQUEST, "InvalidObjectName");
            }
            Some(directory) => {
                match write_file(&directory.join(change.key), &content, version.as_ref()) {
                    Ok(object) => object,
                    Err(problem) => {
                        tracing::warn!(%problem, key = change.key, "cannot write to a local bucket");
                        return error(StatusCode::INTERNAL_SERVER_ERROR, "InternalError");
                    }
                }
            }
            None => Object {
                length: content.len() as u64,
                etag: etag_of(&content),
                content: Content::Memory(content),
                // There is no clock here, but an object is newer than the one that it replaces.
                modified_s: self
                    .objects
                    .lock()
                    .get(change.key)
                    .map_or(1_700_000_000, |old| old.modified_s + 10),
            },
        };
        let etag = object.etag.clone();
        if self.directory.is_none() {
            self.objects.lock().insert(change.key.to_owned(), object);
        }
        if let Some(version) = version {
            let mut versions = self.versions.lock();
            versions.insert(change.key.to_owned(), (etag.clone(), version));
        }
        let text = format!(
            "<CompleteMultipartUploadResult><ETag>{}</ETag></CompleteMultipartUploadResult>",
            etag.replace('"', "&quot;")
        );
        with_etag(respond(StatusCode::OK, text), &etag)
    }

    fn begin(&self, change: &Change<'_>) -> Response<Body> {
        let mut uploads = self.uploads.lock();
        let id = format!(
            "upload-{}",
            self.begun
                .fetch_add(1, std::sync::atomic::Ordering::Relaxed)
        );
        let parts = Parts {
            version: change.headers.get(VERSION).cloned(),
            ..Parts::default()
        };
        uploads.insert(id.clone(), parts);
        let text = format!(
            "<InitiateMultipartUploadResult><UploadId>{id}</UploadId></InitiateMultipartUploadResult>"
        );
        respond(StatusCode::OK, text)
    }

    fn put_part(&self, change: &Change<'_>, id: &str) -> Response<Body> {
        if !has_right_checksum(change) {
            return error(StatusCode::BAD_REQUEST, "BadDigest");
        }
        let number = change
            .parameter("partNumber")
            .and_then(|number| number.parse().ok());
        let mut uploads = self.uploads.lock();
        let (Some(number), Some(upload)) = (number, uploads.get_mut(id)) else {
            return error(StatusCode::NOT_FOUND, "NoSuchUpload");
        };
        let etag = etag_of(&change.body);
        upload
            .parts
            .insert(number, (etag.clone(), change.body.clone()));
        with_etag(respond(StatusCode::OK, String::new()), &etag)
    }

    fn list_parts(&self, id: &str) -> Response<Body> {
        let uploads = self.uploads.lock();
        let Some(upload) = uploads.get(id) else {
            return error(StatusCode::NOT_FOUND, "NoSuchUpload");
        };
        let parts = upload.parts.iter().map(|(number, (etag, data))| {
            format!(
                "<Part><PartNumber>{number}</PartNumber><ETag>{}</ETag><Size>{}</Size><{CRC32C}>{}</{CRC32C}></Part>",
                etag.replace('"', "&quot;"),
                data.len(),
                checksum_of(data)
            )
        });
        let parts: String = parts.collect();
        let text =
            format!("<ListPartsResult><IsTruncated>false</IsTruncated>{parts}</ListPartsResult>");
        respond(StatusCode::OK, text)
    }

    fn complete(&self, change: &Change<'_>, id: &str) -> Response<Body> {
        if !self.may_replace(change) {
            return error(StatusCode::PRECONDITION_FAILED, "PreconditionFailed");
        }
        let Some(upload) = self.uploads.lock().remove(id) else {
            return error(StatusCode::NOT_FOUND, "NoSuchUpload");
        };
        let text = String::from_utf8_lossy(&change.body);
        let parts = upload.parts.values();
        if !parts
            .clone()
            .all(|(etag, _)| text.contains(&etag.replace('"', "&quot;")))
        {
            return error(StatusCode::BAD_REQUEST, "InvalidPart");
        }
        let content: Vec<u8> = parts.flat_map(|(_, data)| data.to_vec()).collect();
        self.store(change, upload.version, content.into())
    }

    /// The version of the file from which the present object was uploaded.
    pub(super) fn version_of(&self, key: &str, etag: &str) -> Option<HeaderValue> {
        let mut value = [0; 512];
        if let Some(directory) = &self.directory
            && let Ok(length) = getxattr(directory.join(key), VERSION_ATTRIBUTE, &mut value[..])
        {
            return HeaderValue::from_bytes(value[..length].strip_prefix(etag.as_bytes())?).ok();
        }
        let versions = self.versions.lock();
        let (same, version) = versions.get(key)?;
        (same == etag).then(|| version.clone())
    }
}

fn checksum_of(data: &[u8]) -> String {
    BASE64_STANDARD.encode(Checksum::of(data).0.to_be_bytes())
}

fn has_right_checksum(change: &Change<'_>) -> bool {
    let checksum = change.header("x-amz-checksum-crc32c");
    checksum.is_none_or(|checksum| checksum == checksum_of(&change.body))
}

fn etag_of(content: &[u8]) -> String {
    format!("\"{}-{}\"", Checksum::of(content), content.len())
}

fn with_etag(mut response: Response<Body>, etag: &str) -> Response<Body> {
    let etag = HeaderValue::from_str(etag).map(|etag| (ETAG, etag));
    response.headers_mut().extend(etag);
    response
}

/// Replaces a file as a whole.
fn write_file(path: &Path, content: &[u8], version: Option<&HeaderValue>) -> io::Result<Object> {
    if let Some(above) = path.parent() {
        fs::create_dir_all(above)?;
    }
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".penstock-new");
    fs::write(&temporary, content)?;
    if let Some(version) = version {
        let value = [
            object_of(temporary.as_ref())?.etag.as_bytes(),
            version.as_bytes(),
        ]
        .concat();
        // On a file system without extended attributes, only this process knows the version.
        let _unsupported = setxattr(&temporary, VERSION_ATTRIBUTE, &value, XattrFlags::empty());
    }
    fs::rename(&temporary, path)?;
    object_of(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_keeps_versions_for_the_next_process() {
        let directory = tempfile::tempdir_in("/var/tmp").unwrap();
        let (path, version) = (directory.path().join("x"), HeaderValue::from_static("7"));
        fs::write(path.with_extension("new"), "another object").unwrap();
        let object = write_file(&path, b"content", Some(&version)).unwrap();
        let next = LocalBucket::of_directory("local", directory.path());
        assert_eq!(next.version_of("x", &object.etag), Some(version));
        assert_eq!(next.version_of("x", "\"changed\""), None);
        assert!(path.with_extension("new").exists());
    }
}
