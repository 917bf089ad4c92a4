//! A program that keeps a file open, so that a mount can have data which is not stored yet.
//!
//! A test cannot hold such a file itself: each program that it starts closes a copy of the
//! descriptor, and that waits until the data is stored.

use std::{
    fs::{self, File},
    io::Write as _,
    path::Path,
    process::{Child, Command, Stdio},
    time::Duration,
};

use crate::wait;

/// How long a step of the program may take.
const LIMIT: Duration = Duration::from_secs(60);

/// cat(1), which writes a file from its beginning. Dropping this makes it close the file.
#[derive(Debug)]
pub struct Writer {
    cat: Child,
    written: usize,
}

impl Writer {
    /// Opens a file without truncating it, or creates it.
    pub fn open(path: &Path) -> Self {
        let mut options = File::options();
        let file = options.write(true).create(true).truncate(false).open(path);
        let mut cat = Command::new("cat");
        cat.stdin(Stdio::piped())
            .stdout(file.expect("the file can be opened"));
        let cat = cat.spawn().expect("cat is installed");
        Self { cat, written: 0 }
    }

    /// Returns when the mount has accepted these bytes.
    pub fn write(&mut self, bytes: &[u8]) {
        let input = self.cat.stdin.as_mut().expect("the file is open");
        input.write_all(bytes).expect("cat runs");
        self.written += bytes.len();
        let position = format!("pos:\t{}\n", self.written);
        wait::until("the write to return", LIMIT, || {
            let found = fs::read_to_string(format!("/proc/{}/fdinfo/1", self.cat.id()));
            let found = found.expect("cat runs");
            found.starts_with(&position).then_some(()).ok_or(found)
        });
    }

    /// Begins to close the file. Returns whether that has succeeded, or `None` while it waits.
    pub fn try_close(&mut self) -> Option<bool> {
        drop(self.cat.stdin.take());
        let status = self.cat.try_wait().expect("it is our own child");
        status.map(|it| it.success())
    }

    /// Closes the file, and returns whether that has succeeded.
    pub fn close(mut self) -> bool {
        wait::until("the close to return", LIMIT, || {
            self.try_close().ok_or_else(|| String::from("it waits"))
        })
    }

    /// Kills the program. Its close then does not wait, and the mount keeps the data.
    pub fn kill(mut self) {
        self.cat.kill().expect("it is our own child");
        self.close();
    }
}
