//! A connection to a peer through a third node, as a gRPC stream of chunks. HTTP/2's flow control bounds its buffers.

use std::io;

use bytes::BytesMut;
use futures::{Stream, StreamExt as _, stream};
use skein_node_env::tasks;
use skein_proto::{
    ids::NodeId,
    schema::peer::{RelayChunk, links_client::LinksClient},
};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream};
use tonic::{Streaming, service::interceptor::InterceptedService, transport::Channel};

use crate::identity_check::IdentityStamp;

const CHUNK_BYTES: usize = 64 << 10;

/// A client of a peer's `Links` service.
pub(crate) type LinkClient = LinksClient<InterceptedService<Channel, IdentityStamp>>;

/// Opens a tunnel to `target`.
pub(crate) async fn open(mut relay: LinkClient, target: NodeId) -> io::Result<DuplexStream> {
    let (near, far) = tokio::io::duplex(4 * CHUNK_BYTES);
    let (reader, writer) = tokio::io::split(far);
    let first = RelayChunk { node_id: target.get(), ..RelayChunk::default() };
    let opened = relay.relay(stream::iter([first]).chain(read_chunks(reader))).await;
    let chunks =
        opened.map_err(|status| io::Error::other(format!("the relay failed: {}", status.message())))?;
    tasks::spawn(write_chunks(chunks.into_inner(), writer));
    Ok(near)
}

/// Reads chunks until the connection ends or breaks.
pub(crate) fn read_chunks(reader: impl AsyncRead + Unpin + Send) -> impl Stream<Item = RelayChunk> + Send {
    stream::unfold((reader, BytesMut::new()), |(mut reader, mut buffer)| async move {
        buffer.reserve(CHUNK_BYTES);
        reader.read_buf(&mut buffer).await.ok().filter(|count| *count > 0)?;
        Some((RelayChunk { node_id: 0, data: buffer.split().freeze() }, (reader, buffer)))
    })
}

/// Writes chunks until either side ends or breaks.
pub(crate) async fn write_chunks(mut chunks: Streaming<RelayChunk>, mut writer: impl AsyncWrite + Unpin) {
    while let Ok(Some(chunk)) = chunks.message().await
        && writer.write_all(&chunk.data).await.is_ok()
    {}
    // Fails if the connection has ended already.
    let _ = writer.shutdown().await;
}
