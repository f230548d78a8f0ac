//! Counts the bytes of the clients that have a quota, as the time at which each will be within it again.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::Instant;

use super::Traffic;

/// The burst allowance of a client that was idle, in time at its permitted rate.
const BURST: Duration = Duration::from_secs(1);

/// A longer debt is forgiven when more is charged, as for the quotas of users.
const DEBT_MAX: Duration = Duration::from_secs(300);

/// The most accounts with a debt. Further clients share one, since a client could choose a new id each time.
const ACCOUNTS_MAX: usize = 10_000;

/// The clients that share a quota.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Account {
    pub(super) traffic: Traffic,
    pub(super) user: Option<String>,
    pub(super) client_id: Option<String>,
    /// A changed quota starts without a debt.
    pub(super) bytes_per_s: u64,
}

/// The debts on one node.
#[derive(Debug, Default)]
pub(super) struct Debts {
    /// When the bytes that were charged will have been earned.
    earned_at: BTreeMap<Account, Instant>,
    /// When the accounts without a debt were last removed.
    swept_at: Option<Instant>,
}

impl Debts {
    /// Charges so many bytes, and returns how long the clients of the account must then pause.
    pub(super) fn charge(&mut self, account: Account, bytes: usize, now: Instant) -> Duration {
        if self.earned_at.len() >= ACCOUNTS_MAX && self.swept_at.is_none_or(|at| now >= at + BURST) {
            self.earned_at.retain(|_, at| *at > now);
            self.swept_at = Some(now);
        }
        let cost = Duration::from_secs_f64(bytes as f64 / account.bytes_per_s as f64);
        let has_room = self.earned_at.len() < ACCOUNTS_MAX || self.earned_at.contains_key(&account);
        let account = if has_room { account } else { Account { user: None, client_id: None, ..account } };
        let earned_at = self.earned_at.entry(account).or_insert(now);
        *earned_at = (*earned_at).clamp(now, now + DEBT_MAX) + cost;
        earned_at.saturating_duration_since(now + BURST)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn account(client_id: usize) -> Account {
        let client_id = Some(client_id.to_string());
        Account { traffic: Traffic::Fetch, user: None, client_id, bytes_per_s: 1_000 }
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_gets_a_burst_and_then_its_rate() {
        let (mut debts, now) = (Debts::default(), Instant::now());
        let mut charge = |client, bytes, at_s| {
            debts.charge(account(client), bytes, now + Duration::from_secs(at_s)).as_millis()
        };
        assert_eq!([charge(1, 1_000, 0), charge(1, 2_500, 0), charge(2, 1_000, 0)], [0, 2_500, 0]);
        assert_eq!([charge(1, 0, 2), charge(1, 0, 3), charge(1, 3_000, 100)], [500, 0, 2_000]);
        assert_eq!([charge(3, 900_000, 0), charge(3, 1_000, 0)], [899_000, 300_000]);
    }

    #[tokio::test(start_paused = true)]
    async fn clients_beyond_the_limit_share_an_account_until_debts_are_paid() {
        let (mut debts, now) = (Debts::default(), Instant::now());
        (0..ACCOUNTS_MAX).for_each(|client| _ = debts.charge(account(client), 1_000, now));
        let pauses = [0, 1].map(|more| debts.charge(account(ACCOUNTS_MAX + more), 1_000, now).as_secs());
        assert_eq!((pauses, debts.earned_at.len()), ([0, 1], ACCOUNTS_MAX + 1));
        assert_eq!(debts.charge(account(ACCOUNTS_MAX), 1_000, now + BURST), Duration::ZERO);
        assert_eq!(debts.earned_at.len(), 2);
    }
}
