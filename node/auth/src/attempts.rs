//! Decides which attempts to log in with a password are verified, and counts those that fail.
//!
//! Stale clients share addresses with good ones, and must not use up their attempts. A client that sends the password
//! itself repeats a wrong one, so that is counted once. SCRAM proofs of one wrong password all differ, so the retries
//! of a SCRAM client are counted apart from the first attempts of others.

use std::time::Duration;

use super::{
    cache::Cache,
    error::LoginError,
    fingerprint::Fingerprint,
    throttle::{Address, Throttle},
};

/// The wrong passwords for one user from one address that cause a wait. Each stale client may have its own.
pub(super) const USER_FAILURES: u32 = 50;

/// The same for all users together.
pub(super) const ADDRESS_FAILURES: u32 = 128;

/// The failed retries of SCRAM clients that cause a wait: for one user, and for all users of an address.
pub(super) const USER_RETRIES: u32 = 5;
const ADDRESS_RETRIES: u32 = 20;

/// How often a user's password can be guessed from one address, in the long run.
const USER_PERIOD: Duration = Duration::from_secs(60);

/// How often any password can be. A client that is put right gets a turn soon, among many that stay wrong.
const ADDRESS_PERIOD: Duration = Duration::from_secs(1);

/// How long the instances of an application may take to learn a new password, and how often they may fail meanwhile.
pub(super) const ROLLOUT: Duration = Duration::from_secs(3_600);
const ROLLOUT_FAILURES: u32 = 200;
const ROLLOUT_PERIOD: Duration = Duration::from_millis(100);

/// How long a client counts as failing after it was last refused: longer than clients pause between retries.
const FAILED_CLIENT_FOR: Duration = Duration::from_secs(600);

/// The entries of each cache: a few megabytes.
const ENTRIES_MAX: usize = 32_768;

/// One attempt to log in.
#[derive(Clone, Copy)]
pub(super) struct Attempt {
    pub(super) address: Address,
    /// Of the name, whether or not it is a user's.
    pub(super) name: Fingerprint,
    pub(super) credentials: Fingerprint,
    /// For SCRAM, of the user's name and the client's id. Otherwise the same as `name`.
    pub(super) client: Fingerprint,
    /// Only for SCRAM: of the user's current verifier.
    pub(super) verifier: Option<Fingerprint>,
}

/// An attempt that may go on.
#[derive(Clone, Copy)]
pub(super) struct Admitted {
    pub(super) attempt: Attempt,
    class: Class,
    /// Set if the address is throttled, but this client has logged in from it before. Its password is then not
    /// hashed, and a wrong one is answered like that of any other name, so that nobody learns which users there are.
    pub(super) address_wait: Option<Duration>,
}

/// The throttles that an attempt is charged to.
#[derive(Clone, Copy)]
enum Class {
    /// With the password itself.
    Password,
    /// Of a SCRAM client that has neither logged in nor failed.
    New,
    /// Of a SCRAM client that has logged in, and not failed since.
    Known,
    /// Of a SCRAM client that has failed.
    Retry,
    /// Of a SCRAM client that has logged in with the user's previous password. Instances with the old and with the new
    /// password share its id, and cannot be told apart.
    Rollout,
}

struct Throttles {
    by_user: Throttle<(Address, Fingerprint)>,
    by_address: Throttle<Address>,
}

/// A client that has logged in.
#[derive(Clone, Copy)]
struct KnownClient {
    verifier: Option<Fingerprint>,
    rollout_until: Duration,
}

/// The failures of all clients of a node. Times are those of the monotonic clock.
pub(super) struct Attempts {
    /// By [`Class`].
    throttles: [Throttles; 5],
    /// Credentials that are counted already, so that a client may repeat them while the queue of hashes is full.
    counted: Cache<(Address, Fingerprint), ()>,
    /// The SCRAM clients that have failed since their last login, and when each was last refused.
    failed_clients: Cache<(Address, Fingerprint), Duration>,
    known_clients: Cache<(Address, Fingerprint), KnownClient>,
}

