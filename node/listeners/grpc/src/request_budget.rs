//! Bounds the bytes of large messages that a node is reading. A message is read whole before anybody looks at it.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc};

use skein_node_env::lock::Mutex;
use skein_node_service::{Error, ErrorKind};
use skein_proto::schema::node::Reason;

/// So many bytes of a connection's calls together are not charged, so others cannot keep out its ordinary requests.
const CONNECTION_FREE_BYTES: usize = 4 << 20;

/// A node's budget, of which one connection gets half. It is charged for each request that has it as an extension.
/// Clones share it.
#[derive(Clone)]
pub struct RequestBudget {
    bytes_max: usize,
    usage: Arc<Mutex<Usage>>,
}

#[derive(Default)]
struct Usage {
    /// The charged bytes.
    bytes: usize,
    /// Includes the free bytes.
    by_connection: BTreeMap<SocketAddr, usize>,
}

/// One call's share of the budget, released on drop.
pub(super) struct Share {
    budget: RequestBudget,
    connection: SocketAddr,
    bytes: usize,
}

impl RequestBudget {
    /// Creates a budget of this many bytes.
    pub fn new(bytes_max: usize) -> Self {
        Self { bytes_max, usage: Arc::default() }
    }

    pub(super) const fn share(self, connection: SocketAddr) -> Share {
        Share { budget: self, connection, bytes: 0 }
    }
}

impl Share {
    /// Changes the share. If it fails, the call must end. A message may exceed a small budget, but only alone.
    pub(super) fn set(&mut self, bytes: usize) -> Result<(), Error> {
        let old = std::mem::replace(&mut self.bytes, bytes);
        if old == bytes {
            return Ok(());
        }
        let RequestBudget { bytes_max, usage } = &self.budget;
        let mut usage = usage.lock();
        let before = usage.by_connection.remove(&self.connection).unwrap_or(0);
        let own = before + bytes - old;
        usage.by_connection.extend((own > 0).then_some((self.connection, own)));
        let charged = own.saturating_sub(CONNECTION_FREE_BYTES);
        usage.bytes = usage.bytes + charged - before.saturating_sub(CONNECTION_FREE_BYTES);
        let is_alone = own == bytes && usage.bytes == charged;
        if bytes < old || charged == 0 || is_alone || (usage.bytes <= *bytes_max && charged <= bytes_max / 2)
        {
            return Ok(());
        }
        let message =
            "the node is reading too many large requests, and nothing was done; retry, or use another node";
        Err(Error::new(ErrorKind::ResourceExhausted, Reason::OverBudget, message))
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        // Giving back cannot fail.
        let _ = self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::{CONNECTION_FREE_BYTES as FREE, *};

    #[test]
    fn one_connection_gets_half_unless_its_call_is_alone() {
        let budget = RequestBudget::new(100);
        let share = |port: u16| budget.clone().share(([127, 0, 0, 1], port).into());
        let mut first = share(1);
        first.set(FREE + 200).unwrap();
        assert!(share(2).set(FREE + 1).is_err() && share(2).set(FREE).is_ok());
        first.set(FREE + 40).unwrap();
        // Another call of the connection has no free bytes of its own.
        assert!(share(1).set(11).is_err() && share(2).set(FREE + 50).is_ok());
        drop(first);
        let usage = budget.usage.lock();
        assert_eq!((usage.bytes, usage.by_connection.len()), (0, 0));
    }
}
