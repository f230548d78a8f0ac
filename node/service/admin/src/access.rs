//! Manages users, their permissions and tokens, and namespaces. Callers have been authorised before.

mod convert;
pub(crate) mod dry_run;
mod reconciler;
mod refusals;
mod writer;

use std::{collections::BTreeMap, path::PathBuf, sync::Arc};

use skein_node_auth::{self as auth, Passwords};
use skein_node_config::AuthConfig;
use skein_node_core::broker::{
    Access, AccessCommand, Acls, ApiToken, Labelled, Labels, PasswordVerifier, Quota, Role, User,
};
use skein_node_env::tasks::boxed;
use skein_node_peer::forward::{ProposeAccessRequest, ProposeAccessResponse};
use skein_node_service_base::{
    Error, NodeHandles, RequestContext, errors,
    feature_levels::{require_amqp_level, require_level},
    response_size,
    router::Router,
};
use skein_proto::{
    features::FeatureLevel,
    limits::ACL_CHANGES_MAX,
    names::DEFAULT_NAMESPACE,
    schema::node::{
        ChangeAclsRequest, ChangeAclsResponse, CreateNamespaceRequest, CreateNamespaceResponse,
        CreateTokenRequest, CreateTokenResponse, CreateUserRequest, CreateUserResponse,
        DeleteNamespaceRequest, DeleteNamespaceResponse, DeleteUserRequest, DeleteUserResponse,
        GetJwtSubjectsRequest, GetJwtSubjectsResponse, GetLabelsRequest, GetLabelsResponse, GetUserRequest,
        GetUserResponse, ListAclsRequest, ListAclsResponse, ListDefaultQueueTypesRequest,
        ListDefaultQueueTypesResponse, ListNamespacesRequest, ListNamespacesResponse, ListUsersRequest,
        ListUsersResponse, Namespace as NamespaceInfo, RequireAuthenticationRequest,
        RequireAuthenticationResponse, RevokeTokenRequest, RevokeTokenResponse, RotatePasswordRequest,
        RotatePasswordResponse, SetDefaultQueueTypeRequest, SetDefaultQueueTypeResponse,
        SetJwtSubjectsRequest, SetJwtSubjectsResponse, SetLabelsRequest, SetLabelsResponse,
        SetPasswordRequest, SetPasswordResponse, SetPermissionRequest, SetPermissionResponse,
        UpdateNamespaceRequest, UpdateNamespaceResponse, UpdateUserRequest, UpdateUserResponse,
        User as UserInfo,
    },
};
use tokio::sync::Mutex;

pub use self::convert::{checked_acl, describe_user};
pub use self::refusals::refused_name;
use self::{reconciler::AccessReconciler, writer::AccessWriter};

/// The most users in one page of the list.
const PAGE_USERS_MAX: usize = 1_000;

/// The calls that manage users and namespaces.
pub struct AccessAdmin {
    handles: Arc<NodeHandles>,
    writer: AccessWriter,
    config: AuthConfig,
    passwords: Passwords,
    /// Keeps other changes of passwords, and deletions of users, from coming between the commands of a rotation.
    changing_password: Mutex<()>,
}

/// Changes the configuration of a Kafka group, by its qualified name. An empty value removes its name.
#[boxed]
pub async fn configure_group(
    handles: &Arc<NodeHandles>,
    router: &Router,
    context: &RequestContext,
    group: String,
    changes: BTreeMap<String, String>,
) -> Result<(), Error> {
    require_level(handles, FeatureLevel::GROUP_CONFIGS, "configuring a group or a broker").await?;
    let command = AccessCommand::ConfigureGroup { group, changes };
    AccessWriter::new(handles, router).submit(context, &command).await.map(drop)
}

