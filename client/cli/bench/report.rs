//! The figures at the end of a measurement.

use std::time::Duration;

use serde_json::{Value, json};
use skein_client::ConfirmError;

use super::{
    latency::Latency, load::Counts, processes::Usage, replay::ReplayStats, replication::Replication,
    tally::Verdict,
};
use crate::output::table;

/// A load below this fraction of `--rate` was limited by more than the timer's precision.
const RATE_REACHED_MIN: f64 = 0.9;

/// The JSON keys that the table shows beside rates and latencies, with their labels and units.
const FIGURES: [(&str, &str, &str); 13] = [
    ("gap_ms_max", "longest gap in confirms", " ms"),
    ("failed", "not confirmed", ""),
    ("lost", "lost", ""),
    ("duplicated", "duplicated", ""),
    ("broker_cpu_us_per_msg", "brokers' CPU", " µs a message"),
    ("broker_rss_mib", "brokers' memory", " MiB"),
    ("written_per_payload", "written to disk", " times the bodies"),
    ("entries_per_msg", "Raft entries", " a message"),
    ("durable_writes_per_msg", "durable writes", " a message"),
    ("tcp_segments_per_msg", "TCP segments", " a message"),
    ("broker_sleeps_per_msg", "brokers' sleeps", " a message"),
    ("replayed_per_s", "replay", " messages/s"),
    ("replayed_mb_per_s", "replay", " MB/s"),
];

/// All results of a measurement.
#[derive(Debug)]
pub(super) struct Report {
    pub(super) measured_for: Duration,
    /// The counts within that time.
    pub(super) counts: Counts,
    pub(super) confirm: Latency,
    pub(super) end_to_end: Latency,
    pub(super) gap_max: Duration,
    /// `None` if nothing was consumed.
    pub(super) verdict: Option<Verdict>,
    /// How many messages were not confirmed, in the warm-up too, and why one of them was not.
    pub(super) failed_count: u64,
    pub(super) failure: Option<ConfirmError>,
    /// `None` if no processes were given.
    pub(super) usage: Option<Usage>,
    pub(super) replication: Replication,
    pub(super) body_bytes: usize,
    /// `None` if there was no replay.
    pub(super) replayed: Option<ReplayStats>,
}

impl Report {
    pub(super) fn lost_count(&self) -> u64 {
        self.verdict.as_ref().map_or(0, |verdict| verdict.lost_count)
    }

    pub(super) fn to_json(&self) -> Value {
        let per_s = |count: u64| rounded(count as f64 / self.measured_for.as_secs_f64(), 0);
        let latency = |latency: &Latency| Value::from_iter(latency.quantiles_ms());
        let mut value = json!({
            "sent_per_s": per_s(self.counts.sent_count),
            "confirmed_per_s": per_s(self.counts.confirmed_count),
            "received_per_s": per_s(self.counts.received_count),
            // Each message is acked as it arrives, and the answer is not awaited.
            "acked_per_s": per_s(self.counts.received_count),
            "confirm_ms": latency(&self.confirm),
            "end_to_end_ms": latency(&self.end_to_end),
            "gap_ms_max": rounded(self.gap_max.as_secs_f64() * 1e3, 3),
            "failed": self.failed_count,
            "lost": self.verdict.as_ref().map(|verdict| verdict.lost_count),
            "duplicated": self.verdict.as_ref().map(|verdict| verdict.duplicated_count),
        });
        if let Some(usage) = &self.usage {
            let confirmed_count = self.counts.confirmed_count.max(1) as f64;
            let payload_bytes = confirmed_count * self.body_bytes as f64;
            value["broker_cpu_us_per_msg"] =
                json!(rounded(usage.cpu.as_secs_f64() * 1e6 / confirmed_count, 3));
            value["broker_rss_mib"] = json!(rounded(usage.rss_bytes_max as f64 / (1 << 20) as f64, 1));
            value["written_per_payload"] = json!(rounded(usage.written_bytes as f64 / payload_bytes, 3));
            let per_message = |count: Option<u64>| {
                count.filter(|_| self.counts.confirmed_count > 0).map(|count| count as f64 / confirmed_count)
            };
            for (key, figure) in [
                ("entries_per_msg", self.replication.entries),
                ("durable_writes_per_msg", self.replication.writes),
                ("tcp_segments_per_msg", per_message(usage.segment_count)),
                ("broker_sleeps_per_msg", per_message(usage.sleep_count)),
            ] {
                if let Some(figure) = figure {
                    // Thousands of messages can share an entry.
                    value[key] = json!(rounded(figure, if figure < 0.1 { 6 } else { 3 }));
                }
            }
        }
        if let Some(ReplayStats { messages, body_bytes, took }) = self.replayed {
            let seconds = took.as_secs_f64();
            value["replayed"] = json!(messages);
            value["replayed_per_s"] = json!(rounded(messages as f64 / seconds, 0));
            value["replayed_mb_per_s"] = json!(rounded(body_bytes as f64 / 1e6 / seconds, 1));
        }
        value
    }

