//! The rules of plain English (CONTRIBUTING.md) that a program can check.
//!
//! A process, request or task is "it". Words such as `he` or `whoever` make a reader guess which
//! one is meant.

use super::files::{self, TextFile};

/// Words for people. In comments and documents of this project they nearly always stand for a
/// program.
const WORDS_FOR_PEOPLE: [&str; 14] = [
    "he",
    "him",
    "his",
    "himself",
    "she",
    "her",
    "hers",
    "whoever",
    "whom",
    "anybody",
    "everybody",
    "nobody",
    "somebody",
    "someone",
];

/// The part of a line that the rules apply to: text of documents, and comments of sources. Names of
/// code, which are in backquotes, are left out.
fn prose(file: &TextFile, line: &str) -> String {
    let marker = match file
        .path
        .extension()
        .and_then(|extension| extension.to_str())
    {
        Some("md") => "",
        Some("rs") => "//",
        _ => "#",
    };
    let text = if line.trim_start().starts_with(marker) {
        line
    } else {
        // A marker within a word is not a comment, for example in an address.
        line.split_once(&format!(" {marker} "))
            .map_or("", |(_, comment)| comment)
    };
    text.split('`').step_by(2).collect::<Vec<_>>().join(" ")
}

fn words_for_people(text: &str) -> Vec<&str> {
    let words = text.split(|letter: char| !letter.is_alphanumeric() && letter != '_');
    words
        .filter(|word| WORDS_FOR_PEOPLE.contains(&word.to_lowercase().as_str()))
        .collect()
}

/// Each such word in a file, with the number of its line.
fn words_in(file: &TextFile) -> Vec<(usize, String)> {
    let is_document = file.path.extension().is_some_and(|e| e == "md");
    let mut found = Vec::new();
    let mut in_code = false;
    for (index, line) in file.text.lines().enumerate() {
        if is_document && line.trim_start().starts_with("```") {
            in_code = !in_code;
        }
        if !in_code {
            let text = prose(file, line);
            let words = words_for_people(&text).into_iter();
            found.extend(words.map(|word| (index + 1, word.to_owned())));
        }
    }
    found
}

#[test]
fn programs_are_not_described_as_people() {
    let mut offences = Vec::new();
    for file in files::with_extensions(&["md", "py", "rs", "sh", "toml"]) {
        for (number, word) in words_in(&file) {
            let line = file.text.lines().nth(number - 1).unwrap_or_default();
            offences.push(format!(
                "{}:{number}: \"{word}\" in: {}",
                file.name(),
                line.trim()
            ));
        }
    }
    files::expect_none(
        "a program is \"it\": name the server, client, request or task instead of using these words (see \"Plain \
         English\" in CONTRIBUTING.md)",
        &offences,
    );
}

#[test]
fn words_for_people_are_found_in_comments_and_documents_only() {
    let words = |name: &str, text: &str| {
        words_in(&TextFile {
            path: name.into(),
            text: text.to_owned(),
        })
    };
    // `%` stands for the marker, so that this test does not find its own source.
    let source = "%! Whoever asks.\nlet he = 1; % His turn.\n%/ The user `nobody`.\nget(\"http:%she.example\");\n";
    let found = words("a.rs", &source.replace('%', "//"));
    assert_eq!(found, [(1, "Whoever".to_owned()), (2, "His".to_owned())]);
    let document = "The cache is `his`.\n```\nhe\n```\nNobody waits.\n";
    assert_eq!(words("a.md", document), [(5, "Nobody".to_owned())]);
    let script = "he=1\nls # for somebody\n";
    assert_eq!(words("a.sh", script), [(2, "somebody".to_owned())]);
}

/// Phrases that send the reader to a text that editors and rustdoc do not show with the comment.
const POINTERS: [&str; 6] = [
    "The same for ",
    "The same with ",
    "The same without ",
    "The same, ",
    "Does the same for ",
    "module documentation",
];

/// Each run of comment lines in a Rust source as one text, with the number of its first line.
fn comments(source: &str) -> Vec<(usize, String)> {
    let mut found: Vec<(usize, String)> = Vec::new();
    let mut continues = false;
    for (index, line) in source.lines().enumerate() {
        let Some(text) = line.trim_start().strip_prefix("//") else {
            continues = false;
            continue;
        };
        let text = text.trim_start_matches(['/', '!']);
        match found.last_mut() {
            Some((_, comment)) if continues => comment.push_str(text),
            _ => found.push((index + 1, text.to_owned())),
        }
        continues = true;
    }
    found
}

/// Whether a word has the form of `W2` or `LY4`.
fn is_rule_code(word: &str) -> bool {
    let number = word.trim_start_matches(|letter: char| letter.is_ascii_uppercase());
    number != word && number.parse::<u8>().is_ok()
}

fn stands_alone(comment: &str) -> bool {
    let mut words = comment.split(|letter: char| !letter.is_alphanumeric());
    let is_filler = |word| matches!(word, "" | "See" | "Protocol" | "protocol" | "and" | "to");
    let has_only_codes =
        words.clone().any(is_rule_code) && words.all(|word| is_filler(word) || is_rule_code(word));
    !has_only_codes && !POINTERS.iter().any(|phrase| comment.contains(phrase))
}

#[test]
fn comments_stand_alone() {
    let mut offences = Vec::new();
    for file in files::with_extensions(&["rs"]) {
        for (number, comment) in comments(&file.text) {
            if !stands_alone(&comment) {
                offences.push(format!("{}:{number}:{comment}", file.name()));
            }
        }
    }
    files::expect_none(
        "comments that only point elsewhere: say what the item is or does, and why",
        &offences,
    );
}

#[test]
fn comments_that_only_point_elsewhere_are_found_also_across_lines() {
    let source = "/// Fast. The same\n/// for reads.\n\n// Protocol W2 and LY4.\n\n// A retry runs once\n// (W2).\n";
    let verdicts: Vec<_> = comments(source)
        .iter()
        .map(|(number, comment)| (*number, stands_alone(comment)))
        .collect();
    assert_eq!(verdicts, [(1, false), (4, false), (6, true)]);
}
