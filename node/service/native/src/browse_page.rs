//! Reads one page of a queue's messages, merged by time if it has partitions.

use std::collections::BTreeMap;

use futures::TryStreamExt as _;
use prost::Message as _;
use skein_node_env::tasks::boxed;
use skein_node_service_base::{Error, ErrorKind, RequestContext, forwarding::StableOffsetRequest};
use skein_proto::{
    features::FeatureLevel,
    limits::RESPONSE_BYTES_MAX,
    names, partitions,
    schema::{
        broker::{MessageBatch, ReceivedMessage},
        node::{
            BrowsePageRequest, BrowseRequest, GetQueueRequest, Queue, Reason, position::Position as Choice,
        },
    },
};

use crate::NativeService;

pub(crate) const MESSAGES_DEFAULT: u32 = 100;
pub(crate) const MESSAGES_MAX: u32 = 1_000;

/// Stands between the offsets of a cursor. It needs no percent-encoding.
const SEPARATOR: &str = "-";

/// The oldest of the messages that were offered.
pub struct Page {
    messages_max: usize,
    /// Messages from this time on belong to no page.
    until_ms: Option<u64>,
    entries: BTreeMap<SortKey, Entry>,
    bytes: usize,
    /// The first message that did not fit. No later one is added, so that the page has no gaps.
    cut: Option<SortKey>,
    /// For each partition, the offset of the first message that is not in the page.
    next_offsets: Vec<u64>,
}

/// The order of messages: by time, which never falls within a partition, then by partition and offset.
type SortKey = (u64, usize, u64);

struct Entry {
    message: ReceivedMessage,
    parked_at_ms: u64,
    bytes: usize,
}

/// Reads a page with the rights of the caller.
#[boxed]
pub async fn read(
    service: &NativeService,
    context: &RequestContext,
    request: BrowsePageRequest,
) -> Result<Page, Error> {
    let messages_max = match request.messages_max {
        0 => MESSAGES_DEFAULT,
        asked => asked.min(MESSAGES_MAX),
    };
    let whole = describe(service, context, &request.queue).await?;
    let parts = parts_of(&whole);
    let cursor = parse_cursor(&request.cursor, parts.len())?;
    let position = request.position.and_then(|position| position.position);
    if parts.len() > 1 && (request.from_offset > 0 || matches!(position, Some(Choice::Offset(1..)))) {
        return Err(needs_partition(&request.queue));
    }
    if request.last > 0 && request.until_time_ms.is_some() {
        let message = "the last messages count from the end of the queue, and cannot end at a time";
        return Err(Error::new(ErrorKind::InvalidArgument, Reason::InvalidPosition, message));
    }
    let mut page = Page::new(messages_max as usize, request.until_time_ms);
    // One after the other: open streams would each hold a response of the delivery budget.
    for (index, (partition, queue)) in parts.into_iter().enumerate() {
        let end = match partition {
            Some(_) => end_of(service, context, &describe(service, context, &queue).await?).await?,
            None => end_of(service, context, &whole).await?,
        };
        let mut browse = BrowseRequest {
            queue,
            messages_max: u64::from(messages_max) + 1,
            filter: request.filter.clone(),
            parked: request.parked,
            parked_group: request.parked_group.clone(),
            ..BrowseRequest::default()
        };
        match &cursor {
            // A partition that was added since is read from its start.
            Some(offsets) => browse.from_offset = offsets.get(index).copied().unwrap_or_default(),
            None if request.last > 0 => browse.from_offset = end.saturating_sub(request.last),
            None => {
                (browse.from_offset, browse.from_time_ms) = (request.from_offset, request.from_time_ms);
                browse.position = request.position;
            }
        }
        page.next_offsets.push(end.max(browse.from_offset));
        read_into(&mut page, service, context, browse, partition).await?;
    }
    Ok(page)
}

