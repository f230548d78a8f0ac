//! Checks single ACLs for Kafka's listener, which answers each one of a request by itself.

use skein_node_core::broker::Acls;
use skein_node_service_admin::checked_acl;
use skein_node_service_base::RequestContext;
use skein_proto::node;

use crate::Service;

#[doc(hidden)]
impl Service {
    /// Says why `ChangeAcls` would not add an ACL. The answer shows which users exist.
    pub fn check_new_acl(&self, context: &RequestContext, acl: node::Acl) -> Result<(), &'static str> {
        Acls::check_new(&checked_acl(acl)?, &context.namespace, &self.parts.guard.access())
    }
}
