//! Changes users and namespaces in a dry run.

use skein_node_core::broker::{AccessCommand, CatalogCommand, CatalogOutcome};
use skein_node_service_base::Error;
use skein_proto::schema::node::{
    CreateNamespaceRequest, CreateUserRequest, DeleteUserRequest, SetDefaultQueueTypeRequest,
    SetJwtSubjectsRequest, SetPermissionRequest, UpdateNamespaceRequest, UpdateUserRequest,
};

use super::{
    convert,
    refusals::{self, Subject},
};
use crate::ScratchCatalog;

/// The password is checked, and not hashed: no later change depends on it.
pub fn create_user(scratch: &mut ScratchCatalog, request: CreateUserRequest) -> Result<(), Error> {
    convert::check_user_name(&request.name)?;
    convert::check_password(&request.password)?;
    let (role, quota) = (convert::role(request.role)?, convert::quota(request.quota));
    apply(scratch, &AccessCommand::CreateUser { name: request.name, role, password: None, quota })
}

pub fn update_user(scratch: &mut ScratchCatalog, request: UpdateUserRequest) -> Result<(), Error> {
    convert::check_user_name(&request.name)?;
    let role = request.role.map(convert::role).transpose()?;
    let quota = request.quota.map(|quota| convert::quota(Some(quota)));
    apply(scratch, &AccessCommand::UpdateUser { name: request.name, role, quota })
}

pub fn delete_user(scratch: &mut ScratchCatalog, request: DeleteUserRequest) -> Result<(), Error> {
    convert::check_user_name(&request.name)?;
    apply(scratch, &AccessCommand::DeleteUser { name: request.name })
}

pub fn set_permission(scratch: &mut ScratchCatalog, request: SetPermissionRequest) -> Result<(), Error> {
    convert::check_user_name(&request.user)?;
    let (namespace, permission) = convert::permission(request.permission.as_ref())?;
    apply(scratch, &AccessCommand::SetPermission { user: request.user, namespace, permission })
}

pub fn set_jwt_subjects(
    scratch: &mut ScratchCatalog,
    SetJwtSubjectsRequest { user, subjects }: SetJwtSubjectsRequest,
) -> Result<(), Error> {
    convert::check_user_name(&user)?;
    let subjects = convert::jwt_subjects(&subjects)?;
    apply(scratch, &AccessCommand::SetJwtSubjects { user, subjects })
}

pub fn create_namespace(
    scratch: &mut ScratchCatalog,
    CreateNamespaceRequest { name, quota }: CreateNamespaceRequest,
) -> Result<(), Error> {
    convert::check_name("namespace", &name)?;
    apply(scratch, &AccessCommand::CreateNamespace { name, quota: convert::quota(quota) })
}

pub fn update_namespace(
    scratch: &mut ScratchCatalog,
    UpdateNamespaceRequest { name, quota }: UpdateNamespaceRequest,
) -> Result<(), Error> {
    convert::check_name("namespace", &name)?;
    apply(scratch, &AccessCommand::UpdateNamespace { name, quota: convert::quota(quota) })
}

pub fn set_default_queue_type(
    scratch: &mut ScratchCatalog,
    SetDefaultQueueTypeRequest { name, default_queue_type }: SetDefaultQueueTypeRequest,
) -> Result<(), Error> {
    convert::check_name("namespace", &name)?;
    let queue_type = convert::queue_type(default_queue_type)?;
    apply(scratch, &AccessCommand::SetDefaultQueueType { namespace: name, queue_type })
}

fn apply(scratch: &mut ScratchCatalog, command: &AccessCommand) -> Result<(), Error> {
    match scratch.apply(CatalogCommand::Access(command.clone()))? {
        CatalogOutcome::Access(outcome) => refusals::result_of(&outcome, Subject::of(command)).map(drop),
        outcome => unreachable!("a change of users or namespaces came out as {outcome:?}"),
    }
}
