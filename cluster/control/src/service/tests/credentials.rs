//! The certificates and join tokens of a cluster of 3 nodes.

use std::cell::Cell;
use std::time::Duration;

use futures_lite::future::zip;

use super::model::{CERTIFICATE_LIFETIME_MS, Cluster, simulate};
use super::{sleep_ms, wait_until};
use crate::service::*;
use ashlar_api::codes;
use ashlar_env::join::join;
use ashlar_env::{Clock, Rng};
use ashlar_state::testing::new_host;
use ashlar_state::{Action, MasterKey, NodeChange, NodeId, NodeRole, SecretHash};

fn expires_at_ms(cluster: &Cluster, index: usize) -> u64 {
    cluster.process(index).control.metrics().credentials().expires_at_ms("node")
}

fn is_fresh(cluster: &Cluster, index: usize) -> bool {
    let left_ms = expires_at_ms(cluster, index).saturating_sub(cluster.env.wall_ms());
    (CERTIFICATE_LIFETIME_MS / 2..=CERTIFICATE_LIFETIME_MS).contains(&left_ms)
}

async fn wait_until_fresh(cluster: &Cluster) {
    wait_until(&cluster.env, "all certificates are fresh", || (0..3).all(|index| is_fresh(cluster, index)))
        .await;
}

/// Gives the first node, `holder`, a master key, and waits until `keyless` cannot read the key of the CA any more.
async fn wrap_the_key_of_the_ca(cluster: &Cluster, holder: &ControlHandle, keyless: &ControlHandle) {
    for node in [NodeId(2), NodeId(3)] {
        let roles = Some([NodeRole::Storage, NodeRole::Control].into());
        let change = NodeChange { roles, ..NodeChange::default() };
        holder.submit(Action::UpdateNode { node, change }).await.unwrap();
    }
    holder.keys().set(Ok(vec![MasterKey::new([7; 32])]));
    wait_until(&cluster.env, "the CA's key is wrapped", || keyless.cluster_ca().is_err()).await;
}

#[test]
fn certificates_renew_without_a_log_entry_and_after_a_long_outage_of_all_nodes() {
    simulate(1, async |cluster| {
        let applied = cluster.converge().await.applied();
        for _ in 0..20 {
            sleep_ms(&cluster.env, CERTIFICATE_LIFETIME_MS / 10).await;
            assert!((0..3).all(|index| is_fresh(&cluster, index)));
        }
        assert_eq!(cluster.converge().await.applied(), applied, "no lease was lost either");

        (0..3).for_each(|index| cluster.crash(index));
        sleep_ms(&cluster.env, 10 * CERTIFICATE_LIFETIME_MS).await;
        (0..3).for_each(|index| cluster.start(index, Startup::Normal));
        cluster.converge().await;
        wait_until_fresh(&cluster).await;
    });
}

#[test]
fn nodes_without_the_master_key_outlive_their_certificates_and_then_renew() {
    simulate(3, async |cluster| {
        let (holder, keyless) = (cluster.process(0).control, cluster.process(1).control);
        wrap_the_key_of_the_ca(&cluster, &holder, &keyless).await;
        cluster.isolate(0, true);
        sleep_ms(&cluster.env, CERTIFICATE_LIFETIME_MS + 5000).await;
        cluster.crash(2);
        cluster.start(2, Startup::Normal);
        cluster.ready(2).await.control.submit(Action::CreateHost(new_host("h"))).await.unwrap();
        let findings = keyless.live(&keyless.state(), Scope::Summary).await.findings;
        assert!(findings.iter().any(|it| it.is(&codes::security::CERTIFICATE_NOT_RENEWED)), "{findings:?}");
        assert_eq!(keyless.unconfirmed_nodes().await, [NodeId(1)]);

        cluster.start(3, Startup::Join(cluster.token(1).await));
        sleep_ms(&cluster.env, 5000).await;
        assert_eq!(
            keyless.state().membership().nodes().len(),
            3,
            "a node that cannot be certified is not recorded"
        );
        cluster.isolate(0, false);
        cluster.ready(3).await;
        wait_until_fresh(&cluster).await;
        assert_eq!(keyless.metrics().credentials().findings(), []);
    });
}

