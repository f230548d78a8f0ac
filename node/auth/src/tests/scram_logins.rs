//! Tests of SCRAM logins: challenges for unknown users, and which failures lock out which clients.

use std::{num::NonZeroU32, sync::Arc, time::Duration};

use ring::{digest, hmac, pbkdf2};
use skein_node_core::broker::{AccessCommand, Catalog, PasswordVerifier, Quota, Role};
use skein_proto::features::FeatureLevel;
use tokio::time::advance;

use super::{Fixture, assert_invalid};
use crate::{
    Credentials, Login, LoginError,
    attempts::{ADDRESS_FAILURES, ROLLOUT, USER_FAILURES, USER_RETRIES},
    scram::Mechanism,
};

const HERE: &str = "192.0.2.1:1";
const WRONG: &str = "the user name or the password is wrong";
const MECHANISMS: [Mechanism; 2] = [Mechanism::Sha256, Mechanism::Sha512];

/// A node whose catalog has the user `ann`, with the password `first`.
struct Node {
    fixture: Fixture,
    catalog: Catalog,
}

impl Node {
    async fn at(level: FeatureLevel) -> Self {
        let mut node = Self { fixture: Fixture::plain().await, catalog: Catalog::held_at(level) };
        let (role, quota) = (Role::None, Quota::default());
        node.change(AccessCommand::CreateUser { name: "ann".into(), role, password: None, quota });
        node.set_password("first").await;
        node
    }

    fn change(&mut self, command: AccessCommand) {
        self.catalog.change_users([command]);
        self.fixture.access = Arc::clone(self.catalog.access());
    }

    async fn set_password(&mut self, password: &str) {
        let current = self.fixture.access.user("ann").unwrap().password.as_ref();
        let hashed = self.fixture.authenticator.passwords().hash_replacing(password, current).await;
        self.change(AccessCommand::SetPassword { user: "ann".into(), password: Some(hashed.unwrap()) });
    }

    /// Sets the credential for SHA-256 as Kafka's tools do, with a new salt.
    fn set_credential(&mut self, password: &str) {
        let verifier =
            Some(Mechanism::Sha256.derive(password, self.fixture.env.random().name().as_bytes(), 2));
        self.change(AccessCommand::SetScramCredential { user: "ann".into(), is_sha512: false, verifier });
    }

    fn salt(&self, user: &str, mechanism: Mechanism, cluster_id: &str) -> (Vec<u8>, u32) {
        let challenge =
            self.fixture.authenticator.challenge(user, mechanism, &self.fixture.access, cluster_id);
        (challenge.salt().to_vec(), challenge.iterations())
    }

    /// Returns the response to a new challenge from a client with this id.
    fn answer(&self, mechanism: Mechanism, client_id: &str, user: &str, password: &str) -> Credentials {
        let (kdf, mac) = match mechanism {
            Mechanism::Sha256 => (pbkdf2::PBKDF2_HMAC_SHA256, hmac::HMAC_SHA256),
            Mechanism::Sha512 => (pbkdf2::PBKDF2_HMAC_SHA512, hmac::HMAC_SHA512),
        };
        let challenge =
            self.fixture.authenticator.challenge(user, mechanism, &self.fixture.access, "cluster");
        let mut salted = vec![0; mac.digest_algorithm().output_len()];
        let iterations = NonZeroU32::new(challenge.iterations()).unwrap();
        pbkdf2::derive(kdf, iterations, challenge.salt(), password.as_bytes(), &mut salted);
        let sign = |key: &[u8], text: &str| hmac::sign(&hmac::Key::new(mac, key), text.as_bytes());
        let (key, message) = (sign(&salted, "Client Key"), self.fixture.env.random().name());
        let signature = sign(digest::digest(mac.digest_algorithm(), key.as_ref()).as_ref(), &message);
        let proof = key.as_ref().iter().zip(signature.as_ref()).map(|(left, right)| left ^ right).collect();
        let mut answer = challenge.answered(user.to_owned(), message, proof);
        answer.set_client_id(client_id);
        Credentials::Scram(answer)
    }

