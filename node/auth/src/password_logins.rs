//! Logins with a password: throttled, cached, and hashed once for all who present the same.
//!
//! A cache answers faster than a hash, and also when the queue is full, so it tells right guesses from wrong ones by
//! itself. That is why the throttle comes first, and why a miss counts as a failure before it is hashed.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, MutexGuard},
    time::Duration,
};

use skein_node_core::broker::{Access, ScramVerifier, User};
use skein_node_env::{Env, clock::Clock, lock::Mutex, tasks};
use skein_proto::ids::UserId;
use tokio::sync::watch;

use super::{
    attempts::{Admitted, Attempt, Attempts},
    cache::Cache,
    error::LoginError,
    fingerprint::{Fingerprint, FingerprintKey},
    login::{Login, Proof},
    passwords::{HashOrigin, Passwords},
    scram::{Answer, Challenge, Mechanism},
    throttle::Address,
};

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
    attempts: Attempts,
    right: Cache<Fingerprint, Login>,
    wrong: Cache<Fingerprint, ()>,
    /// Whether a verifier is that of the empty password.
    is_empty: Cache<Fingerprint, bool>,
    /// Bounded by the queue of `Passwords`.
    hashing: BTreeMap<Fingerprint, PendingLogin>,
}

type PendingLogin = watch::Receiver<Option<Result<Login, LoginError>>>;

