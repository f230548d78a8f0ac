//! Tests of logins with a password: the caches, the queue and the throttle.

use std::{sync::mpsc, time::Duration};

use futures::{FutureExt as _, future::join_all};
use skein_node_core::broker::PasswordVerifier;
use skein_node_env::random::Random;
use tokio::{sync::oneshot, time::advance};

use super::{Fixture, assert_invalid};
use crate::{
    Busy, Credentials, Login, LoginError,
    attempts::{ADDRESS_FAILURES, USER_FAILURES},
    hash_password,
    passwords::{HashOrigin, QUEUED_MAX, QUEUED_PER_SOURCE_MAX, Ticket},
    scram::Mechanism,
    throttle::Address,
};

const WRONG: &str = "the user name or the password is wrong";

/// Connections from one address, and one from another.
const HERE: [&str; 3] = ["192.0.2.1:1", "192.0.2.1:2", "192.0.2.1:3"];
const ELSEWHERE: &str = "192.0.2.2:1";

fn throttled_for(seconds: u64) -> Result<Login, LoginError> {
    Err(LoginError::Throttled { wait: Duration::from_secs(seconds) })
}

fn enqueue(fixture: &Fixture, remote: &str) -> Result<Ticket, Busy> {
    fixture.authenticator.passwords().enqueue(HashOrigin::Login(Address::of(remote.parse().ok())))
}

/// While the tickets are held, whatever needs a hash is refused as busy.
fn fill_queue(fixture: &Fixture) -> Vec<Ticket> {
    (0..QUEUED_MAX).map(|host| enqueue(fixture, &format!("198.51.100.{host}:1")).unwrap()).collect()
}

async fn guess(fixture: &Fixture, user: &str, count: u32, remote: &str) {
    for number in 0..count {
        assert_invalid(fixture.password(user, &format!("guess {number}"), remote).await, WRONG);
    }
}

#[test]
fn a_new_verifier_is_slow_salted_and_serves_both_mechanisms() {
    let verifier = hash_password(&Random::seeded(1), "pencil");
    assert_eq!((verifier.sha256.iterations, verifier.sha512.iterations), (100_000, 100_000));
    assert_ne!(verifier.sha256.salt, verifier.sha512.salt);
    assert!(Mechanism::Sha256.verify_password(&verifier.sha256, "pencil"));
    assert!(Mechanism::Sha512.verify_password(&verifier.sha512, "pencil"));
}

#[tokio::test(start_paused = true)]
async fn a_password_is_hashed_once_whether_it_is_right_or_wrong() {
    let fixture = Fixture::plain().await;
    let login = fixture.password("ann", "ann's", HERE[0]).await.unwrap();
    assert_eq!((&**login.name(), login.method()), ("ann", "password"));
    assert_invalid(fixture.password("ann", "bob's", HERE[0]).await, WRONG);

    let _full = fill_queue(&fixture);
    for remote in [HERE[0], HERE[1], ELSEWHERE] {
        assert_eq!(fixture.password("ann", "ann's", remote).await.as_ref(), Ok(&login));
        assert_invalid(fixture.password("ann", "bob's", remote).await, WRONG);
    }
    assert_eq!(fixture.password("bob", "bob's", HERE[0]).await, Err(LoginError::Busy));
    assert_eq!(fixture.password("bob", "ann's", HERE[0]).await, Err(LoginError::Busy));
}

#[tokio::test(start_paused = true)]
async fn a_thousand_clients_of_one_user_share_one_hash() {
    let fixture = Fixture::plain().await;
    let mut all_but_one = fill_queue(&fixture);
    all_but_one.pop();
    let remotes: Vec<_> = (1..=1_000).map(|port| format!("192.0.2.{}:{port}", port % 7)).collect();
    let logins = join_all(remotes.iter().map(|remote| fixture.password("ann", "ann's", remote))).await;
    assert!(logins.iter().all(Result::is_ok));
}

