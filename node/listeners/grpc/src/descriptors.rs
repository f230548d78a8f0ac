//! The compiled schema of the client API, for reflection.

use std::sync::LazyLock;

use prost_reflect::DescriptorPool;
use skein_proto::DESCRIPTORS;

/// The decoded schema. [`routes`](crate::routes) decodes it as the node starts: in a request, that would hold up the
/// node's heartbeats for long enough that peers on a busy machine take it for frozen.
pub static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(DESCRIPTORS).expect("the compiled schema is a valid descriptor set")
});
