//! Lists and changes the ACLs of the client's namespace.

use skein_proto::{
    broker::{Acl, ChangeAclsRequest, ListAclsRequest, acls_client::AclsClient},
    features::FeatureLevel,
};

use crate::{
    client::{Client, Repeat},
    error::Error,
};

impl Client {
    /// Returns the ACLs of the client's namespace, sorted by user.
    ///
    /// # Errors
    /// When the caller has no role, or the cluster is below feature level 10.
    pub async fn list_acls(&self) -> Result<Vec<Acl>, Error> {
        self.require_level(FeatureLevel::ACLS, "ACLs").await?;
        let mut acls = Vec::new();
        loop {
            let answer = self.call(Repeat::Reads, None, |channel| {
                let request = ListAclsRequest { after: acls.last().cloned() };
                async move { AclsClient::new(channel).list_acls(request).await }
            });
            let page = answer.await?;
            acls.extend(page.acls);
            if !page.more {
                return Ok(acls);
            }
        }
    }

    /// Adds and removes ACLs in one step. Returns whether anything had to change.
    ///
    /// # Errors
    /// When an ACL is invalid, there would be too many, the caller is no administrator, or the cluster is below feature
    /// level 10.
    pub async fn change_acls(&self, add: &[Acl], remove: &[Acl]) -> Result<bool, Error> {
        self.require_level(FeatureLevel::ACLS, "ACLs").await?;
        let answer = self.call(Repeat::Always, None, |channel| {
            let request = ChangeAclsRequest { add: add.to_vec(), remove: remove.to_vec() };
            async move { AclsClient::new(channel).change_acls(request).await }
        });
        Ok(answer.await?.changed)
    }
}
