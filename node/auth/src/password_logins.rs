//! Logins with a password: throttled, cached, and hashed once for all who present the same.
//!
//! A cache answers faster than a hash, and also when the queue is full, so it tells right guesses from wrong ones by
//! itself. That is why the throttle comes first, and why a miss counts as a failure before it is hashed.
//!
//! SCRAM proofs of one wrong password all differ, so a client that retries looks like a guesser. Two things keep it
//! from locking others out: a replaced password is recognised and not counted, and a client that has not failed may
//! take the next turn of the throttle at once.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use skein_node_core::broker::{Access, ScramVerifier, User};
use skein_node_env::{Env, clock::Clock, tasks};
use skein_proto::ids::UserId;
use tokio::sync::watch;

use super::{
    cache::Cache,
    error::LoginError,
    fingerprint::{Fingerprint, FingerprintKey},
    login::{Login, Proof},
    passwords::{Passwords, Source},
    scram::{Answer, Challenge, Mechanism},
    throttle::{Address, Throttle, Turn},
};

/// The wrong passwords for one user from one address that cause a wait: more than a person mistypes.
pub(super) const USER_FAILURES: u32 = 5;

/// The same for all users together. Many clients may share an address.
pub(super) const ADDRESS_FAILURES: u32 = 20;

/// The entries of each cache of credentials: a few megabytes.
const CREDENTIALS_MAX: usize = 32_768;

/// The connections that are remembered as logged in. One that is forgotten merely passes the throttle again.
const CONNECTIONS_MAX: usize = 65_536;

/// How long a client counts as failing after it was last refused: longer than clients pause between retries.
const FAILED_CLIENT_FOR: Duration = Duration::from_secs(600);

pub(super) struct PasswordLogins {
    clock: Clock,
    passwords: Passwords,
    key: FingerprintKey,
    /// Stands in for users who do not exist or have no password, so that neither time nor answer gives them away.
    decoy: ScramVerifier,
    state: Mutex<State>,
}

/// The fingerprint of credentials covers the user's id and verifier, so a change of either voids all that is cached.
struct State {
    connections: Cache<(SocketAddr, UserId), (Fingerprint, Login)>,
    by_address: Throttle<Address>,
    /// By the fingerprint of the name, whether or not it is a user's.
    by_user: Throttle<(Address, Fingerprint)>,
    /// Attempts that `by_user` has counted already, so that a client may retry while the queue is full.
    counted: Cache<(Address, Fingerprint), ()>,
    /// The clients that have failed since their last login, and when each was last refused.
    failed_clients: Cache<(Address, Fingerprint), Duration>,
    right: Cache<Fingerprint, Login>,
    wrong: Cache<Fingerprint, ()>,
    /// Bounded by the queue of `Passwords`.
    hashing: BTreeMap<Fingerprint, PendingLogin>,
}

type PendingLogin = watch::Receiver<Option<Result<Login, LoginError>>>;

#[derive(Clone, Copy)]
struct Attempt {
    address: Address,
    name: Fingerprint,
    credentials: Fingerprint,
    /// For SCRAM, the user's name and the client's id. All that send the password itself count as one client.
    client: Fingerprint,
    /// Decided by [`State::admit`].
    turn: Turn,
}

impl PasswordLogins {
    pub(super) fn new(env: &Env, passwords: Passwords) -> Self {
        let state = Mutex::new(State {
            connections: Cache::new(CONNECTIONS_MAX),
            by_address: Throttle::new(ADDRESS_FAILURES),
            by_user: Throttle::new(USER_FAILURES),
            counted: Cache::new(CREDENTIALS_MAX),
            failed_clients: Cache::new(CREDENTIALS_MAX),
            right: Cache::new(CREDENTIALS_MAX),
            wrong: Cache::new(CREDENTIALS_MAX),
            hashing: BTreeMap::new(),
        });
        let (key, decoy) = (FingerprintKey::new(env.random()), passwords.decoy());
        Self { clock: env.clock().clone(), passwords, key, decoy, state }
    }

    pub(super) const fn passwords(&self) -> &Passwords {
        &self.passwords
    }