impl AccessAdmin {
    pub fn new(
        handles: &Arc<NodeHandles>,
        router: &Router,
        config: &AuthConfig,
        passwords: &Passwords,
    ) -> Self {
        let writer = AccessWriter::new(handles, router);
        let (config, passwords) = (config.clone(), passwords.clone());
        Self { handles: Arc::clone(handles), writer, config, passwords, changing_password: Mutex::default() }
    }

    /// Refuses anonymous clients on every node, or admits them again.
    #[boxed]
    pub async fn require_authentication(
        &self,
        context: &RequestContext,
        request: RequireAuthenticationRequest,
    ) -> Result<RequireAuthenticationResponse, Error> {
        // The leader checks its own configuration in turn.
        if self.config.required && !request.required {
            return Err(refusals::required_by_configuration(self.handles.node));
        }
        let local = |RequireAuthenticationRequest { required }| async move {
            self.writer.change(&AccessCommand::RequireAuthentication { is_required: required }).await?;
            Ok(RequireAuthenticationResponse {})
        };
        self.writer.on_leader(context, request, local).await
    }

    /// Creates a user. Also succeeds if an identical user exists, so that the call is idempotent.
    #[boxed]
    pub async fn create_user(
        &self,
        context: &RequestContext,
        request: CreateUserRequest,
    ) -> Result<CreateUserResponse, Error> {
        convert::check_user_name(&request.name)?;
        convert::check_password(&request.password)?;
        let (role, quota) = (convert::role(request.role)?, convert::quota(request.quota));
        let local = |CreateUserRequest { name, password: secret, .. }| async move {
            let password = self.hash(&name, &secret).await?;
            let command = AccessCommand::CreateUser { name: name.clone(), role, password, quota };
            if let Err(refused) = self.writer.change(&command).await {
                if !refusals::is_user_exists(&refused)
                    || !self.is_as_created(&name, role, quota, &secret).await?
                {
                    return Err(refused);
                }
                self.writer.propagate().await;
            }
            Ok(CreateUserResponse { user: Some(self.known_user(&name)?) })
        };
        self.writer.on_leader(context, request, local).await
    }

    /// Changes the role or the quota of a user.
    #[boxed]
    pub async fn update_user(
        &self,
        context: &RequestContext,
        request: UpdateUserRequest,
    ) -> Result<UpdateUserResponse, Error> {
        convert::check_user_name(&request.name)?;
        let role = request.role.map(convert::role).transpose()?;
        let quota = request.quota.map(|quota| convert::quota(Some(quota)));
        let local = |UpdateUserRequest { name, .. }| async move {
            self.writer.change(&AccessCommand::UpdateUser { name: name.clone(), role, quota }).await?;
            Ok(UpdateUserResponse { user: Some(self.known_user(&name)?) })
        };
        self.writer.on_leader(context, request, local).await
    }

    /// Deletes a user with its tokens and permissions.
    #[boxed]
    pub async fn delete_user(
        &self,
        context: &RequestContext,
        request: DeleteUserRequest,
    ) -> Result<DeleteUserResponse, Error> {
        convert::check_user_name(&request.name)?;
        self.revoke_certificates(context, &request.name).await?;
        let local = |DeleteUserRequest { name }| async move {
            let _alone = self.changing_password.lock().await;
            self.writer.change(&AccessCommand::DeleteUser { name }).await.map(|_| DeleteUserResponse {})
        };
        self.writer.on_leader(context, request, local).await
    }

    /// Describes a user.
    #[boxed]
    pub async fn get_user(
        &self,
        context: &RequestContext,
        request: GetUserRequest,
    ) -> Result<GetUserResponse, Error> {
        convert::check_user_name(&request.name)?;
        let user = context.until_deadline(self.writer.find_user(&request.name, describe_user)).await?;
        Ok(GetUserResponse { user: Some(user) })
    }

