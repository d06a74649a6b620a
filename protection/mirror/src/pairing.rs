//! Pairing. A token has the addresses and the CA of its issuer, and a one-time secret. Its holder redeems it with its
//! own addresses and CA, and with the lasting secret of the pair.
//!
//! A cluster that rotates its CA or removes a node prompts its remotes to fetch the certificates.
//! It does not send them, because the secret alone must not be able to change whom a remote trusts.

use ashlar_api::{
    AddRemoteRequest, CreatePairingTokenRequest, PairingTokenText, PairingTokenView, RemoteView,
    UpdateRemoteRequest,
};
use ashlar_state::{
    Action, ApiError, ApiErrorKind, MirrorAction, Name, PairSecret, PairingToken, ProjectName, Reason,
    Remote, RemoteChange, RemoteTrust, SecretHash, SecretKey, Severity, State,
};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use crate::commands::parse_name;
use crate::service::{MirrorService, failed_step};
use crate::wire::{Request, Response, TOKEN_PREFIX, decode_token, invalid_response};

const TOKEN_LIFETIME_MS: u64 = 3_600_000;

/// Returns the actor of events that `remote` can cause at will, so that a flood of them evicts only its own.
fn actor_of(remote: &Name) -> Name {
    Name::parse(&format!("remote-{remote}")).unwrap_or_else(|_| remote.clone())
}

impl MirrorService {
    /// Creates a token with which one cluster can pair with this one within an hour.
    pub async fn create_pairing_token(
        &self,
        request: CreatePairingTokenRequest,
    ) -> Result<PairingTokenView, ApiError> {
        const WHAT: &str = "create a pairing token";
        let name = parse_name(&request.name, WHAT)?;
        let own = self.describe_cluster(request.addresses).map_err(|reason| reason.into_error(WHAT))?;
        let expires_at_ms = self.runtime.now_ms().saturating_add(TOKEN_LIFETIME_MS);
        let token = PairingToken {
            hash: own.secret.verifier().expect("a pair secret has a verifier"),
            expires_at_ms,
            replace: request.replace,
            quota_bytes: request.quota_bytes,
        };
        self.change_remote(&name, RemoteChange::CreateToken(token)).await?;
        let json = serde_json::to_vec(&own).expect("a remote has no fallible values");
        let token = PairingTokenText(format!("{TOKEN_PREFIX}{}", URL_SAFE_NO_PAD.encode(json)));
        Ok(PairingTokenView { token, expires_at_ms })
    }

    /// Pairs this cluster with the issuer of a token.
    pub async fn add_remote(&self, request: AddRemoteRequest) -> Result<RemoteView, ApiError> {
        const AGAIN: &str = "create a new token on the other cluster with `ashlar remote token NAME --replace`; \
                             its --address must be reachable from this cluster";
        let name = parse_name(&request.name, "add a remote")?;
        let fail = |reason: Reason| reason.into_error(format!("add remote {name}"));
        let issuer = decode_token(&request.token.0).map_err(fail)?;
        issuer.secret.supplied().map_err(fail)?;
        let own = self.describe_cluster(request.addresses).map_err(fail)?;
        self.current_state()
            .await
            .and_then(|state| state.mirrors().check_pairing(&name, request.replace))
            .map_err(fail)?;
        let secret = own.secret.clone();
        self.remotes
            .call_at(&name, &issuer, Request::Pair(own))
            .await
            .map_err(|reason| match reason.kind {
                // Only the response may have been lost.
                ApiErrorKind::Unavailable => fail(reason)
                    .outcome_unknown("this cluster is unchanged, but the token may have been used"),
                _ => fail(reason),
            })
            .map_err(|error| error.hint(AGAIN))?;
        let add = RemoteChange::Add {
            remote: Remote { secret, ..issuer },
            replace: request.replace,
            quota_bytes: request.quota_bytes,
        };
        self.change_remote(&name, add)
            .await
            .map_err(|error| error.partial("the token has been used").hint(AGAIN))?;
        self.remotes.refresh(&name).await;
        Ok(self.remote(&name).await)
    }

