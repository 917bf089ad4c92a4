//! The command line. clap rejects unknown flags with exit code 2 and suggests the nearest valid
//! one. Most users read these help texts first, so they explain the terms and give examples.

use std::path::PathBuf;

use clap::{Parser, Subcommand};

use crate::filesets::args::CloneArgs;
use crate::filesets::args::FilesetArgs;
use crate::filesets::args::SnapshotArgs;
use crate::filesets::args::TrashArgs;
use crate::{
    admin::{AdminArgs, status::StatusArgs},
    args::{BenchArgs, DevArgs, MgmtdArgs, MountArgs, ServeArgs, Shell, StorageArgs, UmountArgs},
    top::TopArgs,
};

const EXAMPLES: &str = "\
Penstock stores each file as chunks on storage nodes. A chain is a group of disks that hold replicas
of the same chunks. Metadata servers keep names and attributes. Managers monitor all nodes and
decide which replicas serve.

Try it on this machine (requires FUSE, and either root or fusermount3):
  penstock dev up --data ./penstock-data     start a cluster and mount it at ./penstock-data/mnt
  cp -r ~/photos ./penstock-data/mnt/        use it like any directory
  penstock dev kill storage-2                crash a storage node: nothing fails or is lost
  penstock dev status                        show which services run
  penstock dev start storage-2               start the node again
  penstock dev down                          stop the cluster; the data remains

Run a cluster on several machines, in which each process has a key (see docs/start/cluster.md):
  penstock mgmtd --data /var/lib/penstock/mgmtd --listen 10.0.0.1:7400 --bootstrap
  penstock admin access invite meta          prints the command for the metadata server
  penstock admin access invite storage --many     prints the command for all storage nodes
  penstock admin chain create --replicas 3
  penstock admin access invite client --name gpu-1 --keep-root     prints the command that mounts

Without --cluster FILE, commands use the first of ./penstock-data/cluster.toml,
/etc/penstock/admin.toml, /var/lib/penstock/mgmtd/admin.toml and /etc/penstock/cluster.toml that
exists. A mount uses only the first or the last.

Exit codes: 0 success, 1 failure, 2 wrong usage.";

/// A parallel file system for AI clusters. This program contains all servers and tools.
#[derive(Debug, Parser)]
#[command(name = "penstock", version, after_help = EXAMPLES, propagate_version = true)]
pub(crate) struct Args {
    /// Run in a new session, so that Ctrl-C and the hang-up of the terminal do not reach this
    /// process.
    #[arg(long, global = true, hide = true)]
    pub(crate) new_session: bool,
    /// End when this process ends. It must be the parent process.
    #[arg(long, value_name = "PID", global = true, hide = true)]
    pub(crate) end_with: Option<u32>,
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a whole cluster on this machine, for trying and testing.
    Dev(DevArgs),
    /// Show whether the cluster is healthy, and if not, why.
    Status(StatusArgs),
    /// Check this machine and its connections, or collect what a bug report needs.
    Doctor(crate::doctor::DoctorArgs),
    /// Show who causes the load: clients, programs, users, jobs and quota directories.
    Top(TopArgs),
    /// Copy a directory into the cluster or out of it, exactly and in parallel.
    Sync(tree_sync::SyncArgs),
    /// Keep a directory as it is now, compare it with that, and go back to it.
    Snapshot(SnapshotArgs),
    /// Copy a file or a directory without copying its data.
    Clone(CloneArgs),
    /// List removed files, and bring them back.
    Trash(TrashArgs),
    /// Manage the directories that have snapshots or a trash.
    Fileset(FilesetArgs),
    /// Inspect and change a cluster: nodes, chains, disks, files, backups.
    Admin(AdminArgs),
    /// Measure the speed on this machine and compare it with fio on the same disk.
    Bench(BenchArgs),
    /// Mount the file system at a directory.
    Mount(MountArgs),
    /// Unmount the file system. Returns when all data has been written, and fails if some could not
    /// be written.
    Umount(UmountArgs),
    /// Run a cluster manager. Managers monitor the nodes and assign replicas to disks.
    Mgmtd(MgmtdArgs),
    /// Run a metadata server. It stores names, attributes and the layout of files.
    Meta(ServeArgs),
    /// Run a storage node. It stores the chunks of files on its disks.
    Storage(StorageArgs),
    /// Run a mover. It fetches the files of data sets from buckets.
    Mover(ServeArgs),
    /// Print the script with which a shell completes commands and options.
    #[command(after_help = "\
The Debian package installs these scripts. Otherwise:
  penstock completions bash > ~/.local/share/bash-completion/completions/penstock
  penstock completions zsh > ~/.zfunc/_penstock       with ~/.zfunc in $fpath
  penstock completions fish > ~/.config/fish/completions/penstock.fish")]
    Completions {
        /// The shell.
        shell: Shell,
    },
    /// Write the manual pages of all commands into a directory.
    #[command(hide = true)]
    Man {
        /// An existing directory.
        directory: PathBuf,
    },
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn the_command_line_is_well_formed() {
        Args::command().debug_assert();
    }

