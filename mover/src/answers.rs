//! Reads the answers of buckets, which are XML (Amazon S3 API Reference: ListObjectsV2,
//! ListObjectVersions, CreateMultipartUpload, ListParts, CompleteMultipartUpload, and Error).

use percent_encoding::percent_decode_str;
use serde::Deserialize;
use types::rpc::meta::ListedObject;

/// A page of a listing. The keys have the prefix of the data set.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Listed {
    pub(crate) objects: Vec<ListedObject>,
    /// There are more objects after these.
    pub(crate) more: bool,
    /// What the request for the next page contains.
    pub(crate) token: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ListBucketResult {
    /// Always there, so another document is not taken for an empty list.
    is_truncated: bool,
    encoding_type: Option<String>,
    next_continuation_token: Option<String>,
    #[serde(default)]
    contents: Vec<Contents>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Contents {
    key: String,
    last_modified: Option<String>,
    #[serde(rename = "ETag")]
    etag: String,
    size: u64,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ErrorText {
    code: Option<String>,
    message: Option<String>,
}

/// Reads a page of a listing.
pub(crate) fn parse(text: &str) -> Result<Listed, String> {
    let read: Result<ListBucketResult, _> = quick_xml::de::from_str(text);
    let read = read.map_err(|error| format!("its listing cannot be read: {error}"))?;
    let is_encoded = read.encoding_type.as_deref() == Some("url");
    let objects = read.contents.into_iter().map(|object| {
        let key = if is_encoded {
            // Spaces become `+`, as in forms.
            percent_decode_str(&object.key.replace('+', " "))
                .decode_utf8()
                .map_err(|_| format!("it has a key that is not UTF-8: {}", object.key))?
                .into_owned()
        } else {
            object.key
        };
        let modified = object.last_modified.as_deref();
        let modified = modified.and_then(|time| chrono::DateTime::parse_from_rfc3339(time).ok());
        Ok(ListedObject {
            key,
            length: object.size,
            etag: object.etag,
            modified_ns: modified
                .and_then(|time| time.timestamp_nanos_opt())
                .unwrap_or_default(),
        })
    });
    Ok(Listed {
        objects: objects.collect::<Result<_, String>>()?,
        more: read.is_truncated,
        token: read.next_continuation_token,
    })
}

/// The id of the version of an object that has this entity tag, if it is in a list of versions.
pub(crate) fn version_with(text: &str, key: &str, etag: &str) -> Option<String> {
    #[derive(Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct Version {
        key: String,
        version_id: String,
        #[serde(rename = "ETag")]
        etag: String,
    }
    // Versions and markers of deletions are mixed.
    #[derive(Deserialize)]
    enum Entry {
        Version(Version),
        #[serde(other)]
        Other,
    }
    #[derive(Deserialize)]
    struct Versions {
        #[serde(default, rename = "$value")]
        entries: Vec<Entry>,
    }
    let read: Versions = quick_xml::de::from_str(text).ok()?;
    read.entries.into_iter().find_map(|entry| match entry {
        Entry::Version(it) if it.key == key && it.etag == etag => Some(it.version_id),
        _ => None,
    })
}

/// The name of a part's checksum.
pub(crate) const CRC32C: &str = "ChecksumCRC32C";

/// A part of an object that is being uploaded.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct UploadedPart {
    #[serde(rename = "PartNumber")]
    pub(crate) number: u32,
    #[serde(rename = "ETag")]
    pub(crate) etag: String,
    /// Base64. Some servers do not keep it.
    #[serde(rename = "ChecksumCRC32C")]
    pub(crate) checksum: Option<String>,
    #[serde(default)]
    pub(crate) size: u64,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ListPartsResult {
    is_truncated: bool,
    next_part_number_marker: Option<u32>,
    #[serde(default)]
    part: Vec<UploadedPart>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Begun {
    upload_id: String,
}

#[derive(Debug, Deserialize)]
struct Completed {
    #[serde(rename = "ETag")]
    etag: String,
}

/// The id of an upload that was begun.
pub(crate) fn upload_id(text: &str) -> Result<String, String> {
    let begun: Result<Begun, _> = quick_xml::de::from_str(text);
    let begun = begun.map_err(|error| format!("its answer cannot be read: {error}"))?;
    Ok(begun.upload_id)
}

/// The entity tag of an object that was completed. The status of such an answer can be 200 although
/// it has failed.
pub(crate) fn completed(text: &str) -> Result<String, String> {
    let completed: Result<Completed, _> = quick_xml::de::from_str(text);
    let completed =
        completed.map_err(|_| format!("it has not completed an object{}", error_of(text)))?;
    Ok(completed.etag)
}

/// A page of parts, and the number after which the next page begins.
pub(crate) fn parts(text: &str) -> Result<(Vec<UploadedPart>, Option<u32>), String> {
    let read: Result<ListPartsResult, _> = quick_xml::de::from_str(text);
    let read = read.map_err(|error| format!("its list of parts cannot be read: {error}"))?;
    let next = read.next_part_number_marker;
    Ok((read.part, next.filter(|_| read.is_truncated)))
}

/// The body of a request that completes an object.
pub(crate) fn complete(parts: &[UploadedPart]) -> String {
    let parts = parts.iter().map(|part| {
        let checksum = part.checksum.as_ref();
        let checksum = checksum.map(|sum| format!("<{CRC32C}>{sum}</{CRC32C}>"));
        format!(
            "<Part><ETag>{}</ETag>{}<PartNumber>{}</PartNumber></Part>",
            part.etag.replace('"', "&quot;"),
            checksum.unwrap_or_default(),
            part.number
        )
    });
    let parts: String = parts.collect();
    format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>")
}

/// The reason that an error response gives, as the end of a message.
pub(crate) fn error_of(text: &str) -> String {
    let Ok(read) = quick_xml::de::from_str::<ErrorText>(text) else {
        return String::new();
    };
    let parts = [read.code, read.message].into_iter().flatten();
    let parts: Vec<String> = parts.collect();
    if parts.is_empty() {
        String::new()
    } else {
        format!(" ({})", parts.join(": "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: &str = r#"<?xml version="1.0" encoding="UTF-8"?>
<ListBucketResult xmlns="http://s3.amazonaws.com/doc/2006-03-01/"><Name>lake</Name><Prefix>a/</Prefix><KeyCount>2</KeyCount>
<MaxKeys>1000</MaxKeys><EncodingType>url</EncodingType><IsTruncated>true</IsTruncated>
<NextContinuationToken>t+1</NextContinuationToken>
<Contents><Key>a/b+c%2Bd%0A</Key><LastModified>2026-12-01T10:00:00.000Z</LastModified><ETag>&quot;9b2c-3&quot;</ETag><Size>7</Size>
<StorageClass>STANDARD</StorageClass></Contents>
<CommonPrefixes><Prefix>x/</Prefix></CommonPrefixes>
<Contents><Key>a//e</Key><LastModified>2026-12-01T10:00:00.000Z</LastModified><ETag>"1"</ETag><Size>0</Size></Contents>
</ListBucketResult>"#;

    #[test]
    fn a_page_can_have_any_keys() {
        let listed = parse(PAGE).unwrap();
        assert!(listed.more && listed.token.as_deref() == Some("t+1"));
        let first = &listed.objects[0];
        assert_eq!((&*first.key, &*first.etag), ("a/b c+d\n", "\"9b2c-3\""));
        assert_eq!(
            (first.length, first.modified_ns),
            (7, 1_796_119_200 * 1_000_000_000)
        );
        assert_eq!(listed.objects[1].key, "a//e");
        let empty = "<ListBucketResult><IsTruncated>false</IsTruncated></ListBucketResult>";
        let empty = parse(empty).unwrap();
        assert_eq!((empty.objects.len(), empty.more), (0, false));
        assert!(parse("<html>no</html>").is_err());
    }

    #[test]
    fn uploads_in_parts_are_understood() {
        let begun = "<InitiateMultipartUploadResult><Bucket>lake</Bucket><UploadId>x1</UploadId></InitiateMultipartUploadResult>";
        assert_eq!(upload_id(begun).unwrap(), "x1");
        let listed = "<ListPartsResult><IsTruncated>true</IsTruncated><NextPartNumberMarker>2</NextPartNumberMarker>\
                      <Part><PartNumber>2</PartNumber><ETag>&quot;a&quot;</ETag><Size>5</Size></Part></ListPartsResult>";
        let (parts, next) = parts(listed).unwrap();
        assert_eq!((parts[0].number, parts[0].size, next), (2, 5, Some(2)));
        let body = complete(&parts);
        assert!(
            body.contains("<Part><ETag>&quot;a&quot;</ETag><PartNumber>2</PartNumber></Part>"),
            "{body}"
        );
        let done =
            "<CompleteMultipartUploadResult><ETag>\"b-1\"</ETag></CompleteMultipartUploadResult>";
        assert_eq!(completed(done).unwrap(), "\"b-1\"");
        let failed = completed("<Error><Code>InternalError</Code></Error>").unwrap_err();
        assert!(failed.contains("InternalError"), "{failed}");
    }

    #[test]
    fn an_old_version_is_found_by_its_entity_tag() {
        let version = |id, etag| {
            format!(
                "<Version><Key>a</Key><VersionId>{id}</VersionId><ETag>{etag}</ETag><Owner><ID>1</ID></Owner></Version>"
            )
        };
        let (new, old) = (version("v3", "x"), version("v1", "y"));
        let text = format!(
            "<ListVersionsResult><Name>lake</Name><KeyMarker/>{new}<DeleteMarker><Key>a</Key></DeleteMarker>{old}</ListVersionsResult>"
        );
        assert_eq!(version_with(&text, "a", "y").as_deref(), Some("v1"));
        assert_eq!(version_with(&text, "ab", "y"), None);
    }

    #[test]
    fn errors_give_their_reason() {
        let text =
            "<Error><Code>AccessDenied</Code><Message>no</Message><RequestId>7</RequestId></Error>";
        assert_eq!(error_of(text), " (AccessDenied: no)");
        assert_eq!(error_of("nothing"), "");
    }
}
