//! Reads a queue without consuming from it, either up to its end or following new messages.

mod range;

use std::{
    collections::VecDeque,
    pin::Pin,
    time::{Duration, SystemTime},
};

use futures::{
    Stream, StreamExt, TryStreamExt, future,
    stream::{self, BoxStream},
};
use skein_proto::{
    broker::Reason,
    ids::{Offset, ShardId},
    node, partitions,
};
use tokio::{sync::watch, time};
use tonic::{Code, Status, Streaming};

use crate::{
    client::{Client, Repeat},
    error::{Cause, Error},
    filter::Filter,
    message::{BatchReader, Message, Provenance},
    position::Position,
    retry::Backoff,
    routing::Route,
    topology::Topology,
    unary::{self, malformed},
    wire_time::wall_time,
};

/// A message read with [`Client::browse`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Browsed {
    /// The message.
    pub message: Message,
    /// How it came to the queue.
    pub provenance: Provenance,
    /// Its position in the queue.
    pub offset: Offset,
    /// When it was published, by the clock of the leader at that time.
    pub published_at: SystemTime,
    /// The partition that the message is in; `None` if the queue has no partitions.
    pub partition: Option<u32>,
    /// When it was parked; `None` unless parked messages are browsed.
    pub parked_at: Option<SystemTime>,
}

type Messages = BoxStream<'static, Result<Browsed, Error>>;

/// Options for [`Client::browse_with`]. Default: everything in the queue.
///
/// ```
/// # use skein_client::{BrowseOptions, Position};
/// let newest = BrowseOptions::new().from(Position::Next).follow();
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BrowseOptions {
    from: Position,
    until: Option<Position>,
    last: Option<u32>,
    filter: Option<Filter>,
    messages_max: Option<u64>,
    follow: bool,
    /// Set if only parked messages are read: the name of their group, or empty for any.
    parked_by: Option<String>,
}

impl BrowseOptions {
    /// Reads everything in the queue.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Starts at this position.
    #[must_use]
    pub fn from(mut self, position: Position) -> Self {
        self.from = position;
        self
    }

    /// Ends before this position, or at the present end of the queue. Overrides [`BrowseOptions::follow`].
    #[must_use]
    pub fn until(mut self, position: Position) -> Self {
        self.until = Some(position);
        self
    }

    /// Reads only this many of the selected messages: the newest ones of all partitions, oldest first.
    #[must_use]
    pub fn last(mut self, messages: u32) -> Self {
        self.last = Some(messages);
        self
    }

    /// Reads only messages that match this filter. The nodes skip the others.
    #[must_use]
    pub fn filter(mut self, filter: Filter) -> Self {
        self.filter = Some(filter);
        self
    }

    /// Ends after this many messages.
    #[must_use]
    pub fn messages_max(mut self, messages: u64) -> Self {
        self.messages_max = Some(messages);
        self
    }

    /// Reads only messages that any group has parked. Not with [`BrowseOptions::follow`].
    #[must_use]
    pub fn parked(self) -> Self {
        self.parked_by("")
    }

    /// Reads only messages that this group has parked. Not with [`BrowseOptions::follow`].
    #[must_use]
    pub fn parked_by(mut self, group: impl Into<String>) -> Self {
        self.parked_by = Some(group.into());
        self
    }

    /// Waits for new messages at the end of the queue, instead of ending there.
    #[must_use]
    pub fn follow(mut self) -> Self {
        self.follow = true;
        self
    }
}

impl Client {
    /// Reads messages from `from` on without consuming them, up to the end of the queue as it is now; at most
    /// `messages_max` if given.
    ///
    /// # Errors
    /// Like [`Client::browse_with`].
    pub async fn browse(
        &self,
        queue: &str,
        from: Offset,
        messages_max: Option<u64>,
    ) -> Result<impl Stream<Item = Result<Browsed, Error>> + Send + Unpin + use<>, Error> {
        let options =
            BrowseOptions { from: Position::Offset(from), messages_max, ..BrowseOptions::default() };
        self.browse_with(queue, options).await
    }

