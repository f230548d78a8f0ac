//! A shared pointer that hides the fields of its value from the compiler's proofs.

use std::{borrow::Borrow, ops::Deref, sync::Arc};

/// Like an [`Arc`], but `Send` and `Sync` are proved only where it is made.
///
/// Otherwise rustc proves them for each future that refers to the value, by visiting every path to every field. For the
/// service, whose parts share each other, that takes minutes per listener. The price is one indirect call per access.
pub struct Opaque<T>(Arc<dyn Borrow<T> + Send + Sync>);

impl<T: Send + Sync + 'static> From<Arc<T>> for Opaque<T> {
    fn from(value: Arc<T>) -> Self {
        Self(value)
    }
}

impl<T> Clone for Opaque<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T> Deref for Opaque<T> {
    type Target = T;

    fn deref(&self) -> &T {
        (*self.0).borrow()
    }
}
