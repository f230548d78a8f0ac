//! An object store as the archive needs it: small enough that a faulty twin can stand in for it.

use std::io;

use bytes::Bytes;
use futures::future::BoxFuture;

/// Named objects that are written once. Reads and listings see every write that has completed. A call that fails or is
/// dropped may still take effect, also later.
pub trait Bucket: Send + Sync + 'static {
    /// Stores an object durably, all or nothing. Fails with [`io::ErrorKind::AlreadyExists`] if the name is taken.
    fn create(&self, name: &str, content: Bytes) -> BoxFuture<'static, io::Result<()>>;

    /// Reads an object. Fails with [`io::ErrorKind::NotFound`] if there is none.
    fn get(&self, name: &str) -> BoxFuture<'static, io::Result<Bytes>>;

    /// Returns the whole names of the objects below a folder that sort after `after`, in no particular order.
    fn list(&self, folder: &str, after: &str) -> BoxFuture<'static, io::Result<Vec<String>>>;

    /// Deletes those of these objects that exist, in no particular order.
    fn delete(&self, names: &[String]) -> BoxFuture<'static, io::Result<()>>;
}
