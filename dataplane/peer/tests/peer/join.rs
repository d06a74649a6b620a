//! Joining with valid and invalid tokens, and through impostors.

use std::net::SocketAddr;

use ashlar_peer::ConnectionError::{Refused, Untrusted};
use ashlar_peer::{Config, Encryption, JoinToken, NodeId, Refusal, TokenRecord, join, testing};
use ashlar_sim::{Profile, Rate, SimEnv};

use crate::cluster::*;

fn generate(cluster: &Cluster, env: &SimEnv, servers: &[(NodeId, SocketAddr)]) -> JoinToken {
    let ca = &cluster.directory.ca;
    JoinToken::generate(env, ca.cluster(), ca.certificate(), servers, |node| Some(key(node.0).public_key()))
        .unwrap()
}

/// Issues a token that expires an hour after the start, and passes it through its text form.
pub fn issue(cluster: &Cluster, env: &SimEnv, servers: &[(NodeId, SocketAddr)]) -> JoinToken {
    let token = generate(cluster, env, servers);
    let record = TokenRecord { expires_at_ms: 3_600_000, used_by: None };
    cluster.directory.tokens.borrow_mut().insert(token.hash(), record);
    token.to_string().parse().unwrap()
}

#[test]
fn a_token_admits_one_node_which_can_then_make_calls() {
    run(async |cluster, env| {
        let server = cluster.node(1).echoing(CONTROL);
        let unreachable = (NodeId(9), (env.node().ip(0), 1).into());
        let token = issue(&cluster, &env, &[unreachable, server.contact()]);
        let joined = join(&env, &config(), &token, &key(50), &[7; 4096]).await.unwrap();
        assert_eq!(joined.details, [7; 4096]);
        let node = cluster.start(cluster.machine(), &joined.identity, config());
        node.call(&node.client(&server, Encryption::Required), CONTROL, &[]).await.unwrap();
        server.client(&node, Encryption::Required).connected().await;
        assert_eq!(
            join(&env, &config(), &token, &key(51), &[]).await.unwrap_err(),
            Refused(Refusal::TokenUsed)
        );
    });
}

/// Every node shows its public key to anyone who connects, and used tokens linger in shell histories.
#[test]
fn a_used_token_is_worthless_without_the_private_key() {
    run(async |cluster, env| {
        let token = issue(&cluster, &env, &[cluster.node(1).contact()]);
        let attempt =
            async |held| testing::join_as(&env, &config(), &token, &key(held), key(50).public_key()).await;
        assert_eq!(attempt(50).await, Ok(()));
        assert_eq!(attempt(51).await, Err(Refused(Refusal::NotAuthenticated)));
        assert_eq!(cluster.directory.joins.get(), 1);
    });
}

#[test]
fn a_removed_node_cannot_repeat_its_join() {
    run(async |cluster, env| {
        let token = issue(&cluster, &env, &[cluster.node(1).contact()]);
        let joined = join(&env, &config(), &token, &key(50), &[]).await.unwrap();
        cluster.directory.removed.borrow_mut().insert(joined.identity.credentials().node);
        let repeated = join(&env, &config(), &token, &key(50), &[]).await;
        assert_eq!(repeated.map(drop), Err(Refused(Refusal::NotMember)));
    });
}

#[test]
fn an_oversized_grant_is_refused() {
    run(async |cluster, env| {
        let token = issue(&cluster, &env, &[cluster.node(1).contact()]);
        cluster.directory.grant_suffix.replace(vec![1]);
        let error = join(&env, &config(), &token, &key(50), &[7; 4096]).await.unwrap_err();
        assert!(matches!(error, Refused(Refusal::Rejected(_))), "{error}");
    });
}

#[test]
fn wrong_and_expired_tokens_and_unknown_versions_are_refused() {
    run(async |cluster, env| {
        let server = cluster.node(1);
        let attempt = async |token, config| join(&env, &config, token, &key(50), &[]).await.unwrap_err();
        let wrong = generate(&cluster, &env, &[server.contact()]);
        assert_eq!(attempt(&wrong, config()).await, Refused(Refusal::UnknownToken));
        let token = issue(&cluster, &env, &[server.contact()]);
        let newer = Config { versions: 2..=2, ..config() };
        assert_eq!(attempt(&token, newer).await, Refused(Refusal::Version { min: 1, max: 1 }));
        sleep(&env, ms(3_600_000)).await;
        assert_eq!(attempt(&token, config()).await, Refused(Refusal::TokenExpired));
        assert_eq!(cluster.directory.tokens.borrow()[&token.hash()].used_by, None);
    });
}

#[test]
fn the_secret_reaches_only_the_named_node_of_the_pinned_authority() {
    run(async |cluster, env| {
        let other = Cluster::new(cluster.control.clone(), 201);
        for impostor in [other.node(1), cluster.node(2)] {
            let token = issue(&cluster, &env, &[(NodeId(1), impostor.address_on(0))]);
            let error = join(&env, &config(), &token, &key(50), &[]).await.unwrap_err();
            assert!(matches!(error, Untrusted(_)), "{error}");
        }
        sleep(&env, ms(10_000)).await;
        assert_eq!((other.directory.joins.get(), cluster.directory.joins.get()), (0, 0));
    });
}

#[test]
fn a_joiner_whose_answer_was_lost_gets_the_same_id() {
    let mut profile = Profile::fault_free();
    profile.net.reset = Rate::percent(20);
    let repeated = (0..30).filter(|seed| {
        let report = try_run(*seed, profile, async |cluster, env| {
            let token = issue(&cluster, &env, &[cluster.node(1).contact()]);
            let joined = loop {
                match join(&env, &config(), &token, &key(50), &[]).await {
                    Ok(joined) => break joined,
                    Err(error) => assert!(!matches!(error, Refused(_)), "{error}"),
                }
                sleep(&env, ms(100)).await;
            };
            assert_eq!(joined.identity.credentials().node, NodeId(101));
            ashlar_sim::sometimes!(env.marks(), cluster.directory.joins.get() > 1, "repeated");
        });
        report.unwrap_or_else(|failure| panic!("{failure}")).marks.count("repeated") > 0
    });
    assert!(repeated.count() > 0);
}