#[tokio::test(start_paused = true)]
async fn a_hash_outlives_the_client_that_asked_for_it() {
    let fixture = Fixture::plain().await;
    assert!(fixture.password("ann", "ann's", HERE[0]).now_or_never().is_none());
    assert!(fixture.password("ann", "ann's", ELSEWHERE).await.is_ok());
    assert_eq!(fill_queue(&fixture).len(), QUEUED_MAX, "its place is free again");
}

#[tokio::test(start_paused = true)]
async fn a_new_password_voids_what_is_cached_and_ends_logins() {
    let mut fixture = Fixture::plain().await;
    let login = fixture.password("ann", "ann's", HERE[0]).await.unwrap();
    assert_invalid(fixture.password("ann", "new", HERE[1]).await, WRONG);
    let new = fixture.authenticator.passwords().hash("new").await.unwrap();
    fixture.change_ann(|ann| ann.password = Some(new));
    assert_invalid(fixture.check(&login), "password has been changed");
    assert_invalid(fixture.password("ann", "ann's", HERE[0]).await, WRONG);

    let login = fixture.password("ann", "new", HERE[1]).await.unwrap();
    fixture.change_ann(|ann| ann.quota.queues = 1);
    assert_eq!(fixture.check(&login).map(|ann| ann.quota.queues), Ok(1));
    fixture.change_ann(|ann| ann.password = None);
    assert_invalid(fixture.check(&login), "password has been changed");
    for password in ["new", ""] {
        assert_invalid(fixture.password("ann", password, HERE[1]).await, WRONG);
    }
}

#[tokio::test(start_paused = true)]
async fn an_unknown_user_is_hashed_answered_and_throttled_like_a_wrong_password() {
    let fixture = Fixture::plain().await;
    let ann = fixture.access.user("ann").unwrap().password.as_ref().unwrap();
    assert_eq!(fixture.authenticator.passwords().decoy().iterations, ann.sha256.iterations);
    let full = fill_queue(&fixture);
    assert_eq!(fixture.password("eve", "guess", ELSEWHERE).await, Err(LoginError::Busy));
    drop(full);
    for user in ["ann", "eve"] {
        guess(&fixture, user, USER_FAILURES, HERE[0]).await;
        assert_eq!(fixture.password(user, "more", HERE[0]).await, throttled_for(1));
    }
}

#[tokio::test(start_paused = true)]
async fn one_address_cannot_fill_the_queue() {
    let fixture = Fixture::plain().await;
    let held: Vec<_> = std::iter::from_fn(|| enqueue(&fixture, HERE[0]).ok()).collect();
    assert_eq!(held.len(), QUEUED_PER_SOURCE_MAX);
    assert_eq!(fixture.password("ann", "ann's", HERE[1]).await, Err(LoginError::Busy));
    assert!(fixture.password("ann", "ann's", ELSEWHERE).await.is_ok());
    assert!(fixture.authenticator.passwords().hash("new").await.is_ok());
    drop(held);
    assert!(fixture.password("bob", "bob's", HERE[1]).await.is_ok());
}

#[tokio::test]
async fn hashes_leave_cores_free_even_if_their_callers_have_left() {
    let fixture = Fixture::plain().await;
    let cores = std::thread::available_parallelism().unwrap().get();
    let (mut running, mut tickets) = (Vec::new(), fill_queue(&fixture));
    // Each of these starts, and goes on until its sender is dropped.
    for ticket in tickets.drain(..(cores / 4).max(1)) {
        let ((finish, finished), (start, started)) = (mpsc::channel::<()>(), oneshot::channel());
        assert!(ticket.run(move || (start.send(()), finished.recv())).now_or_never().is_none());
        started.await.unwrap();
        running.push(finish);
    }
    let (start, started) = oneshot::channel();
    assert!(tickets.remove(0).run(move || start.send(())).now_or_never().is_none());
    assert!(started.await.is_err(), "it was still waiting for a thread when it was dropped");
}

