//! Rules for Markdown files: links resolve, also in the built manual, and paths in backticks exist.

use std::collections::BTreeMap;

use crate::Violation;

/// The source folder of the manual. The built book contains no other files.
const BOOK: &str = "docs/";
/// The table of contents. mdBook builds only the pages that it lists.
const SUMMARY: &str = "docs/SUMMARY.md";

/// Checks `pages`, which maps the paths of Markdown files to their text. `names` has the paths of all files.
pub fn check(pages: &BTreeMap<&str, &str>, names: &[String]) -> Vec<Violation> {
    let mut found = Vec::new();
    for (path, text) in pages {
        for (number, line) in prose(text) {
            let broken = links(line).filter_map(|link| check_link(path, link, pages, names).err());
            let spans = line.split('`').skip(1).step_by(2).filter(|span| is_path(span, names));
            let missing = spans.flat_map(expand).filter(|named| !exists(named, names));
            let all = broken.chain(missing.map(|named| format!("`{named}` does not exist")));
            found.extend(all.map(|what| Violation::new(path, number, what)));
        }
        if let Some(page) = path.strip_prefix(BOOK).filter(|_| *path != SUMMARY)
            && !pages.get(SUMMARY).is_some_and(|summary| links(summary).any(|link| link == page))
        {
            found.push(Violation::new(path, 0, format!("not listed in {SUMMARY}")));
        }
    }
    found
}

/// Checks that each row of the first table in `text` names existing tests, as in `<!-- tests: NAME... -->`.
pub fn check_named_tests(path: &str, text: &str, is_test: impl Fn(&str) -> bool) -> Vec<Violation> {
    let rows = prose(text).skip_while(|(_, line)| !line.starts_with("|---")).skip(1);
    let check = |(number, row): (usize, &str)| {
        let names = row.split_once("<!-- tests: ").and_then(|(_, rest)| rest.split_once(" -->"));
        let Some((names, _)) = names else { return Some(Violation::new(path, number, "names no test")) };
        let missing = names.split(' ').find(|name| !is_test(name))?;
        Some(Violation::new(path, number, format!("there is no test {missing}")))
    };
    rows.take_while(|(_, line)| line.starts_with('|')).filter_map(check).collect()
}

/// Returns the lines outside of code blocks, with their numbers.
fn prose(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut in_block = false;
    (1..).zip(text.lines()).filter(move |(_, line)| {
        in_block ^= line.trim_start().starts_with("```");
        !in_block
    })
}

/// Returns the destinations of the relative links and images in `text`.
fn links(text: &str) -> impl Iterator<Item = &str> {
    let all = text.split("](").skip(1).filter_map(|rest| Some(rest.split_once(')')?.0));
    all.filter(|link| !link.contains("://"))
}

fn check_link(from: &str, link: &str, pages: &BTreeMap<&str, &str>, names: &[String]) -> Result<(), String> {
    let (file, fragment) = link.split_once('#').unwrap_or((link, ""));
    let to = if file.is_empty() { from.to_owned() } else { resolve(from, file) };
    if !names.iter().any(|name| *name == to || name.starts_with(&format!("{to}/"))) {
        return Err(format!("the link {link} leads to no file"));
    }
    // mdBook renames README.md to index.html, but adjusts only the links in the table of contents.
    if from.starts_with(BOOK) && from != SUMMARY && (!to.starts_with(BOOK) || file.ends_with("README.md")) {
        return Err(format!("the link {link} would be broken in the built manual"));
    }
    let has_heading =
        |text: &&str| prose(text).any(|(_, line)| anchor(line).is_some_and(|found| found == fragment));
    if !fragment.is_empty() && !pages.get(to.as_str()).is_some_and(has_heading) {
        return Err(format!("the link {link} leads to no heading"));
    }
    Ok(())
}

