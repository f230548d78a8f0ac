//! Lets the simulator replace TCP and threads. Not for applications: it may change in any release.

use std::{fmt, io, time::Duration};

use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite};

/// Opens the byte streams to nodes.
pub trait Connector: fmt::Debug + Send + Sync {
    /// Connects to `host:port` within `timeout`.
    fn connect(&self, address: String, timeout: Duration) -> Connecting;

    /// Runs work on a backup file, in place of tokio's blocking threads.
    fn run_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        work();
    }
}

/// An attempt to connect.
pub type Connecting = BoxFuture<'static, io::Result<Box<dyn Stream>>>;

/// A reliable, ordered byte stream in each direction.
pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}
