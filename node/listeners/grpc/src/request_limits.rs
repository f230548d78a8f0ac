//! Measures each message of a request as its bytes arrive, and refuses it before it is decoded: by its bytes, and by
//! the elements of its lists and maps. An empty element takes two bytes on the wire, and a hundred in memory.

use std::{collections::BTreeMap, sync::LazyLock, time::Duration};

use bytes::Bytes;
use futures::stream;
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use skein_node_env::net::ConnectionInfo;
use skein_node_service::{Error, ErrorKind};
use skein_proto::{
    limits::{BATCH_BYTES_MAX, RESUME_RANGES_MAX},
    schema::node::Reason,
};
use tokio::time::{self, Instant};
use tonic::{Status, body::Body, codegen::http::request::Parts};

use super::{
    descriptors::POOL,
    request_budget::{RequestBudget, Share},
};

/// So much of a stream's later messages is not charged: any ordinary batch, because a refusal would end the stream.
/// These are read only after the first message has passed the guard and the limit on streams.
const STREAM_FREE_BYTES: usize = BATCH_BYTES_MAX + (1 << 20);

/// How long a message that is charged may take: the largest message at 3 Mbit/s.
const SEND_WITHIN: Duration = Duration::from_mins(1);

/// The most elements of one message: a resumed consumer may name two thirds as many. Some 20 MiB when decoded.
const ELEMENTS_MAX: usize = 3 * RESUME_RANGES_MAX;

/// An entry of a map counts as so many elements: it may take a whole node of a B-tree.
const MAP_ENTRY_ELEMENTS: usize = 4;

/// Packed numbers count as one element for so many bytes.
const PACKED_BYTES: usize = 16;

/// prost refuses deeper messages.
const DEPTH_MAX: usize = 100;

/// The types that a node keeps as bytes.
const UNDECODED: [&str; 2] = ["skein.broker.v1.Message", "skein.broker.v1.MessageBatch"];

static SCHEMA: LazyLock<Schema> = LazyLock::new(Schema::read);

/// The request types and their fields, for counting elements. Message types are indexes.
struct Schema {
    /// By the path of the call, each with whether it is a stream.
    requests: BTreeMap<String, (usize, bool)>,
    /// For each type, its fields by number.
    fields: Vec<BTreeMap<u64, Field>>,
}

#[derive(Clone, Copy, Default)]
struct Field {
    elements: usize,
    is_packable: bool,
    message: Option<usize>,
}

/// A position in a stream of gRPC messages. Bytes that are malformed are left for the decoder to refuse.
struct Scanner {
    request: usize,
    /// The bytes that have been read or are to be skipped, and how many of those have not arrived yet.
    position: u64,
    skip: u64,
    /// Where the last message has begun.
    start: u64,
    /// The messages around the position, each with its type and its end.
    open: Vec<(usize, u64)>,
    expects: Expects,
    /// The number that is being read, and how many bytes of it there were.
    number: (u64, u32),
    elements: usize,
}

#[derive(Clone, Copy)]
enum Expects {
    Prefix,
    Key,
    Varint,
    Length(Field),
}

/// A request's body with what limits it.
struct Limited {
    body: Body,
    scanner: Scanner,
    share: Option<Share>,
    is_stream: bool,
    /// When a message that is charged must have arrived.
    due: Option<Instant>,
}

/// Reads the schema now, so that no request has to.
pub(super) fn read_schema() {
    LazyLock::force(&SCHEMA);
}

/// Returns a body that fails at a message with too many elements, or with more bytes than the budget has left.
pub(super) fn limit(head: &mut Parts, body: Body) -> Body {
    let Some(&(request, is_stream)) = SCHEMA.requests.get(head.uri.path()) else { return body };
    let connection = head.extensions.get::<ConnectionInfo>().map(|connection| connection.remote_addr);
    let share = head.extensions.remove::<RequestBudget>().zip(connection);
    let share = share.map(|(budget, connection)| budget.share(connection));
    let limited = Limited { body, scanner: Scanner::new(request), share, is_stream, due: None };
    Body::new(StreamBody::new(stream::try_unfold(limited, Limited::next)))
}

