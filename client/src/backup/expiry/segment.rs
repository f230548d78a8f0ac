//! Finds the messages of a Kafka topic or a stream that are past its maximum age, but stay in its active segment.

use std::collections::VecDeque;

use skein_proto::{
    arguments::StreamLimits,
    storage::{BackupBlock, Overflow, Retention, Settings},
};

/// Kafka's defaults of `segment.bytes` and `segment.ms`.
const BYTES_DEFAULT: u64 = 1 << 30;
const AGE_MS_DEFAULT: u64 = 7 * 24 * 60 * 60 * 1_000;

/// The newest blocks of a partition so far.
#[derive(Debug, Default)]
pub(super) struct ActiveSegment {
    bytes_max: u64,
    age_ms: u64,
    /// A topic's blocks expire together, with the newest one. A stream's stay.
    expires: bool,
    total_bytes: u64,
    /// For each too-old block in the segment: the number of bytes before it, and its number of too-old messages.
    /// `bytes_max` bounds the length.
    old: VecDeque<(u64, u64)>,
    is_newest_old: bool,
}

impl ActiveSegment {
    /// `None` unless the maximum age comes from a topic's `retention.ms`, or from a stream's declaration.
    pub(super) fn of(settings: &Settings) -> Option<Self> {
        let is_spared = settings.retention() == Retention::Limits
            && settings.overflow() == Overflow::DropOldest
            && !settings.limits_spare_leased;
        Self::of_topic(settings).or_else(|| Self::of_stream(settings)).filter(|_| is_spared)
    }

    fn of_topic(settings: &Settings) -> Option<Self> {
        let number = |name: &str| settings.kafka_config.get(name)?.parse::<u64>().ok();
        let bytes = number("internal.segment.bytes").or_else(|| number("segment.bytes"));
        let max_lag_ms = number("max.compaction.lag.ms").filter(|_| settings.compaction.is_some());
        (settings.murmur2 && settings.max_age_ms == number("retention.ms")?.max(1)).then(|| Self {
            bytes_max: bytes.unwrap_or(BYTES_DEFAULT),
            age_ms: number("segment.ms").unwrap_or(AGE_MS_DEFAULT).min(max_lag_ms.unwrap_or(u64::MAX)),
            expires: true,
            ..Self::default()
        })
    }

    fn of_stream(settings: &Settings) -> Option<Self> {
        let declaration = settings.declaration.as_ref()?;
        let limits = StreamLimits::of(&declaration.arguments, &declaration.policy)?;
        (limits.max_age_ms == Some(settings.max_age_ms)).then(|| Self {
            bytes_max: limits.segment_bytes,
            age_ms: u64::MAX,
            ..Self::default()
        })
    }

    /// Adds the next block, in which `old_count` messages are too old. Returns how many too-old messages leave the
    /// segment.
    pub(super) fn add(&mut self, block: &BackupBlock, old_count: u64, now_ms: u64) -> u64 {
        let mut left_count = 0;
        self.is_newest_old = old_count > 0;
        if block.published_at_ms.saturating_add(self.age_ms) <= now_ms {
            left_count = old_count;
        } else if old_count > 0 {
            self.old.push_back((self.total_bytes, old_count));
        }
        self.total_bytes += block.batch.len().max(1) as u64;
        while let Some(&(bytes_before, count)) = self.old.front()
            && self.total_bytes - bytes_before > self.bytes_max
        {
            self.old.pop_front();
            left_count += count;
        }
        left_count
    }

    /// Returns how many messages expire with the segment, after the partition's last block.
    pub(super) fn finish(self) -> u64 {
        if self.expires && self.is_newest_old { self.old.iter().map(|(_, count)| count).sum() } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_messages_stay_while_they_fit_the_segment_and_its_newest_is_young() {
        let config = [("retention.ms", "10"), ("segment.bytes", "30"), ("segment.ms", "100")];
        let settings = Settings {
            murmur2: true,
            max_age_ms: 10,
            retention: Retention::Limits.into(),
            overflow: Overflow::DropOldest.into(),
            kafka_config: config
                .iter()
                .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
                .collect(),
            ..Settings::default()
        };
        let expired = |ages_ms: &[u64]| {
            let mut segment = ActiveSegment::of(&settings).unwrap();
            let mut count = 0;
            for age_ms in ages_ms {
                let (published_at_ms, batch) = (1_000 - age_ms, vec![0_u8; 10].into());
                let block = BackupBlock { published_at_ms, batch, ..BackupBlock::default() };
                count += segment.add(&block, u64::from(*age_ms >= 10), 1_000);
            }
            count + segment.finish()
        };
        assert_eq!(expired(&[50, 50, 5]), 0);
        assert_eq!(expired(&[50, 50, 50, 5]), 1);
        assert_eq!(expired(&[100, 50, 5]), 1);
        assert_eq!(expired(&[50, 50, 50]), 3);
        assert!(ActiveSegment::of(&Settings { max_age_ms: 20, ..settings.clone() }).is_none());
    }
}