pub(crate) async fn describe(
    service: &NativeService,
    context: &RequestContext,
    name: &str,
) -> Result<Queue, Error> {
    let request = GetQueueRequest { name: name.to_owned() };
    Ok(service.get_queue(context, request).await?.queue.unwrap_or_default())
}

/// Returns the number and the name of each partition, or the queue itself if it has none.
pub(crate) fn parts_of(queue: &Queue) -> Vec<(Option<u32>, String)> {
    match &queue.settings {
        Some(settings) if queue.queue_id == 0 => (0..settings.partitions)
            .map(|number| (Some(number), partitions::name(&queue.name, number)))
            .collect(),
        _ => vec![(None, queue.name.clone())],
    }
}

/// Returns the offset up to which a queue without partitions can be read. A cursor beyond it would skip the messages of
/// an open transaction.
pub(crate) async fn end_of(
    service: &NativeService,
    context: &RequestContext,
    queue: &Queue,
) -> Result<u64, Error> {
    let next_offset = queue.counts.as_ref().map(|counts| counts.next_offset).ok_or_else(|| {
        let message = format!("no node that stores {:?} can be reached; try again", queue.name);
        Error::new(ErrorKind::Unavailable, Reason::NoLeader, message)
    })?;
    if service.parts.handles.groups.catalog().feature_level() < FeatureLevel::TRANSACTIONS {
        return Ok(next_offset);
    }
    let request = StableOffsetRequest { queue: names::qualify(&context.namespace, &queue.name) };
    Ok(service.parts.consuming.stable_offset(context, request).await?.offset)
}

fn needs_partition(queue: &str) -> Error {
    let message =
        format!("the partitions of {queue:?} have offsets of their own; add one to its name, such as %2F0");
    Error::new(ErrorKind::InvalidArgument, Reason::InvalidPosition, message)
}

async fn read_into(
    page: &mut Page,
    service: &NativeService,
    context: &RequestContext,
    request: BrowseRequest,
    partition: Option<u32>,
) -> Result<(), Error> {
    let mut responses = service.browse(context, request).await?;
    while let Some(read) = responses.try_next().await? {
        for batch in read.response.batches {
            let published_at_ms = batch.published_at_ms;
            // Decoding a slice copies, so that a message does not keep its whole response in memory.
            for (offset, message) in (batch.first_offset..)
                .zip(MessageBatch::decode(&batch.batch[..]).map_err(|error| undecodable(&error))?.messages)
            {
                let message = Some(message);
                let message =
                    ReceivedMessage { offset, published_at_ms, message, partition, ..Default::default() };
                if !page.offer(message, batch.parked_at_ms) {
                    return Ok(());
                }
            }
        }
    }
    Ok(())
}

pub(crate) fn undecodable(error: &prost::DecodeError) -> Error {
    Error::without_reason(ErrorKind::Internal, format!("a stored batch cannot be decoded: {error}"))
}

fn parse_cursor(text: &str, count_max: usize) -> Result<Option<Vec<u64>>, Error> {
    if text.is_empty() {
        return Ok(None);
    }
    let offsets: Option<Vec<u64>> =
        text.splitn(count_max + 1, SEPARATOR).map(|offset| offset.parse().ok()).collect();
    let message = "the cursor is not one that a page of this queue has returned";
    let offsets = offsets.filter(|offsets| offsets.len() <= count_max);
    offsets.map(Some).ok_or_else(|| Error::new(ErrorKind::InvalidArgument, Reason::InvalidPosition, message))
}

impl Page {
    const fn new(messages_max: usize, until_ms: Option<u64>) -> Self {
        Self {
            messages_max,
            until_ms,
            entries: BTreeMap::new(),
            bytes: 0,
            cut: None,
            next_offsets: Vec::new(),
        }
    }

    /// Whether messages follow the page.
    pub const fn has_more(&self) -> bool {
        self.cut.is_some()
    }

    /// Returns the cursor of the next page.
    pub fn cursor(&self) -> String {
        self.next_offsets.iter().map(u64::to_string).collect::<Vec<_>>().join(SEPARATOR)
    }

