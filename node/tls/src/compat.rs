//! Released methods that the node no longer calls.

use std::io;

use bytes::BytesMut;
use skein_node_env::net::Socket;

use super::{Caller, NodeTls, PortTls, Protocol};

impl NodeTls {
    /// Makes the server's side of a handshake, of which `received` has been read already.
    #[deprecated(note = "use `PortTls::accept`")]
    pub async fn accept(
        &self,
        socket: Box<dyn Socket>,
        received: BytesMut,
        protocol: Protocol,
    ) -> io::Result<(Box<dyn Socket>, Caller)> {
        let (socket, caller, _) = self.accept_with_subject(socket, received, protocol).await?;
        Ok((socket, caller))
    }

    /// Like [`Self::accept`], and returns the distinguished name of a [`Caller::User`] too.
    #[doc(hidden)]
    pub async fn accept_with_subject(
        &self,
        socket: Box<dyn Socket>,
        received: BytesMut,
        protocol: Protocol,
    ) -> io::Result<(Box<dyn Socket>, Caller, Option<String>)> {
        let accepted = PortTls::from(self.clone()).accept(socket, received, protocol).await?;
        Ok((accepted.socket, accepted.caller.unwrap_or(Caller::Unknown), accepted.subject))
    }
}