    /// Lists one page of users, as this node knows them.
    #[boxed]
    pub async fn list_users(
        &self,
        context: &RequestContext,
        request: ListUsersRequest,
    ) -> Result<ListUsersResponse, Error> {
        self.writer.refuse_stale_read().await?;
        let (access, mut page, mut bytes) = (self.writer.access(), ListUsersResponse::default(), 0);
        for user in access.users_after(&request.after).map(describe_user) {
            bytes += response_size::item_bytes(&user);
            if page.users.len() >= PAGE_USERS_MAX || bytes > response_size::ITEMS_BYTES_MAX {
                page.more = true;
                break;
            }
            page.users.push(user);
        }
        context.until_deadline(async { Ok(page) }).await
    }

    /// Sets or removes a user's password.
    #[boxed]
    pub async fn set_password(
        &self,
        context: &RequestContext,
        request: SetPasswordRequest,
    ) -> Result<SetPasswordResponse, Error> {
        convert::check_user_name(&request.user)?;
        convert::check_password(&request.password)?;
        if request.imported_hash.is_some() {
            require_amqp_level(&self.handles, "an imported hash").await?;
        }
        let local = |SetPasswordRequest { user, password, imported_hash }| async move {
            let password = match imported_hash {
                Some(hash) => {
                    let imported = convert::imported_hash(&hash, &password)?;
                    (!self.is_empty_password(&imported).await?).then_some(imported)
                }
                None => self.hash(&user, &password).await?,
            };
            let _alone = self.changing_password.lock().await;
            self.writer.change(&AccessCommand::SetPassword { user, password }).await?;
            Ok(SetPasswordResponse {})
        };
        self.writer.on_leader(context, request, local).await
    }

    /// Sets or removes a user's password, and ends no logins: it sets each SCRAM credential, as Kafka's API does.
    #[boxed]
    pub async fn rotate_password(
        &self,
        context: &RequestContext,
        request: RotatePasswordRequest,
    ) -> Result<RotatePasswordResponse, Error> {
        convert::check_user_name(&request.user)?;
        convert::check_password(&request.password)?;
        require_level(
            &self.handles,
            FeatureLevel::SCRAM_CREDENTIALS,
            "keeping connections across a new password",
        )
        .await?;
        let local = |RotatePasswordRequest { user, password }| async move {
            let password = self.hash(&user, &password).await?;
            let (sha512, sha256) = password.map(|password| (password.sha512, password.sha256)).unzip();
            let _alone = self.changing_password.lock().await;
            // The commands would create it.
            let is_admin = self.writer.find_user(&user, |user| user.role == Role::Admin).await?;
            let admin_count = self.writer.access().users().filter(|user| user.role == Role::Admin).count();
            // The catalog may refuse this, and must then leave both credentials.
            if sha256.is_none() && is_admin && admin_count == 1 {
                self.writer.change(&AccessCommand::SetPassword { user, password: None }).await?;
                return Ok(RotatePasswordResponse {});
            }
            for (is_sha512, verifier) in [(true, sha512), (false, sha256)] {
                let command = AccessCommand::SetScramCredential { user: user.clone(), is_sha512, verifier };
                self.writer.change(&command).await?;
            }
            Ok(RotatePasswordResponse {})
        };
        self.writer.on_leader(context, request, local).await
    }

    /// Replaces a user's permissions in one namespace.
    #[boxed]
    pub async fn set_permission(
        &self,
        context: &RequestContext,
        request: SetPermissionRequest,
    ) -> Result<SetPermissionResponse, Error> {
        convert::check_user_name(&request.user)?;
        let (namespace, permission) = convert::permission(request.permission.as_ref())?;
        if permission.regex {
            require_amqp_level(&self.handles, "a regular expression").await?;
        }
        let local = |SetPermissionRequest { user, .. }| async move {
            self.writer.change(&AccessCommand::SetPermission { user, namespace, permission }).await?;
            Ok(SetPermissionResponse {})
        };
        self.writer.on_leader(context, request, local).await
    }

