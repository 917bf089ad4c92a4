//! The key with which a server proves who it is (protocol section 15).

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Read as _, Write as _},
    path::Path,
};

use common::private;
use net::protection::SecretKey;

use crate::error::StartError;

/// A longer file is certainly something else.
const FILE_BYTES_MAX: u64 = 1024;

/// Reads the file that the setting `key` names. Returns `None` if it is empty: then everyone who
/// reaches the server can use it.
///
/// # Errors
/// `Config`
pub fn read_key(path: &Path) -> Result<Option<SecretKey>, StartError> {
    if path.as_os_str().is_empty() {
        return Ok(None);
    }
    let wrong = |reason: String| StartError::Config {
        reason: format!("`key`: {}: {reason}", path.display()),
    };
    let file = private::open_file(path, OpenOptions::new().read(true));
    let mut text = String::new();
    file.and_then(|file| file.take(FILE_BYTES_MAX).read_to_string(&mut text))
        .map_err(|error| wrong(error.to_string()))?;
    let key = text.trim().parse();
    key.map(Some)
        .map_err(|error: types::access::ParseKeyError| wrong(error.to_string()))
}

/// Reads the key in a file. Makes a new one if there is no such file.
///
/// # Errors
/// `Config`
pub fn read_or_make_key(path: &Path) -> Result<SecretKey, StartError> {
    if path.exists()
        && let Some(key) = read_key(path)?
    {
        return Ok(key);
    }
    let wrong = |reason: String| StartError::Config {
        reason: format!("cannot make the key {}: {reason}", path.display()),
    };
    let key = SecretKey::generate().map_err(|error| wrong(error.to_string()))?;
    // Replaced atomically: half a key would be worse than none.
    let new = path.with_extension("new");
    let written = private::create_file(&new).and_then(|mut file| {
        writeln!(file, "{}", key.to_secret_text())?;
        file.sync_all()?;
        fs::rename(&new, path)?;
        sync_name(path)
    });
    written.map_err(|error| wrong(error.to_string()))?;
    tracing::info!(path = %path.display(), "made a new key; others accept it once it is on the list of the cluster");
    Ok(key)
}

/// Makes the name of a file durable.
///
/// # Errors
/// When its directory cannot be opened or synced.
pub fn sync_name(path: &Path) -> io::Result<()> {
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    File::open(dir.unwrap_or(Path::new(".")))?.sync_all()
}
