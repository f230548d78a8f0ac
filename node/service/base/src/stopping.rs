//! Streams that end when their node is told to stop.

use std::future::Future;

use tokio::sync::watch;

/// Runs `work` until it is done or the node is stopping; returns `None` if the node stops first.
///
/// Once the node is stopping, `work` takes no further step. All streams end then, one after the other, and none may
/// react to the end of another: a consumer that was told that it is alone now would say so to the next leader, which
/// would then wait for no other consumer.
pub async fn unless_stopping<T>(
    stopping: &mut watch::Receiver<bool>,
    work: impl Future<Output = T>,
) -> Option<T> {
    tokio::select! {
        biased;
        // An error means that the node has gone.
        _ = stopping.wait_for(|stopping| *stopping) => None,
        done = work => Some(done),
    }
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    #[tokio::test]
    async fn stopping_takes_precedence_over_ready_work() {
        let (stop, mut stopping) = watch::channel(false);
        // Often enough to notice if the choice between two ready futures were random.
        for _ in 0..64 {
            assert_eq!(unless_stopping(&mut stopping, ready(7)).await, Some(7));
        }
        stop.send_replace(true);
        for _ in 0..64 {
            assert_eq!(unless_stopping(&mut stopping, ready(7)).await, None);
        }
    }
}