    /// Changes the addresses or the limits of a remote.
    pub async fn update_remote(
        &self,
        name: &Name,
        request: UpdateRemoteRequest,
    ) -> Result<RemoteView, ApiError> {
        let invalid =
            |cause: String| ApiError::new(ApiErrorKind::Invalid, format!("change remote {name}"), cause);
        let UpdateRemoteRequest { addresses, quota_bytes, projects } = request;
        let has_limits = quota_bytes.is_some() || projects.is_some();
        if has_limits == addresses.is_some() {
            return Err(invalid("a request must change either its addresses or its limits".into()));
        }
        let parse =
            |names: Vec<String>| names.iter().map(|it| ProjectName::parse(it)).collect::<Result<_, _>>();
        let projects = projects.map(parse).transpose().map_err(|error| invalid(error.to_string()))?;
        let change =
            addresses.map_or(RemoteChange::SetLimits { quota_bytes, projects }, RemoteChange::SetAddresses);
        self.change_remote(name, change).await?;
        self.remotes.refresh(name).await;
        Ok(self.remote(name).await)
    }

    /// Revokes the access of a remote, or its unused token. Without `force`, it must have no mirrors.
    pub async fn remove_remote(&self, name: &Name, force: bool) -> Result<(), ApiError> {
        self.change_remote(name, RemoteChange::Remove { force }).await
    }

    /// Adds `caller` as a remote if `secret` is that of a valid token.
    pub(crate) async fn redeem(
        &self,
        state: &State,
        secret: &SecretKey,
        caller: Remote,
    ) -> Result<(), Reason> {
        let token = SecretHash::of(secret.expose());
        let invalid = || Reason::new(ApiErrorKind::Unauthenticated, "the token has expired or has been used");
        let name = state.mirrors().pairing_token(token, self.runtime.now_ms()).ok_or_else(invalid)?;
        self.change_remote(name, RemoteChange::Redeem { token, remote: caller })
            .await
            .map_err(failed_step)?;
        let message = format!("remote {name} has redeemed its pairing token");
        self.control.log_event(Severity::Info, "remote_paired", message).await;
        Ok(())
    }

    /// Makes the remote `name` trust the current authorities of this cluster, and records its confirmation.
    pub(crate) async fn announce_authorities(&self, name: &Name) -> Result<(), Reason> {
        let Response::Trusted(digest) = self.remotes.call(name, Request::UpdateAuthorities).await? else {
            return Err(invalid_response());
        };
        self.change_remote(name, RemoteChange::ConfirmAuthorities(digest)).await.map_err(failed_step)
    }

    /// Trusts the authorities that the remote `name` lists over a connection which one of its known ones has
    /// authenticated. Returns their digest.
    pub(crate) async fn update_authorities(&self, state: &State, name: &Name) -> Result<SecretHash, Reason> {
        let remote = state.mirrors().find_remote(name)?;
        let Response::Authorities(listed) = self.remotes.call_at(name, remote, Request::Authorities).await?
        else {
            return Err(invalid_response());
        };
        let (first, second) = match listed.as_slice() {
            [first] => (first.clone(), Vec::new()),
            [first, second] => (first.clone(), second.clone()),
            _ => return Err(invalid_response()),
        };
        let from = RemoteTrust::digest(remote.ca_certificates());
        let to = RemoteTrust::digest(listed.iter().map(Vec::as_slice));
        if from != to {
            let change = RemoteChange::SetAuthorities { from, first, second };
            self.change_remote(name, change).await.map_err(failed_step)?;
            let message =
                format!("remote {name} has changed its CA certificates, and now has {}", listed.len());
            self.control
                .acting_as(actor_of(name))
                .log_event(Severity::Info, "remote_ca_changed", message)
                .await;
        }
        Ok(to)
    }

    /// Returns this cluster as a remote of another, with a new secret.
    fn describe_cluster(&self, addresses: Vec<String>) -> Result<Remote, Reason> {
        let ca_certificate = self
            .control
            .state()
            .membership()
            .cluster()
            .map(|it| it.api_issuer_certificate().to_vec())
            .unwrap_or_default();
        let own = Remote {
            addresses,
            ca_certificate,
            secret: PairSecret(SecretKey::new(self.runtime.random())).into(),
            trust: RemoteTrust::default(),
        };
        own.check().map(|()| own)
    }

    async fn change_remote(&self, name: &Name, change: RemoteChange) -> Result<(), ApiError> {
        self.control
            .submit(Action::Mirror(MirrorAction::Remote { name: name.clone(), change }))
            .await
            .map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_remote_is_an_actor() {
        assert_eq!(actor_of(&Name::parse("west").unwrap()).as_str(), "remote-west");
        let longest = Name::parse(&"w".repeat(128)).unwrap();
        assert_eq!(actor_of(&longest), longest);
    }
}