    /// Reads messages without consuming them. With [`BrowseOptions::follow`] the stream waits for more at the end of
    /// the queue, and survives the loss of nodes: it continues where it was, without gap or repetition.
    ///
    /// Messages of a partitioned queue come in the order in which they were published, by the clocks of the leaders at
    /// that time. With [`BrowseOptions::follow`] they come as they arrive, in order only within each partition, and
    /// without the messages of partitions that are added meanwhile.
    ///
    /// ```no_run
    /// # async fn run(client: skein_client::Client) -> Result<(), skein_client::Error> {
    /// use futures::TryStreamExt;
    /// use skein_client::{BrowseOptions, Position};
    ///
    /// let options = BrowseOptions::new().from(Position::Next).follow();
    /// let mut orders = client.browse_with("orders", options).await?;
    /// while let Some(order) = orders.try_next().await? {
    ///     println!("{}: {:?}", order.offset, order.message.body);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// When the queue does not exist, the position is an offset although the queue has partitions, or the cluster does
    /// not answer. An error inside the stream ends it.
    pub async fn browse_with(
        &self,
        queue: &str,
        options: BrowseOptions,
    ) -> Result<impl Stream<Item = Result<Browsed, Error>> + Send + Unpin + use<>, Error> {
        // The queue may have been recreated, with or without partitions.
        self.router().forget_shard(queue);
        let messages_max = usize::try_from(options.messages_max.unwrap_or(u64::MAX)).unwrap_or(usize::MAX);
        let partitions = self.partitions_of(queue).await?;
        if let Some(partitions) = partitions {
            refuse_offsets(queue, partitions, &options)?;
        }
        let messages = match partitions {
            _ if options.until.is_some() || options.last.is_some() => {
                Box::pin(range::browse(self, queue, partitions, options)).await?
            }
            None => self.browse_one(queue, None, options).await?,
            Some(partitions) => self.browse_all(queue, partitions, options).await?,
        };
        Ok(messages.take(messages_max).boxed())
    }

    async fn browse_all(
        &self,
        queue: &str,
        partitions: u32,
        options: BrowseOptions,
    ) -> Result<Messages, Error> {
        let of_each = (0..partitions).map(|partition| {
            let options = options.clone();
            async move { self.browse_one(&partitions::name(queue, partition), Some(partition), options).await }
        });
        let of_each = future::try_join_all(of_each).await?;
        Ok(if options.follow { stream::select_all(of_each).boxed() } else { by_time(of_each) })
    }

    /// Reads a queue without partitions, or a partition.
    async fn browse_one(
        &self,
        queue: &str,
        partition: Option<u32>,
        options: BrowseOptions,
    ) -> Result<Messages, Error> {
        // If the stream breaks before its first message, the next one must not skip what was published in between.
        let (from, from_again) = match options.from {
            Position::Next => {
                let end = Position::Offset(self.get_queue_from_leader(queue).await?.next_offset);
                (end, end)
            }
            Position::Last => {
                let next_offset = self.get_queue_from_leader(queue).await?.next_offset.get();
                (Position::Last, Position::Offset(Offset::new(next_offset.saturating_sub(1))))
            }
            from => (from, from),
        };
        let mut session = BrowseSession {
            client: self.clone(),
            queue: queue.to_owned(),
            shard: self.shard_of(queue).await?,
            from,
            filter: options.filter.map(Filter::into_node_wire),
            messages_left: options.messages_max.unwrap_or(u64::MAX),
            follow: options.follow,
            parked_by: options.parked_by,
            opened: None,
            batches: VecDeque::new(),
            topology: self.router().subscribe(),
            backoff: Backoff::default(),
        };
        session.open().await?;
        session.from = from_again;
        let batches = stream::unfold(session, |mut session| async move {
            session.next_batch().await.map(|batch| (batch, session))
        });
        Ok(batches.map_ok(move |batch| stream::iter(browsed(batch, partition))).try_flatten().boxed())
    }
}

