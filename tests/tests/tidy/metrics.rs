//! The reference of the metrics is made of the constants in the files `metrics.rs`.
//! `UPDATE_EXPECT=1` writes it.

use super::files::{self, TextFile};

const HEAD: &str = "# Metrics

This page is generated from the program. Each process serves its metrics at `/metrics` of its admin port, in the format
of Prometheus ([monitoring](../operate/monitoring.md)). A metric appears when it is first counted.

| metric | type | meaning |
| --- | --- | --- |
";

fn rows(source: &TextFile) -> Vec<String> {
    let (mut rows, mut comment) = (Vec::new(), Vec::new());
    for line in source.text.lines() {
        if let Some(text) = line.strip_prefix("/// ") {
            comment.push(text);
            continue;
        }
        let meaning = std::mem::take(&mut comment).join(" ");
        let constant = line
            .split_once("const ")
            .and_then(|(_, it)| it.split_once(": &str = "));
        if let Some((constant, name)) = constant {
            let name = name.trim_matches(['"', ';']);
            let kind = match source.text.contains(&format!("histogram!({constant}")) {
                true => "histogram",
                false if name.ends_with("_total") => "counter",
                false => "gauge",
            };
            rows.push(format!("| `{name}` | {kind} | {meaning} |\n"));
        }
    }
    rows
}

#[test]
fn the_book_has_the_present_metrics() {
    let (mut all, mut unnamed) = (Vec::new(), Vec::new());
    for source in files::with_extensions(&["rs"])
        .iter()
        .filter(|it| !it.path.starts_with("tests"))
    {
        if source.path.ends_with("metrics.rs") {
            all.extend(rows(source));
        }
        if ["counter!(\"", "gauge!(\"", "histogram!(\""]
            .iter()
            .any(|it| source.text.contains(it))
        {
            unnamed.push(source.name().to_string());
        }
    }
    files::expect_none("metrics without a constant in `metrics.rs`", &unnamed);
    all.sort();
    let page = expect_test::expect_file!["../../../docs/reference/metrics.md"];
    page.assert_eq(&(HEAD.to_owned() + &all.concat()));
}