    pub(super) async fn login(
        self: &Arc<Self>,
        name: &str,
        password: &str,
        remote: Option<SocketAddr>,
        access: &Access,
    ) -> Result<Login, LoginError> {
        let user = access.user(name);
        let id = user.map_or(0, |user| user.id.get()).to_le_bytes();
        let stored_key = &self.verifier_of(user).stored_key.0;
        let credentials = self.key.of(&[name.as_bytes(), password.as_bytes(), &id, stored_key]);
        let connection = remote.zip(user.map(|user| user.id));
        if let Some(login) = connection.and_then(|connection| self.state().resume(connection, credentials)) {
            return Ok(login);
        }

        let attempt = self.attempt(remote, name, credentials, &[]);
        let mut pending = {
            let mut state = self.state();
            let attempt = state.admit(attempt, self.clock.monotonic())?;
            if state.wrong.get(&credentials).is_some() {
                return Err(wrong_password());
            } else if let Some(login) = state.right.get(&credentials).cloned() {
                state.failed_clients.remove(&(attempt.address, attempt.client));
                return Ok(state.remember(connection, credentials, login));
            }
            match state.hashing.get(&credentials) {
                Some(pending) => pending.clone(),
                None => self.start_hash(&mut state, attempt, user, password)?,
            }
        };
        let verdict = pending.wait_for(Option::is_some).await.ok().and_then(|verdict| verdict.clone());
        let login = verdict.unwrap_or(Err(LoginError::Busy))?;
        Ok(self.state().remember(connection, credentials, login))
    }

    pub(super) fn challenge(
        &self,
        name: &str,
        mechanism: Mechanism,
        access: &Access,
        cluster_id: &str,
    ) -> Challenge {
        if let Some(verifier) =
            access.user(name).and_then(|user| mechanism.verifier_in(user.password.as_ref()?))
        {
            return Challenge::new(mechanism, verifier.clone());
        }
        // Like a real salt, it is the same on every node and each time. Below feature level 7, the only secrets that
        // nodes share are verifiers, and a salt that came from one would let anybody test guesses at its password.
        let key = access.decoy_secret().map_or(cluster_id.as_bytes(), |secret| secret.0.as_slice());
        let mut decoy = self.decoy.clone();
        let salt = mechanism.hmac(key, name.as_bytes());
        let length = decoy.salt.0.len();
        decoy.salt.0.copy_from_slice(&salt[..length]);
        Challenge::new(mechanism, decoy)
    }

    /// The client has done the hashing, so there is nothing to cache.
    pub(super) fn login_by_scram(
        &self,
        answer: &Answer,
        remote: Option<SocketAddr>,
        access: &Access,
    ) -> Result<Login, LoginError> {
        let Answer { user: name, mechanism, auth_message, proof, client_id } = answer;
        let credentials = self.key.of(&[name.as_bytes(), auth_message.as_bytes(), proof]);
        let attempt = self.attempt(remote, name, credentials, &[name.as_bytes(), client_id.as_bytes()]);
        let known = access.user(name).and_then(|user| Some((user, user.password.as_ref()?)));
        let verifier = known.and_then(|(_, password)| mechanism.verifier_in(password));
        let is_right =
            mechanism.verify_proof(verifier.unwrap_or(&self.decoy), auth_message.as_bytes(), proof);
        let former = known.map(|(user, _)| access.former_passwords(user)).unwrap_or_default();
        let is_stale = former.iter().any(|former| answer.proves(former));
        let (mut state, now) = (self.state(), self.clock.monotonic());
        let attempt = state.admit(attempt, now)?;
        // A right login takes no failure off the count: clients connect often, and a guesser may share their address.
        if let Some(((user, _), verifier)) = known.zip(verifier).filter(|_| is_right) {
            state.failed_clients.remove(&(attempt.address, attempt.client));
            return Ok(Login::new(user, Proof::Password(verifier.stored_key.clone())));
        }
        // The guard may present one answer several times, while its catalog catches up.
        if !is_stale && state.count_miss(attempt, now) {
            state.by_address.count_failure_in(attempt.turn, attempt.address, now);
        }
        Err(wrong_password())
    }

    fn attempt(
        &self,
        remote: Option<SocketAddr>,
        name: &str,
        credentials: Fingerprint,
        client: &[&[u8]],
    ) -> Attempt {
        let (name, client) = (self.key.of(&[name.as_bytes()]), self.key.of(client));
        Attempt { address: Address::of(remote), name, credentials, client, turn: Turn::Regular }
    }

