//! DescribeAcls, CreateAcls and DeleteAcls, on the native calls.

use std::collections::BTreeMap;

use skein_kafka::{
    ResponseError, StrBytes,
    messages::{
        CreateAclsRequest, CreateAclsResponse, DeleteAclsRequest, DeleteAclsResponse, DescribeAclsRequest,
        DescribeAclsResponse,
        create_acls_request::AclCreation,
        create_acls_response::AclCreationResult,
        delete_acls_request::DeleteAclsFilter as Filter,
        delete_acls_response::{DeleteAclsFilterResult, DeleteAclsMatchingAcl},
        describe_acls_response::{AclDescription, DescribeAclsResource},
    },
};
use skein_node_service::{Acls, listener::retry_while_unavailable};
use skein_proto::{
    limits::{ACL_CHANGES_MAX, ACLS_MAX},
    schema::node::{Acl, ChangeAclsRequest, ListAclsRequest},
};

use super::{
    call::Call,
    refusal::{AccessRefusal, status},
};

/// In any numeric field of a filter.
const ANY: i8 = 1;

// Types of pattern. `MATCH` selects all patterns that cover a name.
const MATCH: i8 = 2;
const LITERAL: i8 = 3;
const PREFIXED: i8 = 4;

// Types of permission.
const DENY: i8 = 2;
const ALLOW: i8 = 3;

/// The only type of principal.
const USER: &str = "User:";

pub(super) async fn describe(call: &Call<'_>, request: DescribeAclsRequest) -> DescribeAclsResponse {
    let filter = Filter::default()
        .with_resource_type_filter(request.resource_type_filter)
        .with_resource_name_filter(request.resource_name_filter)
        .with_pattern_type_filter(request.pattern_type_filter)
        .with_principal_filter(request.principal_filter)
        .with_host_filter(request.host_filter)
        .with_operation(request.operation)
        .with_permission_type(request.permission_type);
    let found = list(call).await.and_then(|mut acls| take_matching(&mut acls, &filter));
    let mut response = DescribeAclsResponse::default();
    (response.error_code, response.error_message) = status(&found);
    let mut by_pattern = BTreeMap::<_, Vec<_>>::new();
    for acl in found.into_iter().flatten().map(to_kafka) {
        let description = AclDescription::default()
            .with_principal(acl.principal)
            .with_host(acl.host)
            .with_operation(acl.operation)
            .with_permission_type(acl.permission_type);
        by_pattern
            .entry((acl.resource_type, acl.resource_name, acl.pattern_type))
            .or_default()
            .push(description);
    }
    let resources = by_pattern.into_iter().map(|((resource, name, pattern), acls)| {
        let described = DescribeAclsResource::default().with_resource_type(resource);
        described.with_resource_name(name).with_pattern_type(pattern).with_acls(acls)
    });
    response.with_resources(resources.collect())
}

pub(super) async fn create(call: &Call<'_>, request: CreateAclsRequest) -> CreateAclsResponse {
    let (mut response, mut outcome) = (CreateAclsResponse::default(), Ok(()));
    for creations in request.creations.chunks(ACL_CHANGES_MAX) {
        let acls: Vec<_> = creations.iter().map(|new| from_kafka(call, new)).collect();
        if outcome.is_ok() {
            outcome = change(call, acls.iter().flatten().cloned().collect(), Vec::new()).await;
        }
        response.results.extend(acls.into_iter().map(|acl| {
            let (code, message) = status(&outcome.clone().and(acl));
            AclCreationResult::default().with_error_code(code).with_error_message(message)
        }));
    }
    response
}

pub(super) async fn delete(call: &Call<'_>, request: DeleteAclsRequest) -> DeleteAclsResponse {
    let deleted = delete_matching(call, &request.filters).await;
    let results = deleted.unwrap_or_else(|refusal| vec![Err(refusal); request.filters.len()]);
    let results = results.into_iter().map(|deleted| {
        let mut result = DeleteAclsFilterResult::default();
        (result.error_code, result.error_message) = status(&deleted);
        result.with_matching_acls(deleted.into_iter().flatten().map(to_kafka).collect())
    });
    DeleteAclsResponse::default().with_filter_results(results.collect())
}

