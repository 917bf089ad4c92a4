//! Names of files, types and fields use the words of the glossary in CONTRIBUTING.md.

use super::files::{self, TextFile};

/// For some words that the glossary does not allow: what to use instead. The same word in comments
/// is not checked, because it often has its usual meaning there.
const REPLACED: [(&str, &str); 8] = [
    ("company", "batch"),
    ("gate", "permit, limit or lock"),
    ("piece", "part, range, extent or entry"),
    ("place", "position or location"),
    ("refill", "resync"),
    ("room", "permit, limit or budget"),
    ("seat", "target"),
    ("turn", "lock or position"),
];

/// What precedes the name of a type.
const TYPE_KEYWORDS: [&str; 4] = ["struct", "enum", "trait", "type"];

/// The lower-case words of a name such as `ReadPiece`, `read_pieces` or `READ_PIECE`, in the
/// singular.
fn words(name: &str) -> Vec<String> {
    let mut words = vec![String::new()];
    let mut after_lower = false;
    for letter in name.chars() {
        if !letter.is_alphanumeric() || letter.is_uppercase() && after_lower {
            words.push(String::new());
        }
        if letter.is_alphanumeric() {
            let last = words.last_mut().expect("never empty");
            last.extend(letter.to_lowercase());
        }
        after_lower = letter.is_lowercase();
    }
    let singular = |word: String| word.strip_suffix('s').map_or(word.clone(), str::to_owned);
    words.into_iter().map(singular).collect()
}

/// What to use instead of a word of this name.
fn replacement(name: &str) -> Option<(&'static str, &'static str)> {
    let words = words(name);
    REPLACED
        .into_iter()
        .find(|(word, _)| words.iter().any(|used| used == word))
}

/// The name at the start of a text.
fn first_name(text: &str) -> &str {
    let end = text.find(|c: char| !c.is_alphanumeric() && c != '_');
    &text[..end.unwrap_or(text.len())]
}

/// The type or the field that a line declares.
fn declared(line: &str) -> Option<&str> {
    let line = line.trim_start();
    let line = match line.strip_prefix("pub") {
        Some(rest) if rest.starts_with('(') => rest.split_once(") ")?.1,
        Some(rest) => rest.trim_start(),
        None => line,
    };
    if let Some((keyword, rest)) = line.split_once(' ')
        && TYPE_KEYWORDS.contains(&keyword)
    {
        return Some(first_name(rest));
    }
    // A field: `name: Type,`. Paths and bindings look different.
    let (field, kind) = line.split_once(": ")?;
    let is_field = first_name(field) == field && kind.ends_with(',') && !kind.contains(';');
    is_field.then_some(field)
}

fn offences_in(source: &TextFile) -> Vec<String> {
    let mut offences = Vec::new();
    for part in source.path.iter() {
        let part = part.to_string_lossy();
        if let Some((word, better)) = replacement(part.trim_end_matches(".rs")) {
            offences.push(format!("{}: \"{word}\" (use {better})", source.name()));
        }
    }
    for (index, line) in source.text.lines().enumerate() {
        if let Some(name) = declared(line)
            && let Some((word, better)) = replacement(name)
        {
            let (file, number) = (source.name(), index + 1);
            offences.push(format!(
                "{file}:{number}: {name}: \"{word}\" (use {better})"
            ));
        }
    }
    offences
}

#[test]
fn names_use_the_words_of_the_glossary() {
    let sources = files::with_extensions(&["rs"]);
    let offences: Vec<String> = sources.iter().flat_map(offences_in).collect();
    files::expect_none(
        "names with words that the glossary in CONTRIBUTING.md replaces",
        &offences,
    );
}

#[test]
fn such_names_are_found() {
    let offences = |name: &str, text: &str| {
        offences_in(&TextFile {
            path: name.into(),
            text: text.to_owned(),
        })
        .len()
    };
    assert_eq!(
        offences("a/b.rs", "struct Replacement {\n    placed: u8,\n}\n"),
        0
    );
    assert_eq!(
        offences("a/b.rs", "// pieces: of text,\nlet place: u8 = 1;\n"),
        0
    );
    // In two parts, so that the other test does not find this source.
    let word = concat!("pi", "ece");
    let text = format!(
        "pub(crate) struct ReadP{}s {{\n    pub last_{word}: u8,\n}}\n",
        &word[1..]
    );
    assert_eq!(offences("a/b.rs", &text), 2);
    assert_eq!(offences(&format!("a/{word}s/c.rs"), ""), 1);
}

