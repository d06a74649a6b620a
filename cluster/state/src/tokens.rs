//! The API tokens.

use uuid::Uuid;

use crate::error::{ensure, not_found};
use crate::map::Set;
use crate::membership::Membership;
use crate::model::event::Outcome;
use crate::{ApiErrorKind, ApiToken, Event, Map, Name, NewToken, NodeId, Reason, SecretHash, TOKENS_MAX};

/// The API tokens by name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tokens {
    tokens: Map<Name, ApiToken>,
    index: Index,
}

/// Lookup tables that are derived from the records. Each method adds the entries of a record if it is `present`,
/// and otherwise removes them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Index {
    token_hashes: Map<SecretHash, Name>,
    token_ids: Set<Uuid>,
    node_tokens: Map<NodeId, Name>,
}

impl Index {
    fn token(&mut self, token: &ApiToken, present: bool) {
        self.token_hashes.set(token.hash, token.name.clone(), present);
        self.token_ids.set(token.id, present);
        if let Some(node) = token.node {
            self.node_tokens.set(node, token.name.clone(), present);
        }
    }
}

impl Tokens {
    /// Builds the domain from its stored records, which need not satisfy the invariants.
    pub(crate) fn new(tokens: Map<Name, ApiToken>) -> Self {
        let mut index = Index::default();
        tokens.values().for_each(|token| index.token(token, true));
        Self { tokens, index }
    }

    /// Returns all API tokens by name.
    pub fn all(&self) -> &Map<Name, ApiToken> {
        &self.tokens
    }

    /// Looks up an API token by name. The error suggests the closest existing name.
    pub fn find(&self, name: &Name) -> Result<&ApiToken, Reason> {
        let names = || self.tokens.keys().map(Name::as_str);
        self.tokens.get(name).ok_or_else(|| not_found("token", name.as_str(), names()))
    }

    /// Looks up an API token by the hash of its secret.
    pub fn by_hash(&self, hash: &SecretHash) -> Option<&ApiToken> {
        self.tokens.get(self.index.token_hashes.get(hash)?)
    }

    /// Returns the API token that `node` stores in its data directory.
    pub fn of_node(&self, node: NodeId) -> Option<&ApiToken> {
        self.tokens.get(self.index.node_tokens.get(&node)?)
    }

    /// Adds a token. That of a node replaces its previous one.
    pub(crate) fn create(&mut self, membership: &Membership, new: &NewToken, time_ms: u64) -> Outcome {
        let replaced = new.node.and_then(|node| self.of_node(node)).map(|token| token.name.clone());
        if self.tokens.contains_key(&new.name) && replaced.as_ref() != Some(&new.name) {
            return Err(Reason::new(ApiErrorKind::Exists, "a token with that name already exists")
                .hint("choose another name, or revoke the existing token"));
        }
        if self.index.token_ids.contains(&new.id) || self.by_hash(&new.hash).is_some() {
            return Err(Reason::new(ApiErrorKind::Exists, "another token has the same UUID or secret"));
        }
        match new.node {
            Some(node) => membership.check_member(node)?,
            None if self.tokens.len() - self.index.node_tokens.len() >= TOKENS_MAX => {
                let cause = format!("the limit of {TOKENS_MAX} tokens has been reached");
                return Err(Reason::new(ApiErrorKind::Limit, cause).hint("revoke unused tokens"));
            }
            None => {}
        }
        let mut events = replaced.map_or(Ok(Vec::new()), |name| self.revoke(&name))?;
        let NewToken { id, name, role, project, hash, node, expires_at_ms } = new.clone();
        let token = ApiToken {
            id,
            name: name.clone(),
            role,
            project,
            hash,
            node,
            created_ms: time_ms,
            expires_at_ms,
        };
        self.index.token(&token, true);
        self.tokens.insert(name.clone(), token);
        events.push(Event::TokenCreated { token: name });
        Ok(events)
    }

    /// Deletes a token.
    pub(crate) fn revoke(&mut self, name: &Name) -> Outcome {
        self.find(name)?;
        let token = self.tokens.remove(name).expect("found above");
        self.index.token(&token, false);
        Ok(vec![Event::TokenRevoked { token: token.name }])
    }

    /// Checks that the tokens are distinct, and that each node has at most one.
    pub(crate) fn check(&self, membership: &Membership) -> Result<(), String> {
        ensure(self.index.token_ids.len() == self.tokens.len(), || "two tokens have the same id".into())?;
        for (name, token) in &self.tokens {
            ensure(*name == token.name, || format!("token {} is stored under the key {name}", token.name))?;
            ensure(self.by_hash(&token.hash) == Some(token), || {
                format!("token {name} has a duplicate secret")
            })?;
            let is_own = |node| membership.is_member(node) && self.of_node(node) == Some(token);
            ensure(token.node.is_none_or(is_own), || {
                format!("token {name} belongs to an unknown node, or to one that has another token")
            })?;
        }
        Ok(())
    }
}
