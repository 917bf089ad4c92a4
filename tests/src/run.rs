//! Runs programs and checks how they ended.

use std::{
    ffi::OsStr,
    process::{Command, Output, Stdio},
};

use crate::binary;

/// How a program ended, and what it printed.
#[derive(Debug)]
pub struct Ended {
    /// The exit code; none if a signal ended it.
    pub code: Option<i32>,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

impl Ended {
    fn from_output(output: Output) -> Self {
        Self {
            code: output.status.code(),
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }

    /// Panics unless the program succeeded.
    pub fn expect_ok(self, what: &str) -> Self {
        assert_eq!(
            self.code,
            Some(0),
            "{what} failed:\n{}{}",
            self.stdout,
            self.stderr
        );
        self
    }

    /// Panics unless the program failed with this code and printed all of these texts to standard
    /// error.
    pub fn expect_error(self, code: i32, parts: &[&str]) -> Self {
        assert_eq!(self.code, Some(code), "{}{}", self.stdout, self.stderr);
        assert!(
            self.stderr.contains("penstock: ") || code == 2,
            "no program name: {}",
            self.stderr
        );
        for part in parts {
            assert!(
                self.stderr.contains(part),
                "`{part}` is not in: {}",
                self.stderr
            );
        }
        self
    }
}

/// Runs `command` until it ends.
pub fn run(command: &mut Command) -> Ended {
    let output = command.stdin(Stdio::null()).output();
    let output = output.unwrap_or_else(|error| panic!("{command:?} does not start: {error}"));
    Ended::from_output(output)
}

/// Runs a program, and panics unless it succeeds.
pub fn ok<A: AsRef<OsStr>>(program: &str, args: impl IntoIterator<Item = A>) -> Ended {
    run(Command::new(program).args(args)).expect_ok(program)
}

/// Runs `penstock`.
pub fn penstock<A: AsRef<OsStr>>(args: impl IntoIterator<Item = A>) -> Ended {
    let mut command = Command::new(binary::path());
    // Another cluster that is configured in the environment must not be used.
    command
        .env_remove("PENSTOCK_DATA")
        .env_remove("PENSTOCK_CLUSTER");
    run(command.args(args))
}

/// Whether a program is installed. If not, prints a message, because the test is skipped then.
pub fn installed(program: &str) -> bool {
    let found = Command::new("sh")
        .args(["-c", &format!("command -v {program}")])
        .stdout(Stdio::null())
        .status()
        .is_ok_and(|status| status.success());
    if !found {
        common::testing::skip(&format!("{program} is not installed"));
    }
    found
}

/// Prints a measurement or a remark into the output of the test.
pub fn note(text: &str) {
    use std::io::Write as _;
    // Directly to standard error, because the test harness hides the output of successful tests. If
    // standard error is closed, the text is lost.
    let _gone = writeln!(std::io::stderr().lock(), "    {text}").is_err();
}
