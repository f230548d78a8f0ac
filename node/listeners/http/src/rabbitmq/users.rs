//! Users, whose tags are their role and their labels.

use base64::{Engine as _, prelude::BASE64_STANDARD};
use bytes::Bytes;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256, Sha512};
use skein_node_service::{ErrorKind, Labelled, Labels};
use skein_proto::{
    features::FeatureLevel,
    schema::node::{
        CreateUserRequest, DeleteUserRequest, GetJwtSubjectsRequest, GetUserRequest, ImportedHash,
        ListUsersRequest, Reason, Role, RotatePasswordRequest, SetJwtSubjectsRequest, SetLabelsRequest,
        SetPasswordRequest, UpdateUserRequest, User, WhoAmIRequest,
    },
};

use super::{Answer, Outcome, fields::Fields, limits::Holder, reads::Caller, refusal::Refusal};

/// The name of RabbitMQ's first user, and its password. Anonymous clients go by it.
pub(super) const GUEST: &str = "guest";

/// Stands for a password's hash, which no call returns. It is not Base64, so that RabbitMQ refuses it as a hash.
const REDACTED: &str = "<redacted>";

/// The same in the exports of earlier releases.
const FORMERLY_REDACTED: &str = "redacted";

/// RabbitMQ's salt, which comes before the digest.
const SALT_BYTES: usize = 4;

/// The highest first.
const ROLE_TAGS: [(Role, &str); 2] = [(Role::Admin, "administrator"), (Role::Monitor, "monitoring")];

pub(super) async fn whoami(caller: &Caller<'_>) -> Result<Value, Refusal> {
    let Some(user) = caller.service.native().who_am_i(&caller.context, WhoAmIRequest {}).await?.user else {
        return Ok(json!({ "name": GUEST, "tags": ["administrator"] }));
    };
    let tags = with_role(labels(caller, &user.name).tags, user.role());
    Ok(
        json!({ "name": user.name, "tags": if tags.is_empty() { json!(["management"]) } else { json!(tags) } }),
    )
}

pub(super) async fn list(caller: &Caller<'_>, without_permissions: bool) -> Result<Vec<Value>, Refusal> {
    let users = find(caller, None).await?;
    let listed = users.iter().filter(|user| !without_permissions || user.permissions.is_empty());
    Ok(listed.map(|user| describe(caller, user)).collect())
}

pub(super) async fn get(caller: &Caller<'_>, name: &str) -> Result<Value, Refusal> {
    find(caller, Some(name)).await?.first().map(|user| describe(caller, user)).ok_or_else(Refusal::not_found)
}

/// Returns the user of a name if there is one, or all users.
pub(super) async fn find(caller: &Caller<'_>, name: Option<&str>) -> Result<Vec<User>, Refusal> {
    if let Some(name) = name {
        return match caller
            .service
            .native()
            .get_user(&caller.context, GetUserRequest { name: name.to_owned() })
            .await
        {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
            answer => Ok(Vec::from_iter(answer?.user)),
        };
    }
    let mut users = Vec::<User>::new();
    loop {
        let after = users.last().map(|last| last.name.clone()).unwrap_or_default();
        let page = caller.service.native().list_users(&caller.context, ListUsersRequest { after }).await?;
        users.extend(page.users);
        if !page.more {
            return Ok(users);
        }
    }
}

