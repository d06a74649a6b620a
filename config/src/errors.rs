//! Collects the errors of one file, instead of stopping at the first.

use std::cell::RefCell;
use std::ops::Range;

use crate::diagnostic::Diagnostic;

/// Maximum number of errors reported per file. A file with more is probably not a configuration.
pub(crate) const ERRORS_MAX: usize = 64;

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
