//! Compares the objects of a bucket with the files of a data set. Both are sorted by key.

use types::{
    data_set::{LeftOut, ObjectFile},
    dentry::NAME_LENGTH_MAX,
    rpc::meta::ListedObject,
};

use crate::store::object::Keyed;

/// What to do with one object or file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step<'a> {
    /// The file has the content of the object.
    Keep,
    /// There is no file yet.
    Add(&'a ListedObject),
    /// The object has changed since the file was created.
    Replace(&'a ListedObject, ObjectFile),
    /// The file with this key has no object any more.
    Vanished(String),
}

impl<'a> Step<'a> {
    /// The object for which an inode may be created.
    pub(super) fn created(&self) -> Option<&'a ListedObject> {
        match self {
            Self::Add(object) | Self::Replace(object, _) => Some(object),
            Self::Keep | Self::Vanished(_) => None,
        }
    }
}

/// The differences between a page of a listing and the files in the same range of keys.
pub(super) fn steps(objects: &[ListedObject], known: Vec<Keyed>) -> Vec<Step<'_>> {
    let mut steps = Vec::with_capacity(objects.len());
    let mut known = known.into_iter().peekable();
    for object in objects {
        while let Some((key, file)) = known.next_if(|(key, _)| *key < object.key) {
            steps.extend(vanished(key, &file));
        }
        let same = known.next_if(|(key, _)| *key == object.key);
        steps.push(match same {
            None => Step::Add(object),
            Some((_, file)) if file.etag == object.etag && file.length == object.length => {
                Step::Keep
            }
            // An empty object has been added for a directory that exists, or it has become another one.
            Some(_) if object.key.ends_with('/') => Step::Add(object),
            Some((_, file)) => Step::Replace(object, file),
        });
    }
    for (key, file) in known {
        steps.extend(vanished(key, &file));
    }
    steps
}

/// A directory without an object of its own goes with its last file.
fn vanished(key: String, file: &ObjectFile) -> Option<Step<'static>> {
    (!file.etag.is_empty()).then_some(Step::Vanished(key))
}

/// Whether a key can be a path.
pub(super) fn check_key(key: &str) -> Result<(), LeftOut> {
    for name in key.strip_suffix('/').unwrap_or(key).split('/') {
        match name {
            "" | "." | ".." => return Err(LeftOut::NoPath),
            _ if name.contains('\0') => return Err(LeftOut::NoPath),
            _ if name.len() > NAME_LENGTH_MAX => return Err(LeftOut::LongName),
            _ => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use types::id::InodeId;

    use super::*;

    fn object(key: &str, etag: &str) -> ListedObject {
        ListedObject {
            key: key.to_owned(),
            length: 5,
            etag: etag.to_owned(),
            modified_ns: 0,
        }
    }

    fn file(key: &str, etag: &str) -> Keyed {
        let file = ObjectFile {
            inode: InodeId(9),
            parent: InodeId(8),
            length: 5,
            chunk_size: 1,
            etag: etag.to_owned(),
        };
        (key.to_owned(), file)
    }

    #[test]
    fn a_page_is_compared_with_the_files_in_its_range() {
        let objects = [object("b", "1"), object("c", "2"), object("e/f", "3")];
        let known = vec![
            file("a", "1"),
            file("b", "1"),
            file("c", "1"),
            file("d", "1"),
            file("e/", ""),
            file("g", "1"),
        ];
        let old = known[2].1.clone();
        let expected = [
            Step::Vanished("a".to_owned()),
            Step::Keep,
            Step::Replace(&objects[1], old),
            Step::Vanished("d".to_owned()),
            Step::Add(&objects[2]),
            Step::Vanished("g".to_owned()),
        ];
        assert_eq!(steps(&objects, known), expected);
    }

    #[test]
    fn keys_that_cannot_be_paths_are_left_out() {
        for key in ["a", "a/b", "a/", "a b\n", "\u{fc}", "..a"] {
            assert_eq!(check_key(key), Ok(()), "{key:?}");
        }
        for key in ["/", "/a", "a//b", "a//", "./a", "a/..", "a\0"] {
            assert_eq!(check_key(key), Err(LeftOut::NoPath), "{key:?}");
        }
        let long = format!("a/{}", "x".repeat(256));
        assert_eq!(check_key(&long), Err(LeftOut::LongName));
    }
}
