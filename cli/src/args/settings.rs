//! The commands for the settings and the releases of servers.

use clap::{Args as ClapArgs, Subcommand};

#[derive(Debug, Subcommand)]
#[command(after_help = "\
The managers store these settings and deliver them to the servers. If the file of a server has the
same key, the file takes precedence.

Examples:
  penstock admin config keys
  penstock admin config set storage.resync_percent 30
  penstock admin config set storage.log debug --node 3
  penstock admin config unset storage.log --node 3")]
pub(crate) enum ConfigVerb {
    /// List the keys that can be set, with their defaults.
    Keys,
    /// List the values that are set, and what the servers do with them.
    List,
    /// Print the value that is set for a key, or else its default.
    Get(KeyArgs),
    /// Set a value, and wait until the servers have got it.
    Set {
        #[command(flatten)]
        key: KeyArgs,
        /// The value, as in a configuration file. A text needs no quotes.
        value: String,
    },
    /// Remove a value.
    Unset(KeyArgs),
}

#[derive(Debug, Clone, ClapArgs)]
pub(crate) struct KeyArgs {
    /// The role and the key, for example storage.resync_percent.
    pub(crate) key: String,
    /// Only for this server. Its value takes precedence over that for all servers of the role.
    #[arg(long)]
    pub(crate) node: Option<u32>,
}

#[derive(Debug, Clone, Copy, Subcommand)]
#[command(after_help = "\
Install the new release on this machine first: these commands upgrade to the release of this program.
Until `upgrade finish`, each server can go back to the previous release.

Example, in bash:
  while read -r node role host < <(penstock admin upgrade next --wait); do
    ssh $host \"apt install -y /tmp/penstock.deb && systemctl restart penstock@$role\" || break
  done
  penstock admin upgrade finish

Mounts come last: `penstock mount --replace DIR` upgrades one while programs use it.")]
pub(crate) enum UpgradeVerb {
    /// List the release of each server.
    List,
    /// Print the id, role and host of a server that can be restarted with the new release now. Prints nothing if none is left.
    Next {
        /// Wait until there is one, instead of failing.
        #[arg(long)]
        wait: bool,
    },
    /// Let the cluster use what the new release has added. Servers cannot go back afterwards.
    Finish,
}
