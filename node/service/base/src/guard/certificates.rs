//! The client certificate of a caller, which ACLs know by its distinguished name.

use std::sync::Arc;

use skein_node_auth::Credentials;
use skein_node_core::broker::{Access, Acl, Acls};

use crate::{Principal, RequestContext, context::Certificate};

/// Begins the name of a caller that has a certificate and no user. No user's name has a colon.
const WITHOUT_USER: &str = "User:";

/// Returns the certificate with which a client logs in, if it does so.
pub(super) fn presented(credentials: &Credentials, access: &Access) -> Option<Arc<Certificate>> {
    Certificate::of(credentials, |subject| {
        let all = access.namespaces().filter_map(|namespace| access.acls(&namespace.name));
        all.flat_map(|acls| naming(acls, subject)).any(|acl| acl.deny)
    })
}

/// Whether an ACL allows something to this very subject. Those for all users let no certificate in.
pub(super) fn is_admitted(certificate: &Certificate, acls: &Acls) -> bool {
    naming(acls, &certificate.subject).any(|acl| !acl.deny)
}

/// Admits a Kafka client whose certificate names no user, if ACLs allow its subject something. It has no other rights.
pub(super) fn admit_without_user(context: &mut RequestContext, access: &Access) -> bool {
    let acls = access.acls(&context.namespace).filter(|_| context.is_kafka);
    let admitted = context.certificate.as_ref().zip(acls).filter(|(own, acls)| is_admitted(own, acls));
    let Some((certificate, _)) = admitted else { return false };
    context.principal = Principal::User(format!("{WITHOUT_USER}{}", certificate.subject).into());
    true
}

/// Whether [`admit_without_user`] has admitted the caller.
pub(super) fn is_without_user(context: &RequestContext) -> bool {
    context.certificate.is_some()
        && context.principal.user().is_some_and(|name| name.starts_with(WITHOUT_USER))
}

fn naming<'a>(acls: &'a Acls, subject: &str) -> impl Iterator<Item = &'a Acl> + use<'a> {
    acls.spellings_of(subject).flat_map(|user| acls.of_user(user).take_while(move |acl| acl.user == user))
}
