//! Manages users, their tokens and permissions, and namespaces.

mod acls;
mod jwt_subjects;
mod types;

use std::{collections::BTreeMap, time::Duration};

use skein_proto::{
    broker::{
        self, Reason, access_client::AccessClient, labels_client::LabelsClient,
        namespaces_client::NamespacesClient, passwords_client::PasswordsClient,
    },
    features::FeatureLevel,
    limits,
};
use tonic::{Code, Response, Status};

pub use self::jwt_subjects::JwtSubjects;
pub use self::types::{
    Identity, Namespace, NewUser, Permission, QueueType, Quota, Role, SecurityStatus, SecurityWarning, Token,
    User,
};
use crate::{
    client::{Client, Repeat},
    credentials::Secret,
    error::{Cause, Error},
    queues::gone_already,
    routing::Channel,
};

impl Client {
    /// Returns the identity that the cluster has authenticated this client as.
    ///
    /// # Errors
    /// When the cluster does not answer, or its version has no users ([`Reason::NodeTooOld`]). This applies to all
    /// calls about users and namespaces.
    pub async fn who_am_i(&self) -> Result<Identity, Error> {
        let request = broker::WhoAmIRequest {};
        let answer =
            self.access(Repeat::Reads, request, |mut to, request| async move { to.who_am_i(request).await });
        Ok(answer.await?.into())
    }

    /// Returns whether the cluster requires authentication, and security warnings about its nodes.
    ///
    /// # Errors
    /// When the caller may not see the security status.
    pub async fn security(&self) -> Result<SecurityStatus, Error> {
        let request = broker::GetSecurityRequest {};
        let answer = self
            .access(Repeat::Reads, request, |mut to, request| async move { to.get_security(request).await });
        Ok(answer.await?.into())
    }

    /// Makes every node refuse anonymous clients and end their streams, or admit them again.
    ///
    /// # Errors
    /// When the caller is no administrator, or the cluster has none.
    pub async fn require_authentication(&self, required: bool) -> Result<(), Error> {
        let request = broker::RequireAuthenticationRequest { required };
        self.access(Repeat::Always, request, |mut to, request| async move {
            to.require_authentication(request).await
        })
        .await
        .map(drop)
    }

    /// Creates a user, who has no permissions yet.
    ///
    /// # Errors
    /// When the user exists, its name or password is invalid, or the caller is no administrator.
    pub async fn create_user(&self, user: NewUser) -> Result<User, Error> {
        let request = broker::CreateUserRequest::from(user);
        let repeat = Repeat::HashesPassword { is_idempotent: false };
        let answer =
            self.access(repeat, request, |mut to, request| async move { to.create_user(request).await });
        Ok(answer.await?.user.unwrap_or_default().into())
    }

    /// Changes the role of a user, all of its limits, or both.
    ///
    /// # Errors
    /// When there is no such user, the cluster would be left without an administrator, or the caller is not one.
    pub async fn update_user(
        &self,
        name: &str,
        role: Option<Role>,
        quota: Option<Quota>,
    ) -> Result<User, Error> {
        let role = role.map(|role| broker::Role::from(role).into());
        let request = broker::UpdateUserRequest { name: name.to_owned(), role, quota: quota.map(Into::into) };
        let answer = self
            .access(Repeat::Always, request, |mut to, request| async move { to.update_user(request).await });
        Ok(answer.await?.user.unwrap_or_default().into())
    }

    /// Deletes a user with its tokens and permissions, and ends its streams. Its queues stay.
    ///
    /// # Errors
    /// When there is no such user, the cluster would be left without an administrator, or the caller is not one.
    pub async fn delete_user(&self, name: &str) -> Result<(), Error> {
        let request = broker::DeleteUserRequest { name: name.to_owned() };
        let deleted = self
            .access(Repeat::Always, request, |mut to, request| async move { to.delete_user(request).await });
        gone_already(deleted.await.map(drop), Reason::UserNotFound)
    }

