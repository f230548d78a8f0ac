//! Matches a subscription's regular expression against the names of topics, on blocking threads and outside any lock.
//!
//! The work is done in time slices. Nearly every expression needs only one, so first slices have a thread of their own,
//! and do not wait while costly expressions are compiled or matched.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use skein_coordinator::RegexToMatch;
use skein_kafka::ResponseError;
use skein_node_env::{clock::Clock, lock::Mutex, tasks};
use skein_node_service_base::regex;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};

use super::re2;

/// The most memory of a compiled expression: tens of thousands of characters, with its repetitions written out.
const COMPILED_BYTES_MAX: usize = 4 << 20;

/// The same for one that is compiled in a first slice, which takes about a millisecond.
const SMALL_BYTES_MAX: usize = 128 << 10;

/// No further name is begun in a slice of this length. A plain expression takes less than a microsecond for each.
const SLICE: Duration = Duration::from_millis(10);

/// The longest that one expression may take to match all topics: well within a member's session.
const MATCHING_MAX: Duration = Duration::from_secs(5);

/// The most that one slice counts towards that. Clients take the refusal as fatal, so a pause of the node must not
/// cause it.
const COUNTED_FOR_SLICE_MAX: Duration = Duration::from_millis(200);

/// The names that match, or why the expression is refused.
pub(crate) type MatchResult = Result<Vec<String>, String>;

type Predicate = Box<dyn Fn(&str) -> bool + Send>;

/// Matches the expressions of all groups that a node coordinates.
pub(crate) struct Matcher {
    clock: Clock,
    first_slices: Arc<AsyncMutex<()>>,
    further_slices: Arc<AsyncMutex<()>>,
    group_locks: Mutex<BTreeMap<String, Weak<AsyncMutex<()>>>>,
}

/// An expression, and how far it has come.
struct Job {
    is_match: Predicate,
    names: std::vec::IntoIter<String>,
    matched: Vec<String>,
    spent: Duration,
}

impl Matcher {
    pub(super) fn new(clock: Clock) -> Self {
        Self {
            clock,
            first_slices: Arc::default(),
            further_slices: Arc::default(),
            group_locks: Mutex::default(),
        }
    }

    /// Waits until no other member of a group is matching. Most members then find that the work is done.
    pub(crate) async fn lock_group(&self, group: &str) -> OwnedMutexGuard<()> {
        let lock = {
            let mut locks = self.group_locks.lock();
            locks.retain(|_, lock| lock.strong_count() > 0);
            let lock = locks.get(group).and_then(Weak::upgrade).unwrap_or_default();
            locks.insert(group.to_owned(), Arc::downgrade(&lock));
            lock
        };
        lock.lock_owned().await
    }

    /// Returns those of the names that an expression matches as a whole. Fails only when the node stops.
    pub(crate) async fn matching(
        &self,
        regex_query: RegexToMatch,
        names: Vec<String>,
    ) -> Result<MatchResult, ResponseError> {
        let (clock, pattern) = (self.clock.clone(), regex_query.regex.clone());
        let first = move || match re2::compile(&pattern, SMALL_BYTES_MAX) {
            Ok(regex) => Ok(Job::new(Box::new(move |name: &str| regex.is_match(name)), names).slice(&clock)),
            Err(_) => Err(names),
        };
        let mut state = match run_on(&self.first_slices, first).await? {
            Ok(state) => state,
            Err(names) => {
                let compiling = move || compile(&regex_query).map(|is_match| Job::new(is_match, names));
                run_on(&self.further_slices, compiling).await?
            }
        };
        loop {
            let clock = self.clock.clone();
            state = match state {
                Ok(job) if !job.names.as_slice().is_empty() => {
                    run_on(&self.further_slices, move || job.slice(&clock)).await?
                }
                ended => return Ok(ended.map(|job| job.matched)),
            };
        }
    }
}

impl Job {
    fn new(is_match: Predicate, names: Vec<String>) -> Self {
        Self { is_match, names: names.into_iter(), matched: Vec::new(), spent: Duration::ZERO }
    }

