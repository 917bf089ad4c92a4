//! Keys of buckets from a file in the format of `~/.aws/credentials`. The file is read again every
//! minute and after each refusal, so that keys can be replaced without a restart.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use common::{
    env::{Env, Instant},
    sync::Mutex,
};
use object_store::{CredentialProvider, aws::AwsCredential};

/// How long keys are used before the file is read again.
const AGE_MAX: Duration = Duration::from_secs(60);

/// A file with the keys of a bucket, and what was last read from it.
#[derive(Debug)]
pub(super) struct KeysFile {
    env: Env,
    path: PathBuf,
    profile: String,
    read: Mutex<Option<(Instant, Arc<AwsCredential>)>>,
}

impl KeysFile {
    pub(super) fn new(env: &Env, path: &Path, profile: &str) -> Self {
        Self {
            env: env.clone(),
            path: path.to_owned(),
            profile: profile.to_owned(),
            read: Mutex::default(),
        }
    }

    /// The bucket has refused these keys. Returns whether the file has others now.
    pub(super) fn replace(&self, refused: &AwsCredential) -> bool {
        let new = self.load().ok().filter(|new| new != refused);
        let new = new.map(|new| *self.read.lock() = Some((self.env.now(), Arc::new(new))));
        new.is_some()
    }

    fn load(&self) -> io::Result<AwsCredential> {
        let text = common::config::read_text(&self.path)?;
        parse(&text, &self.profile).ok_or_else(|| {
            let message = format!(
                "it has no section [{}] with aws_access_key_id and aws_secret_access_key",
                self.profile
            );
            io::Error::new(io::ErrorKind::InvalidData, message)
        })
    }
}

#[async_trait]
impl CredentialProvider for KeysFile {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        let now = self.env.now();
        let mut read = self.read.lock();
        if let Some((since, keys)) = &*read
            && now.saturating_duration_since(*since) < AGE_MAX
        {
            return Ok(keys.clone());
        }
        // A small file, read once a minute.
        let keys = self.load().map_err(|error| object_store::Error::Generic {
            store: "S3",
            source: format!("cannot use the keys in {}: {error}", self.path.display()).into(),
        })?;
        let keys = Arc::new(keys);
        *read = Some((now, keys.clone()));
        Ok(keys)
    }
}

fn parse(text: &str, profile: &str) -> Option<AwsCredential> {
    let mut section = "";
    let mut values = BTreeMap::new();
    for line in text.lines().map(str::trim) {
        if let Some(name) = line
            .strip_prefix('[')
            .and_then(|rest| rest.strip_suffix(']'))
        {
            section = name.trim();
        } else if section == profile
            && !line.starts_with(['#', ';'])
            && let Some((key, value)) = line.split_once('=')
        {
            values.insert(key.trim(), value.trim().to_owned());
        }
    }
    Some(AwsCredential {
        key_id: values.remove("aws_access_key_id")?,
        secret_key: values.remove("aws_secret_access_key")?,
        token: values.remove("aws_session_token"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "# of two accounts\n[default]\naws_access_key_id = A\naws_secret_access_key=b=c\n\n\
                        [lake]\naws_access_key_id=L\naws_secret_access_key=s\naws_session_token = t\n";

    #[test]
    fn each_section_has_its_keys() {
        let keys = parse(TEXT, "default").unwrap();
        assert_eq!((&*keys.key_id, &*keys.secret_key), ("A", "b=c"));
        assert_eq!(keys.token, None);
        assert_eq!(parse(TEXT, "lake").unwrap().token.as_deref(), Some("t"));
        assert!(parse(TEXT, "other").is_none());
        assert!(parse("[default]\naws_access_key_id=A", "default").is_none());
    }

    #[tokio::test]
    async fn a_missing_file_is_named_in_the_error() {
        let missing = KeysFile::new(&Env::real(), Path::new("/no/such.keys"), "default");
        let error = missing.get_credential().await.unwrap_err().to_string();
        assert!(error.contains("/no/such.keys"), "{error}");
    }
}
