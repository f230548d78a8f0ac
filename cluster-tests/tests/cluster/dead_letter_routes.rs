//! Dead letters that are routed through topics.
