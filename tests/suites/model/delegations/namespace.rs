//! The tiny file system of the model: its units, names and files, and the calls of programs.

use std::{
    fmt,
    ops::{Index, IndexMut},
};

/// A set of units (UN1), with one bit for each.
pub type Units = u8;
/// The directory `d`.
pub const DIR_D: Units = 1;
/// The directory `d/e`.
pub const DIR_E: Units = 2;
/// The group of ids with the file that exists at the start.
pub const GROUP_OLD: Units = 4;
/// The empty group for the files F and G.
pub const GROUP_FG: Units = 8;
/// The empty group for the file H.
pub const GROUP_H: Units = 16;
pub const DIRECTORIES: Units = DIR_D | DIR_E;

/// The paths `d/x`, `d/y` and `d/e/z`.
#[derive(Clone, Copy, Debug, Hash, PartialEq)]
pub enum Name {
    X,
    Y,
    Z,
}

pub const NAMES: [Name; 3] = [Name::X, Name::Y, Name::Z];

impl Name {
    pub fn directory(self) -> Units {
        if self == Self::Z { DIR_E } else { DIR_D }
    }
}

/// An inode id. At the start, `Old` has the name X.
#[derive(Clone, Copy, Debug, Hash, PartialEq)]
pub enum File {
    Old,
    F,
    G,
    H,
}

pub const FILES: [File; 4] = [File::Old, File::F, File::G, File::H];

impl File {
    pub fn group(self) -> Units {
        [GROUP_OLD, GROUP_FG, GROUP_FG, GROUP_H][self]
    }
}

impl<T> Index<File> for [T; 4] {
    type Output = T;

    fn index(&self, file: File) -> &T {
        &self[file as usize]
    }
}

impl<T> IndexMut<File> for [T; 4] {
    fn index_mut(&mut self, file: File) -> &mut T {
        &mut self[file as usize]
    }
}

/// The content of a file. Each write has a higher version than the one before, and 0 is empty.
pub type Version = u8;

#[derive(Clone, Copy, Debug, Hash, PartialEq)]
pub enum Change {
    /// With `O_EXCL`.
    Create(Name, File),
    /// Makes `d/e`.
    Mkdir,
    Unlink(Name),
    Rename(Name, Name),
    /// Opens a file for writing, which stores a session in its group. It is never deferred.
    Open(Name, File),
}

/// One line of a program. A program ends at its first error.
#[derive(Clone, Copy, Debug)]
pub enum Call {
    Do(Change),
    Write(File, Version),
    Close(File),
    Fsync(File),
    FsyncDirectory,
    Lookup(Name),
    List(Units),
    Snapshot,
    /// The mount decides to ask for these units (DG2).
    Acquire(Units),
    /// The mount decides that these units are idle (DG2).
    Return(Units),
    /// Waits until this number of the other mount's calls have returned.
    After(u8),
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        let (verb, units) = match *self {
            Self::Do(change) => return write!(f, "{change:?}"),
            Self::List(units) => ("List", units),
            Self::Acquire(units) => ("Acquire", units),
            Self::Return(units) => ("Return", units),
            call => return write!(f, "{call:?}"),
        };
        let names = ["d", "e", "group Old", "group FG", "group H"];
        let bits = (0..names.len()).filter(|bit| units & 1 << bit != 0);
        write!(
            f,
            "{verb}({})",
            Vec::from_iter(bits.map(|bit| names[bit])).join(", ")
        )
    }
}

/// The names. A mount and a server decide with the same functions whether a change succeeds (DG4).
#[derive(Clone, Copy, Default, Hash)]
pub struct Namespace {
    files: [Option<File>; 3],
    pub has_e: bool,
}

impl Namespace {
    pub fn get(&self, name: Name) -> Option<File> {
        self.files[name as usize]
    }

    pub fn set(&mut self, name: Name, file: Option<File>) {
        self.files[name as usize] = file;
    }

    /// The units that a lookup reads. It reads `d` if `d/e` is missing.
    pub fn units_of_name(&self, name: Name) -> Units {
        let directory = if self.has_e { name.directory() } else { DIR_D };
        directory | self.get(name).map_or(0, File::group)
    }

    pub fn units_of_change(&self, change: Change) -> Units {
        match change {
            Change::Create(name, file) => self.units_of_name(name) | file.group(),
            Change::Mkdir => DIR_D,
            Change::Unlink(name) => self.units_of_name(name),
            Change::Rename(from, to) => self.units_of_name(from) | self.units_of_name(to),
            Change::Open(_, file) => file.group(),
        }
    }

    pub fn allows(&self, change: Change) -> bool {
        let has_directory = |name: Name| self.has_e || name.directory() == DIR_D;
        match change {
            Change::Create(name, _) => has_directory(name) && self.get(name).is_none(),
            Change::Mkdir => !self.has_e,
            Change::Unlink(name) => self.get(name).is_some(),
            Change::Rename(from, to) => has_directory(to) && self.get(from).is_some(),
            Change::Open(name, file) => self.get(name) == Some(file),
        }
    }

    /// Returns the file that loses its name.
    pub fn apply(&mut self, change: Change) -> Option<File> {
        let mut replace =
            |name: Name, file| std::mem::replace(&mut self.files[name as usize], file);
        match change {
            Change::Create(name, file) => replace(name, Some(file)),
            Change::Unlink(name) => replace(name, None),
            Change::Rename(from, to) => {
                let file = replace(from, None);
                replace(to, file)
            }
            Change::Mkdir => {
                self.has_e = true;
                None
            }
            Change::Open(..) => None,
        }
    }
}
