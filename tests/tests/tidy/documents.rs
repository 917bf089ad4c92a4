//! Rules for documents.

use std::{collections::BTreeSet, path::Path};

use tests::binary;

use super::files::{self, TextFile};

const COLUMNS_MAX: usize = 120;
/// The documents outside of the book whose prose is wrapped.
const WRAPPED: [&str; 4] = [
    "ARCHITECTURE.md",
    "CONTRIBUTING.md",
    "README.md",
    "SECURITY.md",
];
const SUMMARY: &str = "docs/SUMMARY.md";

fn documents() -> Vec<TextFile> {
    files::with_extensions(&["md"])
}

fn is_page(document: &TextFile) -> bool {
    document.path.starts_with("docs") && document.path != Path::new(SUMMARY)
}

#[test]
fn links_have_targets() {
    let mut dead = Vec::new();
    for document in documents() {
        let dir = document.path.parent().unwrap_or(Path::new(""));
        for target in links(&document.text) {
            let file = target.split('#').next().unwrap_or_default();
            let outside = target.contains("://") || target.starts_with("mailto:");
            if !outside && !file.is_empty() && !binary::workspace().join(dir).join(file).exists() {
                dead.push(format!("{} -> {target}", document.name()));
            }
        }
    }
    files::expect_none("dead links", &dead);
}

/// The targets of `[text](target)`, except in code blocks.
fn links(text: &str) -> Vec<String> {
    let mut found = Vec::new();
    let mut in_code = false;
    for line in text.lines() {
        if line.trim_start().starts_with("```") {
            in_code = !in_code;
        }
        let mut rest = if in_code { "" } else { line };
        while let Some((_, after)) = rest.split_once("](") {
            let Some((target, after)) = after.split_once(')') else {
                break;
            };
            found.push(target.to_owned());
            rest = after;
        }
    }
    found
}

/// Comments and documents cite the rules of docs/internals/protocol in the form
/// "protocol N2, N3 and L5".
#[test]
fn every_cited_rule_of_the_protocol_exists() {
    let documents = documents();
    let rules: BTreeSet<&str> = documents
        .iter()
        .filter(|d| d.path.starts_with("docs/internals/protocol"))
        .flat_map(|d| d.text.lines())
        .filter_map(|line| line.strip_prefix("- **")?.split_once("**"))
        .map(|(rule, _)| rule)
        .collect();
    let mut unknown = Vec::new();
    let mut count = 0;
    for file in documents
        .iter()
        .chain(&files::with_extensions(&["rs", "sh"]))
    {
        for rule in cited_rules(&file.text) {
            count += 1;
            if !rules.contains(rule) {
                unknown.push(format!("{} cites {rule}", file.name()));
            }
        }
    }
    assert!(count > 50, "only {count} citations were found");
    files::expect_none("rules that the protocol does not have", &unknown);
}

/// The rules that directly follow the word "protocol".
fn cited_rules(text: &str) -> Vec<&str> {
    let mut rules = Vec::new();
    for (at, word) in text.match_indices("rotocol ") {
        for word in text[at + word.len()..].split_whitespace() {
            let rule = word.trim_matches(|c: char| !c.is_ascii_alphanumeric());
            let letters = rule.trim_end_matches(|c: char| c.is_ascii_digit());
            let is_rule = rule.len() > letters.len()
                && (1..=2).contains(&letters.len())
                && letters.bytes().all(|byte| byte.is_ascii_uppercase());
            match rule {
                "and" | "to" => {}
                _ if is_rule => rules.push(rule),
                _ => break,
            }
            if word.ends_with(|c: char| c != ',' && !c.is_ascii_alphanumeric()) {
                break;
            }
        }
    }
    rules
}

#[test]
fn prose_is_wrapped() {
    let mut offences = Vec::new();
    for document in documents() {
        if !is_page(&document) && !WRAPPED.contains(&document.name().as_str()) {
            continue;
        }
        let mut in_code = false;
        for (index, line) in document.text.lines().enumerate() {
            let text = line.trim_start();
            if text.starts_with("```") {
                in_code = !in_code;
            }
            // Tables, headings, addresses and single words cannot be wrapped.
            let is_fixed =
                text.starts_with(['|', '#']) || text.contains("://") || !text.contains(' ');
            if !in_code && !is_fixed && line.chars().count() > COLUMNS_MAX {
                offences.push(format!("{}:{}", document.name(), index + 1));
            }
        }
    }
    files::expect_none("lines of prose that are too long", &offences);
}

/// The book silently leaves out a page that its table of contents does not list.
#[test]
fn every_page_is_in_the_table_of_contents() {
    let documents = documents();
    let summary = documents.iter().find(|d| d.path == Path::new(SUMMARY));
    let listed = links(&summary.expect("the table of contents is there").text);
    let missing: Vec<String> = documents
        .iter()
        .filter(|d| is_page(d) && !listed.iter().any(|it| d.path == Path::new("docs").join(it)))
        .map(TextFile::name)
        .collect();
    files::expect_none("pages that docs/SUMMARY.md does not list", &missing);
}

/// A search must find every name that is in backquotes in ARCHITECTURE.md.
#[test]
fn the_architecture_names_what_exists() {
    let documents = documents();
    let architecture = documents
        .iter()
        .find(|d| d.path == Path::new("ARCHITECTURE.md"));
    let text = &architecture.expect("ARCHITECTURE.md is there").text;
    let sources = files::with_extensions(&["rs"]);
    let mut missing = Vec::new();
    for (position, part) in text.split('`').enumerate() {
        if position % 2 == 1 && !is_found(part, &sources) {
            missing.push(part.to_owned());
        }
    }
    files::expect_none("ARCHITECTURE.md names what is not there", &missing);
}

fn is_found(name: &str, sources: &[TextFile]) -> bool {
    if name.contains(|c: char| c.is_whitespace() || "*{<-".contains(c)) && !name.ends_with(".md") {
        return true;
    }
    if name.ends_with(".rs") || name.ends_with('/') || name.ends_with(".md") {
        let end = format!("/{name}");
        return binary::workspace().join(name).exists()
            || sources.iter().any(|source| source.name().ends_with(&end));
    }
    // The sources must contain each part of a symbol as a whole word.
    let words = |text: &str, word: &str| {
        text.split(|c: char| !c.is_alphanumeric() && c != '_')
            .any(|found| found == word)
    };
    let mut parts = name
        .split("::")
        .flat_map(|part| part.split('/'))
        .filter(|part| !part.is_empty());
    parts.all(|part| sources.iter().any(|source| words(&source.text, part)))
}
