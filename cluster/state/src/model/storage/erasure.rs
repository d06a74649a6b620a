//! The erasure code of a group, and the rules for choosing one. `docs/design/erasure-coding.md` has the design.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::names::object::parsed_text;
use crate::{ApiErrorKind, FailureDomain, NameError, REPLICAS_MAX, Reason};

/// Maximum number of shards of a stripe.
pub const SHARDS_MAX: u8 = 20;

/// Maximum number of parity shards. Data that is not encoded yet has at least one replica more.
pub const PARITY_SHARDS_MAX: u8 = REPLICAS_MAX - 1;

/// Minimum replica count of an erasure-coded group, unless its failure domain is `device`. With 2, a pause of one node would leave the only current
/// maps on the other, without which no stripe can be read. Every code has at least this many failure domains.
const CODED_REPLICAS_MIN: u8 = 3;

/// A Reed-Solomon code with k data shards and m parity shards, written `k+m`. Any k shards recover the data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ErasureCode {
    data: u8,
    parity: u8,
}

impl ErasureCode {
    /// Parses a code such as `4+2`.
    ///
    /// # Errors
    /// If `text` has another form, or a number is out of range.
    pub fn parse(text: &str) -> Result<Self, NameError> {
        let invalid =
            |why: String| Err(NameError::new(format!("{text:?} is not a valid erasure code: {why}")));
        let number = |text: &str| text.parse::<u32>().ok().filter(|_| !text.starts_with('+'));
        match text.split_once('+').and_then(|(data, parity)| number(data).zip(number(parity))) {
            None => invalid("expected DATA+PARITY, such as 4+2".into()),
            Some((..2, _)) => invalid("it needs at least 2 data shards; use replicas instead".into()),
            Some((_, parity)) if !(1..=PARITY_SHARDS_MAX.into()).contains(&parity) => {
                invalid(format!("it needs 1 to {PARITY_SHARDS_MAX} parity shards"))
            }
            Some((data, parity)) if data.saturating_add(parity) > SHARDS_MAX.into() => {
                invalid(format!("it may have at most {SHARDS_MAX} shards in total"))
            }
            Some((data, parity)) => Ok(Self { data: data as u8, parity: parity as u8 }),
        }
    }

    /// Returns k.
    pub fn data(self) -> u8 {
        self.data
    }

    /// Returns m.
    pub fn parity(self) -> u8 {
        self.parity
    }

    /// Returns k + m.
    pub fn shards(self) -> u8 {
        self.data + self.parity
    }

    /// Returns the replica count of the log and the metadata of a group with this code and the failure `domain`.
    pub fn replicas(self, domain: &FailureDomain) -> u8 {
        // A pool continues on any other device when one fails.
        if domain.is_device() { self.parity + 1 } else { CODED_REPLICAS_MIN.max(self.parity + 1) }
    }
}

parsed_text!(ErasureCode);

impl From<ErasureCode> for String {
    fn from(code: ErasureCode) -> Self {
        code.to_string()
    }
}

impl fmt::Display for ErasureCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}+{}", self.data, self.parity)
    }
}

/// Returns the replica count that a request asks for, directly or by its erasure code.
pub(crate) fn requested_replicas(
    replicas: Option<u8>,
    code: Option<ErasureCode>,
    domain: &FailureDomain,
) -> Result<Option<u8>, Reason> {
    if replicas.is_some() && code.is_some() {
        return Err(Reason::new(
            ApiErrorKind::Invalid,
            "a group has either a replica count or an erasure code",
        )
        .hint("omit --replicas or --ec"));
    }
    Ok(replicas.or(code.map(|code| code.replicas(domain))))
}

/// Builds the error for a thick volume in an erasure-coded group.
pub(crate) fn thick_conflict() -> Reason {
    Reason::new(ApiErrorKind::Conflict, "an erasure-coded group cannot have thick volumes")
        .hint("use thin volumes, or a replicated group")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_are_parsed_and_validated() {
        for text in ["2+1", "4+2", "17+3", "19+1"] {
            assert_eq!(ErasureCode::parse(text).unwrap().to_string(), text);
        }
        for text in
            ["", "4", "4+", "+2", "4++2", "4+2+1", "-4+2", "1+2", "4+0", "4+4", "19+2", "4294967295+2"]
        {
            assert!(ErasureCode::parse(text).is_err(), "{text}");
        }
    }
}