/// Reports each ACL under the first filter that matches it, which bounds the response.
async fn delete_matching(
    call: &Call<'_>,
    filters: &[Filter],
) -> Result<Vec<Result<Vec<Acl>, AccessRefusal>>, AccessRefusal> {
    call.service.kafka().users().require_admin(call.context, "DeleteAcls").await?;
    let (mut acls, mut results) = (list(call).await?, Vec::new());
    if filters.len() * acls.len() > ACL_CHANGES_MAX * ACLS_MAX {
        return Err(invalid("the request has too many filters for so many ACLs; send 1000 at a time"));
    }
    for filter in filters {
        results.push(take_matching(&mut acls, filter));
        tokio::task::yield_now().await;
    }
    let mut matched: Vec<_> = results.iter().flatten().flatten().cloned().collect();
    // Denials go last, so that no step allows more than the first or the last.
    matched.sort_by_key(|acl| acl.deny);
    for remove in matched.chunks(ACL_CHANGES_MAX) {
        change(call, Vec::new(), remove.to_vec()).await?;
    }
    Ok(results)
}

async fn list(call: &Call<'_>) -> Result<Vec<Acl>, AccessRefusal> {
    call.service.kafka().catalog().refresh().await;
    let mut acls = Vec::new();
    loop {
        let page = call
            .service
            .native()
            .list_acls(call.context, ListAclsRequest { after: acls.last().cloned() })
            .await?;
        call.charge(page.acls.len(), page.acls.iter().map(|acl| acl.user.len() + acl.name.len()).sum()).await;
        acls.extend(page.acls);
        if !page.more {
            return Ok(acls);
        }
    }
}

async fn change(call: &Call<'_>, add: Vec<Acl>, remove: Vec<Acl>) -> Result<(), AccessRefusal> {
    let request = ChangeAclsRequest { add, remove };
    retry_while_unavailable(|| call.service.native().change_acls(call.context, request.clone())).await?;
    Ok(())
}

fn take_matching(acls: &mut Vec<Acl>, filter: &Filter) -> Result<Vec<Acl>, AccessRefusal> {
    if filter.resource_type_filter.min(filter.operation) < ANY
        || !(ANY..=PREFIXED).contains(&filter.pattern_type_filter)
        || !(ANY..=ALLOW).contains(&filter.permission_type)
    {
        return Err(invalid(
            "the filter has an unknown resource type, pattern type, operation or permission type",
        ));
    }
    Ok(acls.extract_if(.., |acl| is_match(filter, acl)).collect())
}

fn is_match(filter: &Filter, acl: &Acl) -> bool {
    let selects = |sought: i8, value: i32| sought == ANY || i32::from(sought) == value;
    let pattern = filter.pattern_type_filter;
    let has_name = |name: &str| match pattern {
        MATCH if acl.prefix => name.starts_with(&acl.name),
        MATCH if acl.name == Acls::ANY => true,
        _ => name == acl.name,
    };
    selects(filter.resource_type_filter, acl.resource)
        && selects(filter.operation, acl.operation)
        && filter.permission_type != (if acl.deny { ALLOW } else { DENY })
        && pattern != (if acl.prefix { LITERAL } else { PREFIXED })
        && filter.resource_name_filter.as_deref().is_none_or(has_name)
        && filter.principal_filter.as_deref().is_none_or(|who| who.strip_prefix(USER) == Some(&acl.user))
        && filter.host_filter.as_deref().is_none_or(|host| host == acl.host)
}

fn from_kafka(call: &Call<'_>, new: &AclCreation) -> Result<Acl, AccessRefusal> {
    if !matches!((new.resource_pattern_type, new.permission_type), (LITERAL | PREFIXED, ALLOW | DENY)) {
        return Err(invalid(
            "an ACL's pattern type is LITERAL or PREFIXED, and its permission type ALLOW or DENY",
        ));
    }
    let user = new.principal.strip_prefix(USER).ok_or_else(|| invalid("an ACL's principal is User:NAME"))?;
    let acl = Acl {
        user: user.to_owned(),
        resource: new.resource_type.into(),
        name: new.resource_name.to_string(),
        prefix: new.resource_pattern_type == PREFIXED,
        operation: new.operation.into(),
        host: new.host.to_string(),
        deny: new.permission_type == DENY,
    };
    call.service.kafka().users().check_new_acl(call.context, acl.clone()).map(|()| acl).map_err(invalid)
}

fn to_kafka(acl: Acl) -> DeleteAclsMatchingAcl {
    DeleteAclsMatchingAcl::default()
        .with_error_message(None)
        .with_resource_type(acl.resource() as i8)
        .with_operation(acl.operation() as i8)
        .with_resource_name(StrBytes::from_string(acl.name))
        .with_pattern_type(if acl.prefix { PREFIXED } else { LITERAL })
        .with_principal(StrBytes::from_string(format!("{USER}{}", acl.user)))
        .with_host(StrBytes::from_string(acl.host))
        .with_permission_type(if acl.deny { DENY } else { ALLOW })
}

fn invalid(message: &'static str) -> AccessRefusal {
    AccessRefusal::new(ResponseError::InvalidRequest, message)
}
