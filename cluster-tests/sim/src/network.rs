//! TCP between simulated hosts. A cut link delays data, as retransmission does, and loses none.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    fmt, io, mem,
    net::SocketAddr,
    pin::Pin,
    sync::{Arc, Mutex},
    task::{Context, Poll, Waker},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use futures::{FutureExt as _, future::BoxFuture};
use skein_client::connector::{Connecting, Connector};
use skein_node_env::net::{Listener, Network, Socket};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::mpsc,
    time,
};

use crate::{
    lock,
    meter::{self, Measure},
    system, trace,
};

/// A node's id, or [`CLIENTS`].
pub(crate) type Host = u8;

/// The host of all clients.
pub(crate) const CLIENTS: Host = 100;

/// Faults and the timeline add this to a node's id for each site before its own.
pub(crate) const HOSTS_PER_SITE: Host = 10;

/// The bytes that may be unread in one direction before a write waits.
const WINDOW_BYTES: usize = 128 << 10;

const SYN_RETRY: Duration = Duration::from_millis(100);

/// The network as one host sees it.
#[derive(Clone, Default)]
pub(crate) struct Interface {
    host: Host,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// The greatest latency from one host to another. Without an entry, that direction is cut.
    links: BTreeMap<(Host, Host), Duration>,
    /// A fixed delay for each direction, which is added to the latency without jitter.
    delays: BTreeMap<(Host, Host), Duration>,
    listeners: BTreeMap<SocketAddr, mpsc::UnboundedSender<Accepted>>,
    /// The connection ends, by id. The ids of a connection's two ends differ in their lowest bit.
    ends: BTreeMap<u64, End>,
    /// The ends that may have segments in flight. A large cluster has thousands of idle ones.
    busy: BTreeSet<u64>,
    next_id: u64,
}

type Accepted = (Box<dyn Socket>, SocketAddr);

/// One end of a connection, with the segments in flight to it.
#[derive(Default)]
struct End {
    /// The remote host and the local host.
    link: (Host, Host),
    in_flight: VecDeque<(Duration, Segment)>,
    received: BytesMut,
    unread_bytes: usize,
    has_fin: bool,
    is_reset: bool,
    is_dropped: bool,
    resets_on_drop: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

#[derive(Hash)]
enum Segment {
    Data(Bytes),
    Fin,
    Reset,
}

struct Stream {
    id: u64,
    state: Arc<Mutex<State>>,
}

struct Port {
    address: SocketAddr,
    backlog: mpsc::UnboundedReceiver<Accepted>,
}

/// Returns a host's address, in an IP range that is reserved for documentation.
pub(crate) fn address(host: Host, port: u16) -> SocketAddr {
    ([192, 0, 2, host], port).into()
}

impl Interface {
    pub(crate) fn of(&self, host: Host) -> Self {
        Self { host, state: Arc::clone(&self.state) }
    }

    pub(crate) fn set_links(&self, links: BTreeMap<(Host, Host), Duration>) {
        lock(&self.state).links = links;
    }

    pub(crate) fn set_delays(&self, delays: BTreeMap<(Host, Host), Duration>) {
        lock(&self.state).delays = delays;
    }

    /// Drops the segments in flight on this host's connections. Each end receives a reset as soon as its link allows.
    pub(crate) fn reset_connections(&self) {
        let state = &mut *lock(&self.state);
        for (id, end) in
            state.ends.iter_mut().filter(|(_, end)| [end.link.0, end.link.1].contains(&self.host))
        {
            state.busy.insert(*id);
            end.in_flight = [(system::now(), Segment::Reset)].into();
        }
    }

    /// Drops this host's outgoing segments, including FINs. The remote ends notice only when they send something.
    pub(crate) fn lose_outgoing(&self) {
        lock(&self.state)
            .ends
            .values_mut()
            .filter(|end| end.link.0 == self.host)
            .for_each(|end| end.in_flight.clear());
    }

