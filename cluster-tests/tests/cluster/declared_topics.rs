//! Declared topics and their bindings.
