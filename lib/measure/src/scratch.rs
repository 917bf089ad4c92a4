//! The directory of a benchmark run. It contains all files of the run, and is removed at the end,
//! also after an error or a signal.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use common::env::Env;

/// A directory that is removed when this is dropped.
#[derive(Debug)]
pub struct Scratch {
    path: PathBuf,
    /// The parent directory, if this run has created it.
    made: Option<PathBuf>,
}

impl Scratch {
    /// Creates a new directory inside `dir`. Creates `dir` if it is missing.
    ///
    /// # Errors
    /// When the operating system returns an error.
    pub fn new(env: &Env, dir: &Path) -> io::Result<Self> {
        let made = !dir.exists();
        fs::create_dir_all(dir)?;
        let dir = dir.canonicalize()?;
        let path = dir.join(format!("run-{:016x}", env.random_u64()));
        fs::create_dir(&path)?;
        Ok(Self {
            path,
            made: made.then_some(dir),
        })
    }

    /// The absolute path of the directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Removes the directory. Programs that use its files must have ended before.
    ///
    /// # Errors
    /// When something cannot be removed.
    pub fn close(mut self) -> io::Result<()> {
        self.remove()
    }

    fn remove(&mut self) -> io::Result<()> {
        if !self.path.exists() {
            return Ok(());
        }
        fs::remove_dir_all(&self.path)?;
        if let Some(dir) = self.made.take() {
            // Another program may have added files meanwhile. Then the directory is kept.
            drop(fs::remove_dir(dir));
        }
        Ok(())
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // Errors are ignored here. Call `close` to get them.
        drop(self.remove());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_files_of_others_are_kept() {
        let env = Env::real();
        let outer = std::env::temp_dir().join(format!("penstock-scratch-{:x}", env.random_u64()));
        let dir = outer.join("deep");
        let scratch = Scratch::new(&env, &dir).unwrap();
        fs::write(scratch.path().join("x"), "y").unwrap();
        scratch.close().unwrap();
        assert!(!dir.exists());
        let scratch = Scratch::new(&env, &dir).unwrap();
        fs::write(dir.join("other"), "y").unwrap();
        drop(scratch);
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
        fs::remove_dir_all(&outer).unwrap();
    }
}