    /// Verifies in a task of its own, so that the result counts even if the client leaves.
    fn start_hash(
        self: &Arc<Self>,
        state: &mut State,
        attempt: Attempt,
        user: Option<&User>,
        password: &str,
    ) -> Result<PendingLogin, LoginError> {
        state.count_miss(attempt, self.clock.monotonic());
        let ticket = self.passwords.enqueue(Source::Login(attempt.address))?;
        let (verifier, password) = (self.verifier_of(user).clone(), password.to_owned());
        let login = user.map(|user| Login::new(user, Proof::Password(verifier.stored_key.clone())));
        let (this, (sender, pending)) = (Arc::clone(self), watch::channel(None));
        state.hashing.insert(attempt.credentials, pending.clone());
        // An imported hash or a credential from Kafka is quick to check, which would give its user away.
        let decoy = (verifier.iterations < self.decoy.iterations).then(|| self.decoy.clone());
        let verify = move || {
            std::hint::black_box(decoy.map(|decoy| Mechanism::Sha256.verify_password(&decoy, &password)));
            Mechanism::of(&verifier).verify_password(&verifier, &password)
        };
        tasks::spawn(async move {
            let is_right = ticket.run(verify).await;
            let mut state = this.state();
            state.hashing.remove(&attempt.credentials);
            if let Ok(is_right) = is_right {
                let verdict = state.record(attempt, login.filter(|_| is_right), this.clock.monotonic());
                sender.send_replace(Some(verdict));
            }
        });
        Ok(pending)
    }

    fn verifier_of<'a>(&'a self, user: Option<&'a User>) -> &'a ScramVerifier {
        user.and_then(|user| user.password.as_ref()).map_or(&self.decoy, |password| password.for_plain())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    /// Returns the login of a connection that has presented the same credentials before, which no throttle stops.
    fn resume(&mut self, connection: (SocketAddr, UserId), credentials: Fingerprint) -> Option<Login> {
        let (known, login) = self.connections.get(&connection)?;
        if *known == credentials {
            return Some(login.clone());
        }
        // Whoever takes over the port of a closed connection gets one guess. A password that is known to be wrong is
        // no guess: it may be that of a stale client behind the same proxy.
        if self.wrong.get(&credentials).is_none() {
            self.connections.remove(&connection);
        }
        None
    }

    fn remember(
        &mut self,
        connection: Option<(SocketAddr, UserId)>,
        credentials: Fingerprint,
        login: Login,
    ) -> Login {
        if let Some(connection) = connection {
            self.connections.insert(connection, (credentials, login.clone()));
        }
        login
    }

    /// Returns the attempt with the turn in which it may be verified now.
    fn admit(&mut self, attempt: Attempt, now: Duration) -> Result<Attempt, LoginError> {
        let failed_at = self.failed_clients.get(&(attempt.address, attempt.client));
        let has_failed = failed_at.is_some_and(|failed_at| now < *failed_at + FAILED_CLIENT_FOR);
        let turn = if has_failed { Turn::Regular } else { Turn::Ahead };
        let of_user = self.by_user.wait_for(turn, &(attempt.address, attempt.name), now);
        let wait = self.by_address.wait_for(turn, &attempt.address, now).max(of_user);
        if wait.is_zero() {
            return Ok(Attempt { turn, ..attempt });
        }
        if has_failed {
            self.failed_clients.insert((attempt.address, attempt.client), now);
        }
        Err(LoginError::Throttled { wait })
    }

    /// Returns false if these credentials have been counted before.
    fn count_miss(&mut self, attempt: Attempt, now: Duration) -> bool {
        let is_new = self.counted.get(&(attempt.address, attempt.credentials)).is_none();
        if is_new {
            self.counted.insert((attempt.address, attempt.credentials), ());
            self.failed_clients.insert((attempt.address, attempt.client), now);
            self.by_user.count_failure_in(attempt.turn, (attempt.address, attempt.name), now);
        }
        is_new
    }

    /// Records the result of a hash. The address is charged only here: many good users may arrive from it at once.
    fn record(&mut self, attempt: Attempt, login: Option<Login>, now: Duration) -> Result<Login, LoginError> {
        let Some(login) = login else {
            self.wrong.insert(attempt.credentials, ());
            self.by_address.count_failure_in(attempt.turn, attempt.address, now);
            return Err(wrong_password());
        };
        self.right.insert(attempt.credentials, login.clone());
        self.failed_clients.remove(&(attempt.address, attempt.client));
        self.by_user.forgive(&(attempt.address, attempt.name));
        Ok(login)
    }
}

fn wrong_password() -> LoginError {
    LoginError::invalid("the user name or the password is wrong")
}
