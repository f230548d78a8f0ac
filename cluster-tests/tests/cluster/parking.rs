//! Messages that exhaust their attempts are parked, and every drop is counted.