pub(super) async fn put(caller: &Caller<'_>, name: &str, body: Fields<'_>) -> Outcome {
    let (service, context) = (caller.service, &caller.context);
    let tags = body.tags()?.ok_or_else(|| Refusal::invalid("the field \"tags\" is missing"))?;
    let (role, mut password) = (role_of(&tags), password(name, body)?);
    if is_default_guest(name, body) {
        return Err(Refusal::invalid(
            "everybody knows this password of guest, which Skein would accept from any host",
        ));
    }
    refuse_redacted(caller, vec![(name, body)]).await?;
    let old = find(caller, Some(name)).await?.pop();
    let old_quota = old.as_ref().and_then(|old| old.quota).unwrap_or_default();
    let quota = Holder::User.with_limits(old_quota, body.object("limits"))?;
    let Labels { tags: old_tags, description } = labels(caller, name);
    let (has_new_tags, level) =
        (with_role(old_tags, role) != tags, caller.state.api.groups.catalog().feature_level());
    if has_new_tags && level < FeatureLevel::LABELS {
        return Err(Refusal::invalid("tags other than administrator or monitoring need feature level 10"));
    }
    if old.is_none() {
        let password = password.take_if(|set| set.imported_hash.is_none()).unwrap_or_default().password;
        let request =
            CreateUserRequest { name: name.to_owned(), password, role: Role::None.into(), quota: None };
        service.native().create_user(context, request).await?;
    }
    let old_role = old.as_ref().map_or(Role::None, User::role);
    // As natively, no JWT is a new user with a role just by its name. One without permissions may be half made.
    let is_new = old.as_ref().is_none_or(|old| old_role == Role::None && old.permissions.is_empty());
    if is_new && role != Role::None && level >= FeatureLevel::LOGIN_RECORDS {
        let user = name.to_owned();
        if service
            .native()
            .get_jwt_subjects(context, GetJwtSubjectsRequest { user: user.clone() })
            .await?
            .is_default
        {
            service
                .native()
                .set_jwt_subjects(context, SetJwtSubjectsRequest { user, subjects: Vec::new() })
                .await?;
        }
    }
    // The caller's own password changes last, since that may end its login.
    if let Some(request) = password.take_if(|_| context.principal.user().is_none_or(|own| **own != *name)) {
        match old.is_some() && role as i32 > old_role as i32 {
            true => replace_password(caller, request).await?,
            false => rotate_password(caller, request).await?,
        }
    }
    if has_new_tags {
        let request = SetLabelsRequest { kind: "users".to_owned(), name: name.to_owned(), tags, description };
        service.native().set_labels(context, request).await?;
    }
    if (old_role, old_quota) != (role, quota) {
        let quota = (quota != old_quota).then_some(quota);
        let request = UpdateUserRequest { name: name.to_owned(), role: Some(role.into()), quota };
        service.native().update_user(context, request).await?;
    }
    if let Some(request) = password {
        rotate_password(caller, request).await?;
    }
    Ok(Answer::put(old.is_none()))
}