    /// Delivers the segments that are due, on all links.
    pub(crate) fn deliver(&self) {
        let (state, now, mut refused) = (&mut *lock(&self.state), system::now(), Vec::new());
        for id in mem::take(&mut state.busy) {
            let Some(end) = state.ends.get_mut(&id) else { continue };
            while let Some((_, segment)) =
                end.in_flight.pop_front_if(|(due, _)| *due <= now && state.links.contains_key(&end.link))
            {
                trace::hash((id, &segment));
                match segment {
                    Segment::Data(bytes) if end.is_dropped => {
                        end.unread_bytes -= bytes.len();
                        refused.push(id);
                    }
                    Segment::Data(_) if end.is_reset => {}
                    Segment::Data(bytes) => end.received.extend_from_slice(&bytes),
                    Segment::Fin => end.has_fin = true,
                    Segment::Reset => end.is_reset = true,
                }
                [end.reader.take(), end.writer.take()].into_iter().flatten().for_each(Waker::wake);
            }
            state.busy.extend(end.in_flight.front().map(|_| id));
        }
        refused.into_iter().for_each(|id| state.send(id, Segment::Reset));
    }

    async fn handshake(&self, to: SocketAddr) -> io::Result<Box<dyn Socket>> {
        let other = (0..=CLIENTS)
            .find(|host| address(*host, to.port()) == to)
            .ok_or(io::ErrorKind::HostUnreachable)?;
        let links = [(other, self.host), (self.host, other)];
        loop {
            let round_trip: Option<Duration> =
                links.iter().map(|link| lock(&self.state).latency(*link)).sum();
            time::sleep(round_trip.unwrap_or(SYN_RETRY)).await;
            if round_trip.is_some() {
                break;
            }
        }
        let mut state = lock(&self.state);
        let backlog = state.listeners.get(&to).cloned().ok_or(io::ErrorKind::ConnectionRefused)?;
        let [near, far] = links.map(|link| {
            let id = state.next_id;
            state.next_id += 1;
            state.ends.insert(id, End { link, ..End::default() });
            Box::new(Stream { id, state: Arc::clone(&self.state) })
        });
        drop(state);
        backlog
            .send((far, address(self.host, near.id as u16)))
            .map_err(|_| io::ErrorKind::ConnectionRefused)?;
        Ok(near)
    }
}

impl State {
    fn latency(&self, link: (Host, Host)) -> Option<Duration> {
        self.links.get(&link).map(|max| rand::random_range(*max / 2..=*max))
    }

    fn end(&mut self, id: u64) -> &mut End {
        self.ends.get_mut(&id).expect("both ends stay until both are dropped")
    }

    fn send(&mut self, from: u64, segment: Segment) {
        let link = self.ends[&(from ^ 1)].link;
        let delay = self.delays.get(&link).copied().unwrap_or_default();
        let due = system::now() + self.latency(link).unwrap_or_default() + delay;
        self.end(from ^ 1).in_flight.push_back((due, segment));
        self.busy.insert(from ^ 1);
    }
}

impl Network for Interface {
    fn listen(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        Box::pin(async move {
            let listeners = &mut lock(&self.state).listeners;
            if listeners.get(&address).is_some_and(|backlog| !backlog.is_closed()) {
                return Err(io::ErrorKind::AddrInUse.into());
            }
            let (sender, backlog) = mpsc::unbounded_channel();
            listeners.insert(address, sender);
            Ok(Box::new(Port { address, backlog }) as _)
        })
    }

    fn connect<'a>(
        &'a self,
        address: &'a str,
        timeout: Duration,
    ) -> BoxFuture<'a, io::Result<Box<dyn Socket>>> {
        async move { time::timeout(timeout, self.handshake(address.parse().map_err(io::Error::other)?)).await? }.boxed()
    }
}

impl Connector for Interface {
    fn connect(&self, address: String, timeout: Duration) -> Connecting {
        let interface = self.clone();
        Box::pin(async move { Ok(Box::new(Network::connect(&interface, &address, timeout).await?) as _) })
    }
}

impl fmt::Debug for Interface {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "host {}", self.host)
    }
}

