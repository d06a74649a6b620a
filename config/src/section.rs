//! Reads one table of the file key by key, collecting all errors instead of stopping at the first.

use std::ops::Range;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use crate::errors::{Errors, ValueError};
use crate::{keys, value};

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
