//! Tests of SCRAM logins: challenges for unknown users, and which failures lock out which clients.

use std::{num::NonZeroU32, sync::Arc, time::Duration};

use ring::{digest, hmac, pbkdf2};
use skein_node_core::broker::{AccessCommand, Catalog, PasswordVerifier, Quota, Role};
use skein_proto::features::FeatureLevel;
use tokio::time::advance;

use super::{Fixture, assert_invalid};
use crate::{
    Credentials, Login, LoginError,
    password_logins::{ADDRESS_FAILURES, USER_FAILURES},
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
    for level in [FeatureLevel::SIXTH, FeatureLevel::SEVENTH] {
        let mut node = Node::at(level).await;
        if level == FeatureLevel::SEVENTH {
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
    let mut node = Node::at(FeatureLevel::SEVENTH).await;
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
    let node = Node::at(FeatureLevel::SIXTH).await;
    for second in 0..1_800 {
        // Together, these exceed the limit of the address too.
        for user in ["ann", "gone", "deleted"] {
            assert!(node.log_in("wrong", user, "typo").await.is_err());
        }
        assert!(node.log_in("right", "ann", "first").await.is_ok(), "after {second} s");
        assert!(
            second < 900
                || node.fixture.password("ann", "first", &format!("192.0.2.1:{second}")).await.is_ok()
        );
        advance(Duration::from_secs(1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_scram_client_of_an_imported_password_does_not_lock_out_those_that_send_it() {
    let mut node = Node::at(FeatureLevel::SEVENTH).await;
    let hash = digest::digest(&digest::SHA256, b"saltmoved in").as_ref().to_vec();
    let password = Some(PasswordVerifier::imported(b"salt".to_vec(), hash));
    node.change(AccessCommand::SetPassword { user: "ann".into(), password });
    for _ in 0..USER_FAILURES {
        assert_invalid(node.log_in("app", "ann", "moved in").await, WRONG);
    }
    assert!(node.fixture.password("ann", "moved in", HERE).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn neither_new_client_ids_nor_right_logins_beside_it_let_a_guesser_go_faster() {
    let guesses_in_ten_minutes = async |changes_id: bool| {
        let (node, mut count) = (Node::at(FeatureLevel::SEVENTH).await, 0_u32);
        for _ in 0..600 {
            let id = |count: u32| if changes_id { count.to_string() } else { String::new() };
            while let Err(LoginError::Invalid(_)) = node.log_in(&id(count), "ann", &count.to_string()).await {
                count += 1;
            }
            let right = node.log_in(&id(count), "ann", "first").await;
            assert!(matches!(right, Err(LoginError::Throttled { .. })), "the right guess is not told either");
            assert_eq!(node.log_in("app", "ann", "first").await.is_ok(), !changes_id);
            advance(Duration::from_secs(1)).await;
        }
        count
    };
    let with_one_id = guesses_in_ten_minutes(false).await;
    assert!(with_one_id <= USER_FAILURES + 6 + 10, "{with_one_id}");
    assert_eq!(guesses_in_ten_minutes(true).await, with_one_id + 1);
}

#[tokio::test(start_paused = true)]
async fn an_answer_that_is_presented_again_counts_once() {
    let node = Node::at(FeatureLevel::SEVENTH).await;
    let wrong = node.answer(Mechanism::Sha512, "app", "ann", "typo");
    for _ in 0..2 * ADDRESS_FAILURES {
        assert_invalid(node.fixture.login(wrong.clone(), HERE).await, WRONG);
    }
}