    async fn log_in(&self, client_id: &str, user: &str, password: &str) -> Result<Login, LoginError> {
        self.fixture.login(self.answer(Mechanism::Sha256, client_id, user, password), HERE).await
    }
}

#[tokio::test(start_paused = true)]
async fn an_unknown_user_looks_like_a_real_one_whatever_becomes_of_passwords() {
    for level in [FeatureLevel::BACKUPS, FeatureLevel::LOGIN_RECORDS] {
        let mut node = Node::at(level).await;
        if level == FeatureLevel::LOGIN_RECORDS {
            let by_cluster_id = node.salt("eve", Mechanism::Sha256, "cluster");
            let secret = node.fixture.authenticator.passwords().new_decoy_secret();
            node.change(AccessCommand::SetDecoySecret { secret });
            assert_ne!(node.salt("eve", Mechanism::Sha256, "cluster"), by_cluster_id);
        }
        let all = |node: &Node| {
            ["ann", "eve", "joe"]
                .map(|user| MECHANISMS.map(|mechanism| node.salt(user, mechanism, "cluster")))
                .concat()
        };
        let mut salts = all(&node);
        node.set_password("second").await;
        assert_eq!(all(&node), salts);
        node.change(AccessCommand::DeleteUser { name: "ann".into() });
        assert_eq!(all(&node)[2..], salts[2..]);

        assert!(salts.iter().all(|(salt, iterations)| (salt.len(), *iterations) == (16, salts[0].1)));
        salts.sort();
        assert!(salts.is_sorted_by(|one, next| one < next), "two salts are the same");
    }
}