fn refuse_offsets(queue: &str, partitions: u32, options: &BrowseOptions) -> Result<(), Error> {
    let is_offset =
        |position: Position| matches!(position, Position::Offset(offset) if offset != Offset::ZERO);
    if is_offset(options.from) || options.until.is_some_and(is_offset) {
        let sentence = format!(
            "queue {queue:?} has {partitions} partitions with offsets of their own; name one of them, such as \
             {queue}/0, or give a time"
        );
        return Err(Error::NotAccepted(Cause::new(Code::InvalidArgument, Reason::InvalidPosition, sentence)));
    }
    Ok(())
}

/// Merges the messages of several partitions in the order in which they were published. Ends after an error.
fn by_time(partitions: Vec<Messages>) -> Messages {
    let partitions: Vec<_> = partitions.into_iter().map(StreamExt::peekable).collect();
    let messages = stream::unfold(partitions, |mut partitions| async move {
        let mut first = None;
        for (place, partition) in partitions.iter_mut().enumerate() {
            // An error comes before everything else.
            let published_at = match Pin::new(partition).peek().await {
                Some(next) => next.as_ref().ok().map(|browsed| browsed.published_at),
                None => continue,
            };
            if first.is_none_or(|(earliest, _)| published_at < earliest) {
                first = Some((published_at, place));
            }
        }
        let (_, place) = first?;
        let next = partitions[place].next().await?;
        if next.is_err() {
            partitions.clear();
        }
        Some((next, partitions))
    });
    messages.boxed()
}

/// A stream of batches. With `follow`, a broken stream is reopened at the same position.
struct BrowseSession {
    client: Client,
    queue: String,
    shard: ShardId,
    /// The position to continue from.
    from: Position,
    filter: Option<node::Filter>,
    /// How many messages are still to come; 0 at the end.
    messages_left: u64,
    follow: bool,
    parked_by: Option<String>,
    /// The current stream; `None` if another one has to be opened.
    opened: Option<OpenStream>,
    /// Batches that were read and not returned yet.
    batches: VecDeque<node::BrowsedBatch>,
    topology: watch::Receiver<Topology>,
    backoff: Backoff,
}

struct OpenStream {
    responses: Streaming<node::BrowseResponse>,
    route: Route,
    /// The address of the leader when the stream was opened.
    leader_address: Option<String>,
}

impl BrowseSession {
    async fn open(&mut self) -> Result<(), Error> {
        self.topology.mark_unchanged();
        let leader_address = self.client.router().leader_address(self.shard);
        let request = node::BrowseRequest {
            queue: self.queue.clone(),
            // On the wire, 0 means all.
            messages_max: if self.messages_left == u64::MAX { 0 } else { self.messages_left },
            follow: self.follow,
            filter: self.filter.clone(),
            position: Some(self.from.into_node_wire()),
            parked: self.parked_by.is_some(),
            parked_group: self.parked_by.clone().unwrap_or_default(),
            ..node::BrowseRequest::default()
        };
        let (responses, route) = self
            .client
            .call_with_route(Duration::ZERO, Repeat::Reads, Some(self.shard), |channel| {
                let request = request.clone();
                async move { unary::broker(channel).browse(request).await }
            })
            .await?;
        self.opened = Some(OpenStream { responses, route, leader_address });
        Ok(())
    }

    async fn next_batch(&mut self) -> Option<Result<node::BrowsedBatch, Error>> {
        loop {
            if let Some(batch) = self.batches.pop_front() {
                return Some(Ok(batch));
            }
            if self.messages_left == 0 {
                return None;
            }
            match self.read().await {
                // Nodes of the first release ignore the request for parked messages. While one runs, there are none.
                Ok(Some(response))
                    if self.parked_by.is_some()
                        && response.batches.iter().any(|batch| batch.parked_at_ms == 0) =>
                {
                    self.messages_left = 0;
                }
                Ok(Some(response)) => self.take(response),
                Ok(None) => self.messages_left = 0,
                Err(error) if self.follow && error.is_retryable() => {
                    tracing::debug!(queue = self.queue, %error, "the browse stream ended");
                    self.opened = None;
                    time::sleep(self.backoff.next_delay(rand::random())).await;
                }
                Err(error) => {
                    self.messages_left = 0;
                    return Some(Err(error));
                }
            }
        }
    }

