//! Searches a queue by browsing it, a bounded part in each call. So it has the permissions and the memory limits of
//! browsing, and sees Kafka's records as messages.

use std::{ops::Range, time::Duration};

use bytes::Bytes;
use futures::{TryStreamExt as _, future::try_join_all};
use prost::Message as _;
use skein_node_core::batch;
use skein_node_env::tasks::boxed;
use skein_node_service_base::{Charged, Error, ErrorKind, RequestContext, errors};
use skein_proto::schema::{
    broker::Message,
    node::{
        BrowseRequest, BrowsedBatch, Reason, ReceivedMessage, SearchMessagesRequest, SearchMessagesResponse,
    },
};
use tokio::time::Instant;

use crate::{
    NativeService,
    browse_page::{MESSAGES_DEFAULT, MESSAGES_MAX, describe, end_of, parts_of, undecodable},
};

/// The work of one call. It is short enough that a caller can show progress, and that an abandoned search costs little.
const SCAN_MESSAGES_MAX: u64 = 50_000;
const SCAN_BYTES_MAX: usize = 16 << 20;
const SCAN_TIME_MAX: Duration = Duration::from_millis(500);

/// Matches are charged to the delivery budget only when the scan has ended, so a call collects few.
const MATCHED_BYTES_MAX: usize = 1 << 20;

/// As for the values in filters.
const CONDITION_BYTES_MAX: usize = 1_024;

/// One call of a search.
struct Scan<'a> {
    request: &'a SearchMessagesRequest,
    deadline: Instant,
    scanned_count: u64,
    scanned_bytes: usize,
    matches: Vec<ReceivedMessage>,
    matched_bytes: usize,
}

impl NativeService {
    /// Scans the next part of a queue for messages, with the rights of the caller.
    ///
    /// # Errors
    /// See [`Error`].
    #[boxed]
    pub async fn search_messages(
        &self,
        context: &RequestContext,
        request: SearchMessagesRequest,
    ) -> Result<Charged<SearchMessagesResponse>, Error> {
        let parts = parts_of(&describe(self, context, &request.queue).await?);
        // For each partition, the offsets that are still to be scanned.
        let mut ranges = if request.cursor.is_empty() {
            let asked: Vec<_> = parts.iter().map(|(_, name)| stored_range(self, context, name)).collect();
            try_join_all(asked).await?
        } else {
            parse_cursor(&request.cursor, parts.len())?
        };
        let mut scan = Scan::new(&request);
        for (index, ((partition, queue), range)) in parts.into_iter().zip(&mut ranges).enumerate() {
            // The first is opened in any case, so that the guard also decides on a search with nothing to scan.
            if index > 0 && range.is_empty() {
                continue;
            }
            let (from_offset, from_time_ms) = (range.start, request.from_time_ms);
            let browse = BrowseRequest { queue, from_offset, from_time_ms, ..BrowseRequest::default() };
            let mut responses = self.browse(context, browse).await?;
            check_conditions(&request)?;
            let mut has_room = true;
            while has_room && !range.is_empty() {
                match responses.try_next().await? {
                    Some(read) => has_room = scan.read(read.response.batches, partition, range)?,
                    None => (range.start, has_room) = (range.end, Instant::now() < scan.deadline),
                }
            }
            if !has_room {
                break;
            }
        }
        let response = scan.into_response(&ranges);
        let bytes = response.encoded_len();
        Ok(Charged {
            response,
            charge: self.parts.deliveries.reserve(bytes).await?.hand_over(bytes, context),
        })
    }
}

impl<'a> Scan<'a> {
    fn new(request: &'a SearchMessagesRequest) -> Self {
        let deadline = Instant::now() + SCAN_TIME_MAX;
        Self { request, deadline, scanned_count: 0, scanned_bytes: 0, matches: Vec::new(), matched_bytes: 0 }
    }

