//! Lets the partitions that were added together share their checks of the older ones, or the work is quadratic.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use skein_node_env::lock::Mutex;
use skein_proto::ids::QueueId;
use tokio::time::Instant;

/// The most results that are remembered. Beyond that, all are forgotten.
const RESULTS_MAX: usize = 1_024;

/// A question about the older partitions of a queue.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Question {
    pub first: QueueId,
    pub older_count: u32,
    /// Whether this group is done with them. Without one, whether they know of the newer ones, which stays true.
    pub group: Option<String>,
}

#[derive(Default)]
pub(super) struct SharedChecks(Mutex<BTreeMap<Question, Arc<tokio::sync::Mutex<Option<Answer>>>>>);

#[derive(Clone, Copy)]
enum Answer {
    Yes { began_at: Instant },
    No { until: Instant },
}

impl SharedChecks {
    /// Runs `check`, unless another caller's result will do.
    pub(super) async fn ask(&self, question: Question, check: impl Future<Output = bool>) -> bool {
        let (asked_at, stays_true) = (Instant::now(), question.group.is_none());
        let slot = {
            let mut all = self.0.lock();
            if all.len() >= RESULTS_MAX {
                all.clear();
            }
            Arc::clone(all.entry(question).or_default())
        };
        let mut last = slot.lock().await;
        match *last {
            Some(Answer::Yes { began_at }) if stays_true || began_at > asked_at => return true,
            Some(Answer::No { until }) if asked_at < until => return false,
            _ => {}
        }
        let began_at = Instant::now();
        let holds = check.await;
        let until = Instant::now() + super::pause_after(began_at.elapsed(), Duration::ZERO);
        *last = Some(if holds { Answer::Yes { began_at } } else { Answer::No { until } });
        holds
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures::future;
    use tokio::time;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn callers_share_a_check_but_no_yes_that_may_be_outdated() {
        for (group, holds, expected_runs) in
            [(None, true, 1), (Some("mail"), true, 2), (Some("mail"), false, 1)]
        {
            let (checks, runs) = (SharedChecks::default(), Cell::new(0));
            let ask = |_| {
                let question =
                    Question { first: QueueId::new(1), older_count: 2, group: group.map(str::to_owned) };
                checks.ask(question, async {
                    runs.set(runs.get() + 1);
                    time::sleep(Duration::from_millis(1)).await;
                    holds
                })
            };
            assert_eq!(future::join_all((0..20).map(ask)).await, [holds; 20]);
            assert_eq!(runs.get(), expected_runs);
        }
    }
}
