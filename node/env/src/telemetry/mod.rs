//! The node's telemetry: log lines, traces for stderr and for OTLP, and its registry of metrics.

pub mod events;
mod histogram;
mod log_filter;
mod log_limit;
mod message_spans;
mod metrics;
mod otlp;
pub mod profile;
mod traceparent;
mod traces;

use std::{env, io::IsTerminal as _};

pub use histogram::{Histogram, HistogramCounts};
pub use log_limit::LogLimit;
pub use message_spans::PARENTS_PER_BATCH_MAX;
pub use metrics::Metrics;
pub use otlp::OtlpRequests;
pub use traceparent::TraceParent;
pub use traces::{TraceId, Traces};
use tracing_subscriber::{EnvFilter, filter::ParseError, fmt::format::FmtSpan};

/// The batches that are traced. There is one for the process, as there is one subscriber for spans.
pub static TRACES: Traces = Traces::new();

/// The filter if `SKEIN_LOG` is not set: our own messages, the warnings of libraries, and only the errors of openraft.
/// That warns of every vote that it refuses and every peer that it cannot reach, which an election is full of.
const DEFAULT_FILTER: &str = "warn,skein_node=info,openraft=error";

/// The audit log stays on at every level, unless `SKEIN_LOG` names it.
const AUDIT_FILTER: &str = "audit=info";

/// An environment variable that cannot be followed.
#[derive(Debug, thiserror::Error)]
pub enum TelemetryError {
    /// `SKEIN_LOG` is not a filter.
    #[error(
        "SKEIN_LOG={given:?} is no filter ({why}); write as RUST_LOG has it, such as info or skein_node=debug,warn"
    )]
    Filter {
        /// The variable's value.
        given: String,
        /// The parse error.
        why: ParseError,
    },
    /// `SKEIN_LOG_FORMAT` is not a format.
    #[error("SKEIN_LOG_FORMAT={given:?} is no format; write text or json")]
    Format {
        /// The variable's value.
        given: String,
    },
    /// `SKEIN_TRACE_ONE_IN` is not a whole number.
    #[error(
        "SKEIN_TRACE_ONE_IN={given:?} is no whole number; write 1000 to follow one published batch in a thousand"
    )]
    Share {
        /// The variable's value.
        given: String,
    },
}

/// Starts logging. `SKEIN_LOG` filters as `RUST_LOG` does elsewhere; `SKEIN_LOG_FORMAT` is `text` or `json`;
/// `SKEIN_TRACE_ONE_IN` is n to trace one published batch in n; `SKEIN_PROFILE=1` starts the [`profile`].
/// An empty variable counts as unset.
///
/// # Errors
/// If one of these variables is invalid.
pub fn start() -> Result<(), TelemetryError> {
    let given = |name| env::var(name).ok().filter(|value| !value.is_empty());
    let filter = match given("SKEIN_LOG") {
        Some(given) => EnvFilter::try_new(log_filter::with_inner_crates(&given))
            .map_err(|why| TelemetryError::Filter { given, why })?,
        None => EnvFilter::new(DEFAULT_FILTER),
    };
    let names_audit = given("SKEIN_LOG").is_some_and(|given| given.contains("audit="));
    let filter = if names_audit {
        filter
    } else {
        filter.add_directive(AUDIT_FILTER.parse().expect("a valid directive"))
    };
    let is_json = match given("SKEIN_LOG_FORMAT") {
        None => false,
        Some(format) if format == "text" => false,
        Some(format) if format == "json" => true,
        Some(given) => return Err(TelemetryError::Format { given }),
    };
    if given("SKEIN_PROFILE").is_some_and(|given| given != "0") {
        profile::switch_on();
    }
    let one_in = given("SKEIN_TRACE_ONE_IN");
    // The filter lets no other spans through.
    let spans = if one_in.is_some() { FmtSpan::CLOSE } else { FmtSpan::NONE };
    if let Some(given) = one_in {
        TRACES.set_one_in(given.parse().map_err(|_| TelemetryError::Share { given })?);
    }
    let subscriber = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        // Colours are for people; a file or a collector gets plain text.
        .with_ansi(std::io::stderr().is_terminal())
        .with_span_events(spans);
    if is_json {
        subscriber.json().init();
    } else {
        subscriber.init();
    }
    Ok(())
}