impl PasswordLogins {
    pub(super) fn new(env: &Env, passwords: Passwords) -> Self {
        let state = Mutex::new(State {
            connections: Cache::new(CONNECTIONS_MAX),
            attempts: Attempts::new(),
            right: Cache::new(CREDENTIALS_MAX),
            wrong: Cache::new(CREDENTIALS_MAX),
            is_empty: Cache::new(CREDENTIALS_MAX),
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
        // Another broker's hash may be that of the empty password. To PBKDF2, zeros at the end make no difference.
        if password.bytes().all(|byte| byte == 0) {
            return Err(wrong_password());
        }
        let user = access.user(name);
        let (id, verifier) = (user.map_or(0, |user| user.id.get()).to_le_bytes(), self.verifier_of(user));
        // A cached login names the password before the rotations, so it is of no use once that has changed.
        let unrotated = user.and_then(|user| access.unrotated_password(user));
        let unrotated = unrotated.map_or(&[][..], |password| &password.for_plain().stored_key.0);
        let credentials =
            self.key.of(&[name.as_bytes(), password.as_bytes(), &id, &verifier.stored_key.0, unrotated]);
        let connection = remote.zip(user.map(|user| user.id));
        if let Some(login) = connection.and_then(|connection| self.state().resume(connection, credentials)) {
            return Ok(login);
        }

        let name = self.key.of(&[name.as_bytes()]);
        let attempt =
            Attempt { address: Address::of(remote), name, credentials, client: name, verifier: None };
        let mut pending = {
            let (mut state, now) = (self.state(), self.clock.monotonic());
            if state.wrong.get(&credentials).is_some() {
                return Err(wrong_password());
            }
            let admitted = state.attempts.admit(attempt, now)?;
            if let Some(login) = state.right.get(&credentials).cloned() {
                state.attempts.note_login(attempt);
                return Ok(state.remember(connection, credentials, login));
            }
            state.attempts.count_miss(admitted, now);
            if let Some(wait) = admitted.address_wait {
                return Err(LoginError::Throttled { wait });
            }
            match state.hashing.get(&credentials) {
                Some(pending) => pending.clone(),
                None => {
                    let login = user.map(|user| Login::new(user, Proof::password(verifier, user, access)));
                    self.start_hash(&mut state, admitted, verifier, login, password)?
                }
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

    /// The client has done the hashing, so its credentials are not cached.
    pub(super) async fn login_by_scram(
        &self,
        answer: &Answer,
        remote: Option<SocketAddr>,
        access: &Access,
    ) -> Result<Login, LoginError> {
        let Answer { user: name, mechanism, auth_message, proof, client_id } = answer;
        let known =
            access.user(name).and_then(|user| Some((user, mechanism.verifier_in(user.password.as_ref()?)?)));
        let verifier = known.map_or(&self.decoy, |(_, verifier)| verifier);
        let of_verifier = self.key.of(&[&verifier.stored_key.0]);
        let attempt = Attempt {
            address: Address::of(remote),
            name: self.key.of(&[name.as_bytes()]),
            credentials: self.key.of(&[name.as_bytes(), auth_message.as_bytes(), proof]),
            client: self.key.of(&[name.as_bytes(), client_id.as_bytes(), &[*mechanism as u8]]),
            verifier: Some(of_verifier),
        };
        let is_right = mechanism.verify_proof(verifier, auth_message.as_bytes(), proof);
        let former = known.map(|(user, _)| access.former_passwords(user)).unwrap_or_default();
        let is_stale = former.iter().any(|former| answer.proves(former));
        let user = {
            let (mut state, now) = (self.state(), self.clock.monotonic());
            let admitted = state.attempts.admit(attempt, now)?;
            let Some((user, _)) = known.filter(|_| is_right) else {
                // The guard may present one answer several times, while its catalog catches up.
                if !is_stale && state.attempts.count_miss(admitted, now) {
                    state.attempts.count_failure(admitted, now);
                }
                return Err(admitted
                    .address_wait
                    .map_or_else(wrong_password, |wait| LoginError::Throttled { wait }));
            };
            user
        };
        if self.is_empty(verifier, of_verifier, attempt.address).await? {
            return Err(wrong_password());
        }
        self.state().attempts.note_login(attempt);
        Ok(Login::new(user, Proof::password(verifier, user, access)))
    }

    /// Whether a verifier is that of the empty password. Kafka's clients hash new passwords themselves.
    async fn is_empty(
        &self,
        verifier: &ScramVerifier,
        fingerprint: Fingerprint,
        address: Address,
    ) -> Result<bool, LoginError> {
        if let Some(is_empty) = self.state().is_empty.get(&fingerprint) {
            return Ok(*is_empty);
        }
        let (ticket, verifier) = (self.passwords.enqueue(HashOrigin::Login(address))?, verifier.clone());
        let is_empty = ticket.run(move || Mechanism::of(&verifier).verify_password(&verifier, "")).await?;
        self.state().is_empty.insert(fingerprint, is_empty);
        Ok(is_empty)
    }

    /// Verifies in a task of its own, so that the result counts even if the client leaves.
    fn start_hash(
        self: &Arc<Self>,
        state: &mut State,
        admitted: Admitted,
        verifier: &ScramVerifier,
        login: Option<Login>,
        password: &str,
    ) -> Result<PendingLogin, LoginError> {
        let attempt = admitted.attempt;
        let ticket = self.passwords.enqueue(HashOrigin::Login(attempt.address))?;
        let (verifier, password) = (verifier.clone(), password.to_owned());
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
                let verdict = state.record(admitted, login.filter(|_| is_right), this.clock.monotonic());
                sender.send_replace(Some(verdict));
            }
        });
        Ok(pending)
    }

    fn verifier_of<'a>(&'a self, user: Option<&'a User>) -> &'a ScramVerifier {
        user.and_then(|user| user.password.as_ref()).map_or(&self.decoy, |password| password.for_plain())
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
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

    /// Records the result of a hash.
    fn record(
        &mut self,
        admitted: Admitted,
        login: Option<Login>,
        now: Duration,
    ) -> Result<Login, LoginError> {
        let Some(login) = login else {
            self.wrong.insert(admitted.attempt.credentials, ());
            self.attempts.count_failure(admitted, now);
            return Err(wrong_password());
        };
        self.right.insert(admitted.attempt.credentials, login.clone());
        self.attempts.note_login(admitted.attempt);
        self.attempts.forgive(admitted);
        Ok(login)
    }
}

fn wrong_password() -> LoginError {
    LoginError::invalid("the user name or the password is wrong")
}
