//! Mounting and unmounting: with the system calls, which only root may use, or with the program
//! `fusermount3`.

use std::{
    ffi::CString,
    io::{self, IoSliceMut, Read as _},
    mem::MaybeUninit,
    os::{
        fd::{AsFd as _, AsRawFd as _, OwnedFd},
        unix::{fs::MetadataExt as _, net::UnixStream},
    },
    path::Path,
    process::{Command, Stdio},
};

use rustix::{
    cmsg_space,
    io::Errno,
    mount::{MountFlags, UnmountFlags},
    net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg},
};

use crate::device::Device;

/// A program of libfuse that runs with the rights of root.
const HELPER: &str = "fusermount3";

/// How a file system is mounted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "each is an option of mount(8)"
)]
pub struct MountOptions {
    /// The name of the file system in the list of mounts, which must not contain commas.
    pub name: String,
    /// Its source in that list.
    pub source: String,
    /// Nothing can be changed.
    pub is_read_only: bool,
    /// Each write behaves as with O_SYNC.
    pub is_synchronous: bool,
    /// Programs can have the rights of their owner (setuid).
    pub allows_suid: bool,
    /// Programs can be run.
    pub allows_exec: bool,
    /// All users may use it, and not only the one that mounts it.
    pub allows_others: bool,
    /// The file system checks all permissions. Otherwise the kernel checks them first, with the
    /// attributes that it has.
    pub checks_permissions: bool,
}

impl MountOptions {
    /// The options that are flags of mount(2), with their names.
    fn flags(&self) -> Vec<(MountFlags, &'static str)> {
        let mut flags = vec![
            (MountFlags::NODEV, "nodev"),
            // Reading never changes access times. This makes the list of mounts say so.
            (MountFlags::NOATIME, "noatime"),
        ];
        if self.is_read_only {
            flags.push((MountFlags::RDONLY, "ro"));
        }
        if self.is_synchronous {
            flags.push((MountFlags::SYNCHRONOUS, "sync"));
        }
        if !self.allows_suid {
            flags.push((MountFlags::NOSUID, "nosuid"));
        }
        if !self.allows_exec {
            flags.push((MountFlags::NOEXEC, "noexec"));
        }
        flags
    }

    /// Gives the mount at `point` those of the options that are flags of mount(2).
    ///
    /// # Errors
    /// When the system refuses.
    pub fn remount(&self, point: &Path) -> io::Result<()> {
        let flags = self.flags().into_iter().map(|(flag, _)| flag).collect();
        Ok(rustix::mount::mount_remount(point, flags, "")?)
    }

    /// The options that the kernel's FUSE client reads.
    fn words(&self) -> Vec<String> {
        let mut words = vec![format!("subtype={}", self.name)];
        if !self.checks_permissions {
            words.push(String::from("default_permissions"));
        }
        if self.allows_others {
            words.push(String::from("allow_other"));
        }
        words
    }
}

/// Mounts at a directory. Returns the device for its requests, the first of which is `Init`.
pub(crate) fn mount(point: &Path, options: &MountOptions) -> io::Result<Device> {
    match mount_directly(point, options) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            mount_with_helper(point, options)
        }
        mounted => mounted,
    }
}

fn mount_directly(point: &Path, options: &MountOptions) -> io::Result<Device> {
    let device = Device::open()?;
    let mut words = vec![
        format!("fd={}", device.as_fd().as_raw_fd()),
        format!("rootmode={:o}", std::fs::metadata(point)?.mode()),
        format!("user_id={}", rustix::process::getuid().as_raw()),
        format!("group_id={}", rustix::process::getgid().as_raw()),
    ];
    words.extend(options.words());
    let words = CString::new(words.join(","))?;
    let flags = options.flags().into_iter().map(|(flag, _)| flag).collect();
    rustix::mount::mount(&options.source, point, "fuse", flags, &*words)?;
    Ok(device)
}