impl Listener for Port {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<Accepted>> {
        async { Ok(self.backlog.recv().await.ok_or(io::ErrorKind::NetworkDown)?) }.boxed()
    }

    fn local_addr(&self) -> SocketAddr {
        self.address
    }
}

impl Socket for Stream {
    fn reset_on_drop(&self) {
        lock(&self.state).end(self.id).resets_on_drop = true;
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut state = lock(&self.state);
        let end = state.end(self.id);
        if end.received.is_empty() && !end.has_fin {
            end.reader = Some(cx.waker().clone());
            return if end.is_reset {
                Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()))
            } else {
                Poll::Pending
            };
        }
        let count = end.received.len().min(buffer.remaining());
        buffer.put_slice(&end.received.split_to(count));
        end.unread_bytes -= count;
        if let Some(writer) = state.end(self.id ^ 1).writer.take() {
            writer.wake();
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let mut state = lock(&self.state);
        if state.end(self.id).is_reset {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        let unread_bytes = &mut state.end(self.id ^ 1).unread_bytes;
        if *unread_bytes == WINDOW_BYTES {
            state.end(self.id).writer = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let count = bytes.len().min(WINDOW_BYTES - *unread_bytes);
        *unread_bytes += count;
        meter::add(Measure::Sends, 1);
        meter::add(Measure::SentBytes, count);
        state.send(self.id, Segment::Data(Bytes::copy_from_slice(&bytes[..count])));
        Poll::Ready(Ok(count))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        lock(&self.state).send(self.id, Segment::Fin);
        Poll::Ready(Ok(()))
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        let mut state = lock(&self.state);
        let end = state.end(self.id);
        end.is_dropped = true;
        let last = if end.resets_on_drop || !end.received.is_empty() { Segment::Reset } else { Segment::Fin };
        end.unread_bytes -= end.received.len();
        end.received.clear();
        state.send(self.id, last);
        if state.end(self.id ^ 1).is_dropped {
            state.ends.remove(&self.id);
            state.ends.remove(&(self.id ^ 1));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use skein_node_env::net::Tcp;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;
    use crate::process::Process;

    async fn behaves_like_tcp(network: &dyn Network, at: SocketAddr) {
        let mut port = network.listen(at).await.unwrap();
        assert_eq!(network.listen(port.local_addr()).await.err().unwrap().kind(), io::ErrorKind::AddrInUse);
        let at = port.local_addr().to_string();
        let connect = || network.connect(&at, Duration::from_secs(60));

        let (mut near, mut far) = (connect().await.unwrap(), port.accept().await.unwrap().0);
        let (sent, mut received): (Vec<u8>, _) =
            ((0..251).cycle().take(3 * WINDOW_BYTES).collect(), Vec::new());
        let sending = async { near.write_all(&sent).await.and(near.shutdown().await) };
        tokio::try_join!(sending, far.read_to_end(&mut received)).unwrap();
        assert!(received == sent);
        far.write_u8(7).await.unwrap();
        assert_eq!(near.read_u8().await.unwrap(), 7, "the other direction stays open");
        drop(near);
        while far.write_all(&sent).await.is_ok() {}

        let mut near = connect().await.unwrap();
        port.accept().await.unwrap().0.reset_on_drop();
        assert_eq!(near.read_u8().await.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
        drop(port);
        assert_eq!(connect().await.err().unwrap().kind(), io::ErrorKind::ConnectionRefused);
    }

    #[tokio::test]
    async fn the_real_network_passes() {
        behaves_like_tcp(&Tcp, ([127, 0, 0, 1], 0).into()).await;
    }

    #[test]
    fn the_simulated_network_passes() {
        system::take_over(1);
        let (network, process) = (Interface::default(), Process::new());
        network.set_links([((0, 0), 5 * system::TICK)].into());
        let mut test = pin!(behaves_like_tcp(&network, address(0, 1)));
        while process.step(test.as_mut()).is_none() {
            assert!(system::now() < Duration::from_secs(1), "it hangs");
            system::tick();
            network.deliver();
        }
    }
}
