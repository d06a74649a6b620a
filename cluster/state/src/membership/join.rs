//! Rules for join tokens, and for the nodes that use them.

use uuid::Uuid;

use super::Membership;
use crate::error::ensure;
use crate::model::cluster::node::not_initialized;
use crate::model::event::Outcome;
use crate::{
    ApiErrorKind, Event, JOIN_TOKENS_MAX, JoinError, JoinToken, Map, NODES_MAX, Name, NewNode, NodeId,
    PublicKey, Reason, SecretHash,
};

impl Membership {
    /// Returns the join tokens by the hash of their secret. Some may have expired.
    pub fn join_tokens(&self) -> &Map<SecretHash, JoinToken> {
        &self.join_tokens
    }

    /// Returns the earlier use of `token` that decides a request with `key`: the only use of a one-time token,
    /// or the use of a reusable token with the same key.
    pub fn earlier_join(&self, token: &JoinToken, key: &PublicKey) -> Option<(PublicKey, NodeId)> {
        let has_key = |node: &NodeId| self.nodes.get(node).is_some_and(|node| node.public_key == Some(*key));
        token.used_by.or_else(|| Some((*key, token.nodes().find(has_key)?)))
    }

    /// Checks whether the node with this key, name and UUID may join at `now_ms`. Returns its id if it has
    /// already joined with `token`, so that a node whose reply was lost can retry until the token expires.
    ///
    /// # Errors
    /// See [`JoinError`]. The token is checked first, so that a stranger learns nothing about the members.
    pub fn check_join(
        &self,
        token: &SecretHash,
        key: &PublicKey,
        name: &Name,
        id: Uuid,
        now_ms: u64,
    ) -> Result<Option<NodeId>, JoinError> {
        let token = self.join_tokens.get(token).ok_or(JoinError::UnknownToken)?;
        match self.earlier_join(token, key) {
            Some((first, _)) if first != *key => Err(JoinError::TokenUsed),
            _ if now_ms >= token.expires_at_ms => Err(JoinError::TokenExpired),
            Some((_, node)) => Ok(Some(node)),
            None if self
                .nodes
                .values()
                .any(|it| it.name != *name && (it.id == id || it.public_key == Some(*key))) =>
            {
                Err(JoinError::AlreadyMember)
            }
            None => match self.nodes.values().find(|node| node.name == *name) {
                Some(former) if self.incarnations.contains_key(&former.node_id) => Err(JoinError::NameTaken),
                None if self.nodes.len() >= NODES_MAX => Err(JoinError::Full),
                _ => Ok(None),
            },
        }
    }

    /// Adds a join token, and drops the expired ones.
    pub(crate) fn create_join_token(&mut self, hash: SecretHash, token: JoinToken, time_ms: u64) -> Outcome {
        if token.expires_at_ms <= time_ms {
            return Err(Reason::new(ApiErrorKind::Invalid, "the token would already be expired"));
        }
        if self.join_tokens.contains_key(&hash) {
            return Err(Reason::new(ApiErrorKind::Exists, "another join token has the same secret"));
        }
        let expired = self.join_tokens.iter().filter(|(_, token)| token.expires_at_ms <= time_ms);
        let expired: Vec<_> = expired.map(|(hash, _)| *hash).collect();
        if self.join_tokens.len() - expired.len() >= JOIN_TOKENS_MAX {
            let cause = format!("the limit of {JOIN_TOKENS_MAX} join tokens has been reached");
            return Err(
                Reason::new(ApiErrorKind::Limit, cause).hint("revoke a token, or wait until one expires")
            );
        }
        for hash in &expired {
            self.join_tokens.remove(hash);
        }
        self.join_tokens.insert(hash, token);
        Ok(vec![Event::JoinTokenCreated])
    }

    pub(crate) fn revoke_join_token(&mut self, hash: &SecretHash) -> Outcome {
        if !self.join_tokens.contains_key(hash) {
            return Err(JoinError::UnknownToken.into());
        }
        self.join_tokens.remove(hash);
        Ok(vec![Event::JoinTokenRevoked { hash: *hash }])
    }

    /// Revokes all join tokens.
    pub(crate) fn drop_join_tokens(&mut self) {
        self.join_tokens = Map::default();
    }

    /// Checks that a joiner may have the id `node`.
    pub(crate) fn check_new_id(&self, node: NodeId) -> Result<(), Reason> {
        if self.nodes.is_empty() {
            return Err(not_initialized());
        }
        if self.is_member(node) { Err(JoinError::AlreadyMember.into()) } else { Ok(()) }
    }

    /// Binds a valid `token` to the node that has joined with it.
    pub(crate) fn use_join_token(&mut self, token: &SecretHash, new: &NewNode) {
        let token = self.join_tokens.get_mut(token).expect("the token was checked");
        match &mut token.admitted {
            Some(nodes) => _ = nodes.insert(new.node_id),
            None => token.used_by = Some((new.public_key, new.node_id)),
        }
    }

    /// Drops the one-time token that `node` has used, and its entries in the reusable ones.
    pub(super) fn forget_joins_of(&mut self, node: NodeId) {
        for (hash, token) in self.join_tokens.clone().iter().filter(|(_, it)| it.nodes().any(|it| it == node))
        {
            let admitted = token.admitted.as_ref().map(|nodes| nodes - &[node].into());
            let is_reusable = admitted.is_some();
            self.join_tokens.set(*hash, JoinToken { admitted, ..token.clone() }, is_reusable);
        }
    }

    pub(crate) fn check_join_tokens(&self) -> Result<(), String> {
        ensure(self.join_tokens.len() <= JOIN_TOKENS_MAX, || "there are too many join tokens".into())?;
        let has_key = |(key, node)| self.nodes.get(&node).is_some_and(|node| node.public_key == Some(key));
        let is_valid = |token: &JoinToken| {
            token.used_by.is_none_or(has_key) && token.nodes().all(|node| self.nodes.contains_key(&node))
        };
        ensure(self.join_tokens.values().all(is_valid), || "a join token was used by an unknown node".into())
    }
}
