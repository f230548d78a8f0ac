//! Nodes that reach each other through TCP relays fail over as fast as without them.
