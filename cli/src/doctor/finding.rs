//! The result of one check.

use std::fmt;

use serde::Serialize;

/// How bad a result is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Verdict {
    Ok,
    /// Penstock works, but is slower or lacks a feature.
    Warning,
    Failure,
}

/// One line of the output. The JSON form is a stable interface.
#[derive(Debug, Serialize)]
pub(super) struct Finding {
    pub(super) check: String,
    pub(super) verdict: Verdict,
    pub(super) found: String,
    /// Empty if all is well.
    pub(super) remedy: &'static str,
}

impl Verdict {
    /// A finding that has this verdict and the remedy if the check has returned an error.
    pub(super) fn unless(
        self,
        check: &str,
        result: anyhow::Result<String>,
        remedy: &'static str,
    ) -> Finding {
        let (verdict, found, remedy) = match result {
            Ok(found) => (Self::Ok, found, ""),
            Err(error) => (self, crate::error::text(&error), remedy),
        };
        Finding {
            check: check.to_owned(),
            verdict,
            found,
            remedy,
        }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verdict = format!("{:?}", self.verdict).to_lowercase();
        write!(f, "{verdict:8} {:15} {}", self.check, self.found)?;
        if !self.remedy.is_empty() {
            write!(f, "\n{:24} -> {}", "", self.remedy)?;
        }
        Ok(())
    }
}