impl Limited {
    async fn next(mut self) -> Result<Option<(Frame<Bytes>, Self)>, Status> {
        let frame = match self.due {
            Some(due) => time::timeout_at(due, self.body.frame()).await.map_err(|_| too_slow())?,
            None => self.body.frame().await,
        };
        let Some(frame) = frame.transpose()? else { return Ok(None) };
        if !frame.data_ref().is_none_or(|data| self.scanner.scan(data)) {
            return Err(too_many());
        }
        // Only bytes that have arrived count, so that a false length takes nothing from others.
        let free_bytes = if self.is_stream && self.scanner.is_past_first() { STREAM_FREE_BYTES } else { 0 };
        let charged = self.scanner.unfinished_bytes().saturating_sub(free_bytes);
        if let Some(share) = &mut self.share {
            share.set(charged)?;
        }
        self.due = (charged > 0).then(|| self.due.unwrap_or_else(|| Instant::now() + SEND_WITHIN));
        Ok(Some((frame, self)))
    }
}

fn too_slow() -> Status {
    let message = "a request has come too slowly, and nothing was done";
    Error::new(ErrorKind::DeadlineExceeded, Reason::Unspecified, message).into()
}

fn too_many() -> Status {
    let message = format!(
        "the request has more than {ELEMENTS_MAX} elements in its lists and maps, and nothing was done; split it"
    );
    Error::new(ErrorKind::InvalidArgument, Reason::BatchTooLarge, message).into()
}

impl Schema {
    fn read() -> Self {
        let types: Vec<_> = POOL.all_messages().collect();
        let index = |of: &MessageDescriptor| types.iter().position(|known| known == of);
        let field = |of: FieldDescriptor| {
            let kind = of.kind();
            let field = Field {
                elements: if of.is_map() { MAP_ENTRY_ELEMENTS } else { of.is_list().into() },
                is_packable: of.is_list() && !matches!(kind, Kind::Message(_) | Kind::String | Kind::Bytes),
                message: kind.as_message().filter(|of| !UNDECODED.contains(&of.full_name())).and_then(index),
            };
            (u64::from(of.number()), field)
        };
        let mut requests = BTreeMap::new();
        for service in POOL.services() {
            for method in service.methods() {
                let path = format!("/{}/{}", service.full_name(), method.name());
                requests.extend(
                    index(&method.input()).map(|request| (path, (request, method.is_client_streaming()))),
                );
            }
        }
        Self { requests, fields: types.iter().map(|of| of.fields().map(field).collect()).collect() }
    }
}

impl Scanner {
    fn new(request: usize) -> Self {
        let (open, expects) = (Vec::new(), Expects::Prefix);
        Self { request, position: 0, skip: 0, start: 0, open, expects, number: (0, 0), elements: 0 }
    }

    /// Whether a second message has begun.
    const fn is_past_first(&self) -> bool {
        const PREFIX_BYTES: u64 = 5;
        self.start > PREFIX_BYTES
    }

    /// Returns how much has arrived of a message that is not whole yet.
    fn unfinished_bytes(&self) -> usize {
        let is_between = self.open.is_empty() && self.skip == 0;
        if is_between { 0 } else { (self.position - self.skip - self.start) as usize }
    }

    /// Passes the next bytes, and returns whether the messages so far are within the limit.
    fn scan(&mut self, mut bytes: &[u8]) -> bool {
        while self.elements <= ELEMENTS_MAX {
            let skipped = self.skip.min(bytes.len() as u64);
            self.skip -= skipped;
            let Some((byte, rest)) = bytes[skipped as usize..].split_first() else { return true };
            bytes = rest;
            self.read(*byte);
        }
        false
    }