    /// Creates an API token, and returns its secret.
    #[boxed]
    pub async fn create_token(
        &self,
        context: &RequestContext,
        request: CreateTokenRequest,
    ) -> Result<CreateTokenResponse, Error> {
        convert::check_user_name(&request.user)?;
        convert::check_name("token", &request.name)?;
        let local = |CreateTokenRequest { user: user_name, name, ttl_ms }| async move {
            let user = self.writer.find_user(&user_name, |user| user.id).await?;
            let (secret, digest) = auth::new_token(self.handles.connections.env().random(), user);
            let created_at_ms = self.handles.clock.wall_ms();
            let expires_at_ms = (ttl_ms > 0).then(|| created_at_ms.saturating_add(ttl_ms));
            let token = ApiToken { digest, created_at_ms, expires_at_ms };
            let described = convert::describe_token(&name, &token);
            self.writer.change_user(&AccessCommand::CreateToken { user, name, token }, &user_name).await?;
            Ok(CreateTokenResponse { token: Some(described), secret })
        };
        self.writer.on_leader(context, request, local).await
    }

    /// Revokes an API token.
    #[boxed]
    pub async fn revoke_token(
        &self,
        context: &RequestContext,
        request: RevokeTokenRequest,
    ) -> Result<RevokeTokenResponse, Error> {
        convert::check_user_name(&request.user)?;
        convert::check_name("token", &request.name)?;
        let local = |RevokeTokenRequest { user, name }| async move {
            self.writer
                .change(&AccessCommand::RevokeToken { user, name })
                .await
                .map(|_| RevokeTokenResponse {})
        };
        self.writer.on_leader(context, request, local).await
    }

    /// Returns the subjects of the JWTs that log in as a user.
    pub async fn get_jwt_subjects(
        &self,
        context: &RequestContext,
        GetJwtSubjectsRequest { user }: GetJwtSubjectsRequest,
    ) -> Result<GetJwtSubjectsResponse, Error> {
        convert::check_user_name(&user)?;
        let describe = |user: &User| {
            let access = self.writer.access();
            let subjects = access.jwt_subjects(user).into_iter().collect();
            GetJwtSubjectsResponse { subjects, is_default: access.has_default_jwt_subject(user) }
        };
        context.until_deadline(self.writer.find_user(&user, describe)).await
    }

    /// Replaces the subjects of the JWTs that log in as a user.
    #[boxed]
    pub async fn set_jwt_subjects(
        &self,
        context: &RequestContext,
        request: SetJwtSubjectsRequest,
    ) -> Result<SetJwtSubjectsResponse, Error> {
        convert::check_user_name(&request.user)?;
        let subjects = convert::jwt_subjects(&request.subjects)?;
        require_level(&self.handles, FeatureLevel::LOGIN_RECORDS, "setting JWT subjects").await?;
        let local = |SetJwtSubjectsRequest { user, .. }| async move {
            self.writer.change(&AccessCommand::SetJwtSubjects { user, subjects }).await?;
            Ok(SetJwtSubjectsResponse {})
        };
        self.writer.on_leader(context, request, local).await
    }

    /// Returns the labels of a user or a namespace.
    pub async fn get_labels(
        &self,
        context: &RequestContext,
        GetLabelsRequest { kind, name }: GetLabelsRequest,
    ) -> Result<GetLabelsResponse, Error> {
        let of = convert::labelled(&kind, &name)?;
        context.until_deadline(self.writer.refuse_stale_read()).await?;
        match (self.writer.access().labels(&of), of) {
            (Some(Labels { tags, description }), _) => Ok(GetLabelsResponse { tags, description }),
            (None, Labelled::User(_)) => Err(refusals::user_not_found(&name)),
            (None, Labelled::Namespace(_)) => Err(refusals::namespace_not_found(&name)),
        }
    }