    /// Describes a user.
    ///
    /// # Errors
    /// When there is no such user, or the caller may not see it.
    pub async fn get_user(&self, name: &str) -> Result<User, Error> {
        let request = broker::GetUserRequest { name: name.to_owned() };
        let answer =
            self.access(Repeat::Reads, request, |mut to, request| async move { to.get_user(request).await });
        Ok(answer.await?.user.unwrap_or_default().into())
    }

    /// Returns all users, sorted by name.
    ///
    /// # Errors
    /// When the caller may not see them.
    pub async fn list_users(&self) -> Result<Vec<User>, Error> {
        let mut users: Vec<User> = Vec::new();
        loop {
            let after = users.last().map(|user| user.name.clone()).unwrap_or_default();
            let request = broker::ListUsersRequest { after };
            let page =
                self.access(
                    Repeat::Reads,
                    request,
                    |mut to, request| async move { to.list_users(request).await },
                );
            let page = page.await?;
            let is_last = !page.more || page.users.is_empty();
            users.extend(page.users.into_iter().map(User::from));
            if is_last {
                return Ok(users);
            }
        }
    }

    /// Sets a user's password, or removes it with `None`. Clients that use the old one are refused from then on, this
    /// one included.
    ///
    /// # Errors
    /// When there is no such user, the password is invalid, or the caller may not change it.
    pub async fn set_password(&self, user: &str, password: Option<&str>) -> Result<(), Error> {
        let request = broker::SetPasswordRequest {
            user: user.to_owned(),
            password: on_wire(password)?,
            imported_hash: None,
        };
        let repeat = Repeat::HashesPassword { is_idempotent: true };
        self.access(repeat, request, |mut to, request| async move { to.set_password(request).await })
            .await
            .map(drop)
    }

    /// Like [`Self::set_password`], but only new logins are affected: open streams and connections stay open.
    ///
    /// # Errors
    /// Like [`Self::set_password`], or when the cluster is below feature level 10 or has a node of an older version.
    pub async fn rotate_password(&self, user: &str, password: Option<&str>) -> Result<(), Error> {
        let request = broker::RotatePasswordRequest { user: user.to_owned(), password: on_wire(password)? };
        let answer = self.call(Repeat::HashesPassword { is_idempotent: true }, None, |channel| {
            let request = request.clone();
            async move { PasswordsClient::new(channel).rotate_password(request).await }
        });
        answer.await.map(drop).map_err(|error| match error.cause().code {
            Code::Unimplemented => {
                let sentence = "a node runs a version that cannot keep the connections; upgrade every node";
                Error::NotAccepted(Cause::new(Code::Unimplemented, Reason::NodeTooOld, sentence))
            }
            _ => error,
        })
    }

    /// Sets a user's password by its hash, as RabbitMQ stores it: the SHA-256 or SHA-512 of `salt` and the password. As
    /// in RabbitMQ, only new logins are affected. The hash of the empty password removes the password.
    ///
    /// # Errors
    /// When there is no such user, the digest has another length, the caller is no administrator, or the cluster is
    /// below feature level 4.
    pub async fn import_password(&self, user: &str, salt: &[u8], digest: &[u8]) -> Result<(), Error> {
        self.require_amqp_level("imported passwords").await?;
        let hash = broker::ImportedHash { salt: salt.to_vec().into(), digest: digest.to_vec().into() };
        let request = broker::SetPasswordRequest {
            user: user.to_owned(),
            password: String::new(),
            imported_hash: Some(hash),
        };
        let repeat = Repeat::HashesPassword { is_idempotent: true };
        self.access(repeat, request, |mut to, request| async move { to.set_password(request).await })
            .await
            .map(drop)
    }

    /// Replaces a user's tags, as RabbitMQ's management API shows them, and removes its description.
    ///
    /// # Errors
    /// When there is no such user, the caller is no administrator, or the cluster is below feature level 10.
    #[doc(hidden)]
    pub async fn set_user_tags(&self, user: &str, tags: Vec<String>) -> Result<(), Error> {
        self.require_level(FeatureLevel::LABELS, "tags").await?;
        let (kind, name) = ("users".to_owned(), user.to_owned());
        let request = broker::SetLabelsRequest { kind, name, tags, description: String::new() };
        let answer = self.call(Repeat::Always, None, |channel| {
            let request = request.clone();
            async move { LabelsClient::new(channel).set_labels(request).await }
        });
        answer.await.map(drop)
    }