    /// Formats the figures of [`Self::to_json`] as tables.
    pub(super) fn to_text(&self) -> String {
        let value = self.to_json();
        let figure = |key: &str| value[key].as_f64().map(|figure| figure.to_string());
        let row = |label: &str, rate: &str, latency: Option<&Latency>| {
            let quantiles = latency.into_iter().flat_map(Latency::quantiles_ms).map(|(_, ms)| ms.to_string());
            [label.to_owned(), figure(rate).unwrap_or_default()]
                .into_iter()
                .chain(quantiles)
                .collect::<Vec<_>>()
        };
        let mut rates = vec![
            ["", "MESSAGES/S", "MIN MS", "P50", "P95", "P99", "P99.9", "MAX"].map(str::to_owned).to_vec(),
            row("sent", "sent_per_s", None),
            row("confirmed", "confirmed_per_s", Some(&self.confirm)),
        ];
        if self.verdict.is_some() {
            rates.extend([row("received", "received_per_s", Some(&self.end_to_end))]);
        }
        let others = FIGURES
            .into_iter()
            .filter_map(|(key, label, unit)| Some(vec![label.to_owned(), figure(key)? + unit]));
        format!("\n{}\n\n{}", table(&rates), table(&others.collect::<Vec<_>>()))
    }

    /// Returns warnings about misleading results. `rate` is the one that was asked for.
    pub(super) fn warnings(&self, rate: Option<u32>) -> impl Iterator<Item = String> {
        let due_count = |rate: u32| f64::from(rate) * self.measured_for.as_secs_f64();
        // Allow for one message at each end of the measured period.
        let missed =
            rate.filter(|rate| ((self.counts.sent_count + 2) as f64) < due_count(*rate) * RATE_REACHED_MIN);
        let missed = missed.map(|rate| {
            format!(
                "the load stayed below --rate {rate}, so latencies grow with the length of the measurement"
            )
        });
        let failed = self
            .failure
            .as_ref()
            .map(|error| format!("{} messages were not confirmed: {error}", self.failed_count));
        missed.into_iter().chain(failed)
    }
}

fn rounded(value: f64, digits: i32) -> f64 {
    let scale = 10_f64.powi(digits);
    (value * scale).round() / scale
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report() -> Report {
        let mut confirm = Latency::default();
        (1..=1_000).for_each(|us| confirm.record_ns(us * 1_000));
        Report {
            measured_for: Duration::from_secs(2),
            counts: Counts { sent_count: 1_000, confirmed_count: 1_000, received_count: 900 },
            confirm,
            end_to_end: Latency::default(),
            gap_max: Duration::from_millis(7),
            verdict: Some(Verdict { lost_count: 1, duplicated_count: 2 }),
            failed_count: 0,
            failure: None,
            usage: Some(Usage {
                cpu: Duration::from_millis(4),
                rss_bytes_max: 3 << 20,
                written_bytes: 310_000,
                sleep_count: Some(6_500),
                segment_count: None,
            }),
            replication: Replication { entries: Some(0.000_25), writes: None },
            body_bytes: 100,
            replayed: Some(ReplayStats {
                messages: 500,
                body_bytes: 50_000_000,
                took: Duration::from_millis(250),
            }),
        }
    }

    #[test]
    fn rates_are_per_second_and_latencies_in_milliseconds() {
        let value = report().to_json();
        assert_eq!(value["confirmed_per_s"], 500.0);
        assert_eq!(value["gap_ms_max"], 7.0);
        assert_eq!((&value["lost"], &value["duplicated"]), (&json!(1), &json!(2)));
        let p50 = value["confirm_ms"]["p50"].as_f64().unwrap();
        assert!((0.499..=0.501).contains(&p50), "{p50}");
    }

    #[test]
    fn the_table_has_the_same_figures_and_none_that_were_not_measured() {
        let words = |report: Report| report.to_text().split_whitespace().collect::<Vec<_>>().join(" ");
        let text = words(report());
        for part in
            ["confirmed 500 0.001 0.5 0.95", "received 450", "confirms 7 ms", "lost 1", "replay 200 MB/s"]
        {
            assert!(text.contains(part), "{part}: {text}");
        }
        let alone = words(Report { verdict: None, usage: None, ..report() });
        assert!(["received", "lost", "CPU"].into_iter().all(|part| !alone.contains(part)), "{alone}");
    }

    #[test]
    fn a_rate_that_was_not_reached_is_pointed_out() {
        assert_eq!([None, Some(520), Some(600)].map(|rate| report().warnings(rate).count()), [0, 0, 1]);
    }

    #[test]
    fn a_replay_has_its_own_rates() {
        let value = report().to_json();
        assert_eq!((&value["replayed_per_s"], &value["replayed_mb_per_s"]), (&json!(2_000.0), &json!(200.0)));
        assert!(Report { replayed: None, ..report() }.to_json().get("replayed").is_none());
    }

    #[test]
    fn counters_that_could_not_be_read_are_absent() {
        let (value, text) = (report().to_json(), report().to_text());
        assert_eq!(value["entries_per_msg"], 0.000_25);
        assert_eq!(value["broker_sleeps_per_msg"], 6.5);
        assert_eq!([value.get("durable_writes_per_msg"), value.get("tcp_segments_per_msg")], [None, None]);
        assert!(text.contains("6.5 a message") && !text.contains("TCP"), "{text}");
    }

    #[test]
    fn broker_figures_are_per_confirmed_message() {
        let value = report().to_json();
        assert_eq!(value["broker_cpu_us_per_msg"], 4.0);
        assert_eq!(value["broker_rss_mib"], 3.0);
        assert_eq!(value["written_per_payload"], 3.1);
        assert!(Report { usage: None, ..report() }.to_json().get("broker_rss_mib").is_none());
    }
}