#[tokio::test(start_paused = true)]
async fn replaced_passwords_are_refused_and_lock_nobody_out() {
    let mut node = Node::at(FeatureLevel::LOGIN_RECORDS).await;
    node.set_password("second").await;
    node.set_password("third").await;
    for _ in 0..2 * ADDRESS_FAILURES {
        for (mechanism, stale) in MECHANISMS.into_iter().zip(["first", "second"]) {
            assert_invalid(
                node.fixture.login(node.answer(mechanism, "app", "ann", stale), HERE).await,
                WRONG,
            );
            assert!(node.fixture.login(node.answer(mechanism, "app", "ann", "third"), HERE).await.is_ok());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn clients_that_retry_a_wrong_password_for_ever_lock_no_other_client_out() {
    let node = Node::at(FeatureLevel::BACKUPS).await;
    for second in (0..1_800).step_by(10) {
        for number in 0..40 {
            assert!(node.log_in(&format!("wrong {number}"), "ann", "typo").await.is_err());
            assert!(node.log_in("wrong", &format!("gone {number}"), "typo").await.is_err());
        }
        assert!(node.log_in(&format!("right {second}"), "ann", "first").await.is_ok(), "after {second} s");
        assert!(node.fixture.password("ann", "first", &format!("192.0.2.1:{second}")).await.is_ok());
        advance(Duration::from_secs(10)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_scram_client_of_an_imported_password_does_not_lock_out_those_that_send_it() {
    let mut node = Node::at(FeatureLevel::LOGIN_RECORDS).await;
    let hash = digest::digest(&digest::SHA256, b"saltmoved in").as_ref().to_vec();
    let password = Some(PasswordVerifier::imported(b"salt".to_vec(), hash));
    node.change(AccessCommand::SetPassword { user: "ann".into(), password });
    for _ in 0..2 * USER_FAILURES {
        assert!(node.log_in("app", "ann", "moved in").await.is_err());
    }
    assert!(node.fixture.password("ann", "moved in", HERE).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn neither_new_client_ids_nor_right_logins_beside_it_let_a_guesser_go_faster() {
    let guesses_in_ten_minutes = async |changes_id: bool| {
        let (node, mut count) = (Node::at(FeatureLevel::LOGIN_RECORDS).await, 0_u32);
        node.log_in("app", "ann", "first").await.unwrap();
        for _ in 0..600 {
            let id = |count: u32| if changes_id { count.to_string() } else { String::new() };
            while let Err(LoginError::Invalid(_)) = node.log_in(&id(count), "ann", &count.to_string()).await {
                count += 1;
            }
            let right = node.log_in(&id(count), "ann", "first").await;
            assert!(matches!(right, Err(LoginError::Throttled { .. })), "the right guess is not told either");
            assert!(node.log_in("app", "ann", "first").await.is_ok());
            advance(Duration::from_secs(1)).await;
        }
        count
    };
    // The doublings of the wait, and then one guess a minute.
    for (changes_id, at_once) in [(false, 1 + USER_RETRIES), (true, USER_FAILURES)] {
        let count = guesses_in_ten_minutes(changes_id).await;
        assert!(count <= at_once + 6 + 10, "{count}");
    }
}

#[tokio::test(start_paused = true)]
async fn instances_with_a_new_credential_get_in_beside_stale_ones_of_the_same_id() {
    let mut node = Node::at(FeatureLevel::SCRAM_CREDENTIALS).await;
    node.log_in("app", "ann", "first").await.unwrap();
    node.set_credential("second");
    for _ in 0..100 {
        for _ in 0..40 {
            assert_invalid(node.log_in("app", "ann", "first").await, WRONG);
        }
        assert!(node.log_in("app", "ann", "second").await.is_ok());
        advance(Duration::from_secs(5)).await;
    }
    let guesses_at_once = async || {
        let mut count = 0;
        while let Err(LoginError::Invalid(_)) = node.log_in("app", "ann", "guess").await {
            count += 1;
        }
        count
    };
    assert!(guesses_at_once().await <= 200);
    advance(ROLLOUT).await;
    assert_eq!(guesses_at_once().await, 1 + USER_RETRIES);
}

#[tokio::test(start_paused = true)]
async fn any_number_of_stale_ids_locks_out_neither_known_ids_nor_other_protocols() {
    let node = Node::at(FeatureLevel::SCRAM_CREDENTIALS).await;
    node.log_in("app", "ann", "first").await.unwrap();
    for number in 0..2 * ADDRESS_FAILURES {
        assert!(node.log_in(&format!("adminclient-{number}"), "ann", "old").await.is_err());
    }
    assert!(node.log_in("app", "ann", "first").await.is_ok());
    assert!(node.fixture.password("ann", "first", HERE).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_credential_of_the_empty_password_logs_nobody_in() {
    let mut node = Node::at(FeatureLevel::SCRAM_CREDENTIALS).await;
    node.set_credential("");
    assert_invalid(node.log_in("app", "ann", "").await, WRONG);
}

#[tokio::test(start_paused = true)]
async fn logins_outlive_any_number_of_rotations_and_end_with_a_password_that_skein_sets() {
    let mut node = Node::at(FeatureLevel::SCRAM_CREDENTIALS).await;
    // The last password is the one before all rotations, whose keys must not keep later logins alive.
    let original = node.fixture.access.user("ann").unwrap().password.clone();
    let mut logins = vec![node.log_in("app", "ann", "first").await.unwrap()];
    for password in (0..10).map(|number| number.to_string()) {
        let hash = digest::digest(&digest::SHA256, format!("salt{password}").as_bytes()).as_ref().to_vec();
        let imported = Some(PasswordVerifier::imported(b"salt".to_vec(), hash));
        node.change(AccessCommand::SetPassword { user: "ann".into(), password: imported });
        logins.push(node.fixture.password("ann", &password, HERE).await.unwrap());
        node.set_credential(&password);
        logins.push(node.log_in("app", "ann", &password).await.unwrap());
    }
    assert!(logins.iter().all(|login| node.fixture.check(login).is_ok()));
    node.change(AccessCommand::SetPassword { user: "ann".into(), password: original });
    for login in &logins[1..] {
        assert_invalid(node.fixture.check(login), "has been changed");
    }
    node.set_password("second").await;
    node.set_credential("third");
    for login in &logins {
        assert_invalid(node.fixture.check(login), "has been changed");
    }
}

#[tokio::test(start_paused = true)]
async fn an_answer_that_is_presented_again_counts_once() {
    let node = Node::at(FeatureLevel::LOGIN_RECORDS).await;
    let wrong = node.answer(Mechanism::Sha512, "app", "ann", "typo");
    for _ in 0..2 * ADDRESS_FAILURES {
        assert_invalid(node.fixture.login(wrong.clone(), HERE).await, WRONG);
    }
}
