//! An object store as the archive needs it: small enough that a faulty twin can stand in for it.

use std::{io, ops::Range};

use bytes::Bytes;
use futures::future::BoxFuture;

/// Named objects that are written once. Reads and listings see every write that has completed. A call that fails or is
/// dropped may still take effect, also later.
pub trait Bucket: Send + Sync + 'static {
    /// Stores an object durably, all or nothing. Fails with [`io::ErrorKind::AlreadyExists`] if the name is taken.
    fn create(&self, name: &str, content: Bytes) -> BoxFuture<'static, io::Result<()>>;

    /// Reads an object. Fails with [`io::ErrorKind::NotFound`] if there is none.
    fn get(&self, name: &str) -> BoxFuture<'static, io::Result<Bytes>>;

    /// Like [`Bucket::get`], for the bytes of a range, or as many of them as the object has.
    fn get_range(&self, name: &str, range: Range<u64>) -> BoxFuture<'static, io::Result<Bytes>> {
        let whole = self.get(name);
        Box::pin(async move {
            let whole = whole.await?;
            let end = range.end.min(whole.len() as u64);
            Ok(whole.slice(range.start.min(end) as usize..end as usize))
        })
    }

    /// Returns the whole names of the objects below a folder that sort after `after`, in no particular order.
    fn list(&self, folder: &str, after: &str) -> BoxFuture<'static, io::Result<Vec<String>>>;

    /// Deletes those of these objects that exist, in no particular order.
    fn delete(&self, names: &[String]) -> BoxFuture<'static, io::Result<()>>;
}