/// The helper sends the device through the socket whose number `_FUSE_COMMFD` contains.
fn mount_with_helper(point: &Path, options: &MountOptions) -> io::Result<Device> {
    let source = options.source.replace('\\', "\\\\").replace(',', "\\,");
    let mut words = vec![format!("fsname={source}")];
    words.extend(options.flags().iter().map(|(_, name)| (*name).to_owned()));
    words.extend(options.words());
    let (ours, theirs) = UnixStream::pair()?;
    let mut helper = Command::new(HELPER);
    helper
        .arg("-o")
        .arg(words.join(","))
        .arg("--")
        .arg(point)
        .env("_FUSE_COMMFD", "0")
        .stdin(Stdio::from(OwnedFd::from(theirs)))
        .stdout(Stdio::null())
        .stderr(Stdio::piped());
    let mut child = helper.spawn().map_err(not_started)?;
    // The command has the other end of the socket, which must close when the program ends.
    drop(helper);
    let device = receive_descriptor(&ours);
    let mut said = String::new();
    if let Some(mut errors) = child.stderr.take() {
        errors.read_to_string(&mut said)?;
    }
    child.wait()?;
    device?.map(Device::from).ok_or_else(|| {
        let said = said.trim();
        io::Error::other(if said.is_empty() {
            "fusermount3 has failed without a message"
        } else {
            said
        })
    })
}

fn not_started(error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{HELPER}: {error}"))
}

/// Returns `None` if the other side closes the socket without sending one.
fn receive_descriptor(socket: &UnixStream) -> io::Result<Option<OwnedFd>> {
    let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut byte = [0];
    let mut content = [IoSliceMut::new(&mut byte)];
    recvmsg(socket, &mut content, &mut control, RecvFlags::CMSG_CLOEXEC)?;
    let mut rights = control.drain().filter_map(|message| match message {
        RecvAncillaryMessage::ScmRights(rights) => Some(rights),
        _ => None,
    });
    Ok(rights.next().and_then(|mut rights| rights.next()))
}

/// Unmounts a directory, from any process. With `is_lazy` this also works while files are open in
/// it: the directory is free at once, and the files can be used as long as their daemon runs.
///
/// # Errors
/// `ResourceBusy` when files are open in it; and when the system refuses.
pub fn unmount(point: &Path, is_lazy: bool) -> io::Result<()> {
    let flags = if is_lazy {
        UnmountFlags::NOFOLLOW | UnmountFlags::DETACH
    } else {
        UnmountFlags::NOFOLLOW
    };
    match rustix::mount::unmount(point, flags) {
        Err(Errno::PERM) => unmount_with_helper(point, is_lazy),
        unmounted => unmounted.map_err(io::Error::from),
    }
}

fn unmount_with_helper(point: &Path, is_lazy: bool) -> io::Result<()> {
    let how = if is_lazy { "-uz" } else { "-u" };
    let mut helper = Command::new(HELPER);
    let output = helper.arg(how).arg("--").arg(point).output();
    let output = output.map_err(not_started)?;
    if output.status.success() {
        return Ok(());
    }
    let said = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    Err(if said.contains("busy") {
        io::Error::new(io::ErrorKind::ResourceBusy, said)
    } else {
        io::Error::other(said)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernel_gets_all_options() {
        let mut options = MountOptions {
            name: String::from("name"),
            ..MountOptions::default()
        };
        let names = |options: &MountOptions| -> Vec<&str> {
            options.flags().iter().map(|(_, name)| *name).collect()
        };
        assert_eq!(names(&options), ["nodev", "noatime", "nosuid", "noexec"]);
        assert_eq!(options.words(), ["subtype=name", "default_permissions"]);
        options.is_read_only = true;
        options.allows_others = true;
        (options.allows_suid, options.allows_exec) = (true, true);
        assert_eq!(names(&options), ["nodev", "noatime", "ro"]);
        assert_eq!(options.words()[2..], ["allow_other"]);
        options.checks_permissions = true;
        assert_eq!(options.words(), ["subtype=name", "allow_other"]);
    }
}
