//! Logins with a password: throttled, cached, and hashed once for all who present the same.
//!
//! A cache answers faster than a hash, and also when the queue is full, so it tells right guesses from wrong ones by
//! itself. That is why the throttle comes first, and why a miss counts as a failure before it is hashed.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use skein_proto::ids::UserId;
use tokio::sync::watch;

use super::{
    cache::Cache,
    error::LoginError,
    fingerprint::{Fingerprint, FingerprintKey},
    login::{Login, Proof},
    passwords::{Passwords, Source},
    scram::{Answer, Challenge, Mechanism},
    throttle::{Address, Throttle},
};
use crate::{
    broker::{Access, ScramVerifier, User},
    clock::Clock,
    env::Env,
    tasks,
};

/// The wrong passwords for one user from one address that cause a wait: more than a person mistypes.
pub(super) const USER_FAILURES: u32 = 5;

/// The same for all users together. Many clients may share an address.
pub(super) const ADDRESS_FAILURES: u32 = 20;

/// The entries of each cache of credentials: a few megabytes.
const CREDENTIALS_MAX: usize = 32_768;

/// The connections that are remembered as logged in. One that is forgotten merely passes the throttle again.
const CONNECTIONS_MAX: usize = 65_536;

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
    /// What `by_user` has counted already, so that a client may retry while the queue is full.
    counted: Cache<(Address, Fingerprint), ()>,
    right: Cache<Fingerprint, Login>,
    wrong: Cache<Fingerprint, ()>,
    /// Bounded by the queue of `Passwords`.
    hashing: BTreeMap<Fingerprint, Pending>,
}

type Pending = watch::Receiver<Option<Result<Login, LoginError>>>;

#[derive(Clone, Copy)]
struct Attempt {
    address: Address,
    name: Fingerprint,
    credentials: Fingerprint,
}

impl PasswordLogins {
    pub(super) fn new(env: &Env, passwords: Passwords) -> Self {
        let state = Mutex::new(State {
            connections: Cache::new(CONNECTIONS_MAX),
            by_address: Throttle::new(ADDRESS_FAILURES),
            by_user: Throttle::new(USER_FAILURES),
            counted: Cache::new(CREDENTIALS_MAX),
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

        let attempt =
            Attempt { address: Address::of(remote), name: self.key.of(&[name.as_bytes()]), credentials };
        let mut pending = {
            let mut state = self.state();
            state.admit(attempt, self.clock.monotonic())?;
            if state.wrong.get(&credentials).is_some() {
                return Err(wrong_password());
            } else if let Some(login) = state.right.get(&credentials).cloned() {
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

    pub(super) fn challenge(&self, name: &str, mechanism: Mechanism, access: &Access) -> Challenge {
        if let Some(verifier) =
            access.user(name).and_then(|user| mechanism.verifier_in(user.password.as_ref()?))
        {
            return Challenge::new(mechanism, verifier.clone());
        }
        // Like a real salt, it is the same on every node and each time, and cannot be computed from the name.
        let secret = access.users().find_map(|user| mechanism.verifier_in(user.password.as_ref()?));
        let mut decoy = self.decoy.clone();
        let salt =
            mechanism.hmac(&secret.unwrap_or(&decoy).server_key.0, format!("\0salt of {name}").as_bytes());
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
        let Answer { user: name, mechanism, auth_message, proof } = answer;
        let credentials = self.key.of(&[name.as_bytes(), proof]);
        let attempt =
            Attempt { address: Address::of(remote), name: self.key.of(&[name.as_bytes()]), credentials };
        let known = access.user(name).and_then(|user| Some((user, user.password.as_ref()?)));
        let verifier = known.and_then(|(_, password)| mechanism.verifier_in(password));
        let is_right =
            mechanism.verify_proof(verifier.unwrap_or(&self.decoy), auth_message.as_bytes(), proof);
        let (mut state, now) = (self.state(), self.clock.monotonic());
        state.admit(attempt, now)?;
        let Some((user, password)) = known.filter(|_| is_right) else {
            state.count_miss(attempt, now);
            return state.record(attempt, None, now);
        };
        state.by_user.forgive(&(attempt.address, attempt.name));
        Ok(Login::new(user, Proof::Password(password.sha256.stored_key.clone())))
    }

    /// Verifies in a task of its own, so that the result counts even if the client leaves.
    fn start_hash(
        self: &Arc<Self>,
        state: &mut State,
        attempt: Attempt,
        user: Option<&User>,
        password: &str,
    ) -> Result<Pending, LoginError> {
        state.count_miss(attempt, self.clock.monotonic());
        let ticket = self.passwords.enqueue(Source::Login(attempt.address))?;
        let (verifier, password) = (self.verifier_of(user).clone(), password.to_owned());
        let login = user.map(|user| Login::new(user, Proof::Password(verifier.stored_key.clone())));
        let (this, (sender, pending)) = (Arc::clone(self), watch::channel(None));
        state.hashing.insert(attempt.credentials, pending.clone());
        // An imported hash is quick to check, which would give its user away.
        let decoy = verifier.is_imported().then(|| self.decoy.clone());
        let verify = move || {
            std::hint::black_box(decoy.map(|decoy| Mechanism::Sha256.verify_password(&decoy, &password)));
            Mechanism::Sha256.verify_password(&verifier, &password)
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
        user.and_then(|user| user.password.as_ref()).map_or(&self.decoy, |password| &password.sha256)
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

    fn admit(&mut self, attempt: Attempt, now: Duration) -> Result<(), LoginError> {
        let of_user = self.by_user.wait(&(attempt.address, attempt.name), now);
        let wait = self.by_address.wait(&attempt.address, now).max(of_user);
        if wait.is_zero() { Ok(()) } else { Err(LoginError::Throttled { wait }) }
    }

    fn count_miss(&mut self, attempt: Attempt, now: Duration) {
        if self.counted.get(&(attempt.address, attempt.credentials)).is_none() {
            self.counted.insert((attempt.address, attempt.credentials), ());
            self.by_user.count_failure((attempt.address, attempt.name), now);
        }
    }

    /// Records the result of a hash. The address is charged only here: many good users may arrive from it at once.
    fn record(&mut self, attempt: Attempt, login: Option<Login>, now: Duration) -> Result<Login, LoginError> {
        let Some(login) = login else {
            self.wrong.insert(attempt.credentials, ());
            self.by_address.count_failure(attempt.address, now);
            return Err(wrong_password());
        };
        self.right.insert(attempt.credentials, login.clone());
        self.by_user.forgive(&(attempt.address, attempt.name));
        Ok(login)
    }
}

fn wrong_password() -> LoginError {
    LoginError::invalid("the user name or the password is wrong")
}