    /// Replaces the labels of a user or a namespace.
    #[boxed]
    pub async fn set_labels(
        &self,
        context: &RequestContext,
        request: SetLabelsRequest,
    ) -> Result<SetLabelsResponse, Error> {
        let of = convert::labelled(&request.kind, &request.name)?;
        let command = AccessCommand::SetLabels(of, convert::labels(&request.tags, &request.description)?);
        require_level(&self.handles, FeatureLevel::LABELS, "a tag or a description").await?;
        let local = |_| async move { self.writer.change(&command).await.map(|_| SetLabelsResponse {}) };
        self.writer.on_leader(context, request, local).await
    }

    /// Lists one page of the ACLs of the caller's namespace.
    #[boxed]
    pub async fn list_acls(
        &self,
        context: &RequestContext,
        request: ListAclsRequest,
    ) -> Result<ListAclsResponse, Error> {
        let after = request.after.map(checked_acl).transpose().map_err(errors::invalid_setting)?;
        let access = self.read(context).await?;
        let all = access.acls(&context.namespace).into_iter().flat_map(|acls| acls.after(after.as_ref()));
        let mut acls = all.map(convert::describe_acl).collect();
        Ok(ListAclsResponse { more: response_size::page(&mut acls), acls })
    }

    /// Removes and adds ACLs of the caller's namespace.
    #[boxed]
    pub async fn change_acls(
        &self,
        context: &RequestContext,
        request: ChangeAclsRequest,
    ) -> Result<ChangeAclsResponse, Error> {
        let ChangeAclsRequest { add, remove } = request;
        if add.len() + remove.len() > ACL_CHANGES_MAX {
            return Err(errors::invalid_setting(format!("one call changes at most {ACL_CHANGES_MAX} ACLs")));
        }
        let checked = |acls: Vec<_>| {
            acls.into_iter().map(checked_acl).collect::<Result<Vec<_>, _>>().map_err(errors::invalid_setting)
        };
        let (add, remove) = (checked(add)?, checked(remove)?);
        for acl in &add {
            Acls::check_new(acl, &context.namespace, &self.writer.access())
                .map_err(errors::invalid_setting)?;
        }
        require_level(&self.handles, FeatureLevel::ACLS, "an ACL").await?;
        let command = AccessCommand::ChangeAcls { namespace: context.namespace.to_string(), add, remove };
        Ok(ChangeAclsResponse { changed: self.writer.submit(context, &command).await? })
    }

    /// Removes what ACLs allow to a user's certificates, which would go on logging in without the user.
    #[boxed]
    async fn revoke_certificates(&self, context: &RequestContext, user: &str) -> Result<(), Error> {
        let access = self.writer.access();
        let mut commands = Vec::new();
        for namespace in access.namespaces().filter(|_| access.user(user).is_some()) {
            let Some(acls) = access.acls(&namespace.name) else { continue };
            let grants: Vec<_> = acls.allowing_certificates_of(user).cloned().collect();
            for remove in grants.chunks(ACL_CHANGES_MAX) {
                let namespace = namespace.name.clone();
                commands.push(AccessCommand::ChangeAcls {
                    namespace,
                    add: Vec::new(),
                    remove: remove.to_vec(),
                });
            }
        }
        for command in commands {
            self.writer.submit(context, &command).await?;
        }
        Ok(())
    }

    /// Sets a SCRAM credential or a publish rate.
    #[boxed]
    pub async fn change_kafka_user(
        &self,
        context: &RequestContext,
        command: &AccessCommand,
    ) -> Result<(), Error> {
        convert::check_user_name(refusals::Subject::of(command).user)?;
        if let AccessCommand::SetPublishRate { user, bytes_per_s: 1.. } = command
            && Acls::canonical_subject(user).is_some()
            && self.writer.access().user(user).is_none()
        {
            return Err(errors::invalid_setting(
                "a certificate logs in as the user that its CN names; set the quota of that user",
            ));
        }
        require_level(&self.handles, FeatureLevel::SCRAM_CREDENTIALS, "changing a user through Kafka's API")
            .await?;
        if let AccessCommand::SetScramCredential { verifier: Some(verifier), .. } = command {
            let password = PasswordVerifier { sha256: verifier.clone(), sha512: verifier.clone() };
            if self.is_empty_password(&password).await? {
                return Err(errors::invalid_setting("a password cannot be empty"));
            }
        }
        self.writer.submit(context, command).await.map(drop)
    }

