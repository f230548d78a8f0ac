//! The two directions of a streaming call.

use std::sync::Arc;

use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use tokio::sync::{Notify, mpsc};

use super::Error;

/// A client's messages after the first. They end when the client ends its side or is gone.
pub type Requests<T> = BoxStream<'static, T>;

/// The node's messages. An error is the last one. Dropping the stream ends the call.
pub type Responses<T> = BoxStream<'static, Result<T, Error>>;

/// Sends responses on demand. Message bodies are read only once the listener asks for more, so nothing is buffered for
/// a client that does not read.
pub struct Responder<T> {
    /// Boxed, because a channel allocates room for 32 items at once.
    responses: mpsc::UnboundedSender<Result<Box<T>, Error>>,
    demand: Arc<Notify>,
    has_demand: bool,
}

impl<T: Send + 'static> Responder<T> {
    pub fn new() -> (Self, Responses<T>) {
        let (responses, mut receiver) = mpsc::unbounded_channel::<Result<Box<T>, Error>>();
        let demand = Arc::new(Notify::new());
        let responder = Self { responses, demand: Arc::clone(&demand), has_demand: false };
        let mut has_asked = false;
        let stream = stream::poll_fn(move |context| {
            let next = receiver.poll_recv(context);
            if next.is_pending() && !has_asked {
                demand.notify_one();
            }
            has_asked = next.is_pending();
            next.map(|next| next.map(|response| response.map(|response| *response)))
        });
        (responder, stream.boxed())
    }

    /// Waits until the listener has taken all responses and asks for another. Can be cancelled.
    pub async fn demand(&mut self) {
        if !self.has_demand {
            self.demand.notified().await;
            self.has_demand = true;
        }
    }

    /// Sends a response. The caller must bound the responses that it sends without demand.
    pub fn send(&mut self, response: T) {
        self.has_demand = false;
        // Fails when the client is gone.
        let _ = self.responses.send(Ok(Box::new(response)));
    }

    /// Ends the stream with an error.
    pub fn fail(self, error: Error) {
        let _ = self.responses.send(Err(error));
    }

    /// Resolves when the client is gone. The stream does not end before this is dropped.
    pub fn closed(&self) -> impl Future<Output = ()> + use<T> {
        let responses = self.responses.clone();
        async move { responses.closed().await }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn there_is_demand_only_while_the_listener_waits_for_a_response() {
        let (mut responder, mut responses) = Responder::new();
        assert!(responder.demand().now_or_never().is_none());
        for number in 0..3 {
            assert!(responses.next().now_or_never().is_none() && responses.next().now_or_never().is_none());
            assert!(
                responder.demand().now_or_never().is_some() && responder.demand().now_or_never().is_some()
            );
            responder.send(number);
            assert_eq!(responses.next().now_or_never(), Some(Some(Ok(number))));
            assert!(responder.demand().now_or_never().is_none(), "the listener is still writing");
        }
    }
}
