//! Makes the call of a request, and converts its response.

use std::{sync::Arc, time::Duration};

use axum::http::HeaderMap;
use bytes::Bytes;
use prost::Message as _;
use prost_reflect::DynamicMessage;
use skein_node_service::{Charge, Charged, ErrorKind, RequestContext, browse_page};
use skein_proto::{
    limits::RESPONSE_BYTES_MAX,
    schema::node::{
        BrowsePageRequest, Reason, ReceiveRequest, RedriveCall, RedriveProgress, RedriveResult,
        SearchMessagesRequest,
    },
};
use tokio::time;

use super::{
    HttpApi,
    budget::Share,
    failure::Failure,
    request::RequestInput,
    routes::{Action, Route},
    to_json,
};
use crate::messages;

/// The longest that a call takes, beside the wait of a long poll: time for several elections.
const CALL_WITHIN: Duration = Duration::from_secs(30);

/// The longest wait of a long poll, as the service has it.
const WAIT_MAX: Duration = Duration::from_mins(1);

/// The call of a client that has logged in.
pub(super) struct Call<'a> {
    pub api: Arc<HttpApi>,
    pub context: RequestContext,
    pub share: &'a mut Share,
}

impl Call<'_> {
    /// Returns the JSON of the response.
    pub(super) async fn make(mut self, given: RequestInput) -> Result<Bytes, Failure> {
        let (route, headers, body_bytes) = (given.route, given.headers.clone(), given.body.len());
        let request = self.api.budget.convert(body_bytes, move || given.encode()).await?;
        // It may be far larger than the body: each message gets a copy of the trace headers.
        self.share.grow(request.len().saturating_sub(body_bytes))?;
        let limit = if route.action == Action::Receive { CALL_WITHIN + WAIT_MAX } else { CALL_WITHIN };
        self.context = self.context.with_timeout(Some(limit));
        self.context.fails_over = true;
        let answer = time::timeout(limit, Box::pin(self.answer(route, &headers, request))).await;
        answer.unwrap_or_else(|_| {
            let (reason, hint) = match route.action {
                Action::Browse => {
                    (Reason::Unspecified, "if few messages match the filter, start nearer to them")
                }
                _ => (Reason::OutcomeUnknown, "the call may have taken effect"),
            };
            let message = format!("the cluster has not answered within {limit:?}; {hint}");
            Err(Failure::new(ErrorKind::DeadlineExceeded, reason, message))
        })
    }

    async fn answer(self, route: &Route, headers: &HeaderMap, request: Vec<u8>) -> Result<Bytes, Failure> {
        let Self { api, context, share } = self;
        let (service, request) = (api.slot.shared()?, Bytes::from(request));
        let (response, charge): (Bytes, _) = match route.action {
            Action::Browse => {
                share.grow(RESPONSE_BYTES_MAX)?;
                let page = browse_page::read(service.native(), &context, BrowsePageRequest::decode(request)?)
                    .await?;
                return api
                    .budget
                    .convert(page.bytes(), move || Ok(to_json::text(&messages::write_page(page)).into()))
                    .await;
            }
            Action::Redrive => {
                let result = service.native().redrive(&context, RedriveCall::decode(request)?).await?;
                (progress_of(result)?.encode_to_vec().into(), Charge::default())
            }
            // Not through gRPC, so that the messages count against the delivery budget until they are written.
            Action::Receive => {
                let receiving = service.native().receive(&context, ReceiveRequest::decode(request)?);
                let Charged { response, charge } = Box::pin(receiving).await?;
                (response.encode_to_vec().into(), charge)
            }
            Action::Search => {
                let searching =
                    service.native().search_messages(&context, SearchMessagesRequest::decode(request)?);
                let Charged { response, charge } = searching.await?;
                (response.encode_to_vec().into(), charge)
            }
            Action::Call(_) | Action::Publish | Action::PublishToTopic | Action::Commit => {
                let rpc = route.rpc().expect("these actions are one call");
                let method = format!("{}/{}", rpc.parent_service().full_name(), rpc.name());
                (api.grpc.call(context, headers, &method, request).await?, Charge::default())
            }
        };
        share.hold_answer(response.len());
        let (bytes, (_, of)) = (response.len(), route.types());
        let convert = move || Ok(to_json::text(&to_json::message(&DynamicMessage::decode(of, response)?)?));
        Ok(charge.attach(api.budget.convert(bytes, convert).await?))
    }
}

/// Turns the refusal of a message into an error, so that a script that only checks the status notices it.
fn progress_of(result: RedriveResult) -> Result<RedriveProgress, Failure> {
    let progress = result.progress.unwrap_or_default();
    let Some(refusal) = result.refusal else { return Ok(progress) };
    let message = format!(
        "after {} moved messages, {:?} has not taken that at offset {}: {}",
        progress.moved, refusal.to, refusal.offset, refusal.message
    );
    Err(Failure::new(
        ErrorKind::from_code(refusal.code).unwrap_or(ErrorKind::Internal),
        refusal.reason(),
        message,
    ))
}