    /// Returns the users and ACLs as this node knows them, unless it may have missed a change.
    pub async fn read(&self, context: &RequestContext) -> Result<Arc<Access>, Error> {
        context.until_deadline(self.writer.refuse_stale_read()).await.map(|()| self.writer.access())
    }

    /// Creates a namespace, unless it exists.
    #[boxed]
    pub async fn create_namespace(
        &self,
        context: &RequestContext,
        request: CreateNamespaceRequest,
    ) -> Result<CreateNamespaceResponse, Error> {
        convert::check_name("namespace", &request.name)?;
        let local = |CreateNamespaceRequest { name, quota }| async move {
            let command = AccessCommand::CreateNamespace { name: name.clone(), quota: convert::quota(quota) };
            let created = self.writer.change(&command).await?;
            Ok(CreateNamespaceResponse { namespace: Some(self.known_namespace(&name)?), created })
        };
        self.writer.on_leader(context, request, local).await
    }

    /// Changes the quota of a namespace.
    #[boxed]
    pub async fn update_namespace(
        &self,
        context: &RequestContext,
        request: UpdateNamespaceRequest,
    ) -> Result<UpdateNamespaceResponse, Error> {
        convert::check_name("namespace", &request.name)?;
        let local = |UpdateNamespaceRequest { name, quota }| async move {
            let command = AccessCommand::UpdateNamespace { name: name.clone(), quota: convert::quota(quota) };
            self.writer.change(&command).await?;
            Ok(UpdateNamespaceResponse { namespace: Some(self.known_namespace(&name)?) })
        };
        self.writer.on_leader(context, request, local).await
    }

    /// Changes the default queue type of a namespace.
    #[boxed]
    pub async fn set_default_queue_type(
        &self,
        context: &RequestContext,
        request: SetDefaultQueueTypeRequest,
    ) -> Result<SetDefaultQueueTypeResponse, Error> {
        convert::check_name("namespace", &request.name)?;
        let queue_type = convert::queue_type(request.default_queue_type)?;
        require_level(&self.handles, FeatureLevel::DEFAULT_QUEUE_TYPES, "a default queue type").await?;
        let local = |SetDefaultQueueTypeRequest { name, .. }| async move {
            let command = AccessCommand::SetDefaultQueueType { namespace: name.clone(), queue_type };
            self.writer.change(&command).await?;
            Ok(SetDefaultQueueTypeResponse { namespace: Some(self.known_namespace(&name)?) })
        };
        self.writer.on_leader(context, request, local).await
    }

    /// Deletes an empty namespace.
    #[boxed]
    pub async fn delete_namespace(
        &self,
        context: &RequestContext,
        request: DeleteNamespaceRequest,
    ) -> Result<DeleteNamespaceResponse, Error> {
        convert::check_name("namespace", &request.name)?;
        if request.name == DEFAULT_NAMESPACE {
            return Err(refusals::default_namespace_stays());
        }
        let local = |DeleteNamespaceRequest { name }| async move {
            self.writer
                .change(&AccessCommand::DeleteNamespace { name })
                .await
                .map(|_| DeleteNamespaceResponse {})
        };
        self.writer.on_leader(context, request, local).await
    }

    /// Lists all namespaces, as this node knows them.
    pub async fn list_namespaces(
        &self,
        context: &RequestContext,
        ListNamespacesRequest {}: ListNamespacesRequest,
    ) -> Result<ListNamespacesResponse, Error> {
        self.writer.refuse_stale_read().await?;
        let namespaces = self.handles.groups.catalog().replica().with_catalog(|catalog| {
            catalog
                .access()
                .namespaces()
                .map(|namespace| convert::describe_namespace(catalog, namespace))
                .collect()
        });
        context.until_deadline(async { Ok(ListNamespacesResponse { namespaces }) }).await
    }

