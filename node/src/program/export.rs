//! `skein-node export`: prints the messages of a queue from a stopped node, for `skein publish --format json`.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    io::{self, BufWriter, Write},
    path::PathBuf,
};

use anyhow::{bail, ensure};
use prost::Message as _;
use serde_json::{Map, Value};
use skein_client::{Message, Provenance};
use skein_kafka::records;
use skein_node_core::{
    batch,
    broker::{Block, ERASED_RECORD, GroupRecord, QueuePart, Record, RecordKey, SavedRecords as _},
};
use skein_node_raft::FrozenState;
use skein_proto::{
    ids::{Offset, QueueId},
    names, partitions,
    schema::broker as wire,
};

use super::stopped::{self, StoppedDir};

/// What `skein-node export` takes.
#[derive(clap::Args)]
pub struct ExportOptions {
    /// The data_dir of a node that does not run.
    #[arg(value_name = "DATA_DIR")]
    dir: PathBuf,
    /// The queue. Partitions are printed one after the other; name one as orders/0.
    queue: String,
    /// The queue's namespace.
    #[arg(long, value_name = "NAME", default_value = names::DEFAULT_NAMESPACE)]
    namespace: String,
    /// Leave out the messages that this consumer group has acked.
    #[arg(long, value_name = "GROUP")]
    unacked_by: Option<String>,
}

/// Prints one queue or partition.
struct Export<'a> {
    state: &'a FrozenState,
    queue: QueueId,
    partition: Option<u32>,
    group: Option<&'a str>,
    out: &'a mut dyn Write,
}

/// Prints the messages that a stopped node has of a queue, one JSON object a line.
///
/// # Errors
/// When the directory is in use or has no such queue. Also, after printing all the rest, when messages are missing.
pub fn export(options: &ExportOptions) -> anyhow::Result<()> {
    let mut out = BufWriter::new(io::stdout().lock());
    let exported = export_to(options, &mut out);
    match exported.and(out.flush().map_err(Into::into)) {
        // A reader of only the first lines, such as `head`, has seen enough.
        Err(error) if error.downcast_ref().map(io::Error::kind) == Some(io::ErrorKind::BrokenPipe) => Ok(()),
        exported => exported,
    }
}

fn export_to(options: &ExportOptions, out: &mut dyn Write) -> anyhow::Result<()> {
    let dir = StoppedDir::open(&options.dir)?;
    let requested = names::qualify(&options.namespace, &options.queue);
    let (mut states, mut gaps, mut found) = (BTreeMap::new(), Vec::new(), Vec::new());
    for (queue, record) in stopped::queues(&dir.catalog()?.state)? {
        let partition = partitions::parse(&record.name).filter(|_| record.settings.partitions > 0);
        if record.name == requested || partition.is_some_and(|(whole, _)| whole == requested) {
            found.push((partition.map(|(_, number)| number), queue, record.shard));
        }
    }
    ensure!(!found.is_empty(), "there is no queue {:?} in namespace {:?}", options.queue, options.namespace);
    // Keys move to added partitions, so this order keeps the order of each key.
    found.sort_unstable();
    for (partition, queue, shard) in found {
        let replayed = match states.entry(shard) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(dir.node.replay(shard)?),
        };
        let what = partition.map_or_else(|| "the queue".to_owned(), |number| format!("partition {number}"));
        let Some(replayed) = replayed else {
            gaps.push(format!("{what} is in shard {shard}, of which this node has no replica"));
            continue;
        };
        gaps.extend(replayed.cut_short.take());
        let group = options.unacked_by.as_deref();
        let (damaged, cold) =
            (Export { state: &replayed.state, queue, partition, group, out: &mut *out }).print()?;
        gaps.extend((damaged > 0).then(|| format!("{what} has {damaged} damaged messages")));
        gaps.extend(
            (cold > 0).then(|| format!("{what} has {cold} cold messages, which only the archive holds")),
        );
    }
    ensure!(gaps.is_empty(), "messages are missing: {}", gaps.join("; "));
    Ok(())
}

