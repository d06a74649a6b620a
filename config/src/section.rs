//! Reads one table of the file key by key, collecting all errors instead of stopping at the first.

use std::cell::RefCell;
use std::ops::Range;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use crate::diagnostic::Diagnostic;
use crate::{keys, value};

/// Maximum number of errors reported per file. A file with more is probably not a configuration.
const ERRORS_MAX: usize = 64;

/// An error whose byte range has not yet been converted to a line and column.
struct PendingError {
    span: Range<usize>,
    message: String,
    help: Option<String>,
}

/// The errors found so far in one file.
pub(crate) struct Errors<'a> {
    text: &'a str,
    found: RefCell<Vec<PendingError>>,
}

impl<'a> Errors<'a> {
    pub(crate) fn new(text: &'a str) -> Self {
        Self { text, found: RefCell::new(Vec::new()) }
    }

    /// Records an error at a byte range.
    pub(crate) fn add(&self, span: Range<usize>, message: String, help: Option<String>) {
        self.found.borrow_mut().push(PendingError { span, message, help });
    }

    /// Moves the errors whose zero-based line number satisfies `keep` to `to`.
    pub(crate) fn drain_into(self, to: &Errors<'_>, keep: impl Fn(usize) -> bool) {
        for error in self.found.into_inner() {
            let line = self.text[..error.span.start].matches('\n').count();
            if keep(line) {
                to.found.borrow_mut().push(error);
            }
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.found.borrow().is_empty()
    }

    /// Returns the errors as diagnostics, in file order.
    pub(crate) fn into_diagnostics(self) -> Vec<Diagnostic> {
        let mut found = self.found.into_inner();
        found.sort_by_key(|error| error.span.start);
        found.truncate(ERRORS_MAX);
        found.into_iter().map(|p| Diagnostic::new(self.text, p.span, p.message, p.help)).collect()
    }
}

/// Error for an invalid value: the message text after the key's name, and a suggested fix.
pub(crate) struct ValueError {
    /// Starts with a space (`" must be a string"`) or a colon (`": ... is not a size"`).
    pub(crate) message: String,
    pub(crate) help: Option<String>,
    /// The invalid part of the value, if the error does not apply to all of it.
    pub(crate) span: Option<Range<usize>>,
}

impl ValueError {
    /// `` `key` must <what> ``
    pub(crate) fn must(what: impl std::fmt::Display) -> Self {
        Self { message: format!(" must {what}"), help: None, span: None }
    }

    /// `` `key`: <why> ``
    pub(crate) fn because(cause: impl std::fmt::Display) -> Self {
        Self { message: format!(": {cause}"), help: None, span: None }
    }

    pub(crate) fn help(mut self, help: impl Into<String>) -> Self {
        self.help = Some(help.into());
        self
    }

    /// Sets the span of the error, unless a more specific one is already set.
    pub(crate) fn at(mut self, span: Range<usize>) -> Self {
        self.span.get_or_insert(span);
        self
    }
}

/// One table of the file, which may be absent.
pub(crate) struct Section<'s, 'a> {
    path: &'static str,
    table: Option<&'s DeTable<'a>>,
    errors: &'s Errors<'a>,
}

impl<'s, 'a> Section<'s, 'a> {
    /// Opens the table at `path`. Reports an error if the value there is not a table.
    pub(crate) fn open(root: &'s DeTable<'a>, path: &'static str, errors: &'s Errors<'a>) -> Self {
        let (parent, key) = match path.rsplit_once('.') {
            Some((parent, key)) => (keys::descend(root, parent), key),
            None => (Some(root), path),
        };
        let entry = parent.and_then(|table| table.get_key_value(key));
        if let Some((name, value)) = entry {
            match value.get_ref() {
                DeValue::Table(_) => {}
                DeValue::Array(_) => errors.add(
                    name.span(),
                    format!("`{path}` must be a single table, not a list"),
                    Some(format!("write [{path}] once")),
                ),
                _ => {
                    let help = Some(format!("write [{path}] on a line of its own and its keys below"));
                    errors.add(name.span(), format!("`{path}` must be a table, not a value"), help);
                }
            }
        }
        Self { path, table: keys::descend(root, path), errors }
    }

    /// Wraps one table of an array of tables.
    pub(crate) fn from_table(table: &'s DeTable<'a>, path: &'static str, errors: &'s Errors<'a>) -> Self {
        Self { path, table: Some(table), errors }
    }

    /// Parses the value at `key`. Returns `default` if it is absent or invalid, and reports an invalid value.
    pub(crate) fn read<T>(
        &self,
        key: &'static str,
        default: T,
        parse: impl FnOnce(&Spanned<DeValue<'a>>) -> Result<T, ValueError>,
    ) -> T {
        let Some(value) = self.table.and_then(|table| table.get(key)) else { return default };
        parse(value).unwrap_or_else(|error| {
            self.report(key, value, error);
            default
        })
    }

    /// Parses the list at `key`. Returns `default` if it is absent or any element is invalid, and reports
    /// each invalid element.
    pub(crate) fn read_list<T>(
        &self,
        key: &'static str,
        default: Vec<T>,
        parse: value::ListParser<T>,
    ) -> Vec<T> {
        let Some(value) = self.table.and_then(|table| table.get(key)) else { return default };
        let (read, rejected) = parse.read(value);
        if rejected.is_empty() {
            return read;
        }
        for error in rejected {
            self.report(key, value, error);
        }
        default
    }

    fn report(&self, key: &str, value: &Spanned<DeValue<'a>>, error: ValueError) {
        let message = format!("`{}.{key}`{}", self.path, error.message);
        self.errors.add(error.span.unwrap_or(value.span()), message, error.help);
    }

    /// Returns the span of the value of `key`, or `None` if the file does not set it.
    pub(crate) fn span(&self, key: &str) -> Option<Range<usize>> {
        Some(self.table?.get(key)?.span())
    }
}
