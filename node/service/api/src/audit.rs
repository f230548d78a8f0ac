//! Lets a listener add to the audit log what no single call of the service shows.

use skein_node_service_base::{Error, RequestContext, guard::Audit};

use crate::Service;

#[doc(hidden)]
impl Service {
    /// Logs the login of a request to an API that keeps no track of connections, unless it repeats a recent one.
    pub fn audit_login(&self, api: &'static str, context: &RequestContext) {
        self.parts.guard.audit().login_to(api, context);
    }

    /// Logs that a caller has read the definitions of a namespace, or else of all.
    pub fn audit_export(context: &RequestContext, namespace: Option<&str>) {
        Audit::export(context, namespace);
    }

    /// Logs a change that is made by other calls, each of which passes the guard.
    pub async fn audited<A>(
        &self,
        context: &RequestContext,
        call: &'static str,
        change: String,
        making: impl Future<Output = Result<A, Error>>,
    ) -> Result<A, Error> {
        self.parts.guard.audited(context, call, change, making).await
    }
}