impl Export<'_> {
    /// Returns how many messages are damaged, and how many are cold.
    fn print(mut self) -> anyhow::Result<(u64, usize)> {
        let mut key = RecordKey::Queue { queue: self.queue, part: QueuePart::Head };
        // A queue that was created a moment before the end is not in its shard yet.
        let Some(Record::Queue(head)) = self.state.record(key)? else { return Ok((0, 0)) };
        let undecided = self.state.undecided(self.queue)?;
        let (mut reader, mut erased, mut damaged_count) = (None, None, 0);
        let (cold_end, mut cold_count) = (self.state.cold_extents(self.queue)?.end_index(), 0);
        let erased_key = RecordKey::Queue { queue: self.queue, part: QueuePart::Group(ERASED_RECORD) };
        while let Some((next @ RecordKey::Queue { queue, .. }, record)) =
            self.state.record_after(Some(key))?
            && queue == self.queue
        {
            key = next;
            match record {
                Record::Group(record) if key == erased_key => erased = Some(record),
                Record::Group(group) if Some(group.name.as_str()) == self.group => reader = Some(group),
                // The groups come before the pages.
                Record::Page(page) if reader.is_some() == self.group.is_some() => {
                    let is_wanted = |offset| {
                        offset >= head.first_offset
                            && !undecided.contains(offset)
                            && !reader.iter().chain(&erased).any(|group| has_acked(group, offset))
                    };
                    for block in &page.blocks {
                        if block.index >= cold_end {
                            damaged_count += self.print_block(block, &is_wanted)?;
                        } else {
                            cold_count += (0..u64::from(block.count))
                                .filter(|at| is_wanted(block.first.plus(*at)))
                                .count();
                        }
                    }
                }
                _ => {}
            }
        }
        match self.group {
            Some(group) if reader.is_none() => bail!("the queue has no consumer group {group:?}"),
            _ => Ok((damaged_count, cold_count)),
        }
    }

    fn print_block(&mut self, block: &Block, is_wanted: &dyn Fn(Offset) -> bool) -> io::Result<u64> {
        let offsets = (0..u64::from(block.count)).map(|place| block.first.plus(place));
        let mut missing_count = offsets.clone().filter(|offset| is_wanted(*offset)).count() as u64;
        let stored = (missing_count > 0).then(|| self.state.body(block.index, block.span).ok()).flatten();
        let native = match stored {
            Some(stored) if records::is_record_batch(&stored) => {
                records::to_messages(&stored).unwrap_or_default()
            }
            stored => stored.unwrap_or_default(),
        };
        for (offset, encoded) in
            offsets.zip(batch::messages(&native)).filter(|(offset, _)| is_wanted(*offset))
        {
            let decoded = wire::Message::decode(encoded.clone())
                .or_else(|_| wire::Message::decode(&batch::without_later_fields(&encoded)[..]));
            let Ok(message) = decoded else { continue };
            let mut fields = fields(&message);
            fields.insert("offset".to_owned(), offset.get().into());
            fields.insert("published_at_ms".to_owned(), block.published_at_ms.into());
            fields.extend(self.partition.map(|number| ("partition".to_owned(), number.into())));
            writeln!(self.out, "{}", Value::Object(fields))?;
            missing_count -= 1;
        }
        Ok(missing_count)
    }
}

fn has_acked(group: &GroupRecord, offset: Offset) -> bool {
    let place = group.acked.partition_point(|range| range.end() <= offset);
    offset < group.acked_floor || group.acked.get(place).is_some_and(|range| range.contains(offset))
}

/// Returns the fields that `skein publish --format json` reads, without the empty ones.
fn fields(wire: &wire::Message) -> Map<String, Value> {
    let Message { body, key, headers, message_id, correlation_id, reply_to, content_type, priority, .. } =
        wire.clone().into();
    let Provenance { amqp_properties, is_tombstone, kafka, .. } = wire.clone().into();
    let text = |text: String| (!text.is_empty()).then(|| Value::from(text));
    let number = |number: u64| (number > 0).then(|| Value::from(number));
    let headers: Map<_, _> = headers.into_iter().map(|(name, value)| (name, bytes_value(&value))).collect();
    let fields = [
        ("body", Some(bytes_value(&body))),
        ("key", (!key.is_empty()).then(|| bytes_value(&key))),
        ("headers", (!headers.is_empty()).then_some(Value::Object(headers))),
        ("message_id", text(message_id)),
        ("correlation_id", text(correlation_id)),
        ("reply_to", text(reply_to)),
        ("content_type", text(content_type)),
        ("ttl_ms", number(wire.ttl_ms)),
        ("delay_ms", number(wire.delay_ms)),
        ("deliver_at_ms", number(wire.deliver_at_ms)),
        ("priority", number(priority.into())),
        ("amqp_properties", amqp_properties.map(|properties| properties.to_string().into())),
        ("tombstone", is_tombstone.then_some(Value::Bool(true))),
        ("kafka_record", kafka.map(|record| record.to_string().into())),
    ];
    fields.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect()
}

/// Returns a string if the bytes are text, otherwise `{"hex": "..."}`.
fn bytes_value(bytes: &[u8]) -> Value {
    let digit = |value: u8| char::from(b"0123456789abcdef"[usize::from(value)]);
    let hex = || bytes.iter().flat_map(|byte| [digit(byte >> 4), digit(byte & 15)]).collect::<String>();
    std::str::from_utf8(bytes).map_or_else(|_| Value::from_iter([("hex", hex())]), Value::from)
}
