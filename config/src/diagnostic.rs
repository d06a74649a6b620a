//! Configuration errors with their source positions, and their rendering.

use std::fmt;
use std::ops::Range;

/// Maximum length of the excerpt of a long line, in characters.
const SHOWN_CHARS_MAX: usize = 100;
/// Maximum number of excerpt characters before the error.
const SHOWN_BEFORE_MAX: usize = 40;

/// One error in a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Diagnostic {
    /// The line, from 1.
    pub line: usize,
    /// The column in characters, from 1.
    pub column: usize,
    /// The error message: one sentence without a full stop.
    pub message: String,
    /// A suggested fix, if one is known.
    pub help: Option<String>,
    /// The part of the line that is shown, without control characters.
    excerpt: String,
    /// Characters of the excerpt before the underlined ones.
    indent: usize,
    /// How many characters are underlined.
    width: usize,
}

impl Diagnostic {
    /// Creates a diagnostic for a byte range of `text`. A range past the end is clamped.
    pub(crate) fn new(text: &str, span: Range<usize>, message: String, help: Option<String>) -> Self {
        let start = floor_boundary(text, span.start);
        let end = floor_boundary(text, span.end.max(start));
        let line_start = text[..start].rfind('\n').map_or(0, |newline| newline + 1);
        let line_end = text[start..].find('\n').map_or(text.len(), |newline| start + newline);
        let column = text[line_start..start].chars().count() + 1;
        let width = text[start..end.min(line_end)].trim_end().chars().count().max(1);
        let (excerpt, indent) = excerpt(text[line_start..line_end].trim_end(), column - 1);
        let width = width.min(excerpt.chars().count().saturating_sub(indent).max(1));
        let line = text[..line_start].matches('\n').count() + 1;
        Self { line, column, message, help, excerpt, indent, width }
    }

    /// Renders the error with the file name and the offending line.
    fn render(&self, file: &str, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let gutter = self.line.to_string().len();
        writeln!(f, "error: {}", self.message)?;
        writeln!(f, "{:gutter$}--> {file}:{}:{}", "", self.line, self.column)?;
        writeln!(f, "{:gutter$} |", "")?;
        writeln!(f, "{} | {}", self.line, self.excerpt)?;
        let indent = self.indent;
        let width = self.width;
        write!(f, "{:gutter$} | {:indent$}{:^<width$}", "", "", "")?;
        if let Some(help) = &self.help {
            write!(f, "\n{:gutter$} = help: {help}", "")?;
        }
        Ok(())
    }
}

/// Returns the largest character boundary of `text` at or below `index`.
fn floor_boundary(text: &str, index: usize) -> usize {
    let mut index = index.min(text.len());
    while !text.is_char_boundary(index) {
        index -= 1;
    }
    index
}

/// Returns the excerpt of `line`, and the position of the line's character `at` within the excerpt.
fn excerpt(line: &str, at: usize) -> (String, usize) {
    let from = if at > SHOWN_CHARS_MAX - SHOWN_BEFORE_MAX { at - SHOWN_BEFORE_MAX } else { 0 };
    // The file is untrusted, so keep its control characters from reaching the terminal.
    let shown = line.chars().skip(from).take(SHOWN_CHARS_MAX);
    let shown = shown.map(|c| if c.is_control() { ' ' } else { c });
    (shown.collect(), at - from)
}

/// A rejected file, with all its errors in line order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigError {
    /// The file's name as given.
    pub file: String,
    /// The errors. At least one.
    pub diagnostics: Vec<Diagnostic>,
}

impl fmt::Display for ConfigError {
    /// Writes all errors, separated by empty lines, without a trailing newline.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, diagnostic) in self.diagnostics.iter().enumerate() {
            if index > 0 {
                f.write_str("\n\n")?;
            }
            diagnostic.render(&self.file, f)?;
        }
        Ok(())
    }
}

impl std::error::Error for ConfigError {}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn counts_lines_and_characters_from_one() {
        let text = "a = 1\r\nb\u{e9} = 22\n";
        let at = |needle: &str| {
            let start = text.find(needle).unwrap();
            let found = Diagnostic::new(text, start..start + needle.len(), String::new(), None);
            (found.line, found.column, found.width)
        };
        assert_eq!(at("a"), (1, 1, 1));
        assert_eq!(at("22"), (2, 6, 2));
    }

    #[test]
    fn long_lines_are_truncated_around_the_error() {
        let text = format!("{}WRONG{}", "x".repeat(500), "y".repeat(500));
        let found = Diagnostic::new(&text, 500..505, String::new(), None);
        assert_eq!((found.column, found.indent, found.width), (501, 40, 5));
        assert_eq!(found.excerpt.len(), SHOWN_CHARS_MAX);
    }

    #[test]
    fn excerpts_contain_no_control_characters() {
        let found = Diagnostic::new("a\u{1b}[31mb\tc", 0..1, String::new(), None);
        assert_eq!(found.excerpt, "a [31mb c");
    }

    proptest! {
        #[test]
        fn any_range_of_any_text_can_be_shown(text in "(?s).{0,40}", start in 0usize..200, len in 0usize..200) {
            let found = Diagnostic::new(&text, start..start + len, "m".into(), None);
            prop_assert!(found.line >= 1 && found.column >= 1 && found.width >= 1);
            let _ = ConfigError { file: "f".into(), diagnostics: vec![found] }.to_string();
        }
    }
}
