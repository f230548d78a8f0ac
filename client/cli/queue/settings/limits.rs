//! Explains which settings nodes refuse, in the names and units of the options.

use std::time::Duration;

use skein_client::{Parking, limits};

use super::{OverflowArg, RetentionArg, SettingsArgs};
use crate::{
    output::span,
    queue::{create::CreateArgs, extra::PartitionerArg},
};

const SECOND: Duration = Duration::from_secs(1);
const HOUR: Duration = Duration::from_secs(3_600);
const DAY: Duration = Duration::from_secs(86_400);
const YEAR: Duration = Duration::from_millis(limits::DELAY_MS_MAX);

/// The largest factor by which nodes let a redelivery delay grow.
const MULTIPLIER_MAX: u32 = 100;

/// Checks all the settings of a queue, each by itself and together.
pub(crate) fn check(args: &CreateArgs) -> Result<(), String> {
    let (given, extra) = (&args.settings, &args.settings.extra);
    check_ranges(given)?;
    // Kafka's `retention.ms` has no upper limit.
    if extra.kafka_config.iter().all(|(name, _)| name != "retention.ms") {
        check_span("max-age", given.max_age, Duration::ZERO, YEAR)?;
    }
    let keeps_acked = given.retention == Some(RetentionArg::Limits);
    let has_limit = given.max_messages.or(given.max_bytes).is_some();
    let has_partitions = given.partitions.is_some();
    let refusals = [
        (
            given.max_age.is_some() && !keeps_acked,
            "--max-age needs --retention limits; --message-ttl gives up messages that nobody takes in time",
        ),
        (extra.compaction && !keeps_acked, "--compaction needs --retention limits"),
        (
            extra.compaction && extra.limits_spare_leased,
            "--compaction and --limits-spare-leased do not go together",
        ),
        (
            given.overflow == Some(OverflowArg::DropOldest) && !keeps_acked && !has_limit,
            "--overflow drop-oldest needs --max-messages or --max-bytes",
        ),
        (
            given.redelivery_delay_max.is_some_and(|max| given.redelivery_delay > Some(max)),
            "--redelivery-delay is longer than --redelivery-delay-max",
        ),
        (has_partitions && given.expires.is_some(), "--partitions and --expires do not go together"),
        (
            has_partitions && args.colocated_with.is_some(),
            "--partitions and --colocated-with do not go together",
        ),
        (!has_partitions && args.partitioner != PartitionerArg::Jump, "--partitioner needs --partitions"),
    ];
    refusals.into_iter().find(|(applies, _)| *applies).map_or(Ok(()), |(_, why)| Err(why.to_owned()))
}

/// Checks the range of each setting, independently of the others.
pub(in crate::queue) fn check_ranges(given: &SettingsArgs) -> Result<(), String> {
    let parking = match given.parking {
        Some(Parking::For(time)) => Some(time),
        _ => None,
    };
    check_span("lease", given.lease, SECOND / 10, DAY)?;
    check_span("redelivery-delay", given.redelivery_delay, Duration::ZERO, DAY)?;
    check_span("redelivery-delay-max", given.redelivery_delay_max, Duration::ZERO, DAY)?;
    check_span("message-ttl", given.message_ttl, Duration::ZERO, YEAR)?;
    check_span("expires", given.expires, 5 * SECOND, YEAR)?;
    check_span("dedup-window", given.dedup_window, Duration::ZERO, HOUR)?;
    check_span("parking", parking, SECOND, YEAR)?;
    let counts = [
        ("redelivery-delay-multiplier", given.redelivery_delay_multiplier, MULTIPLIER_MAX),
        ("lower-priority-percent", given.lower_priority_percent, limits::LOWER_PRIORITY_PERCENT_MAX),
        ("partitions", given.partitions, limits::PARTITIONS_MAX),
    ];
    counts.into_iter().try_for_each(|(option, count, max)| match count {
        Some(count) if count > max => Err(format!("--{option} is {count}; give at most {max}")),
        _ => Ok(()),
    })
}

fn check_span(option: &str, given: Option<Duration>, min: Duration, max: Duration) -> Result<(), String> {
    let Some(given) = given.filter(|given| !(min..=max).contains(given)) else { return Ok(()) };
    let from = if min.is_zero() { "at most".to_owned() } else { format!("{} to", span(min)) };
    Err(format!("--{option} is {}; give {from} {}", span(given), span(max)))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Create {
        #[command(flatten)]
        args: CreateArgs,
    }

    #[test]
    fn refusals_name_options_and_their_units() {
        let check =
            |line: &str| check(&Create::parse_from(["skein"].into_iter().chain(line.split(' '))).args);
        for (line, refusal) in [
            ("--lease 50ms", "--lease is 50ms; give 100ms to 1d"),
            ("--dedup-window 2h", "--dedup-window is 2h; give at most 1h"),
            ("--partitions 4097", "--partitions is 4097; give at most 4096"),
            ("--compaction", "--compaction needs --retention limits"),
            ("--retention limits --max-age 400d", "--max-age is 400d; give at most 366d"),
        ] {
            assert_eq!(check(line).unwrap_err(), refusal);
        }
        for line in [
            "--lease 100ms --redelivery-delay 2h --lower-priority-percent 0",
            "--retention limits --max-age 400d --kafka-config retention.ms=1 --overflow drop-oldest",
        ] {
            assert_eq!(check(line), Ok(()));
        }
    }
}