/// Returns the path that `link` in the file `from` refers to.
fn resolve(from: &str, link: &str) -> String {
    let mut parts: Vec<_> = from.split('/').collect();
    parts.pop();
    for part in link.split('/').filter(|part| !matches!(*part, "" | ".")) {
        if part != ".." || parts.pop().is_none() {
            parts.push(part);
        }
    }
    parts.join("/")
}

/// Returns the fragment that links to `line`, if the line is a heading.
fn anchor(line: &str) -> Option<String> {
    let title = line.strip_prefix('#')?.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
    Some(title.chars().filter(|c| c.is_alphanumeric() || matches!(c, '-' | '_')).collect())
}

/// Returns true if a code span names a source file, a document or a folder, or starts in a top-level folder.
fn is_path(span: &str, names: &[String]) -> bool {
    let is_plain = span.chars().all(|c| c.is_ascii_alphanumeric() || "/._-{},".contains(c));
    let is_relative = span.starts_with(|c: char| c.is_ascii_alphabetic());
    let top = span.split_inclusive('/').next().filter(|top| top.ends_with('/'));
    let in_top_folder = top.is_some_and(|top| names.iter().any(|name| name.starts_with(top)));
    is_plain && is_relative && (in_top_folder || [".rs", ".md", "/"].iter().any(|end| span.ends_with(end)))
}

/// Expands braces as a shell does: `a/{b,c}.rs` names two files.
fn expand(span: &str) -> Vec<String> {
    let braces = span.split_once('{').and_then(|(head, rest)| Some((head, rest.split_once('}')?)));
    let Some((head, (choices, tail))) = braces else { return vec![span.to_owned()] };
    choices.split(',').flat_map(|choice| expand(&format!("{head}{choice}{tail}"))).collect()
}

/// Returns true if a file or folder has a path that ends in `named`. Documents omit a common prefix.
fn exists(named: &str, names: &[String]) -> bool {
    let named = format!("/{}/", named.trim_end_matches('/'));
    names.iter().any(|name| format!("/{name}/").contains(&named))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of violations if the page `docs/a.md` has this text.
    fn violations(text: &str) -> usize {
        let summary = "[A](a.md)\n[B](b/README.md)";
        let pages = [(SUMMARY, summary), ("docs/a.md", text), ("docs/b/README.md", "[a](../a.md)")];
        let names = ["LICENSE", SUMMARY, "docs/a.md", "docs/b/README.md", "src/x/y.rs", "src/x/z.rs"];
        check(&pages.into(), &names.map(String::from)).len()
    }

    #[test]
    fn broken_links_and_missing_paths_are_reported() {
        for text in [
            "[x](c.md)",
            "[x](#nowhere)",
            "[x](../LICENSE)",
            "[x](b/README.md)",
            "`src/w`",
            "`x/{y,w}.rs`",
            "`rc/x/`",
        ] {
            assert_eq!(violations(text), 1, "{text}");
        }
    }

    #[test]
    fn valid_references_and_other_code_spans_pass() {
        for text in [
            "## NVMe/TCP, `b`\n[x](#nvmetcp-b) [y](a.md) [z](https://example.com/c.md)",
            "`src/x` `x/` `x/{y,z}.rs` `y.rs`",
            "`/dev/` `vm/boot` `src/w --help`",
            "```\n[x](c.md) `w.rs`\n```",
        ] {
            assert_eq!(violations(text), 0, "{text}");
        }
    }

    #[test]
    fn a_page_outside_the_table_of_contents_is_reported() {
        assert_eq!(check(&[(SUMMARY, ""), ("docs/a.md", "")].into(), &[]).len(), 1);
    }

    #[test]
    fn rows_without_a_test_are_found() {
        let text = "| a |\n|---|\n| <!-- tests: one --> |\n| b |\n| <!-- tests: one two --> |\n\n| c |";
        let found = check_named_tests("page.md", text, |name| name == "one");
        assert_eq!(Vec::from_iter(found.iter().map(|it| it.line)), [4, 5]);
    }
}
