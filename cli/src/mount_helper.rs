//! `mount.penstock`, which mount(8) and fstab call for file systems of type `penstock`, and
//! `umount.fuse`, which umount(8) calls.
//!
//! mount(8) runs `mount.penstock SPEC DIR [-sfnv] [-o OPTIONS]`, where SPEC is the cluster file.
//! This module rewrites that to `penstock mount`. It drops options that are only for mount(8) or
//! systemd. `penstock mount` gets the others and refuses unknown ones.
//!
//! umount(8) runs `umount.fuse DIR [-flnrv] [-N NAMESPACE] [-t TYPE]`. For root it usually does not
//! find out the subtype, so a helper with the name `umount.fuse.penstock` would not be called. So
//! this one gets all FUSE mounts, and gives those of others back to umount(8).

use std::{ffi::OsString, path::Path};

use fuse::{MountOptions, OptionError};
use handover::mount_table;

/// What a call of this program stands for.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Call {
    /// This command line of `penstock`.
    Own(Vec<OsString>),
    /// umount(8) with these arguments.
    Umount(Vec<OsString>),
}

/// Options that are only for mount(8) and fstab, that have no effect here, or that mount(8) repeats
/// from the mount table.
const IGNORED: &str = "defaults auto noauto user nouser users owner group nofail _netdev comment rw \
    remount dev relatime norelatime strictatime nostrictatime diratime nodiratime lazytime \
    nolazytime iversion noiversion nomand silent loud user_id group_id";

/// Rewrites the arguments of a call as a helper. Returns those of any other call unchanged.
pub(crate) fn rewrite(args: Vec<OsString>) -> Call {
    let called_as = args.first().and_then(|name| Path::new(name).file_name());
    match called_as.and_then(|name| name.to_str()) {
        Some("mount.penstock") => Call::Own(of_mount(args)),
        Some("umount.fuse") => of_umount(&args[1..], |dir| {
            let mounted = mount_table::absolute(dir).and_then(|dir| mount_table::mounted_at(&dir));
            mounted.is_ok_and(|entry| entry.is_some_and(|entry| entry.is_penstock()))
        }),
        _ => Call::Own(args),
    }
}

fn of_umount(args: &[OsString], is_penstock: impl Fn(&Path) -> bool) -> Call {
    // With these flags the caller does not want to wait, or means another mount namespace.
    let waits = !args
        .iter()
        .any(|arg| ["-l", "-N"].iter().any(|flag| arg == *flag));
    match args.first() {
        Some(dir) if waits && is_penstock(Path::new(dir)) => {
            let force = args.iter().find(|arg| *arg == "-f").cloned();
            Call::Own(
                ["penstock".into(), "umount".into(), dir.clone()]
                    .into_iter()
                    .chain(force)
                    .collect(),
            )
        }
        // With these flags, umount(8) calls no helper, and does not resolve the path again.
        _ => Call::Umount([&["-i".into(), "-c".into()], args].concat()),
    }
}

fn of_mount(args: Vec<OsString>) -> Vec<OsString> {
    let mut positional = Vec::new();
    let (mut options, mut letters) = (vec!["overmount".into()], String::new());
    let mut rest = args.into_iter().skip(1);
    while let Some(arg) = rest.next() {
        match arg.to_str() {
            Some("-o") => options.extend(rest.next()),
            // -t and -N have a value, which mount(8) has used already.
            Some("-t" | "-N") => drop(rest.next()),
            Some(flags) if flags.starts_with('-') && flags.len() > 1 && is_mount_flags(flags) => {
                letters.push_str(flags)
            }
            _ => positional.push(arg),
        }
    }
    let mut rewritten: Vec<OsString> = vec!["penstock".into(), "mount".into()];
    let mut positional = positional.into_iter();
    let cluster = positional.next();
    rewritten.extend(positional);
    if let Some(cluster) = cluster {
        rewritten.extend(["--cluster".into(), cluster]);
    }
    let options = options
        .iter()
        .filter_map(|list| list.to_str())
        .flat_map(|list| list.split(','));
    if letters.contains('f') {
        rewritten.push("--dry-run".into());
    } else if options.clone().any(|it| it == "remount") {
        rewritten.push("--remount".into());
    }
    // With -s, which automount(8) passes, unknown options are left out.
    let is_sloppy = |it: &str| {
        letters.contains('s')
            && matches!(it.parse::<MountOptions>(), Err(OptionError::Unknown { .. }))
    };
    let options = Vec::from_iter(options.filter(|it| !is_ignored(it) && !is_sloppy(it)));
    rewritten.extend(["-o".into(), options.join(",").into()]);
    rewritten
}

fn is_mount_flags(flags: &str) -> bool {
    flags[1..].chars().all(|flag| "sfnv".contains(flag))
}

fn is_ignored(option: &str) -> bool {
    let name = option.split_once('=').map_or(option, |it| it.0);
    IGNORED.split(' ').any(|it| it == name) || name.to_lowercase().starts_with("x-")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<OsString> {
        line.split(' ').map(OsString::from).collect()
    }

    fn rewritten(line: &str) -> Vec<OsString> {
        match rewrite(words(line)) {
            Call::Own(args) => args,
            other @ Call::Umount(_) => panic!("{other:?}"),
        }
    }

    #[test]
    fn umount_8_gets_back_what_is_not_ours_or_must_not_wait() {
        let call = |line| of_umount(&words(line), |dir| dir == Path::new("/ours"));
        assert_eq!(call("/ours -n"), Call::Own(words("penstock umount /ours")));
        assert_eq!(
            call("/ours -f"),
            Call::Own(words("penstock umount /ours -f"))
        );
        assert_eq!(call("/ours -l"), Call::Umount(words("-i -c /ours -l")));
        assert_eq!(call("/sshfs -v"), Call::Umount(words("-i -c /sshfs -v")));
    }

    #[test]
    fn a_call_of_mount_8_becomes_a_mount_command() {
        assert_eq!(
            rewritten("/sbin/mount.penstock /etc/c.toml /mnt -n -o rw,noauto,x-systemd.mount,ro"),
            [
                "penstock",
                "mount",
                "/mnt",
                "--cluster",
                "/etc/c.toml",
                "-o",
                "overmount,ro"
            ]
        );
    }

    #[test]
    fn other_calls_are_not_changed() {
        assert_eq!(
            rewritten("penstock mount a -n"),
            ["penstock", "mount", "a", "-n"]
        );
    }
}