/// The functions of a source, each with its name and the rest of its signature in one line. Tests
/// are left out.
fn signatures(text: &str) -> impl Iterator<Item = (&str, String)> {
    text.match_indices("fn ").filter_map(|(at, _)| {
        let mut before = text[..at].rsplit('\n');
        let (start, previous) = (before.next()?, before.next().unwrap_or_default());
        let is_keyword =
            |word: &str| word.starts_with("pub") || ["async", "const", "unsafe"].contains(&word);
        let is_test = previous.trim_start().starts_with("#[") && previous.contains("test");
        let name = first_name(&text[at + 3..]);
        let rest = &text[at + 3 + name.len()..];
        // A pattern of a struct can open a brace too.
        let mut ends = rest.match_indices(['{', ';']).map(|(end, _)| &rest[..end]);
        let rest = ends
            .find(|it| it.matches('(').count() == it.matches(')').count())?
            .split_whitespace();
        let is_function = start.split_whitespace().all(is_keyword) && !is_test;
        is_function.then(|| (name, Vec::from_iter(rest).join(" ")))
    })
}

fn functions_where(is_wrong: impl Fn(&str, &str) -> bool) -> Vec<String> {
    let mut found = Vec::new();
    for source in files::with_extensions(&["rs"]) {
        let wrong = signatures(&source.text).filter(|(name, rest)| is_wrong(name, rest));
        found.extend(wrong.map(|(name, _)| format!("{}: {name}", source.name())));
    }
    found
}

fn is_wrong_question(name: &str, rest: &str) -> bool {
    let result = rest.rsplit_once(") -> ").map_or("", |(_, result)| result);
    let is_answer = result.starts_with("bool") || result.contains("Result<bool");
    ["is_", "has_", "was_"]
        .iter()
        .any(|it| name.starts_with(it))
        && !is_answer
}

fn has_tuple(_name: &str, rest: &str) -> bool {
    let parameters = rest.rsplit_once(") -> ").map_or(rest, |(before, _)| before);
    parameters
        .split(": (")
        .skip(1)
        .any(|kind| kind.split(')').next().is_some_and(|it| it.contains(',')))
}

#[test]
fn questions_return_bool() {
    let wrong = functions_where(is_wrong_question);
    files::expect_none("functions that need a verb as their name", &wrong);
}

#[test]
fn no_parameter_is_a_tuple() {
    let mut wrong = functions_where(has_tuple);
    // Tests write pairs in tables and constants.
    wrong.retain(|it| !it.contains("tests"));
    files::expect_none("functions that need plain parameters, or a struct", &wrong);
}

#[test]
fn such_functions_are_found() {
    let text = "fn is_a(x: u8) -> bool {\n}\npub fn was_b(\n    (a, b): (u8, u8),\n) {\n}\n";
    let found = signatures(text)
        .map(|(name, rest)| [is_wrong_question, has_tuple].map(|it| it(name, &rest)));
    assert_eq!(Vec::from_iter(found), [[false, false], [true, true]]);
}

/// See `meta/src/filesets/naming.rs` and `resizing.rs`.
#[test]
fn one_function_gives_a_name_and_one_stores_a_length() {
    // The others remove names of closed directories, or add names that count for nothing yet and
    // that no client can know.
    let rules: [(_, &[_]); 6] = [
        (
            "dentry::set(",
            &[
                "filesets/fill.rs",
                "filesets/naming.rs",
                "ops/trees/remove_small_tree.rs",
                "ops/trees/remove_tree.rs",
            ],
        ),
        (
            "dentry::store_unsaved(",
            &["filesets/naming.rs", "filesets/snapshots.rs"],
        ),
        ("counting::enter(", &["filesets/naming.rs"]),
        ("counting::moved(", &["filesets/naming.rs"]),
        ("length::judge(", &["ops/resizing.rs"]),
        ("counting::resized(", &["ops/resizing.rs"]),
    ];
    let sources = files::with_extensions(&["rs"]);
    let operations = Vec::from_iter(sources.iter().filter(|it| {
        it.path.starts_with("meta/src/ops") || it.path.starts_with("meta/src/filesets")
    }));
    for (call, expected) in rules {
        let callers = operations.iter().filter(|it| it.text.contains(call));
        assert_eq!(
            std::collections::BTreeSet::from_iter(callers.map(|it| it.name().to_string())),
            expected
                .iter()
                .map(|file| format!("meta/src/{file}"))
                .collect()
        );
    }
}
