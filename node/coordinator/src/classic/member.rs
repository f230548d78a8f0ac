//! A member of a classic group.

use bytes::Bytes;
use skein_kafka::{ResponseError, messages::JoinGroupRequest};

use crate::{
    Caller, NAME_BYTES_MAX, Ticket,
    context::{Context, label},
    refusal, stored,
};

/// Clients offer one to three. Choosing among them takes quadratic time.
const PROTOCOLS_MAX: usize = 32;

/// Covers the tags, lengths and numbers of the stored form.
const MEMBER_BYTES: usize = 64;

#[derive(Debug)]
pub(super) struct Member {
    pub stored: stored::ClassicMember,
    /// It has not been in a generation yet.
    pub is_new: bool,
    /// Its JoinGroup that waits.
    pub joining: Option<Ticket>,
    /// Its SyncGroup that waits.
    pub syncing: Option<Ticket>,
}

impl Member {
    /// Returns the member that a request describes. It shares no bytes with the request, whose frame may be large.
    pub(super) fn joining(
        context: &Context<'_>,
        caller: &Caller<'_>,
        request: &JoinGroupRequest,
    ) -> Result<Self, ResponseError> {
        let allowed = context.settings.session_timeout_min_ms..=context.settings.session_timeout_max_ms;
        let session_timeout_ms =
            u64::try_from(request.session_timeout_ms).ok().filter(|ms| allowed.contains(ms));
        let session_timeout_ms = session_timeout_ms.ok_or(ResponseError::InvalidSessionTimeout)?;
        let protocols = request.protocols.iter();
        let names = protocols.clone().map(|protocol| &protocol.name);
        let mut names = names.chain([&request.protocol_type]).chain(&request.group_instance_id);
        if request.protocols.len() > PROTOCOLS_MAX || names.any(|name| name.len() > NAME_BYTES_MAX) {
            return Err(ResponseError::InvalidRequest);
        }
        // Version 0 has no rebalance timeout.
        let has_both = caller.version > 0 && request.rebalance_timeout_ms >= 0;
        let rebalance_timeout_ms =
            if has_both { request.rebalance_timeout_ms } else { request.session_timeout_ms };
        let protocols = protocols.map(|protocol| stored::Protocol {
            name: protocol.name.to_string(),
            metadata: Bytes::copy_from_slice(&protocol.metadata),
        });
        let stored = stored::ClassicMember {
            id: request.member_id.to_string(),
            instance_id: request.group_instance_id.as_deref().map(str::to_owned),
            client_id: label(caller.client_id),
            client_host: label(caller.client_host),
            session_timeout_ms,
            rebalance_timeout_ms: context.rebalance_timeout_ms(rebalance_timeout_ms),
            protocols: protocols.collect(),
            assignment: Bytes::new(),
        };
        Ok(Self { stored, is_new: true, joining: Some(caller.ticket), syncing: None })
    }

    /// Copies the fields that a join does not change.
    pub(super) fn inherit_from(&mut self, earlier: &Self) {
        self.is_new = earlier.is_new;
        self.stored.instance_id.clone_from(&earlier.stored.instance_id);
        self.stored.assignment = earlier.stored.assignment.clone();
    }

    pub(super) fn protocols(&self) -> impl Iterator<Item = &str> {
        self.stored.protocols.iter().map(|protocol| protocol.name.as_str())
    }

    pub(super) fn metadata(&self, protocol: &str) -> Option<&Bytes> {
        self.stored.protocols.iter().find(|offered| offered.name == protocol).map(|offered| &offered.metadata)
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.joining.is_some() || self.syncing.is_some()
    }

    pub(super) fn refuse_waiting(&mut self, context: &mut Context<'_>, error: ResponseError) {
        if let Some(ticket) = self.joining.take() {
            context.reply(ticket, refusal::join(error, &self.stored.id));
        }
        if let Some(ticket) = self.syncing.take() {
            context.reply(ticket, refusal::sync(error));
        }
    }

    pub(super) fn weight(&self) -> usize {
        let member = &self.stored;
        let protocols = member.protocols.iter().map(stored::Protocol::weight);
        let names =
            [&member.id, &member.client_id, &member.client_host].into_iter().chain(&member.instance_id);
        MEMBER_BYTES
            + names.map(String::len).sum::<usize>()
            + protocols.sum::<usize>()
            + member.assignment.len()
    }
}

/// Checks a request to join a KIP-848 group, and returns the member that it describes.
pub(crate) fn joiner(
    context: &Context<'_>,
    caller: &Caller<'_>,
    request: &JoinGroupRequest,
) -> Result<stored::ClassicMember, ResponseError> {
    let joiner = Member::joining(context, caller, request)?;
    if joiner.weight() > context.bytes_max {
        Err(ResponseError::GroupMaxSizeReached)
    } else {
        Ok(joiner.stored)
    }
}
