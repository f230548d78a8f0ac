//! What depends on which messages are ready: polls, limits, discards and priorities.
