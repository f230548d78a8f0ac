//! With default settings, workers that die, fail or are slow destroy no work.