/// Refuses users whose hash is redacted and who have no password here to keep: nobody could log in as them.
pub(super) async fn refuse_redacted(
    caller: &Caller<'_>,
    users: Vec<(&str, Fields<'_>)>,
) -> Result<(), Refusal> {
    let mut names = Vec::new();
    for (name, body) in users {
        if password(name, body).is_ok_and(|change| change.is_none())
            && !find(caller, Some(name)).await?.first().is_some_and(|user| user.has_password)
        {
            names.push(name);
        }
    }
    if names.is_empty() {
        return Ok(());
    }
    let reason = format!(
        "nothing was changed, because an export of Skein has no hashes. Give each of these {} users a password, or an \
         empty password_hash for none: {names:?}",
        names.len()
    );
    // A long reason is cut.
    Err(Refusal::invalid(reason).with_field("users", json!(names)))
}

pub(super) async fn delete(caller: &Caller<'_>, name: &str) -> Outcome {
    caller.service.native().delete_user(&caller.context, DeleteUserRequest { name: name.to_owned() }).await?;
    Ok(Answer::Done)
}

pub(super) async fn delete_many(caller: &Caller<'_>, body: Fields<'_>) -> Outcome {
    for name in body.list("users")? {
        match delete(caller, name.as_str().unwrap_or_default()).await {
            Err(refusal) if refusal != Refusal::not_found() => return Err(refusal),
            _ => {}
        }
    }
    Ok(Answer::Done)
}

/// RabbitMQ admits this login only on loopback.
pub(super) fn is_default_guest(name: &str, body: Fields<'_>) -> bool {
    let is_default = |ImportedHash { salt, digest }| {
        let salted = [&salt[..], GUEST.as_bytes()].concat();
        digest[..] == Sha256::digest(&salted)[..] || digest[..] == Sha512::digest(&salted)[..]
    };
    let given = password(name, body).ok().flatten().filter(|_| name == GUEST);
    given.is_some_and(|set| set.password == GUEST || set.imported_hash.is_some_and(is_default))
}

/// Ends the logins with other passwords, which must not gain a new role.
async fn replace_password(caller: &Caller<'_>, request: SetPasswordRequest) -> Result<(), Refusal> {
    if request.imported_hash.is_some() {
        let removal = SetPasswordRequest { user: request.user.clone(), ..SetPasswordRequest::default() };
        caller.service.native().set_password(&caller.context, removal).await?;
    }
    Ok(caller.service.native().set_password(&caller.context, request).await.map(drop)?)
}

/// Ends no connections, unless the cluster is too old for that.
async fn rotate_password(caller: &Caller<'_>, request: SetPasswordRequest) -> Result<(), Refusal> {
    if request.imported_hash.is_none() {
        let rotation =
            RotatePasswordRequest { user: request.user.clone(), password: request.password.clone() };
        match caller.service.native().rotate_password(&caller.context, rotation).await {
            Err(error)
                if matches!(error.reason_code(), Some(Reason::FeatureLevelTooLow | Reason::NodeTooOld)) => {}
            rotated => return Ok(rotated.map(drop)?),
        }
    }
    Ok(caller.service.native().set_password(&caller.context, request).await.map(drop)?)
}

/// Returns the change of the password; `None` if its hash is redacted. As in RabbitMQ, a body without one removes it.
fn password(user: &str, body: Fields<'_>) -> Result<Option<SetPasswordRequest>, Refusal> {
    let (password, imported_hash) = match (body.text("password")?, body.text("password_hash")?) {
        (None | Some(""), Some(REDACTED | FORMERLY_REDACTED)) => return Ok(None),
        (password, None | Some("" | REDACTED | FORMERLY_REDACTED)) => (password.unwrap_or_default(), None),
        (None | Some(""), Some(hash)) => {
            // Its length tells the algorithm.
            let mut salt = Bytes::from(BASE64_STANDARD.decode(hash).unwrap_or_default());
            if ![SALT_BYTES + 32, SALT_BYTES + 64].contains(&salt.len()) {
                return Err(Refusal::invalid("password_hash must be a salted SHA-256 or SHA-512 in Base64"));
            }
            ("", Some(ImportedHash { digest: salt.split_off(SALT_BYTES), salt }))
        }
        _ => return Err(Refusal::invalid("give either password or password_hash")),
    };
    Ok(Some(SetPasswordRequest { user: user.to_owned(), password: password.to_owned(), imported_hash }))
}

fn describe(caller: &Caller<'_>, user: &User) -> Value {
    json!({
        "name": user.name,
        "password_hash": if user.has_password { REDACTED } else { "" },
        "hashing_algorithm": "rabbit_password_hashing_sha256",
        "tags": with_role(labels(caller, &user.name).tags, user.role()),
        "limits": Holder::User.describe(user.quota.unwrap_or_default()),
    })
}

fn labels(caller: &Caller<'_>, user: &str) -> Labels {
    caller.service.native().labels_of(&Labelled::User(user.to_owned()))
}

fn role_of(tags: &[String]) -> Role {
    ROLE_TAGS
        .iter()
        .find(|(_, name)| tags.iter().any(|tag| tag == name))
        .map_or(Role::None, |(role, _)| *role)
}

/// Makes stored tags tell the role, which a native call may have changed since.
fn with_role(mut tags: Vec<String>, role: Role) -> Vec<String> {
    if role_of(&tags) != role {
        tags.retain(|tag| ROLE_TAGS.iter().all(|(_, name)| tag != name));
        tags.extend(ROLE_TAGS.iter().find(|(of, _)| *of == role).map(|(_, name)| (*name).to_owned()));
    }
    tags
}
