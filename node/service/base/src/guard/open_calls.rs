//! The streams and long polls that are open, so that they end when their rights do.

use std::{
    collections::BTreeMap,
    sync::{Arc, MutexGuard, OnceLock},
    task::{Poll, ready},
};

use futures::{
    StreamExt as _,
    stream::{self, AbortHandle, AbortRegistration, Abortable},
};
use skein_node_env::lock::Mutex;

use super::{Grant, local_names::localize_error};
use crate::{Error, Requests, Responses};

/// The open calls of one node. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct OpenCalls(Arc<Mutex<Registry>>);

#[derive(Default)]
struct Registry {
    calls: BTreeMap<u64, Arc<RevocableCall>>,
    next_id: u64,
}

/// An open call, as the guard sees it.
pub(super) struct RevocableCall {
    pub grant: Grant,
    cause: OnceLock<Error>,
    /// Both directions are cut: a client that reads no responses could go on publishing.
    directions: [AbortHandle; 2],
}

/// An open call, as its listener holds it.
pub struct OpenCall {
    entry: Entry,
    requests: Option<AbortRegistration>,
    responses: AbortRegistration,
}

/// Keeps a call in the registry until it is dropped.
struct Entry {
    registry: OpenCalls,
    id: u64,
    call: Arc<RevocableCall>,
}

impl OpenCalls {
    pub(super) fn register(&self, grant: Grant) -> OpenCall {
        let ((cut_responses, responses), (cut_requests, requests)) =
            (AbortHandle::new_pair(), AbortHandle::new_pair());
        let call = Arc::new(RevocableCall {
            grant,
            cause: OnceLock::new(),
            directions: [cut_responses, cut_requests],
        });
        let mut registry = self.lock();
        let id = registry.next_id;
        registry.next_id += 1;
        registry.calls.insert(id, Arc::clone(&call));
        OpenCall { entry: Entry { registry: self.clone(), id, call }, requests: Some(requests), responses }
    }

    /// Returns the calls that are not revoked and that `is_match` selects.
    pub(super) fn select(&self, is_match: impl Fn(&Grant) -> bool) -> Vec<Arc<RevocableCall>> {
        let registry = self.lock();
        registry
            .calls
            .values()
            .filter(|call| call.cause.get().is_none() && is_match(&call.grant))
            .cloned()
            .collect()
    }

    fn lock(&self) -> MutexGuard<'_, Registry> {
        self.0.lock()
    }
}

impl RevocableCall {
    /// Ends the call with this error. Its in-flight operations may still take effect.
    pub(super) fn revoke(&self, cause: Error) {
        let _ = self.cause.set(cause.with_unknown_effect());
        self.directions.iter().for_each(AbortHandle::abort);
    }
}

impl OpenCall {
    /// Returns the requests, which end when the call is revoked.
    pub fn requests<T: 'static>(&mut self, requests: Requests<T>) -> Requests<T> {
        let registration = self.requests.take().expect("a call has one stream of requests");
        Abortable::new(requests, registration).boxed()
    }

    /// Returns the responses of a stream that has been opened, which end with an error when the call is revoked.
    pub fn responses<T: 'static>(self, opened: Result<Responses<T>, Error>) -> Result<Responses<T>, Error> {
        let Self { entry, responses: registration, .. } = self;
        let responses = opened.map_err(|error| entry.localize(error))?;
        let mut responses = Some(Abortable::new(responses, registration));
        let guarded = stream::poll_fn(move |context| {
            let Some(open) = &mut responses else { return Poll::Ready(None) };
            let next = ready!(open.poll_next_unpin(context));
            if next.is_none() {
                responses = None;
                return Poll::Ready(entry.call.cause.get().cloned().map(Err));
            }
            Poll::Ready(next.map(|response| response.map_err(|error| entry.localize(error))))
        });
        Ok(guarded.boxed())
    }

    /// Waits for the answer of a long poll, unless the call is revoked.
    pub async fn answer<T>(self, answer: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        match Abortable::new(answer, self.responses).await {
            Ok(answer) => answer.map_err(|error| self.entry.localize(error)),
            Err(_) => Err(self.entry.call.cause.get().cloned().expect("a call is revoked with a cause")),
        }
    }
}

impl Entry {
    fn localize(&self, error: Error) -> Error {
        localize_error(error, &self.call.grant.context.namespace)
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.registry.lock().calls.remove(&self.id);
    }
}
