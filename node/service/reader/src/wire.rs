//! Validates the requests on a consume stream, and converts answers to their wire form.

use skein_node_core::{
    dispatch::{Claim, ConsumerId, Credit, GroupKey, GroupRun},
    offsets::{OffsetRange, OffsetSet},
};
use skein_node_service_base::{Error, durations::check_duration, errors, response_size};
use skein_node_shard::{Annotate, ReportedErrors, SettleError, SettleItem, SettleKind, UnsettledRange};
use skein_proto::{
    ids::{GroupId, Offset, QueueId},
    limits,
    schema::node::{
        Credit as CreditRequest, GroupRun as RunRequest, OffsetRange as RangeRequest, Resume, SettleFailure,
        SettleResult, StreamExtend, StreamNack, StreamSettle,
    },
};

/// The credit of a consumer that names none.
pub(super) const CREDIT_DEFAULT: Credit = Credit { messages: 1_000, bytes: 8 << 20 };

pub(super) fn settle_items(consumer: ConsumerId, settle: StreamSettle) -> Result<Vec<SettleItem>, Error> {
    let ranges = settle.acks.len() + settle.nacks.len() + settle.extends.len();
    check_settle_count(ranges)?;
    let item = |range: RangeRequest, kind| {
        let range = OffsetRange::new(Offset::new(range.first), u64::from(range.count));
        SettleItem { consumer, range, kind }
    };
    let acks = settle.acks.into_iter().map(|range| Ok(item(range, SettleKind::Ack)));
    let nacks = settle.nacks.into_iter().filter(|nack| !nack.release).map(|nack| {
        let kind = returned(nack.delay_ms, nack.reject)?;
        Ok(item(nack.offsets.unwrap_or_default(), kind))
    });
    // A message may be extended and acked at once: in this order, both take effect.
    let extends = extensions(consumer, settle.extends)?.into_iter().map(Ok);
    extends.chain(acks).chain(nacks).collect()
}

/// Returns the releases, which [`settle_items`] leaves out.
pub(super) fn releases(
    consumer: ConsumerId,
    nacks: &[StreamNack],
) -> Result<Vec<(ConsumerId, OffsetRange)>, Error> {
    let release = |nack: &StreamNack| {
        if nack.reject || nack.delay_ms.is_some() || !nack.error.is_empty() {
            let message =
                "a released message returns at once and has not failed; leave out delay_ms, reject and error";
            return Err(errors::invalid_setting(message));
        }
        let RangeRequest { first, count } = nack.offsets.unwrap_or_default();
        Ok((consumer, OffsetRange::new(Offset::new(first), count.into())))
    };
    nacks.iter().filter(|nack| nack.release).map(release).collect()
}

pub(super) fn reported_errors(settle: &StreamSettle) -> ReportedErrors {
    let mut errors = ReportedErrors::default();
    for nack in &settle.nacks {
        let RangeRequest { first, count } = nack.offsets.unwrap_or_default();
        let range = OffsetRange::new(Offset::new(first), count.into());
        errors.add(range, &nack.error);
        let is_excused = nack.excused && !nack.release;
        if is_excused || !nack.annotations.is_empty() {
            let values = Annotate::fitting(&nack.annotations);
            let is_cut = values.len() < nack.annotations.len();
            errors.annotations.push(Annotate { range, values, is_cut, is_excused, is_rejected: nack.reject });
        }
    }
    errors
}

/// Returns the extensions of leases. Where some overlap, the last one counts, so that no message is looked at twice.
fn extensions(consumer: ConsumerId, extends: Vec<StreamExtend>) -> Result<Vec<SettleItem>, Error> {
    let mut seen = OffsetSet::new();
    let mut items = Vec::new();
    for StreamExtend { offsets, lease_ms } in extends.into_iter().rev() {
        let kind = SettleKind::Extend { lease_ms: check_duration("lease_ms", lease_ms)? };
        let RangeRequest { first, count } = offsets.unwrap_or_default();
        let range = OffsetRange::new(Offset::new(first), count.into());
        items.extend(seen.gaps(range).map(|range| SettleItem { consumer, range, kind }));
        seen.insert(range);
    }
    Ok(items)
}

pub(super) fn settle_result(
    (settle_id, outcome): (u64, Result<Vec<UnsettledRange>, SettleError>),
) -> SettleResult {
    let mut failures = match outcome {
        Ok(unsettled) => unsettled.into_iter().map(settle_failure).collect(),
        Err(error) => {
            // The whole settlement failed: a missing range stands for all of it.
            let refusal = errors::from_settle(error);
            let reason = match error {
                SettleError::Ended => skein_proto::schema::node::Reason::NoLeader,
                SettleError::OutcomeUnknown => skein_proto::schema::node::Reason::OutcomeUnknown,
            };
            vec![SettleFailure {
                offsets: None,
                reason: reason.into(),
                message: refusal.message().to_owned(),
            }]
        }
    };
    response_size::failures(&mut failures, |failure| &mut failure.message);
    SettleResult { settle_id, failures }
}

fn settle_failure(unsettled: UnsettledRange) -> SettleFailure {
    let (reason, message) = errors::refusal(unsettled.refusal);
    SettleFailure {
        offsets: Some(RangeRequest {
            first: unsettled.range.first.get(),
            // The client's own ranges have counts of u32.
            count: u32::try_from(unsettled.range.count).unwrap_or(u32::MAX),
        }),
        reason: reason.into(),
        message: message.to_owned(),
    }
}