    /// Replaces a user's rights in the permission's namespace. Without patterns, the user loses access to it.
    ///
    /// # Errors
    /// When there is no such user or namespace, or the caller is no administrator.
    pub async fn set_permission(&self, user: &str, permission: Permission) -> Result<(), Error> {
        if permission.regex {
            self.require_amqp_level("regular expressions in permissions").await?;
        }
        let request =
            broker::SetPermissionRequest { user: user.to_owned(), permission: Some(permission.into()) };
        self.access(
            Repeat::Always,
            request,
            |mut to, request| async move { to.set_permission(request).await },
        )
        .await
        .map(drop)
    }

    /// Creates an API token with the rights of its user, valid for `ttl` or until it is revoked. This is the only time
    /// that its secret is returned.
    ///
    /// # Errors
    /// When there is no such user, it has a token of that name, or the caller may not create one. After
    /// [`Error::OutcomeUnknown`] a token may exist whose secret is lost; revoke it.
    pub async fn create_token(
        &self,
        user: &str,
        name: &str,
        ttl: Option<Duration>,
    ) -> Result<(Token, Secret), Error> {
        // On the wire, 0 means that the token never expires.
        let ttl_ms = ttl.map_or(0, |ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX).max(1));
        let request = broker::CreateTokenRequest { user: user.to_owned(), name: name.to_owned(), ttl_ms };
        let answer = self.access(Repeat::IfNotDone, request, |mut to, request| async move {
            to.create_token(request).await
        });
        let answer = answer.await?;
        Ok((answer.token.unwrap_or_default().into(), answer.secret.into()))
    }

    /// Revokes an API token, and ends the streams that were opened with it.
    ///
    /// # Errors
    /// When there is no such user or token, or the caller may not revoke it.
    pub async fn revoke_token(&self, user: &str, name: &str) -> Result<(), Error> {
        let request = broker::RevokeTokenRequest { user: user.to_owned(), name: name.to_owned() };
        let revoked = self
            .access(Repeat::Always, request, |mut to, request| async move { to.revoke_token(request).await });
        gone_already(revoked.await.map(drop), Reason::ApiTokenNotFound)
    }

    /// Creates a namespace. Returns it, and whether it is new: one that exists is left as it is.
    ///
    /// # Errors
    /// When the name is invalid, or the caller is no administrator.
    pub async fn create_namespace(&self, name: &str, quota: Quota) -> Result<(Namespace, bool), Error> {
        let request = broker::CreateNamespaceRequest { name: name.to_owned(), quota: Some(quota.into()) };
        let answer = self.access(Repeat::Always, request, |mut to, request| async move {
            to.create_namespace(request).await
        });
        let answer = answer.await?;
        let types = if answer.created { BTreeMap::new() } else { self.default_queue_types().await? };
        Ok((with_type(answer.namespace.unwrap_or_default(), &types), answer.created))
    }

    /// Replaces all limits of a namespace.
    ///
    /// # Errors
    /// When there is no such namespace, or the caller is no administrator.
    pub async fn update_namespace(&self, name: &str, quota: Quota) -> Result<Namespace, Error> {
        let types = self.default_queue_types().await?;
        let request = broker::UpdateNamespaceRequest { name: name.to_owned(), quota: Some(quota.into()) };
        let answer = self.access(Repeat::Always, request, |mut to, request| async move {
            to.update_namespace(request).await
        });
        Ok(with_type(answer.await?.namespace.unwrap_or_default(), &types))
    }

    /// Sets the type of the queues that are declared in a namespace without `x-queue-type`. Queues that exist keep
    /// their type.
    ///
    /// # Errors
    /// When there is no such namespace, the caller is no administrator, or the cluster is below feature level 7.
    pub async fn set_default_queue_type(
        &self,
        namespace: &str,
        queue_type: QueueType,
    ) -> Result<Namespace, Error> {
        self.require_level(FeatureLevel::DEFAULT_QUEUE_TYPES, "default queue types").await?;
        let answer = self.call(Repeat::Always, None, |channel| {
            let default_queue_type = broker::QueueType::from(queue_type).into();
            let request =
                broker::SetDefaultQueueTypeRequest { name: namespace.to_owned(), default_queue_type };
            async move { NamespacesClient::new(channel).set_default_queue_type(request).await }
        });
        let changed = Namespace::from(answer.await?.namespace.unwrap_or_default());
        Ok(Namespace { default_queue_type: queue_type, ..changed })
    }

    /// Deletes a namespace, and all permissions in it.
    ///
    /// # Errors
    /// When there is no such namespace, it has queues or topics, or the caller is no administrator.
    pub async fn delete_namespace(&self, name: &str) -> Result<(), Error> {
        let request = broker::DeleteNamespaceRequest { name: name.to_owned() };
        let deleted = self.access(Repeat::Always, request, |mut to, request| async move {
            to.delete_namespace(request).await
        });
        gone_already(deleted.await.map(drop), Reason::NamespaceNotFound)
    }

    /// Returns the namespaces in which the caller has a permission, or all of them if it has a role, sorted by name.
    ///
    /// # Errors
    /// When the cluster does not answer.
    pub async fn list_namespaces(&self) -> Result<Vec<Namespace>, Error> {
        let (namespaces, types) = (self.namespaces_without_types().await?, self.default_queue_types().await?);
        Ok(namespaces.into_iter().map(|namespace| with_type(namespace, &types)).collect())
    }

    pub(crate) async fn namespaces_without_types(&self) -> Result<Vec<broker::Namespace>, Error> {
        let request = broker::ListNamespacesRequest {};
        let answer = self.access(Repeat::Reads, request, |mut to, request| async move {
            to.list_namespaces(request).await
        });
        Ok(answer.await?.namespaces)
    }

    /// Returns the default queue types by namespace. A node that predates them returns none, so all are classic.
    async fn default_queue_types(&self) -> Result<BTreeMap<String, QueueType>, Error> {
        let answer = self.call(Repeat::Reads, None, |channel| async move {
            NamespacesClient::new(channel)
                .list_default_queue_types(broker::ListDefaultQueueTypesRequest {})
                .await
        });
        let listed = match answer.await {
            Err(error) if error.cause().code == Code::Unimplemented => Vec::new(),
            answer => answer?.namespaces,
        };
        Ok(listed.iter().map(|each| (each.name.clone(), each.default_queue_type().into())).collect())
    }

    async fn access<R: Clone, T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        repeat: Repeat,
        request: R,
        call: impl Fn(AccessClient<Channel>, R) -> F,
    ) -> Result<T, Error> {
        let answer = self.call(repeat, None, |channel| {
            call(
                AccessClient::new(channel).max_decoding_message_size(limits::GRPC_MESSAGE_BYTES_MAX),
                request.clone(),
            )
        });
        answer.await.map_err(|error| match error.cause().code {
            Code::Unimplemented => {
                let sentence = "the node runs a version without users and namespaces; upgrade every node";
                Error::NotAccepted(Cause::new(Code::Unimplemented, Reason::NodeTooOld, sentence))
            }
            _ => error,
        })
    }
}

/// On the wire, an empty password removes the password.
fn on_wire(password: Option<&str>) -> Result<String, Error> {
    if password == Some("") {
        let cause = Cause::new(Code::InvalidArgument, Reason::Unspecified, "a password cannot be empty");
        return Err(Error::NotAccepted(cause));
    }
    Ok(password.unwrap_or_default().to_owned())
}

fn with_type(wire: broker::Namespace, types: &BTreeMap<String, QueueType>) -> Namespace {
    let default_queue_type = types.get(&wire.name).copied().unwrap_or_default();
    Namespace { default_queue_type, ..Namespace::from(wire) }
}
