//! Bounds the calls that stay open: streams and long polls.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    net::SocketAddr,
    sync::{Arc, MutexGuard},
};

use futures::StreamExt as _;
use skein_node_env::lock::Mutex;
use skein_proto::schema::node::Reason;

use crate::{Error, ErrorKind, RequestContext, Responses};

/// Counts the open streams of a node and of each client connection, direct or forwarded. Cheap to clone.
#[derive(Clone)]
pub struct StreamLimit {
    streams_max: usize,
    open: Arc<Mutex<StreamCounts>>,
}

#[derive(Default)]
struct StreamCounts {
    total: usize,
    by_connection: BTreeMap<SocketAddr, usize>,
    refused_total: u64,
}

/// One open stream, counted until this is dropped.
pub struct StreamPermit {
    limit: StreamLimit,
    connection: Option<SocketAddr>,
}

impl StreamLimit {
    #[doc(hidden)]
    pub fn new(streams_max: usize) -> Self {
        Self { streams_max, open: Arc::default() }
    }

    /// Returns how many of a node's streams one connection may have.
    pub const fn per_connection(streams_max: usize) -> usize {
        streams_max.div_ceil(2)
    }

    /// Returns how many streams the node takes.
    pub const fn streams_max(&self) -> usize {
        self.streams_max
    }

    /// Returns how many streams are open.
    pub fn open_count(&self) -> usize {
        self.open().total
    }

    /// Returns how many streams were refused.
    pub fn refused_total(&self) -> u64 {
        self.open().refused_total
    }

    /// Counts a stream, or refuses it at once.
    #[doc(hidden)]
    pub fn admit(&self, context: &RequestContext) -> Result<StreamPermit, Error> {
        let connection = context.remote_addr;
        let mut open = self.open();
        let of_connection =
            connection.and_then(|address| open.by_connection.get(&address).copied()).unwrap_or(0);
        let (whose, count) = if of_connection >= Self::per_connection(self.streams_max) {
            ("this connection", of_connection)
        } else if open.total >= self.streams_max {
            ("the node", open.total)
        } else {
            open.total += 1;
            if let Some(address) = connection {
                *open.by_connection.entry(address).or_default() += 1;
            }
            return Ok(StreamPermit { limit: self.clone(), connection });
        };
        open.refused_total += 1;
        let message = format!(
            "{whose} has {count} open streams and long polls, which is its limit; close some, or raise \
             limits.streams_max"
        );
        Err(Error::new(ErrorKind::ResourceExhausted, Reason::TooMany, message))
    }

    fn open(&self) -> MutexGuard<'_, StreamCounts> {
        self.open.lock()
    }
}

impl StreamPermit {
    /// Keeps the permit for as long as the responses live.
    pub fn hold_for<T: Send + 'static>(self, responses: Responses<T>) -> Responses<T> {
        let hold = move |_: &_| {
            let _guard = &self;
        };
        responses.inspect(hold).boxed()
    }
}

impl Drop for StreamPermit {
    fn drop(&mut self) {
        let mut open = self.limit.open();
        open.total -= 1;
        if let Some(Entry::Occupied(mut count)) =
            self.connection.map(|address| open.by_connection.entry(address))
        {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Principal;

    #[test]
    fn one_connection_gets_half_of_the_streams_and_all_get_them_back() {
        let limit = StreamLimit::new(4);
        let admit = |port| {
            limit.admit(&RequestContext::client(Principal::Anonymous, Some(([127, 0, 0, 1], port).into())))
        };
        let refusal = |port| admit(port).err().unwrap().to_string();
        let first = [admit(1).unwrap(), admit(1).unwrap()];
        assert!(refusal(1).starts_with("this connection has 2 open"));
        let others = [admit(2).unwrap(), admit(3).unwrap()];
        assert!(refusal(4).starts_with("the node has 4 open"));
        drop((first, others));
        assert_eq!((limit.open_count(), limit.refused_total(), limit.open().by_connection.len()), (0, 2, 0));
    }
}