    /// Scans batches, and removes their offsets from `range`. Returns whether the call may scan more.
    fn read(
        &mut self,
        batches: Vec<BrowsedBatch>,
        partition: Option<u32>,
        range: &mut Range<u64>,
    ) -> Result<bool, Error> {
        for BrowsedBatch { first_offset, published_at_ms, batch, .. } in batches {
            for (offset, (_, encoded)) in (first_offset..).zip(batch::encoded_messages(&batch)) {
                range.start = offset.min(range.end);
                if range.is_empty() {
                    return Ok(true);
                }
                let message =
                    Message::decode(batch.slice_ref(encoded)).map_err(|error| undecodable(&error))?;
                if is_match(self.request, &message) {
                    self.matched_bytes += encoded.len();
                    if self.matched_bytes > MATCHED_BYTES_MAX && !self.matches.is_empty() {
                        return Ok(false);
                    }
                    // A copy, so that a match does not keep its whole batch in memory.
                    let message = Bytes::copy_from_slice(encoded);
                    let found =
                        ReceivedMessage { offset, published_at_ms, message, partition, ..Default::default() };
                    self.matches.push(found);
                }
                range.start += 1;
                self.scanned_count += 1;
                self.scanned_bytes += encoded.len();
                if self.is_full() {
                    return Ok(false);
                }
            }
        }
        Ok(self.scanned_count == 0 || Instant::now() < self.deadline)
    }

    fn is_full(&self) -> bool {
        let matches_max = match self.request.messages_max {
            0 => MESSAGES_DEFAULT,
            asked => asked.min(MESSAGES_MAX),
        };
        self.matches.len() >= matches_max as usize
            || self.matched_bytes >= MATCHED_BYTES_MAX
            || self.scanned_count >= SCAN_MESSAGES_MAX
            || self.scanned_bytes >= SCAN_BYTES_MAX
    }

    fn into_response(self, ranges: &[Range<u64>]) -> SearchMessagesResponse {
        let counts = ranges.iter().map(|range| range.end.saturating_sub(range.start));
        let remaining_messages = counts.fold(0, u64::saturating_add);
        let cursor: Vec<_> = ranges.iter().map(|range| format!("{}-{}", range.start, range.end)).collect();
        SearchMessagesResponse {
            messages: self.matches,
            more: remaining_messages > 0,
            cursor: cursor.join("."),
            scanned_messages: self.scanned_count,
            remaining_messages,
        }
    }
}

async fn stored_range(
    service: &NativeService,
    context: &RequestContext,
    name: &str,
) -> Result<Range<u64>, Error> {
    let queue = describe(service, context, name).await?;
    Ok(queue.counts.as_ref().map_or(0, |counts| counts.first_offset)
        ..end_of(service, context, &queue).await?)
}

fn parse_cursor(text: &str, count_max: usize) -> Result<Vec<Range<u64>>, Error> {
    let parse = |range: &str| {
        let (start, end) = range.split_once('-')?;
        Some(start.parse().ok()?..end.parse().ok()?)
    };
    text.splitn(count_max, '.').map(parse).collect::<Option<_>>().ok_or_else(|| {
        let message = "the cursor is not one that a search of this queue has returned";
        Error::new(ErrorKind::InvalidArgument, Reason::InvalidPosition, message)
    })
}

fn check_conditions(request: &SearchMessagesRequest) -> Result<(), Error> {
    let SearchMessagesRequest { text, message_id, correlation_id, key, body_contains, .. } = request;
    match [text, message_id, correlation_id, body_contains]
        .into_iter()
        .map(String::len)
        .fold(key.len(), usize::max)
    {
        0 => Err(errors::invalid_setting(
            "there is nothing to search for; give text, message_id, correlation_id, key or body_contains",
        )),
        1..=CONDITION_BYTES_MAX => Ok(()),
        _ => Err(errors::invalid_setting(format!(
            "a condition has more than {CONDITION_BYTES_MAX} bytes; shorten it"
        ))),
    }
}

