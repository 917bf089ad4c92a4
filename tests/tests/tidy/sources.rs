//! Rules for Rust files that clippy cannot check.

use super::files::{self, TextFile};

/// The files that may contain `unsafe`. Clippy checks that each block has a SAFETY comment.
const UNSAFE_ALLOWED: [&str; 25] = [
    // adjtimex(2).
    "cli/src/doctor/host.rs",
    // The result of close(2).
    "cli/sync/src/system.rs",
    "lib/common/src/buf.rs",
    "lib/common/src/buf/",
    "lib/common/src/counts.rs",
    "lib/common/src/host/huge_pages.rs",
    "storage/engine/src/device/",
    // Cards that access memory by themselves.
    "lib/net/rdma/",
    "lib/net/src/transport/rdma/",
    "lib/net/src/transport/shm/socket.rs",
    // Memory that is shared with other processes.
    "lib/mapping/src/",
    "client/ring/src/",
    "lib/handover/src/",
    "csi/src/node/bind.rs",
    // A command for /dev/fuse.
    "fuse/session/src/device.rs",
    "cli/src/filesets/ioctl.rs",
    "cli/src/serve.rs",
    // The interface to C libraries: calls to FoundationDB's library, and a substitute for it.
    "meta/kv/fdb/src/client/network.rs",
    "tests/fdb/",
    // A test that counts allocations and readings of the clock.
    "meta/tests/budgets.rs",
    // Functions that C programs call.
    "client/capi/src/",
    // Lends its memory as the wheel does.
    "client/files/src/tests/ranges.rs",
    // The memory of Python objects.
    "client/python/src/memory.rs",
    "client/python/src/batches.rs",
    "client/python/src/usrbio/",
];
/// The only directory that may use openraft: its types must not be used in the manager's logic.
const OPENRAFT_ALLOWED: &str = "mgmtd/src/raft";
/// The width in rustfmt.toml. rustfmt does not wrap comments.
const COLUMNS_MAX: usize = 100;

fn sources() -> Vec<TextFile> {
    files::with_extensions(&["rs"])
}

/// The lines that contain code. The rules do not apply to comments.
fn code_lines(source: &TextFile) -> impl Iterator<Item = (usize, &str)> {
    let lines = source.text.lines().enumerate();
    lines.filter(|(_, line)| !line.trim_start().starts_with("//"))
}

fn is_below(source: &TextFile, places: &[&str]) -> bool {
    places.iter().any(|place| source.name().starts_with(place))
}

#[test]
fn every_file_says_what_it_is() {
    let silent = sources()
        .into_iter()
        .filter(|source| !source.text.starts_with("//!"));
    let silent: Vec<String> = silent.map(|source| source.name()).collect();
    files::expect_none("files that do not start with `//!`", &silent);
}

#[test]
fn sources_are_ascii() {
    let mut offences = Vec::new();
    for source in sources() {
        for (number, line) in source.text.lines().enumerate() {
            if !line.is_ascii() {
                offences.push(format!("{}:{}", source.name(), number + 1));
            }
        }
    }
    files::expect_none("lines that are not ASCII", &offences);
}

#[test]
fn comments_are_wrapped() {
    let mut offences = Vec::new();
    for source in sources() {
        let mut in_code = false;
        for (number, line) in source.text.lines().enumerate() {
            let Some(comment) = line.trim_start().strip_prefix("//") else {
                continue;
            };
            let text = comment.trim_start_matches(['/', '!', ' ']);
            in_code ^= text.starts_with("```");
            // Code, tables and single words cannot be wrapped.
            let is_fixed = in_code || text.starts_with('|') || !text.contains(' ');
            if !is_fixed && line.len() > COLUMNS_MAX {
                offences.push(format!("{}:{}", source.name(), number + 1));
            }
        }
    }
    files::expect_none("comments that are wider than the code", &offences);
}

#[test]
fn nothing_is_exported_by_wildcard() {
    let mut offences = Vec::new();
    for source in sources() {
        for (number, line) in code_lines(&source) {
            let line = line.trim_start();
            if line.starts_with("pub") && line.contains("use ") && line.ends_with("::*;") {
                offences.push(format!("{}:{}", source.name(), number + 1));
            }
        }
    }
    files::expect_none("`pub use x::*`", &offences);
}

#[test]
fn no_work_is_left_in_comments() {
    // Each word is in two parts, so that the test does not find its own source.
    let marks = [
        concat!("TO", "DO"),
        concat!("FIX", "ME"),
        concat!("XX", "X"),
    ];
    let mut offences = Vec::new();
    for source in sources() {
        for (number, line) in source.text.lines().enumerate() {
            // `TODO(#12)` names an issue.
            let marked = marks
                .iter()
                .any(|mark| line.contains(mark) && !line.contains(&format!("{mark}(#")));
            if marked {
                offences.push(format!("{}:{}: {}", source.name(), number + 1, line.trim()));
            }
        }
    }
    files::expect_none("unfinished work without an issue", &offences);
}

#[test]
fn unsafe_code_stays_where_it_is_needed() {
    // In two parts, so that the test does not find its own source.
    let mark = concat!("un", "safe");
    let mut offences = Vec::new();
    for source in sources() {
        if is_below(&source, &UNSAFE_ALLOWED) {
            continue;
        }
        for (number, line) in code_lines(&source) {
            let forms = ["{", "fn ", "impl ", "extern "];
            if forms
                .iter()
                .any(|form| line.contains(&format!("{mark} {form}")))
            {
                offences.push(format!("{}:{}", source.name(), number + 1));
            }
        }
    }
    files::expect_none("unsafe code outside of its places", &offences);
}

#[test]
fn openraft_does_not_leak() {
    let mut offences = Vec::new();
    for source in sources() {
        if is_below(&source, &[OPENRAFT_ALLOWED]) {
            continue;
        }
        for (number, line) in code_lines(&source) {
            if line.contains(concat!("open", "raft::")) {
                offences.push(format!("{}:{}", source.name(), number + 1));
            }
        }
    }
    files::expect_none("openraft outside of mgmtd/src/raft", &offences);
}
