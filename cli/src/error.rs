//! Errors of commands. The exit code is 1, or 2 for wrong usage. The message is a single line
//! "what: why; what to do", which `anyhow` contexts build from the outside in.

use std::fmt;

/// The exit code of a command that failed.
pub(crate) const FAILED: u8 = 1;
/// The exit code for wrong usage.
pub(crate) const WRONG_USAGE: u8 = 2;

/// Wrong usage that clap cannot detect, for example an unknown service name or configuration key.
#[derive(Debug)]
pub(crate) struct Usage(pub(crate) String);

impl fmt::Display for Usage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Usage {}

/// The output of this command, or another process of it, has said what is wrong. Contains the exit
/// code.
#[derive(Debug)]
pub(crate) struct SaidElsewhere(pub(crate) u8);

impl fmt::Display for SaidElsewhere {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("see above")
    }
}

impl std::error::Error for SaidElsewhere {}

/// The exit code of an error.
pub(crate) fn exit_code(error: &anyhow::Error) -> u8 {
    if let Some(SaidElsewhere(code)) = error.downcast_ref() {
        *code
    } else if error.downcast_ref::<Usage>().is_some() {
        WRONG_USAGE
    } else {
        FAILED
    }
}

/// The whole chain of causes in one line. Some libraries include the cause in their own message;
/// repetitions are omitted.
pub(crate) fn text(error: &anyhow::Error) -> String {
    let mut text = String::new();
    for cause in error.chain() {
        let part = cause.to_string();
        if text.is_empty() {
            text = part;
        } else if !text.contains(&part) {
            text.push_str(": ");
            text.push_str(&part);
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use anyhow::Context as _;

    use super::*;

    #[test]
    fn wrong_usage_is_recognized_below_contexts() {
        let usage = anyhow::Error::new(Usage("no such key".to_owned())).context("read the file");
        assert_eq!(exit_code(&usage), WRONG_USAGE);
        assert_eq!(text(&usage), "read the file: no such key");
        assert_eq!(exit_code(&anyhow::anyhow!("disk on fire")), FAILED);
    }

    #[test]
    fn a_repeated_cause_is_printed_once() {
        let inner: Result<(), _> = Err(std::io::Error::other("port taken"));
        let error = inner.context("start: port taken").unwrap_err();
        assert_eq!(text(&error), "start: port taken");
    }
}
