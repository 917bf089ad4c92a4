//! What is generated from the command line: completions for shells, manual pages, and the reference
//! in the book.

use std::{io::Write as _, path::Path};

use anyhow::Context as _;
use clap::CommandFactory as _;

use crate::{args::Shell, command::Args};

pub(crate) fn print_completions(shell: Shell) -> anyhow::Result<()> {
    let script = completions(shell);
    std::io::stdout()
        .write_all(&script)
        .context("print the completions")
}

/// Not written to standard output at once, because the library panics if that fails.
fn completions(shell: Shell) -> Vec<u8> {
    let shell = match shell {
        Shell::Bash => clap_complete::Shell::Bash,
        Shell::Zsh => clap_complete::Shell::Zsh,
        Shell::Fish => clap_complete::Shell::Fish,
    };
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Args::command(), "penstock", &mut script);
    script
}

pub(crate) fn write_pages(directory: &Path) -> anyhow::Result<()> {
    let written = clap_mangen::generate_to(Args::command(), directory);
    written.with_context(|| format!("write manual pages into {}", directory.display()))
}

/// `UPDATE_EXPECT=1` makes these tests write the pages.
#[cfg(test)]
mod tests {
    use clap::{Command, Parser as _};
    use expect_test::expect_file;

    use super::*;

    fn expect_page(name: &str, text: &str) {
        expect_file![format!("../../docs/reference/{name}.md")].assert_eq(text);
    }

    /// What has `create` has `list` and `remove`, lists have no other name, and limits and "off"
    /// have one spelling.
    #[test]
    fn all_commands_use_the_same_words() {
        let mut left = vec![Args::command()];
        while let Some(command) = left.pop() {
            let name = command.get_name();
            // A backup is a directory, and files keep their chains for ever.
            if command.find_subcommand("create").is_some() && !["backup", "chain"].contains(&name) {
                assert!(
                    ["list", "remove"]
                        .iter()
                        .all(|it| command.find_subcommand(it).is_some()),
                    "{name}"
                );
            }
            assert!(
                !["caches", "uploads", "quotas", "ls"].contains(&name),
                "{name}"
            );
            for option in command.get_arguments().filter_map(|it| it.get_long()) {
                assert!(
                    !["bytes", "limit", "stop", "reset", "end", "disable"].contains(&option),
                    "{name} --{option}"
                );
            }
            left.extend(command.get_subcommands().cloned());
        }
    }

    /// Makes the help independent of the terminal and the environment.
    fn fixed(command: Command) -> Command {
        let command = command.term_width(110).disable_help_subcommand(true);
        command
            .mut_args(|it| it.hide_env_values(true))
            .mut_subcommands(fixed)
    }

    /// The help of a command, and with `is_deep` of all commands below it.
    fn help(command: &Command, level: &str, is_deep: bool) -> String {
        let title = command.get_bin_name().unwrap_or_default();
        let text = command.clone().render_long_help().to_string();
        let lines = text.lines().map(str::trim_end).filter(|it| !it.is_empty());
        let text = Vec::from_iter(lines).join("\n");
        let below = command
            .get_subcommands()
            .filter(|it| is_deep && !it.is_hide_set());
        let below = String::from_iter(below.map(|it| format!("\n{}", help(it, "##", true))));
        format!("{level} {title}\n\n```text\n{text}\n```\n{below}")
    }

    /// Each command has a page, and so has each noun of `admin`.
    fn expect_pages(command: &Command) {
        let name = command.get_bin_name().unwrap().replace(' ', "-");
        let has_pages = ["penstock", "penstock-admin"].contains(&&*name);
        expect_page(&format!("commands/{name}"), &help(command, "#", !has_pages));
        let below = command
            .get_subcommands()
            .filter(|it| has_pages && !it.is_hide_set());
        below.for_each(expect_pages);
    }

    #[test]
    fn the_book_has_the_present_commands() {
        let mut command = fixed(Args::command())
            .bin_name("penstock")
            .propagate_version(false);
        command.build();
        expect_pages(&command);
    }

    #[test]
    fn the_book_has_the_present_settings() {
        expect_page("settings/mgmtd", &role::reference::<mgmtd::MgmtdConfig>());
        expect_page("settings/meta", &role::reference::<meta::MetaConfig>());
        expect_page(
            "settings/storage",
            &role::reference::<storage::StorageConfig>(),
        );
    }

    #[test]
    fn three_shells_have_completions() {
        for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
            assert!(
                String::from_utf8(completions(shell))
                    .unwrap()
                    .contains("force-last-serving")
            );
        }
        let other = Args::try_parse_from(["penstock", "completions", "elvish"]);
        assert_eq!(other.unwrap_err().exit_code(), 2);
    }

    #[test]
    fn each_command_has_a_manual_page() {
        let directory = tempfile::tempdir().unwrap();
        write_pages(directory.path()).unwrap();
        for name in ["penstock.1", "penstock-admin-node-drain.1"] {
            assert!(directory.path().join(name).exists(), "{name}");
        }
    }
}