impl Attempts {
    pub(super) fn new() -> Self {
        let first = ((USER_FAILURES, USER_PERIOD), (ADDRESS_FAILURES, ADDRESS_PERIOD));
        let throttles = [
            first,
            first,
            first,
            ((USER_RETRIES, USER_PERIOD), (ADDRESS_RETRIES, ADDRESS_PERIOD)),
            ((ROLLOUT_FAILURES, ROLLOUT_PERIOD), (ROLLOUT_FAILURES, ROLLOUT_PERIOD)),
        ];
        Self {
            throttles: throttles.map(|(user, address)| Throttles {
                by_user: Throttle::new(user.0, user.1),
                by_address: Throttle::new(address.0, address.1),
            }),
            counted: Cache::new(ENTRIES_MAX),
            failed_clients: Cache::new(ENTRIES_MAX),
            known_clients: Cache::new(ENTRIES_MAX),
        }
    }

    pub(super) fn admit(&mut self, attempt: Attempt, now: Duration) -> Result<Admitted, LoginError> {
        let client = (attempt.address, attempt.client);
        let known =
            self.known_clients.get(&client).copied().map(|known| match known.verifier == attempt.verifier {
                true => known,
                false => KnownClient { verifier: attempt.verifier, rollout_until: now + ROLLOUT },
            });
        if let Some(known) = known {
            self.known_clients.insert(client, known);
        }
        let class = if known.is_some_and(|known| now < known.rollout_until) {
            Class::Rollout
        } else if self.failed_clients.get(&client).is_some_and(|at| now < *at + FAILED_CLIENT_FOR) {
            self.failed_clients.insert(client, now);
            Class::Retry
        } else if attempt.verifier.is_none() {
            Class::Password
        } else if known.is_some() {
            Class::Known
        } else {
            Class::New
        };
        let Throttles { by_user, by_address } = &mut self.throttles[class as usize];
        let of_user = by_user.wait(&(attempt.address, attempt.name), now);
        let address_wait = Some(by_address.wait(&attempt.address, now)).filter(|wait| !wait.is_zero());
        if of_user.is_zero() && (address_wait.is_none() || known.is_some()) {
            return Ok(Admitted { attempt, class, address_wait });
        }
        Err(LoginError::Throttled { wait: address_wait.unwrap_or(of_user) })
    }

    /// Charges the user for credentials that are not known to be right. Returns false if that was done before.
    pub(super) fn count_miss(&mut self, Admitted { attempt, class, .. }: Admitted, now: Duration) -> bool {
        let is_new = self.counted.get(&(attempt.address, attempt.credentials)).is_none();
        if is_new {
            self.counted.insert((attempt.address, attempt.credentials), ());
            self.throttles[class as usize].by_user.count_failure((attempt.address, attempt.name), now);
            if attempt.verifier.is_some() {
                self.failed_clients.insert((attempt.address, attempt.client), now);
            }
        }
        is_new
    }

    /// Charges the address, once credentials have proved wrong: many good users may arrive from it at once.
    pub(super) fn count_failure(&mut self, admitted: Admitted, now: Duration) {
        if admitted.address_wait.is_none() {
            self.throttles[admitted.class as usize].by_address.count_failure(admitted.attempt.address, now);
        }
    }

    /// Takes no failure off any count: clients connect often, and a guesser may share their address.
    pub(super) fn note_login(&mut self, attempt: Attempt) {
        let client = (attempt.address, attempt.client);
        self.failed_clients.remove(&client);
        if self.known_clients.get(&client).is_none() {
            let known = KnownClient { verifier: attempt.verifier, rollout_until: Duration::ZERO };
            self.known_clients.insert(client, known);
        }
    }

    /// Forgives a user's failures. For the first login with a password, which was counted as a miss itself.
    pub(super) fn forgive(&mut self, Admitted { attempt, class, .. }: Admitted) {
        self.throttles[class as usize].by_user.forgive(&(attempt.address, attempt.name));
    }
}
