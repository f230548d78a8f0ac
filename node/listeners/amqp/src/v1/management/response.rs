//! Writes a management response, with RabbitMQ's status code for each error.

use std::fmt::Display;

use bytes::BytesMut;
use skein_amqp1::{Condition, Error, put, value::Value};
use skein_node_service::ErrorKind;
use skein_proto::schema::node::Reason;

use crate::{
    context::ChannelContext,
    exceptions::{Subject, refusal},
};

pub(super) type Outcome = Result<Response, Failure>;

/// The status codes of HTTP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Status {
    Ok = 200,
    Created = 201,
    NoContent = 204,
    BadRequest = 400,
    Forbidden = 403,
    NotFound = 404,
    Conflict = 409,
}

#[derive(Debug)]
pub(super) struct Response {
    status: Status,
    /// One encoded value.
    body: BytesMut,
}

#[derive(Debug)]
pub(super) enum Failure {
    Refused(Response),
    /// Ends the session or the connection.
    Fatal(Error),
}

impl Response {
    pub(super) fn new(status: Status, write: impl FnOnce(&mut BytesMut)) -> Self {
        let mut body = BytesMut::new();
        write(&mut body);
        Self { status, body }
    }

    pub(super) fn no_content() -> Self {
        Self::new(Status::NoContent, put::null)
    }

    /// Returns the sections: properties, application properties and a value.
    pub(super) fn encode(&self, request_id: Value<'_>) -> BytesMut {
        let mut out = BytesMut::new();
        put::descriptor(&mut out, 0x73);
        put::list(&mut out, |out| {
            // Only the subject and the correlation id are set.
            (0..3).for_each(|_| put::null(out));
            put::string(out, &(self.status as u16).to_string());
            put::null(out);
            put::value(out, request_id);
            6
        });
        put::descriptor(&mut out, 0x74);
        put::map(&mut out, |out| {
            put::string(entry(out, "http:response"), "1.1");
            1
        });
        put::descriptor(&mut out, 0x77);
        out.extend_from_slice(&self.body);
        out
    }
}

impl Failure {
    pub(super) fn new(status: Status, explanation: impl Display) -> Self {
        Self::Refused(Response::new(status, |out| put::string(out, &explanation.to_string())))
    }

    pub(super) fn bad_request(explanation: impl Display) -> Self {
        Self::new(Status::BadRequest, explanation)
    }

    /// Maps the error of a call. RabbitMQ answers 404 or 409 only to some operations, and 400 to the others:
    /// `specific` is the one that this operation has.
    pub(super) fn of(
        cause: &skein_node_service::Error,
        context: &ChannelContext,
        subject: Subject<'_>,
        specific: Option<Status>,
    ) -> Self {
        let error = Error::from(refusal(cause, context, subject));
        let status = match (error.condition, specific) {
            _ if cause.reason_code() == Some(Reason::Reserved) => Status::Forbidden,
            (
                Condition::UNAUTHORIZED_ACCESS | Condition::CONNECTION_FORCED | Condition::INTERNAL_ERROR,
                _,
            ) => return Self::Fatal(error),
            _ if cause.kind() == ErrorKind::ResourceExhausted => Status::Forbidden,
            _ if cause.reason_code() == Some(Reason::InvalidName) => Status::BadRequest,
            (Condition::NOT_FOUND, Some(Status::NotFound)) => Status::NotFound,
            (Condition::PRECONDITION_FAILED, Some(Status::Conflict)) => Status::Conflict,
            _ => Status::BadRequest,
        };
        Self::new(status, error.description)
    }
}

/// Writes the key of a map's entry, and returns the buffer for its value.
pub(super) fn entry<'a>(out: &'a mut BytesMut, key: &str) -> &'a mut BytesMut {
    put::string(out, key);
    out
}
