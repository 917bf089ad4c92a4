//! Syncs fjall's journal without holding fjall's lock.
//!
//! `Database::persist` holds that lock during fdatasync, which blocks all commits. On a disk that
//! also stores file data, this would be most of the time. So we open the newest journal file
//! ourselves: fdatasync on any descriptor makes all data of the file durable and reports its write
//! errors.
//!
//! Syncing only the newest journal is enough, because fjall syncs a journal before it creates the
//! next one, both under its lock (fjall 3.1.13, `journal/writer.rs`, `rotate`). This must be
//! checked again when fjall is updated.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use common::sync::Mutex;

const SUFFIX: &str = ".jnl";

pub(super) struct Journal {
    dir: PathBuf,
    newest: Mutex<Option<Newest>>,
}

struct Newest {
    number: u64,
    file: File,
}

impl Journal {
    pub(super) fn new(engine_dir: &Path) -> Self {
        Self {
            dir: engine_dir.to_owned(),
            newest: Mutex::new(None),
        }
    }

    /// Makes everything durable that was written before the call.
    pub(super) fn sync(&self) -> io::Result<()> {
        let number = self.newest_number()?;
        let mut newest = self.newest.lock();
        let file = match newest.take() {
            Some(known) if known.number == number => known.file,
            _ => File::open(self.dir.join(format!("{number}{SUFFIX}")))?,
        };
        file.sync_data()?;
        *newest = Some(Newest { number, file });
        Ok(())
    }

    fn newest_number(&self) -> io::Result<u64> {
        let mut newest = None;
        for entry in fs::read_dir(&self.dir)? {
            let name = entry?.file_name();
            let number = name.to_str().and_then(|name| name.strip_suffix(SUFFIX));
            newest = newest.max(number.and_then(|number| number.parse().ok()));
        }
        newest.ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "there is no journal"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        batch::Changes,
        embedded::{
            config::EmbeddedConfig,
            engine::{Durability, Engine},
        },
        transaction::CommitVersion,
    };

    /// Fails when another release of fjall names its journals differently or stores them elsewhere.
    #[test]
    fn the_newest_journal_holds_what_was_written_last() {
        let dir = tempfile::tempdir().unwrap();
        for round in 0_u8..3 {
            let engine = Engine::open(dir.path(), &EmbeddedConfig::default()).unwrap();
            let value = [b'a' + round; 64];
            let changes = Changes::from([("key".into(), Some(value.to_vec().into()))]);
            let version = CommitVersion(round.into());
            engine
                .write(&changes, version, Durability::OperatingSystem)
                .unwrap();
            engine.sync(version).unwrap();
            let journal = Journal::new(dir.path());
            let number = journal.newest_number().unwrap();
            let content = fs::read(dir.path().join(format!("{number}{SUFFIX}"))).unwrap();
            assert!(content.windows(value.len()).any(|bytes| bytes == value));
        }
    }

    #[test]
    fn without_a_journal_nothing_can_be_synced() {
        let dir = tempfile::tempdir().unwrap();
        assert!(Journal::new(dir.path()).sync().is_err());
    }
}
