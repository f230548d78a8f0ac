//! Reads `watch` channels, and checks in debug builds that a thread holds one value at a time.
//!
//! A borrowed value holds the channel's read lock, and a waiting writer blocks new readers. A thread that borrows
//! again, or takes another lock, can therefore deadlock, but only if a writer on another thread arrives in between.
//! The check turns that rare race into a panic in tests. It does not see the values of `wait_for`,
//! `send_if_modified` or openraft.

use std::{cell::Cell, ops::Deref, panic::Location};

use tokio::sync::watch;

thread_local! {
    /// Where this thread borrowed the value that it holds. Set in debug builds only.
    static HELD_AT: Cell<Option<&'static Location<'static>>> = const { Cell::new(None) };
}

/// The checked form of `borrow`.
pub trait ReadWatch<T> {
    /// Borrows the current value. Within a larger expression, it stays borrowed until the statement ends.
    fn current(&self) -> WatchRef<'_, T>;
}

/// The checked form of `borrow_and_update`.
pub trait UpdateWatch<T> {
    /// Borrows the current value, and marks it as seen.
    fn current_and_update(&mut self) -> WatchRef<'_, T>;
}

#[expect(clippy::disallowed_methods, reason = "this is the checked form")]
impl<T> ReadWatch<T> for watch::Receiver<T> {
    #[track_caller]
    fn current(&self) -> WatchRef<'_, T> {
        WatchRef::new(|| self.borrow())
    }
}

#[expect(clippy::disallowed_methods, reason = "this is the checked form")]
impl<T> ReadWatch<T> for watch::Sender<T> {
    #[track_caller]
    fn current(&self) -> WatchRef<'_, T> {
        WatchRef::new(|| self.borrow())
    }
}

#[expect(clippy::disallowed_methods, reason = "this is the checked form")]
impl<T> UpdateWatch<T> for watch::Receiver<T> {
    #[track_caller]
    fn current_and_update(&mut self) -> WatchRef<'_, T> {
        WatchRef::new(|| self.borrow_and_update())
    }
}

/// The borrowed value of a channel.
pub struct WatchRef<'a, T>(watch::Ref<'a, T>);

impl<'a, T> WatchRef<'a, T> {
    #[track_caller]
    fn new(borrow: impl FnOnce() -> watch::Ref<'a, T>) -> Self {
        assert_none_held();
        if cfg!(debug_assertions) {
            HELD_AT.set(Some(Location::caller()));
        }
        Self(borrow())
    }
}

impl<T> Deref for WatchRef<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T> Drop for WatchRef<'_, T> {
    fn drop(&mut self) {
        if cfg!(debug_assertions) {
            HELD_AT.set(None);
        }
    }
}

/// Panics in debug builds if this thread holds the value of a channel. Call it before taking a widely shared lock.
#[track_caller]
pub fn assert_none_held() {
    if cfg!(debug_assertions)
        && let Some(held_at) = HELD_AT.get()
    {
        panic!("this may deadlock: the thread still holds the watch value that it borrowed at {held_at}");
    }
}

#[cfg(all(test, debug_assertions))]
mod tests {
    use super::*;

    #[test]
    fn values_may_be_read_one_after_the_other() {
        let (sender, mut receiver) = watch::channel(1);
        sender.send_replace(2);
        let first = *sender.current();
        assert_eq!(*receiver.current_and_update(), first);
        assert!(!receiver.has_changed().unwrap());
    }

    #[test]
    #[should_panic(expected = "this may deadlock")]
    fn a_second_read_in_one_statement_is_caught() {
        let sender = watch::Sender::new(1);
        assert_eq!((*sender.current(), *sender.current()), (1, 1));
    }
}