    /// Lists the default queue types of all namespaces, as this node knows them.
    pub async fn list_default_queue_types(
        &self,
        context: &RequestContext,
        ListDefaultQueueTypesRequest {}: ListDefaultQueueTypesRequest,
    ) -> Result<ListDefaultQueueTypesResponse, Error> {
        self.writer.refuse_stale_read().await?;
        let namespaces = self.handles.groups.catalog().replica().with_catalog(|catalog| {
            catalog
                .access()
                .namespaces()
                .map(|namespace| convert::describe_default_queue_type(catalog, namespace))
                .collect()
        });
        context.until_deadline(async { Ok(ListDefaultQueueTypesResponse { namespaces }) }).await
    }

    /// Reconciles the catalog with this node's files: the first administrator, `auth.required`, and the requests of
    /// `skein-node reset-password` in `data_dir`. Runs until it is dropped.
    pub fn reconcile(&self, data_dir: PathBuf) -> impl Future<Output = ()> + Send + use<> {
        self.reconciler().run(data_dir)
    }

    /// Resolves once the cluster has had a user, or at once if this node is not to create the first one.
    pub fn wait_first_admin(&self) -> impl Future<Output = ()> + Send + use<> {
        self.reconciler().wait_first_admin()
    }

    /// Serves the reconciler of another node.
    #[boxed]
    pub async fn propose(
        &self,
        context: &RequestContext,
        request: ProposeAccessRequest,
    ) -> Result<ProposeAccessResponse, Error> {
        self.writer.propose(context, request).await
    }

    fn reconciler(&self) -> AccessReconciler {
        AccessReconciler::new(&self.handles, self.writer.clone(), &self.config, &self.passwords)
    }

    /// Hashes the next password of a user. An empty one stands for none.
    async fn hash(&self, user: &str, password: &str) -> Result<Option<PasswordVerifier>, Error> {
        if password.is_empty() {
            return Ok(None);
        }
        let current = self.writer.access().user(user).and_then(|user| user.password.clone());
        let hashed = self.passwords.hash_replacing(password, current.as_ref()).await;
        hashed.map(Some).map_err(|_| refusals::hashing_busy())
    }

    async fn is_empty_password(&self, verifier: &PasswordVerifier) -> Result<bool, Error> {
        self.passwords.verify("", verifier).await.map_err(|_| refusals::hashing_busy())
    }

    /// Whether a user has these and nothing else. One with tokens or permissions is in use, and must not pass for new.
    async fn is_as_created(
        &self,
        name: &str,
        role: Role,
        quota: Quota,
        password: &str,
    ) -> Result<bool, Error> {
        let access = self.writer.access();
        let is_same = |user: &&User| {
            (user.role, user.quota) == (role, quota) && user.tokens.is_empty() && user.permissions.is_empty()
        };
        match access.user(name).filter(is_same).map(|user| user.password.as_ref()) {
            None => Ok(false),
            Some(None) => Ok(password.is_empty()),
            Some(Some(verifier)) => {
                self.passwords.verify(password, verifier).await.map_err(|_| refusals::hashing_busy())
            }
        }
    }

    fn known_user(&self, name: &str) -> Result<UserInfo, Error> {
        self.writer.access().user(name).map(describe_user).ok_or_else(|| refusals::user_not_found(name))
    }

    fn known_namespace(&self, name: &str) -> Result<NamespaceInfo, Error> {
        let described = self.handles.groups.catalog().replica().with_catalog(|catalog| {
            Some(convert::describe_namespace(catalog, catalog.access().namespace(name)?))
        });
        described.ok_or_else(|| refusals::namespace_not_found(name))
    }
}