    /// Returns the messages, oldest first, each with the time at which it was parked, or 0.
    pub fn into_messages(self) -> impl Iterator<Item = (ReceivedMessage, u64)> {
        self.entries.into_values().map(|entry| (entry.message, entry.parked_at_ms))
    }

    /// Returns the encoded size of the messages.
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Offers the next message of the latest partition. Returns whether later ones of it may still fit.
    fn offer(&mut self, message: ReceivedMessage, parked_at_ms: u64) -> bool {
        let index = self.next_offsets.len() - 1;
        let key = (message.published_at_ms, index, message.offset);
        if self.cut.is_some_and(|cut| key > cut) || self.until_ms.is_some_and(|until_ms| key.0 >= until_ms) {
            self.next_offsets[index] = message.offset;
            return false;
        }
        self.next_offsets[index] = self.next_offsets[index].max(message.offset + 1);
        let bytes = message.encoded_len();
        self.bytes += bytes;
        self.entries.insert(key, Entry { message, parked_at_ms, bytes });
        while (self.entries.len() > self.messages_max
            || (self.bytes > RESPONSE_BYTES_MAX && self.entries.len() > 1))
            && let Some((cut @ (_, partition, offset), entry)) = self.entries.pop_last()
        {
            self.bytes -= entry.bytes;
            self.next_offsets[partition] = offset;
            self.cut = Some(cut);
        }
        self.cut.is_none_or(|cut| key < cut)
    }
}

#[cfg(test)]
mod tests {
    use skein_proto::schema::broker::Message;

    use super::*;

    /// Pages through partitions whose messages were published at these times. Returns the times of each page.
    fn pages(partitions: &[&[u64]], messages_max: usize, body_bytes: usize) -> Vec<Vec<u64>> {
        let message = Some(Message { body: vec![0; body_bytes].into(), ..Message::default() });
        let (mut pages, mut cursor) = (Vec::new(), vec![0; partitions.len()]);
        loop {
            let mut page = Page::new(messages_max, None);
            for (times, from) in partitions.iter().zip(cursor) {
                page.next_offsets.push(times.len() as u64);
                for (offset, &published_at_ms) in (0..).zip(*times).filter(|(offset, _)| *offset >= from) {
                    let message = message.clone();
                    if !page
                        .offer(ReceivedMessage { offset, published_at_ms, message, ..Default::default() }, 0)
                    {
                        break;
                    }
                }
            }
            pages.push(page.entries.keys().map(|key| key.0).collect());
            if page.cut.is_none() {
                return pages;
            }
            cursor = page.next_offsets;
        }
    }

    #[test]
    fn an_end_time_ends_the_last_page_and_its_cursor() {
        let mut page = Page::new(9, Some(20));
        page.next_offsets.push(5);
        let at = |offset, published_at_ms| ReceivedMessage { offset, published_at_ms, ..Default::default() };
        assert!(page.offer(at(0, 19), 0));
        assert!(!page.offer(at(1, 20), 0));
        assert_eq!((page.entries.len(), page.has_more(), page.cursor()), (1, false, "1".to_owned()));
    }

    #[test]
    fn pages_merge_partitions_by_time_and_skip_nothing() {
        let partitions: [&[u64]; 4] = [&[4, 5, 5, 9], &[], &[1, 2, 5], &[3, 8]];
        assert_eq!(pages(&partitions, 4, 1), [vec![1, 2, 3, 4], vec![5, 5, 5, 8], vec![9]]);
        assert_eq!(pages(&partitions, 9, 1).len(), 1);
        assert_eq!(pages(&[&[2, 3], &[1]], 9, RESPONSE_BYTES_MAX / 3), [vec![1, 2], vec![3]]);
        assert_eq!(pages(&[&[2], &[1]], 9, RESPONSE_BYTES_MAX), [[1], [2]]);
    }
}