pub(super) fn claim(resume: Resume) -> Result<Claim, Error> {
    let Resume { held, group_consumers, consumer_id, run, returned } = resume;
    let run = run.map(|RunRequest { queue_id, group_id, seek_count }| GroupRun {
        key: GroupKey { queue: QueueId::new(queue_id), group: GroupId::new(group_id) },
        seek_count,
    });
    // Ranges may overlap; each message is looked at once.
    let held: OffsetSet = ranges("resume.held", held)?.into_iter().collect();
    let held = held.iter().collect();
    let (returned, attempts): (Vec<_>, Vec<_>) =
        returned.into_iter().map(|back| (back.offsets.unwrap_or_default(), back.attempt)).unzip();
    let returned = ranges("resume.returned", returned)?.into_iter().zip(attempts);
    let returned = returned.filter(|(_, attempt)| *attempt > 0).collect();
    Ok(Claim { held, returned, group_consumers, before: ConsumerId::new(consumer_id), run })
}

pub(super) fn run_request(run: GroupRun) -> RunRequest {
    let GroupRun { key: GroupKey { queue, group }, seek_count } = run;
    RunRequest { queue_id: queue.get(), group_id: group.get(), seek_count }
}

/// Checks and converts ranges of messages that a client names.
pub(super) fn ranges(field: &str, held: Vec<RangeRequest>) -> Result<Vec<OffsetRange>, Error> {
    if held.len() > limits::RESUME_RANGES_MAX {
        let (count, max) = (held.len(), limits::RESUME_RANGES_MAX);
        let message = format!("{field} has {count} ranges, and {max} is the most; name fewer");
        return Err(errors::invalid_setting(message));
    }
    let range = |range: RangeRequest| OffsetRange::new(Offset::new(range.first), u64::from(range.count));
    Ok(held.into_iter().map(range).collect())
}

/// Splits a range into as many parts as a client's u32 counts need.
pub(super) fn range_requests(range: OffsetRange) -> impl Iterator<Item = RangeRequest> {
    let step = u64::from(u32::MAX);
    (0..range.count.div_ceil(step)).map(move |part| RangeRequest {
        first: range.first.get() + part * step,
        count: u32::try_from((range.count - part * step).min(step)).unwrap_or(u32::MAX),
    })
}

pub(super) fn check_credit(credit: CreditRequest) -> Result<Credit, Error> {
    let CreditRequest { messages, bytes } = credit;
    if messages > limits::CREDIT_MESSAGES_MAX {
        let max = limits::CREDIT_MESSAGES_MAX;
        return Err(errors::invalid_setting(format!("credit.messages is {messages}; {max} is the most")));
    }
    Ok(Credit { messages, bytes: if bytes == 0 { CREDIT_DEFAULT.bytes } else { bytes } })
}

pub(super) fn check_settle_count(count: usize) -> Result<(), Error> {
    if count > limits::SETTLE_RANGES_MAX {
        let max = limits::SETTLE_RANGES_MAX;
        let message = format!("the settlement has {count} parts, and {max} is the most; send several");
        return Err(errors::invalid_setting(message));
    }
    Ok(())
}

/// Returns how to settle a message that a consumer does not ack.
pub(super) fn returned(delay_ms: Option<u32>, reject: bool) -> Result<SettleKind, Error> {
    if !reject {
        return Ok(SettleKind::Nack { delay_ms: check_delay(delay_ms)? });
    }
    if delay_ms.is_some() {
        let message = "a message that is rejected is not delivered again; leave out delay_ms, or reject";
        return Err(errors::invalid_setting(message));
    }
    Ok(SettleKind::Reject)
}

fn check_delay(delay_ms: Option<u32>) -> Result<Option<u32>, Error> {
    delay_ms.map(|delay_ms| check_duration("delay_ms", delay_ms)).transpose()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_extensions_that_overlap_the_last_one_counts() {
        let extend =
            |first, count, lease_ms| StreamExtend { offsets: Some(RangeRequest { first, count }), lease_ms };
        let extends = vec![extend(0, 10, 1), extend(4, 2, 2), extend(5, 10, 3)];
        let items = extensions(ConsumerId::new(1), extends).unwrap();
        let items: Vec<_> = items
            .iter()
            .map(|item| match item.kind {
                SettleKind::Extend { lease_ms } => (item.range.first.get(), item.range.count, lease_ms),
                other => panic!("{other:?}"),
            })
            .collect();
        assert_eq!(items, [(5, 10, 3), (4, 1, 2), (0, 4, 1)]);
    }

    #[test]
    fn a_release_is_combined_with_nothing() {
        let release = || StreamNack { release: true, ..StreamNack::default() };
        let nacks = [
            release(),
            StreamNack { reject: true, ..release() },
            StreamNack { delay_ms: Some(0), ..release() },
            StreamNack { error: "failed".to_owned(), ..release() },
        ];
        assert_eq!(
            nacks.map(|nack| releases(ConsumerId::new(1), &[nack]).is_ok()),
            [true, false, false, false]
        );
    }
}