#[test]
fn no_join_token_that_names_a_node_outlasts_its_removal() {
    simulate(4, async |cluster| {
        let (remover, issuer) = (cluster.process(0).control, cluster.process(1).control);
        let has_left = || issuer.state().membership().nodes().get(&NodeId(3)).is_none_or(|node| node.removed);
        // The removal of a node without a lease takes only a few ticks, and thus few tokens.
        cluster.crash(2);
        wait_until(&cluster.env, "its lease has ended", || {
            issuer.state().membership().incarnation_of(NodeId(3)).is_none()
        })
        .await;
        let overlapping_count = Cell::new(0);
        // A creation is in flight at all times. The tokens expire quickly, because their number is limited.
        let create_tokens = async |_: usize| {
            while !has_left() {
                // In lockstep, all creations could be between two commits at the moment of the removal.
                let pause = Duration::from_micros(cluster.env.random_below(2000));
                cluster.env.sleep_until(cluster.env.now().plus(pause)).await;
                let (token, _) = issuer.create_join_token(Duration::from_millis(50), false).await.unwrap();
                let is_valid =
                    issuer.state().membership().join_tokens().contains_key(&SecretHash(token.hash().0));
                if has_left() && is_valid {
                    assert!(!token.keys().contains_key(&ashlar_member::PeerId(3)));
                    overlapping_count.update(|count| count + 1);
                }
            }
        };
        let removal = async { remover.remove_node(NodeId(3), true).await.unwrap() };
        zip(removal, join((0..12).map(&create_tokens))).await;
        assert!(overlapping_count.get() > 0, "no token was committed after the removal");
    });
}

#[test]
fn a_node_without_the_key_of_the_ca_has_no_api_certificate_a_day_after_its_removal() {
    simulate(3, async |cluster| {
        let (holder, keyless) = (cluster.process(0).control, cluster.process(2).control);
        wrap_the_key_of_the_ca(&cluster, &holder, &keyless).await;
        let key =
            ashlar_state::PublicKey(ashlar_member::PrivateKey::from_secret_bytes([1; 32]).public_key().0);
        let certify =
            || keyless.certify(Subject::Api { names: vec!["a".into()], key }, Lifetime(Duration::MAX));
        let expires_at_ms = certify().await.unwrap()[0].expires_at_ms().unwrap();
        assert!((86_000_000..=86_400_000).contains(&(expires_at_ms - cluster.env.wall_ms())));
        holder.remove_node(NodeId(3), true).await.unwrap();
        assert!(certify().await.is_err());
    });
}

#[test]
fn a_node_without_the_master_key_obtains_the_chain_of_the_latest_api_issuer() {
    simulate(5, async |cluster| {
        let (holder, keyless) = (cluster.process(0).control, cluster.process(1).control);
        wrap_the_key_of_the_ca(&cluster, &holder, &keyless).await;
        cluster.start(3, Startup::Join(cluster.token(0).await));
        cluster.ready(3).await;
        let subject = Subject::Api { names: vec!["a".into()], key: ashlar_state::PublicKey([1; 32]) };
        for (node, chain_length) in [(4_u8, 2), (3, 3)] {
            holder.remove_node(NodeId(node.into()), true).await.unwrap();
            assert!(keyless.replace_api_issuer([0; 32]).await.is_err());
            let state = holder.replace_api_issuer([node; 32]).await.unwrap().state;
            let issuer = state.membership().cluster().unwrap().rotations.api.current.clone().unwrap();
            assert_eq!(issuer.key.plain(), None, "the master key wraps the issuer's key");
            let chain = keyless.certify(subject.clone(), Lifetime::default()).await.unwrap();
            assert_eq!((chain.len(), &chain[1].0), (chain_length, &issuer.certificate));
        }
    });
}
