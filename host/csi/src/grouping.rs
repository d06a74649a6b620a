//! Which claims share a group, so that they are snapshotted, backed up and mirrored at one instant.

use crate::error::{Error, Result};
use crate::proto::Map;

/// The parameters in which Kubernetes names the claim of a new volume.
pub const CLAIM_KEY: &str = "csi.storage.k8s.io/pvc/name";
pub const NAMESPACE_KEY: &str = "csi.storage.k8s.io/pvc/namespace";

/// Maximum length of the parameters `group` and `group-from-claim`, in bytes.
const VALUE_BYTES_MAX: usize = 253;

/// The parameters of a new volume, divided into its group and the rest.
pub struct Grouping {
    /// `NAMESPACE_NAME`, without the driver's prefix; `None` if the volume gets a group of its own. A namespace has no
    /// underscore, so claims of different namespaces never meet in one group.
    pub group: Option<String>,
    pub other_parameters: Map,
}

impl Grouping {
    /// Parses `group`, which is a name, or `group-from-claim`, which is a list of patterns such as `data-*,wal-*`. The first
    /// pattern that matches the name of the claim decides, and the text that its `*` stands for names the group.
    pub fn parse(parameters: &Map) -> Result<Self> {
        let mut other_parameters = parameters.clone();
        let name = match (other_parameters.remove("group"), other_parameters.remove("group-from-claim")) {
            (Some(_), Some(_)) => {
                return Err(Error::invalid("`group` and `group-from-claim` exclude each other"));
            }
            (Some(name), None) if is_claim_name(&name) => Some(name),
            (Some(_), None) => {
                let cause = format!(
                    "`group` must have 1 to {VALUE_BYTES_MAX} lower-case letters, digits, `-` and `.`"
                );
                return Err(Error::invalid(cause));
            }
            (None, Some(patterns)) => match_claim(&patterns, parameters.get(CLAIM_KEY))?,
            (None, None) => None,
        };
        let namespace = parameters.get(NAMESPACE_KEY).map_or("", String::as_str);
        // In the cluster, a dot ends the name of a project.
        let group = name.map(|name| format!("{namespace}_{}", name.replace('.', "_")));
        if group.is_some() {
            // The claim would become a label, but labels belong to the whole group.
            other_parameters.remove(CLAIM_KEY);
        }
        Ok(Self { group, other_parameters })
    }
}

fn is_claim_name(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-.".contains(&byte);
    (1..=VALUE_BYTES_MAX).contains(&text.len()) && text.bytes().all(is_allowed)
}

/// Returns the part of `claim` for which the `*` of the first matching pattern stands.
fn match_claim(patterns: &str, claim: Option<&String>) -> Result<Option<String>> {
    let is_literal = |text: &str| text.is_empty() || is_claim_name(text);
    let parsed: Option<Vec<_>> = patterns
        .split(',')
        .map(|pattern| {
            pattern.trim().split_once('*').filter(|(start, end)| is_literal(start) && is_literal(end))
        })
        .collect();
    let parsed = parsed.filter(|_| patterns.len() <= VALUE_BYTES_MAX).ok_or_else(|| {
        Error::invalid(
            "`group-from-claim` must list names of claims with one `*` each, such as `data-*,wal-*`",
        )
    })?;
    let Some(claim) = claim else { return Ok(None) };
    let matched = |(start, end): &(&str, &str)| {
        claim.strip_prefix(start)?.strip_suffix(end).filter(|it| !it.is_empty())
    };
    Ok(parsed.iter().find_map(matched).map(str::to_owned))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group(key: &str, value: &str, claim: &str) -> Option<Option<String>> {
        let parameters = [(key, value), (CLAIM_KEY, claim), (NAMESPACE_KEY, "shop")];
        let parameters = parameters.into_iter().map(|(key, value)| (key.into(), value.into())).collect();
        Grouping::parse(&parameters).ok().map(|it| it.group)
    }

    #[test]
    fn the_first_matching_pattern_names_the_group() {
        for (patterns, claim, expected) in [
            ("data-*, wal-*", "wal-pg-0", Some("shop_pg-0")),
            ("data-*,wal-*", "cache-pg-0", None),
            ("data-*", "data-", None),
            ("*-wal,*", "orders-1-wal", Some("shop_orders-1")),
            ("*-wal,*", "orders.eu-1", Some("shop_orders_eu-1")),
        ] {
            assert_eq!(
                group("group-from-claim", patterns, claim),
                Some(expected.map(str::to_owned)),
                "{claim}"
            );
        }
    }

    #[test]
    fn malformed_names_and_patterns_are_refused() {
        for patterns in ["", "data", "*-*", "a*,", "A*", "a/*", &"*,".repeat(200)] {
            assert_eq!(group("group-from-claim", patterns, "data"), None, "{patterns}");
        }
        for name in ["", "a_b", "a/b", "a*"] {
            assert_eq!(group("group", name, "data"), None, "{name}");
        }
    }
}
