//! API tokens: their text form, and the request and response bodies of `/v1/tokens`.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use ashlar_state::{Role, SecretHash};

/// Lets people and secret scanners recognise a token.
const PREFIX: &str = "ashlar_";

/// The secret that a client presents: 256 random bits, written as `ashlar_` and 64 hexadecimal digits.
///
/// It has no `Display`, and `Debug` does not print it, so it cannot reach a log by accident.
#[derive(Clone, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct TokenSecret([u8; 32]);

/// Text that is not an API token. The message does not quote the text, which may be another secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("an API token consists of `ashlar_` and 64 hexadecimal digits")]
pub struct MalformedToken;

impl TokenSecret {
    /// Creates a token from bytes that must be unpredictable.
    pub fn from_random_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// Parses the result of [`Self::expose`].
    ///
    /// # Errors
    /// [`MalformedToken`] for any other text.
    pub fn parse(text: &[u8]) -> Result<Self, MalformedToken> {
        let digits = text.strip_prefix(PREFIX.as_bytes()).ok_or(MalformedToken)?;
        let mut bytes = [0; 32];
        hex::decode_to_slice(digits, &mut bytes).map_err(|_| MalformedToken)?;
        Ok(Self(bytes))
    }

    /// Returns the token's text form.
    pub fn expose(&self) -> String {
        format!("{PREFIX}{}", hex::encode(self.0))
    }

    /// Returns the SHA-256 that the control state stores. A random secret needs no salt or key stretching.
    pub fn hash(&self) -> SecretHash {
        SecretHash::of(&self.0)
    }
}

impl fmt::Debug for TokenSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenSecret(..)")
    }
}

impl TryFrom<String> for TokenSecret {
    type Error = MalformedToken;

    fn try_from(text: String) -> Result<Self, MalformedToken> {
        Self::parse(text.as_bytes())
    }
}

impl From<TokenSecret> for String {
    fn from(secret: TokenSecret) -> Self {
        secret.expose()
    }
}

/// An API token to create.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CreateTokenRequest {
    /// Name, 1 to 128 of `A-Z a-z 0-9 . _ -`; by default the role and a random suffix.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The role, which determines the permitted requests.
    pub role: Role,
    /// The project to which it is confined, if any. An admin token cannot be confined.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
    /// Lifetime, from 1 s to 3650 days. By default the token does not expire.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub valid_for_ms: Option<u64>,
}

/// An API token, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TokenView {
    /// Name, by which the token is revoked.
    pub name: String,
    /// The role, which determines the permitted requests.
    pub role: Role,
    /// The project to which it is confined, if any. An admin token cannot be confined.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
    /// The node whose `admin.token` this is, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Creation time.
    pub created_ms: u64,
    /// The time from which the token is refused, if it expires.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at_ms: Option<u64>,
    /// True if the token has expired, by the clock of the node that answers.
    #[serde(default)]
    pub expired: bool,
    /// After a revocation, the nodes that have not confirmed it. Until such a node reaches the cluster, the token
    /// can read its status, events, load and metrics.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unconfirmed_nodes: Vec<String>,
}

/// The sender of a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CallerView {
    /// The role of its token.
    pub role: Role,
    /// The project to which its token is confined; null if there is none. It can use only the names that start with
    /// that project and a dot.
    #[serde(default)]
    pub project: Option<String>,
}

/// All API tokens.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TokenList {
    /// The tokens, ordered by name.
    pub tokens: Vec<TokenView>,
}

/// A new API token. No other response contains its secret.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct CreatedTokenView {
    /// Name, by which the token is revoked.
    pub name: String,
    /// The role, which determines the permitted requests.
    pub role: Role,
    /// The project to which it is confined, if any. An admin token cannot be confined.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
    /// The secret, to be sent as `Authorization: Bearer TOKEN`.
    #[schema(value_type = String)]
    pub token: TokenSecret,
    /// The time from which the token is refused, if it expires.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at_ms: Option<u64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_format_parses() {
        let secret = TokenSecret::from_random_bytes([0xA7; 32]);
        let text = secret.expose();
        assert_eq!(TokenSecret::parse(text.as_bytes()).unwrap().hash(), secret.hash());
        let (longer, not_hex) = (format!("{text}a7"), text.replace('7', "g"));
        for bad in ["", PREFIX, &text[PREFIX.len()..], &text[..text.len() - 2], &longer, &not_hex] {
            assert_eq!(TokenSecret::parse(bad.as_bytes()).unwrap_err(), MalformedToken, "{bad}");
        }
    }

    #[test]
    fn debug_output_omits_the_secret() {
        assert_eq!(format!("{:?}", TokenSecret::from_random_bytes([0xA7; 32])), "TokenSecret(..)");
    }
}
