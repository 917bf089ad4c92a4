//! Starts logging, to standard error or to a file of bounded size, as text or JSON.
//!
//! Two environment variables apply to every process of Penstock. `PENSTOCK_LOG` (for example
//! `storage=debug,info`) replaces the filter of the configuration. `PENSTOCK_SLOW_MS` sets the time
//! after which a request is logged as slow (`trace`).

use std::{
    fs::{File, OpenOptions},
    io::{self, Seek as _, Write},
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use tracing::Subscriber;
use tracing_subscriber::{
    Layer as _,
    filter::{ParseError, Targets},
    fmt::writer::BoxMakeWriter,
    layer::SubscriberExt as _,
    reload,
    util::SubscriberInitExt as _,
};

use crate::{private, sync::Mutex, trace};

/// The largest size of a log file.
const FILE_BYTES_MAX: u64 = 16 << 20;

type ChangeFilter = Box<dyn Fn(Targets) + Send + Sync>;

static CHANGE_FILTER: OnceLock<ChangeFilter> = OnceLock::new();

/// The format of log lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// For people.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// Starts logging to standard error. `PENSTOCK_LOG` replaces `filter`. A second call in one process
/// changes nothing.
///
/// # Errors
/// When the filter is not valid.
pub fn init(filter: &str, format: LogFormat) -> Result<(), ParseError> {
    start(filter, format, BoxMakeWriter::new(io::stderr))
}

/// Starts logging to a file, as `init` does. The file holds at most 16 MiB. When it is full, its
/// content replaces that of a second file, whose name ends with `.old`.
///
/// # Errors
/// When the filter is not valid.
pub fn init_file(filter: &str, file: LogFile) -> Result<(), ParseError> {
    let file = Arc::new(Mutex::new(file));
    let writer = BoxMakeWriter::new(move || Lines(file.clone()));
    start(filter, LogFormat::Text, writer)
}

fn start(filter: &str, format: LogFormat, writer: BoxMakeWriter) -> Result<(), ParseError> {
    let (subscriber, change) = subscriber(chosen(filter)?, format, writer);
    if subscriber.try_init().is_err() || CHANGE_FILTER.set(change).is_err() {
        tracing::debug!("logging was started before");
    }
    if let Ok(text) = std::env::var("PENSTOCK_SLOW_MS") {
        match text.parse() {
            Ok(ms) => trace::set_limit(Duration::from_millis(ms)),
            Err(_) => tracing::warn!("PENSTOCK_SLOW_MS is `{text}`, not a number of milliseconds"),
        }
    }
    Ok(())
}

fn chosen(filter: &str) -> Result<Targets, ParseError> {
    let text = std::env::var("PENSTOCK_LOG").ok();
    let text = text.filter(|text| !text.is_empty());
    text.as_deref().unwrap_or(filter).parse()
}

/// Checks a filter.
///
/// # Errors
/// When it is not valid.
pub fn check_filter(filter: &str) -> Result<(), ParseError> {
    filter.parse::<Targets>().map(drop)
}

/// Replaces the filter that `init` was given. Ignores one that is not valid.
pub fn change_filter(filter: &str) {
    if let (Some(change), Ok(filter)) = (CHANGE_FILTER.get(), chosen(filter)) {
        change(filter);
    }
}

/// Its maximum level is that of the filter. So a line of a more detailed level costs only one
/// comparison, also in libraries.
fn subscriber(
    filter: Targets,
    format: LogFormat,
    writer: BoxMakeWriter,
) -> (impl Subscriber + Send + Sync, ChangeFilter) {
    // Its report of a line that it cannot write would panic if standard error is a closed terminal.
    let lines = tracing_subscriber::fmt::layer()
        .log_internal_errors(false)
        .with_writer(writer);
    let lines = match format {
        LogFormat::Text => lines.with_ansi(false).boxed(),
        LogFormat::Json => lines.json().boxed(),
    };
    let (filter, handle) = reload::Layer::new(filter);
    // This fails only if the subscriber is gone.
    let change = Box::new(move |filter| drop(handle.reload(filter)));
    (
        tracing_subscriber::registry().with(lines).with(filter),
        change,
    )
}

/// A file that only its owner can read, and that does not grow without limit.
#[derive(Debug)]
pub struct LogFile {
    path: PathBuf,
    file: File,
    length: u64,
}

impl LogFile {
    /// Opens a file to append lines to it. Creates the file and its directory if they are missing.
    ///
    /// # Errors
    /// When it belongs to another user, or the operating system returns an error.
    pub fn open(path: &Path) -> io::Result<Self> {
        if let Some(parent) = path.parent().filter(|parent| !parent.exists()) {
            private::make_directory(parent, private::OWNER_ONLY)?;
        }
        let file = private::open_file(
            path,
            OpenOptions::new().create(true).read(true).append(true),
        )?;
        Ok(Self {
            path: path.to_owned(),
            length: file.metadata()?.len(),
            file,
        })
    }

    /// Another descriptor of the file, for example for the standard error of a process.
    ///
    /// # Errors
    /// When the process has no free file descriptor.
    pub fn descriptor(&self) -> io::Result<File> {
        self.file.try_clone()
    }

    fn add(&mut self, bytes: &[u8], max: u64) -> io::Result<()> {
        if self.length + bytes.len() as u64 > max {
            let moved = self.move_content();
            // The size is bounded even if the older lines are lost, for example because the disk is
            // full.
            self.file.set_len(0)?;
            self.length = 0;
            if let Err(error) = moved {
                let line = format!("the older lines of this log are lost: {error}\n");
                self.file.write_all(line.as_bytes())?;
                self.length = line.len() as u64;
            }
        }
        self.file.write_all(bytes)?;
        self.length += bytes.len() as u64;
        Ok(())
    }

    /// Copies the content to the second file. Does not rename the file, because panics and other
    /// output of this process go to the same open file. Does not open it again, because its path
    /// can be missing or name another file by now.
    fn move_content(&mut self) -> io::Result<()> {
        let mut old = self.path.clone().into_os_string();
        old.push(".old");
        let mut copy = private::create_file(Path::new(&old))?;
        self.file.rewind()?;
        io::copy(&mut self.file, &mut copy)?;
        Ok(())
    }
}

/// Writes whole lines to a shared log file.
struct Lines(Arc<Mutex<LogFile>>);

impl Write for Lines {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().add(bytes, FILE_BYTES_MAX)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, io::Read as _, os::unix::fs::MetadataExt};

    use tracing::level_filters::LevelFilter;

    use super::*;

    #[test]
    fn a_log_file_is_private_and_bounded() {
        let dir = tempfile::tempdir().unwrap();
        let (path, old) = (dir.path().join("a/b.log"), dir.path().join("a/b.log.old"));
        let mut log = LogFile::open(&path).unwrap();
        for n in 0..5 {
            log.add(format!("line {n}\n").as_bytes(), 15).unwrap();
        }
        assert_eq!(fs::read_to_string(&path).unwrap(), "line 4\n");
        assert_eq!(fs::read_to_string(&old).unwrap(), "line 2\nline 3\n");
        for file in [&path, &old] {
            assert_eq!(fs::metadata(file).unwrap().mode() & 0o777, 0o600);
        }
        // The next process continues the same file, and takes its length into account.
        let mut log = LogFile::open(&path).unwrap();
        log.add(b"line 5\n", 15).unwrap();
        log.add(b"line 6\n", 15).unwrap();
        assert_eq!(fs::read_to_string(&old).unwrap(), "line 4\nline 5\n");
    }

    #[test]
    fn a_log_whose_file_was_removed_keeps_its_lines() {
        let dir = tempfile::tempdir().unwrap();
        let (path, old) = (dir.path().join("b.log"), dir.path().join("b.log.old"));
        let mut log = LogFile::open(&path).unwrap();
        log.add(b"line 1\n", 10).unwrap();
        fs::remove_file(&path).unwrap();
        log.add(b"line 2\n", 10).unwrap();
        assert_eq!(fs::read_to_string(&old).unwrap(), "line 1\n");
        // The second file cannot be written.
        fs::remove_file(&old).unwrap();
        fs::create_dir(&old).unwrap();
        log.add(b"line 3\n", 10).unwrap();
        let mut text = String::new();
        log.file.rewind().unwrap();
        log.file.read_to_string(&mut text).unwrap();
        assert!(text.starts_with("the older lines of this log are lost: "));
        assert!(text.ends_with("\nline 3\n"), "{text}");
    }

    #[test]
    fn levels_that_the_filter_excludes_are_disabled_everywhere() {
        for (filter, level) in [
            ("info,openraft=off", LevelFilter::INFO),
            ("storage=debug,warn", LevelFilter::DEBUG),
        ] {
            for format in [LogFormat::Text, LogFormat::Json] {
                let writer = BoxMakeWriter::new(io::sink);
                let (subscriber, _) = subscriber(filter.parse().unwrap(), format, writer);
                assert_eq!(subscriber.max_level_hint(), Some(level));
            }
        }
    }
}