    fn slice(mut self, clock: &Clock) -> Result<Self, String> {
        if self.spent > MATCHING_MAX {
            return Err("the regular expression takes too long to match all topics; simplify it".to_owned());
        }
        let began = clock.monotonic();
        let took = || clock.monotonic().saturating_sub(began);
        for name in self.names.by_ref() {
            if (self.is_match)(&name) {
                self.matched.push(name);
            }
            if took() >= SLICE {
                break;
            }
        }
        self.spent += took().min(COUNTED_FOR_SLICE_MAX);
        Ok(self)
    }
}

fn compile(regex_query: &RegexToMatch) -> Result<Predicate, String> {
    let pattern = &regex_query.regex;
    let why = match re2::compile(pattern, COMPILED_BYTES_MAX) {
        Ok(regex) => return Ok(Box::new(move |name: &str| regex.is_match(name))),
        Err(why) => why,
    };
    // Earlier versions accepted Perl's syntax. A group that has such an expression goes on with it.
    if regex_query.is_in_use
        && let Ok(regex) = regex::compile(&format!("^(?:{pattern})$"))
    {
        return Ok(Box::new(move |name: &str| regex.is_match(name)));
    }
    Err(format!("{pattern:?} is not a valid RE2 regular expression: {why}"))
}

/// Runs work on a blocking thread, one at a time for each lock, also if its caller is gone meanwhile.
async fn run_on<T: Send + 'static>(
    lock: &Arc<AsyncMutex<()>>,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ResponseError> {
    let guard = Arc::clone(lock).lock_owned().await;
    let running = tasks::spawn_blocking(move || {
        let _guard = guard;
        work()
    });
    running.await.map_err(|_| ResponseError::CoordinatorNotAvailable)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    pub(crate) async fn matching(matcher: &Matcher, regex: &str, is_in_use: bool) -> MatchResult {
        let mut regex_query = RegexToMatch::default();
        (regex_query.regex, regex_query.is_in_use) = (regex.to_owned(), is_in_use);
        let names = ["orders", "orders.dead", "mail"].map(str::to_owned).into();
        matcher.matching(regex_query, names).await.unwrap()
    }

    #[tokio::test]
    async fn only_a_group_that_already_looks_ahead_may_go_on_with_that() {
        let (matcher, not_dead) = (Matcher::new(Clock::real()), r"(?!.*\.dead).*s");
        assert!(matching(&matcher, not_dead, false).await.unwrap_err().contains("looks ahead"));
        assert_eq!(matching(&matcher, not_dead, true).await.unwrap(), ["orders"]);
        assert_eq!(matching(&matcher, r"\Qorders.\E.*", true).await.unwrap(), ["orders.dead"]);
        assert_eq!(matching(&matcher, r"(\w{1,100}\.){1,100}dead", false).await.unwrap(), ["orders.dead"]);
    }

    #[tokio::test]
    async fn a_group_waits_only_for_its_own_members() {
        let matcher = Matcher::new(Clock::real());
        let first = matcher.lock_group("a").await;
        assert!(matcher.lock_group("a").now_or_never().is_none());
        assert!(matcher.lock_group("b").now_or_never().is_some());
        drop(first);
        assert!(matcher.lock_group("a").now_or_never().is_some());
        assert_eq!(matcher.group_locks.lock().len(), 1);
    }

    #[test]
    fn a_slow_expression_is_cut_into_slices_and_refused_in_the_end() {
        let is_match: Predicate = Box::new(|_: &str| {
            std::thread::sleep(SLICE);
            true
        });
        let names = vec![String::new(); 3].into_iter();
        let job = Job { is_match, names, matched: Vec::new(), spent: MATCHING_MAX };
        let job = job.slice(&Clock::real()).unwrap();
        assert_eq!((job.matched.len(), job.names.len()), (1, 2));
        assert!(job.slice(&Clock::real()).is_err());
    }
}