fn is_match(request: &SearchMessagesRequest, message: &Message) -> bool {
    let Message { body, key, headers, message_id, correlation_id, .. } = message;
    // Kafka's records have no ids. They carry them in headers of these names.
    let has_id = |sought: &str, id: &str, header: &str| {
        sought.is_empty() || sought == id || headers.get(header).is_some_and(|value| value == sought)
    };
    let fields: [&[u8]; 4] = [message_id.as_bytes(), correlation_id.as_bytes(), key, body];
    let mut texts = fields.into_iter().chain(headers.values().map(|value| &value[..]));
    has_id(&request.message_id, message_id, "message_id")
        && has_id(&request.correlation_id, correlation_id, "correlation_id")
        && (request.key.is_empty() || request.key == *key)
        && contains(body, &request.body_contains)
        && texts.any(|bytes| contains(bytes, &request.text))
}

/// Finds text also among binary data, such as Protobuf. Unlike a comparison of windows, it takes linear time.
fn contains(bytes: &[u8], text: &str) -> bool {
    text.is_empty() || bytes.utf8_chunks().any(|chunk| chunk.valid().contains(text))
}

#[cfg(test)]
mod tests {
    use skein_proto::schema::broker::MessageBatch;

    use super::*;

    /// Searches equal messages for `x`. Returns how many each call has scanned and found.
    fn calls(body: &str, count: usize, messages_max: u32) -> Vec<(u64, usize)> {
        let request = SearchMessagesRequest { text: "x".into(), messages_max, ..Default::default() };
        let message = Message { body: body.to_owned().into(), ..Message::default() };
        let (mut cursor, mut calls) = (format!("0-{count}"), Vec::new());
        loop {
            let (mut scan, mut ranges) = (Scan::new(&request), parse_cursor(&cursor, 1).unwrap());
            // More than the range has, as if they were published during the search.
            let batch = MessageBatch { messages: vec![message.clone(); count + 1] }.encode_to_vec().into();
            let batches = vec![BrowsedBatch { first_offset: ranges[0].start, batch, ..Default::default() }];
            scan.read(batches, None, &mut ranges[0]).unwrap();
            let response = scan.into_response(&ranges);
            calls.push((response.scanned_messages, response.messages.len()));
            if !response.more {
                return calls;
            }
            cursor = response.cursor;
        }
    }

    #[test]
    fn each_limit_ends_a_call_and_the_next_skips_nothing() {
        assert_eq!(calls("x", 5, 2), [(2, 2), (2, 2), (1, 1)]);
        assert_eq!(calls("", 50_001, 0), [(50_000, 0), (1, 0)]);
        assert_eq!(calls(&"y".repeat(SCAN_BYTES_MAX / 2), 3, 0), [(2, 0), (1, 0)]);
        assert_eq!(calls(&"x".repeat(MATCHED_BYTES_MAX / 3), 3, 0), [(2, 2), (1, 1)]);
        assert_eq!(calls(&"x".repeat(MATCHED_BYTES_MAX), 2, 0), [(1, 1), (1, 1)]);
    }

    #[test]
    fn a_match_meets_every_condition() {
        let message = Message {
            body: Bytes::from_static(b"\xff\xc3A-10333\x80"),
            message_id: "m-333".into(),
            headers: [("correlation_id".to_owned(), "corr-333".into())].into(),
            ..Message::default()
        };
        let matches = |conditions: [&str; 4]| {
            let [text, message_id, correlation_id, body_contains] = conditions.map(str::to_owned);
            let all = SearchMessagesRequest {
                text,
                message_id,
                correlation_id,
                body_contains,
                ..Default::default()
            };
            is_match(&all, &message)
        };
        assert!(matches(["corr-3", "m-333", "corr-333", "A-10333"]));
        assert!(!matches(["", "m-33", "", ""]), "ids are compared as a whole");
        assert!(!matches(["m-333", "", "", "m-333"]));
    }

    #[test]
    fn malformed_searches_are_refused() {
        for cursor in ["1", "1-x", "0-1.", "0-1.0-1.0-1"] {
            assert!(parse_cursor(cursor, 2).is_err(), "{cursor}");
        }
        let check = |bytes| {
            check_conditions(&SearchMessagesRequest { text: "x".repeat(bytes), ..Default::default() })
        };
        assert_eq!([0, 1_024, 1_025].map(|bytes| check(bytes).is_ok()), [false, true, false]);
    }
}