    /// The lines of a command's help, and of those below it, that begin with `penstock`.
    fn examples(command: &clap::Command) -> Vec<String> {
        let help = command
            .get_after_help()
            .map(ToString::to_string)
            .unwrap_or_default();
        let lines = help
            .lines()
            .filter_map(|line| line.strip_prefix("  penstock "));
        let ends = ["  ", " | ", " > ", "; "];
        let own = lines.map(|line| {
            ends.iter()
                .fold(line, |line, end| line.split(end).next().unwrap())
                .to_owned()
        });
        own.chain(command.get_subcommands().flat_map(examples))
            .collect()
    }

    #[test]
    fn the_examples_in_all_help_texts_are_accepted() {
        let all = examples(&Args::command());
        assert!(all.len() > 80, "{all:?}");
        for example in all {
            let words = shlex::split(&format!(
                "penstock {}",
                example.replace("$(date +", "$(date+")
            ))
            .unwrap();
            if let Err(error) = Args::try_parse_from(words) {
                assert_eq!(error.exit_code(), 0, "penstock {example}: {error}");
            }
        }
    }

    /// Also what `penstock admin access invite` prints has these paths.
    #[test]
    fn the_units_for_systemd_use_the_usual_paths() {
        let server = include_str!("../../deploy/systemd/penstock@.service");
        assert!(server.contains(&format!(
            "penstock %i --data {}/%i\n",
            crate::cluster::SERVERS_DIR
        )));
        let mount = include_str!("../../deploy/systemd/penstock-mount@.service");
        assert!(mount.contains(&format!(" --cluster {} ", crate::cluster::MOUNT_FILE)));
    }

    #[test]
    fn an_unknown_flag_is_refused_with_a_suggestion() {
        let error = Args::try_parse_from(["penstock", "dev", "up", "--storag", "3"]).unwrap_err();
        assert_eq!(error.exit_code(), 2);
        assert!(error.to_string().contains("--storage"), "{error}");
    }

    #[test]
    fn two_managers_are_refused() {
        let error = Args::try_parse_from(["penstock", "dev", "up", "--mgmtd", "2"]).unwrap_err();
        assert!(error.to_string().contains("1, 3 or 5"), "{error}");
    }

    #[test]
    fn dropping_chunks_needs_two_flags() {
        let check = ["penstock", "admin", "disk", "check", "d"];
        let one = Args::try_parse_from(check.into_iter().chain(["--drop-damaged"]));
        assert!(one.unwrap_err().to_string().contains("--repair"));
        let both = ["--repair", "--drop-damaged", "--json"];
        assert!(Args::try_parse_from(check.into_iter().chain(both)).is_ok());
    }

    #[test]
    fn options_of_admin_may_stand_after_the_verb() {
        let line = [
            "penstock",
            "admin",
            "chain",
            "list",
            "--json",
            "--cluster",
            "c",
        ];
        let args = Args::try_parse_from(line).unwrap();
        assert!(matches!(
            args.command,
            Command::Admin(AdminArgs { json: true, .. })
        ));
    }
}