#[tokio::test(start_paused = true)]
async fn guesses_are_throttled_before_the_cache_and_only_at_their_address() {
    let mut fixture = Fixture::plain().await;
    let token = fixture.give_ann_a_token("one", None);
    fixture.password("ann", "ann's", HERE[0]).await.unwrap();
    guess(&fixture, "ann", USER_FAILURES, HERE[1]).await;
    assert_eq!(fixture.password("ann", "ann's", HERE[1]).await, throttled_for(1));

    assert!(fixture.password("ann", "ann's", HERE[0]).await.is_ok(), "this connection has logged in");
    assert!(fixture.password("ann", "ann's", ELSEWHERE).await.is_ok());
    assert!(fixture.password("bob", "bob's", HERE[1]).await.is_ok());
    assert!(fixture.token(&token).await.is_ok());
    assert!(fixture.login(Credentials::Certificate("ann".into()), HERE[1]).await.is_ok());

    advance(Duration::from_secs(1)).await;
    assert!(fixture.password("ann", "ann's", HERE[2]).await.is_ok(), "which forgives the guesser nothing");
    assert_invalid(fixture.password("ann", "one more", HERE[1]).await, WRONG);
    assert_eq!(fixture.password("ann", "another", HERE[1]).await, throttled_for(2));
}

#[tokio::test(start_paused = true)]
async fn guesses_at_many_users_throttle_the_address() {
    let fixture = Fixture::plain().await;
    fixture.password("bob", "bob's", HERE[2]).await.unwrap();
    for number in 0..ADDRESS_FAILURES {
        guess(&fixture, &format!("user {number}"), 1, HERE[0]).await;
    }
    assert!(fixture.password("ann", "ann's", ELSEWHERE).await.is_ok());
    assert_eq!(fixture.password("ann", "ann's", HERE[1]).await, throttled_for(1));

    assert!(fixture.password("bob", "bob's", HERE[1]).await.is_ok(), "it has logged in from here");
    for number in 0..USER_FAILURES {
        assert_eq!(fixture.password("bob", &number.to_string(), HERE[0]).await, throttled_for(1));
    }
    assert_eq!(
        fixture.password("bob", "bob's", HERE[0]).await,
        throttled_for(1),
        "those guesses have counted"
    );
}

