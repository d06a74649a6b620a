//! Search and paging of lists.

use ashlar_control::service::Scope;
use ashlar_state::{ApiError, ApiErrorKind, GroupId, VolumeId};

/// Maximum number of items in a page.
const LIMIT_MAX: usize = 500;
/// Maximum length of a search text, in bytes. No name is longer.
const SEARCH_BYTES_MAX: usize = 256;

/// The response header `x-total-count`: the number of matching items in all pages.
pub type TotalCount = [(&'static str, usize); 1];

/// Declares the query parameters of a list: the given ones, and those of a [`Page`]. Serde cannot flatten a struct
/// into one that denies unknown fields.
macro_rules! list_params {
    (struct $name:ident { $($fields:tt)* }) => {
        #[derive(Debug, serde::Deserialize, utoipa::IntoParams)]
        #[into_params(parameter_in = Query)]
        #[serde(deny_unknown_fields)]
        struct $name {
            /// Lists only the items whose name contains this text, in any case.
            search: Option<String>,
            /// The number of matching items to skip. The response header `x-total-count` has the number of all.
            offset: Option<usize>,
            /// The maximum number of items, from 1 to 500; by default all.
            limit: Option<usize>,
            $($fields)*
        }

        impl $name {
            fn page(&self, what: &str) -> Result<$crate::http::paging::Page, ashlar_state::ApiError> {
                $crate::http::paging::Page::new(self.search.as_deref(), self.offset, self.limit, what)
            }
        }
    };
}
pub(super) use list_params;

/// The part of a list that a request selects.
#[derive(Debug)]
pub struct Page {
    /// In lower case.
    search: String,
    offset: usize,
    limit: usize,
}

impl Page {
    /// Validates the parameters of the request `what`.
    pub fn new(
        search: Option<&str>,
        offset: Option<usize>,
        limit: Option<usize>,
        what: &str,
    ) -> Result<Self, ApiError> {
        let invalid = |cause: String| Err(ApiError::new(ApiErrorKind::Invalid, what, cause));
        let search = search.unwrap_or_default();
        if search.len() > SEARCH_BYTES_MAX {
            return invalid(format!("the search text is longer than {SEARCH_BYTES_MAX} bytes"));
        }
        if limit.is_some_and(|limit| !(1..=LIMIT_MAX).contains(&limit)) {
            return invalid(format!("the limit must be between 1 and {LIMIT_MAX}"));
        }
        let offset = offset.unwrap_or(0);
        let limit = limit.unwrap_or(usize::MAX);
        Ok(Self { search: search.to_ascii_lowercase(), offset, limit })
    }

    /// Returns the page of `items`, which are searched by `name`. The caller must have removed those that the
    /// client may not see, because the count reveals them.
    pub fn select<T>(
        &self,
        items: impl Iterator<Item = T>,
        name: impl Fn(&T) -> String,
    ) -> (TotalCount, Vec<T>) {
        let matches =
            |item: &T| self.search.is_empty() || name(item).to_ascii_lowercase().contains(&self.search);
        let mut total = 0;
        let mut page = Vec::new();
        for item in items.filter(matches) {
            if total >= self.offset && page.len() < self.limit {
                page.push(item);
            }
            total += 1;
        }
        ([("x-total-count", total)], page)
    }
}

/// Returns the scope of a report on the objects of a list. For very many, a report on all is cheaper.
pub fn scope(volumes: Vec<VolumeId>, groups: Vec<GroupId>) -> Scope {
    if volumes.len().max(groups.len()) > LIMIT_MAX { Scope::All } else { Scope::Objects { volumes, groups } }
}