    /// Reads the next response; `None` at the end of the queue.
    async fn read(&mut self) -> Result<Option<node::BrowseResponse>, Error> {
        loop {
            let Some(opened) = &mut self.opened else {
                self.open().await?;
                continue;
            };
            tokio::select! {
                response = opened.responses.message() => match response {
                    Ok(None) if self.follow => return Err(unavailable("the node ended the stream")),
                    response => return response.map_err(|status| Error::from_status(&status)),
                },
                cause = opened.route.broken(self.client.router(), Some(self.shard)), if self.follow => {
                    return Err(Error::from_cause(cause));
                }
                // A node that is no longer the leader may not receive new messages.
                _ = self.topology.changed(), if self.follow => {
                    let leader = self.client.router().leader_address(self.shard);
                    if leader.is_some() && leader != opened.leader_address {
                        return Err(unavailable("another node leads the queue now"));
                    }
                }
            }
        }
    }

    fn take(&mut self, response: node::BrowseResponse) {
        self.backoff.reset();
        for batch in response.batches {
            self.from = Position::Offset(Offset::new(batch.first_offset).plus(batch.count.into()));
            self.messages_left = self.messages_left.saturating_sub(batch.count.into());
            self.batches.push_back(batch);
        }
    }
}

fn browsed(
    batch: node::BrowsedBatch,
    partition: Option<u32>,
) -> impl Iterator<Item = Result<Browsed, Error>> {
    let first = Offset::new(batch.first_offset);
    let published_at = wall_time(batch.published_at_ms);
    let parked_at = (batch.parked_at_ms != 0).then(|| wall_time(batch.parked_at_ms));
    BatchReader::new(batch.batch).with_provenance().zip(0..).map(move |(message, index)| {
        let (message, provenance) = message.map_err(malformed)?;
        Ok(Browsed { message, provenance, offset: first.plus(index), published_at, partition, parked_at })
    })
}

fn unavailable(sentence: &str) -> Error {
    Error::from_status(&Status::unavailable(sentence))
}

#[cfg(test)]
mod tests {
    use crate::wire_time::unix_ms;

    use super::*;

    fn of(partition: u32, times_ms: &'static [u64]) -> Messages {
        let browsed = move |time_ms: &u64| {
            let (message, published_at) = (Message::default(), wall_time(*time_ms));
            Ok(Browsed {
                message,
                provenance: Provenance::default(),
                offset: Offset::ZERO,
                published_at,
                partition: Some(partition),
                parked_at: None,
            })
        };
        stream::iter(times_ms).map(browsed).boxed()
    }

    #[tokio::test]
    async fn partitions_are_read_in_the_order_of_time_until_one_fails() {
        let all: Vec<_> = by_time(vec![of(0, &[1, 4]), of(1, &[]), of(2, &[2, 3, 4])]).collect().await;
        let all = all.into_iter().map(Result::unwrap);
        let all: Vec<_> = all.map(|browsed| (browsed.partition, unix_ms(browsed.published_at))).collect();
        assert_eq!(all, [(Some(0), 1), (Some(2), 2), (Some(2), 3), (Some(0), 4), (Some(2), 4)]);

        let failed = of(1, &[2]).chain(stream::iter([Err(unavailable("gone"))])).boxed();
        let all: Vec<_> = by_time(vec![of(0, &[1, 4]), failed]).collect().await;
        assert_eq!(all.iter().map(Result::is_ok).collect::<Vec<_>>(), [true, true, false]);
    }
}