    fn read(&mut self, byte: u8) {
        self.position += 1;
        let (number, count) = self.number;
        let (number, is_whole) = match self.expects {
            // A flag, and four bytes of length.
            Expects::Prefix => ((number << 8 | u64::from(byte)) & 0xffff_ffff, count == 4),
            _ => (
                number | u64::from(byte & 0x7f).checked_shl(count.saturating_mul(7)).unwrap_or(0),
                byte < 0x80,
            ),
        };
        self.number = if is_whole { (0, 0) } else { (number, count.saturating_add(1)) };
        if is_whole {
            self.expects = self.after(number);
        }
        // The end of the outermost message also ends whatever claims to go beyond it.
        let is_over = self.open.first().is_some_and(|(_, end)| *end <= self.position);
        if is_over {
            (self.expects, self.number) = (Expects::Prefix, (0, 0));
            self.open.clear();
        }
        while matches!(self.expects, Expects::Key)
            && self.open.last().is_some_and(|(_, end)| *end <= self.position)
        {
            self.open.pop();
        }
    }

    /// Takes the number that was expected, and returns what follows it.
    fn after(&mut self, number: u64) -> Expects {
        match self.expects {
            Expects::Prefix => {
                (self.elements, self.start) = (0, self.position);
                self.open.push((self.request, self.position + number));
            }
            Expects::Key => {
                let known = self.open.last().and_then(|(of, _)| SCHEMA.fields[*of].get(&(number >> 3)));
                let field = known.copied().unwrap_or_default();
                self.elements += field.elements;
                match number & 7 {
                    0 => return Expects::Varint,
                    1 => self.pass(8),
                    2 => return Expects::Length(field),
                    5 => self.pass(4),
                    // The start or end of a group. The decoder skips its fields, so they could hide others here.
                    _ => self.elements = ELEMENTS_MAX + 1,
                }
            }
            Expects::Varint => {}
            Expects::Length(Field { message: Some(inner), .. }) if self.open.len() <= DEPTH_MAX => {
                self.open.push((inner, self.position.saturating_add(number)));
            }
            Expects::Length(field) => {
                self.pass(number);
                self.elements += if field.is_packable { self.skip as usize / PACKED_BYTES } else { 0 };
            }
        }
        Expects::Key
    }

    /// Skips bytes, at most to the end of the outermost message.
    fn pass(&mut self, bytes: u64) {
        self.skip = bytes.min(self.open.first().map_or(0, |(_, end)| end.saturating_sub(self.position)));
        self.position += self.skip;
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;
    use skein_proto::schema::node::{CommitRequest, OffsetRange, TransactionAcks, TransactionBatch};

    use super::*;

    /// Has as many elements as it is told to, most of them nested, and a batch that looks like more.
    fn commit(elements: usize) -> Vec<u8> {
        let acks =
            TransactionAcks { ranges: vec![OffsetRange::default(); elements - 2], ..Default::default() };
        let batch = TransactionBatch { batch: [10, 0].repeat(ELEMENTS_MAX).into(), ..Default::default() };
        let request = CommitRequest { batches: vec![batch], acks: vec![acks], ..Default::default() };
        [&[0][..], &(request.encoded_len() as u32).to_be_bytes(), &request.encode_to_vec()].concat()
    }

    #[test]
    fn a_message_is_unfinished_until_its_last_byte() {
        let (message, request) = (commit(2), SCHEMA.requests["/skein.broker.v1.Transactions/Commit"].0);
        let mut scanner = Scanner::new(request);
        for (piece, unfinished) in [(0..3, 0), (3..1_005, 1_000), (1_005..message.len(), 0), (0..7, 2)] {
            assert!(scanner.scan(&message[piece]));
            assert_eq!((scanner.unfinished_bytes(), scanner.is_past_first()), (unfinished, unfinished == 2));
        }
    }

    #[test]
    fn each_message_has_the_limit_however_its_bytes_arrive() {
        let allowed = [commit(ELEMENTS_MAX), vec![0; 5], commit(ELEMENTS_MAX)].concat();
        for piece_bytes in [1, 7, 1 << 30] {
            let mut scanner = Scanner::new(SCHEMA.requests["/skein.broker.v1.Transactions/Commit"].0);
            let mut fits = |bytes: &[u8]| bytes.chunks(piece_bytes).all(|piece| scanner.scan(piece));
            assert!(fits(&allowed) && !fits(&commit(ELEMENTS_MAX + 1)), "{piece_bytes}");
        }
    }
}
