//! Hashes passwords off the runtime, a few at a time, behind a bounded queue.

use std::{collections::BTreeMap, num::NonZeroUsize, sync::Arc};

use skein_node_core::broker::{PasswordVerifier, ScramVerifier, SecretBytes};
use skein_node_env::{Env, lock::Mutex, random::Random, tasks, tasks::boxed};
use tokio::sync::Semaphore;

use super::{error::Busy, fingerprint::random_bytes, scram::Mechanism, throttle::Address};

/// The iterations of PBKDF2: some tens of milliseconds. A verifier records its own, so this can be raised.
const ITERATIONS: u32 = 100_000;

/// 128 bits, as NIST SP 800-132 asks.
const SALT_BYTES: usize = 16;

/// A full key of HMAC-SHA-256.
const DECOY_SECRET_BYTES: usize = 32;

/// The most hashes queued or running. One thread completes them in a few seconds, before clients time out.
pub(super) const QUEUED_MAX: usize = 128;

/// The same limit per source: it takes eight sources to fill the queue.
pub(super) const QUEUED_PER_SOURCE_MAX: usize = 16;

/// Hashing gets one core in this many, and at least one thread, so that it never starves Raft.
const CORES_PER_THREAD: usize = 4;

/// Hashes passwords. Cheap to clone; clones share one queue.
#[derive(Clone)]
pub struct Passwords {
    random: Random,
    iterations: u32,
    queue: Arc<Queue>,
}

/// The origin of a hash request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum HashOrigin {
    Login(Address),
    NewPassword,
}

/// A place in the queue, which is freed when this is dropped.
pub(super) struct Ticket {
    queue: Arc<Queue>,
    source: HashOrigin,
}

struct Queue {
    threads: Arc<Semaphore>,
    tickets: Mutex<BTreeMap<HashOrigin, usize>>,
}

/// Returns the verifier of a password, with new salts. Blocks: a running node uses [`Passwords::hash`].
pub fn hash_password(random: &Random, password: &str) -> PasswordVerifier {
    derive(password, &new_salts(random), ITERATIONS)
}

impl Passwords {
    /// Returns a hasher with a queue of its own.
    pub fn new(env: &Env) -> Self {
        Self::with_iterations(env, ITERATIONS)
    }

    /// Tests save time with fewer iterations.
    pub(crate) fn with_iterations(env: &Env, iterations: u32) -> Self {
        let cores = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
        let threads = Arc::new(Semaphore::new((cores / CORES_PER_THREAD).max(1)));
        let queue = Arc::new(Queue { threads, tickets: Mutex::default() });
        Self { random: env.random().clone(), iterations, queue }
    }

    /// Returns the verifier of a password, with new salts.
    ///
    /// # Errors
    /// When too many passwords wait to be hashed.
    #[boxed]
    pub async fn hash(&self, password: &str) -> Result<PasswordVerifier, Busy> {
        self.hash_replacing(password, None).await
    }

    /// Returns the verifier of a password that replaces `current`, with the same salts where those can serve. Only
    /// then can the proof of a SCRAM client that still has the replaced password be recognised.
    #[boxed]
    pub async fn hash_replacing(
        &self,
        password: &str,
        current: Option<&PasswordVerifier>,
    ) -> Result<PasswordVerifier, Busy> {
        let ticket = self.enqueue(HashOrigin::NewPassword)?;
        let (password, iterations) = (password.to_owned(), self.iterations);
        let is_own = |current: &&PasswordVerifier| {
            [current.sha256.iterations, current.sha512.iterations] == [iterations; 2]
        };
        let salts = match current.filter(is_own) {
            Some(current) => [&current.sha256, &current.sha512].map(|verifier| verifier.salt.0.clone()),
            None => new_salts(&self.random),
        };
        ticket.run(move || derive(&password, &salts, iterations)).await
    }

    /// Returns a new key for the SCRAM salts of unknown users.
    pub fn new_decoy_secret(&self) -> SecretBytes {
        SecretBytes(random_bytes(&self.random, DECOY_SECRET_BYTES))
    }

    /// Whether a new password is the one that a verifier was made of. Not for logins: nothing throttles it.
    #[boxed]
    pub async fn verify(&self, password: &str, verifier: &PasswordVerifier) -> Result<bool, Busy> {
        let (password, verifier) = (password.to_owned(), verifier.for_plain().clone());
        self.enqueue(HashOrigin::NewPassword)?
            .run(move || Mechanism::of(&verifier).verify_password(&verifier, &password))
            .await
    }

    /// Returns a verifier that no password matches, and that takes as long as any other to say so.
    pub(super) fn decoy(&self) -> ScramVerifier {
        let bytes = |count| SecretBytes(random_bytes(&self.random, count));
        let iterations = self.iterations;
        ScramVerifier { iterations, salt: bytes(SALT_BYTES), stored_key: bytes(32), server_key: bytes(32) }
    }

    pub(super) fn enqueue(&self, source: HashOrigin) -> Result<Ticket, Busy> {
        let mut tickets = self.queue.tickets.lock();
        if tickets.values().sum::<usize>() >= QUEUED_MAX
            || tickets.get(&source).is_some_and(|count| *count >= QUEUED_PER_SOURCE_MAX)
        {
            return Err(Busy);
        }
        *tickets.entry(source).or_default() += 1;
        Ok(Ticket { queue: Arc::clone(&self.queue), source })
    }
}

impl Ticket {
    /// Runs `work` when a thread is free. Fails only if the runtime shuts down.
    pub(super) async fn run<T: Send + 'static>(
        self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Busy> {
        let thread = Arc::clone(&self.queue.threads).acquire_owned().await.map_err(|_| Busy)?;
        let running = tasks::spawn_blocking(move || {
            // The work goes on if its caller leaves, so it is the work that holds these.
            let _guards = (self, thread);
            work()
        });
        running.await.map_err(|_| Busy)
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut tickets = self.queue.tickets.lock();
        if let Some(count @ 2..) = tickets.remove(&self.source) {
            tickets.insert(self.source, count - 1);
        }
    }
}

/// Returns a salt for SHA-256, and one for SHA-512.
fn new_salts(random: &Random) -> [Vec<u8>; 2] {
    [(); 2].map(|()| random_bytes(random, SALT_BYTES))
}

fn derive(password: &str, [sha256, sha512]: &[Vec<u8>; 2], iterations: u32) -> PasswordVerifier {
    PasswordVerifier {
        sha256: Mechanism::Sha256.derive(password, sha256, iterations),
        sha512: Mechanism::Sha512.derive(password, sha512, iterations),
    }
}