#[tokio::test(start_paused = true)]
async fn stale_clients_lock_out_neither_their_own_user_nor_another() {
    let fixture = Fixture::plain().await;
    for _ in 0..3 {
        guess(&fixture, "ann", 40, HERE[0]).await;
        for number in 0..40 {
            guess(&fixture, &format!("gone {number}"), 1, HERE[0]).await;
        }
    }
    assert!(fixture.password("ann", "ann's", HERE[1]).await.is_ok());
    assert!(fixture.password("bob", "bob's", HERE[1]).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn the_empty_password_logs_nobody_in_whatever_is_stored() {
    let mut fixture = Fixture::plain().await;
    let digest = ring::digest::digest(&ring::digest::SHA256, b"salt").as_ref().to_vec();
    let derived = fixture.authenticator.passwords().hash("").await.unwrap();
    for stored in [PasswordVerifier::imported(b"salt".to_vec(), digest), derived] {
        fixture.change_ann(|ann| ann.password = Some(stored));
        for password in ["", "\0"] {
            assert_invalid(fixture.password("ann", password, HERE[0]).await, WRONG);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_stale_password_counts_once() {
    let fixture = Fixture::plain().await;
    for _ in 0..2 * ADDRESS_FAILURES {
        assert_invalid(fixture.password("ann", "stale", HERE[0]).await, WRONG);
    }
    assert!(fixture.password("ann", "ann's", HERE[1]).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn guesses_that_are_sent_at_once_are_throttled_too() {
    let fixture = Fixture::plain().await;
    guess(&fixture, "ann", USER_FAILURES - 5, HERE[0]).await;
    let guesses: Vec<_> =
        (USER_FAILURES..USER_FAILURES + 15).map(|number| format!("guess {number}")).collect();
    let answers = join_all(guesses.iter().map(|guess| fixture.password("ann", guess, HERE[0]))).await;
    let verified = answers.iter().filter(|answer| matches!(answer, Err(LoginError::Invalid(_))));
    assert_eq!(verified.count(), 5);
}

#[tokio::test(start_paused = true)]
async fn a_full_queue_gives_no_free_guesses_and_throttles_no_client_that_retries() {
    let fixture = Fixture::plain().await;
    fixture.password("ann", "ann's", ELSEWHERE).await.unwrap();
    let full = fill_queue(&fixture);
    for number in 0..USER_FAILURES {
        assert_eq!(fixture.password("ann", &format!("guess {number}"), HERE[0]).await, Err(LoginError::Busy));
    }
    assert_eq!(fixture.password("ann", "ann's", HERE[0]).await, throttled_for(1));
    for _ in 0..2 * ADDRESS_FAILURES {
        assert_eq!(fixture.password("bob", "bob's", HERE[1]).await, Err(LoginError::Busy));
    }
    drop(full);
    assert!(fixture.password("bob", "bob's", HERE[1]).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn the_port_of_a_connection_that_has_logged_in_gives_no_free_guesses() {
    let fixture = Fixture::plain().await;
    fixture.password("ann", "ann's", HERE[0]).await.unwrap();
    guess(&fixture, "ann", USER_FAILURES, HERE[1]).await;
    assert_invalid(fixture.password("ann", "guess 0", HERE[0]).await, WRONG);
    assert!(fixture.password("ann", "ann's", HERE[0]).await.is_ok(), "that one was known to be wrong");
    assert_eq!(fixture.password("ann", "a new guess", HERE[0]).await, throttled_for(1));
    assert_eq!(fixture.password("ann", "ann's", HERE[0]).await, throttled_for(1));
}

#[tokio::test]
async fn an_imported_hash_of_either_size_verifies_a_password_and_no_scram_proof() {
    let mut fixture = Fixture::plain().await;
    for algorithm in [&ring::digest::SHA256, &ring::digest::SHA512] {
        let digest = ring::digest::digest(algorithm, b"saltmoved in").as_ref().to_vec();
        fixture.change_ann(|ann| ann.password = Some(PasswordVerifier::imported(b"salt".to_vec(), digest)));
        assert!(fixture.password("ann", "moved in", HERE[0]).await.is_ok());
        assert_invalid(fixture.password("ann", "moved out", ELSEWHERE).await, WRONG);
    }
    // With a salt and a password of 32 bytes together, they would be the client's key.
    let key = [b'k'; 32];
    let digest = ring::digest::digest(&ring::digest::SHA256, &key);
    let verifier = PasswordVerifier::imported(key[..4].to_vec(), digest.as_ref().to_vec()).sha256;
    let signature =
        ring::hmac::sign(&ring::hmac::Key::new(ring::hmac::HMAC_SHA256, digest.as_ref()), b"message");
    let proof: Vec<_> = key.iter().zip(signature.as_ref()).map(|(left, right)| left ^ right).collect();
    assert!(!Mechanism::Sha256.verify_proof(&verifier, b"message", &proof));
}

#[tokio::test]
async fn a_renewed_login_outlives_its_password_and_others_with_that_password_do_not() {
    let mut fixture = Fixture::plain().await;
    let other = fixture.password("ann", "ann's", HERE[0]).await.unwrap();
    let connection = other.renewable();
    let stream = connection.clone();
    let token = fixture.give_ann_a_token("next", None);
    assert!(!connection.renew(&fixture.password("bob", "bob's", HERE[1]).await.unwrap()));
    assert!(connection.renew(&fixture.token(&token).await.unwrap()));
    fixture.change_ann(|ann| ann.password = None);
    assert!(fixture.check(&stream).is_ok());
    assert_invalid(fixture.check(&other), "changed");
}
