//! Redrives and discards parked messages.

use skein_proto::{
    ids::{GroupId, Offset},
    node::{UnparkRequest, UnparkResponse, queues_server::Queues as _},
};
use tonic::{Request, Status};

use super::{Api, names::QueueRef, services::QueuesService, status};
use crate::{
    broker::{Command, Outcome, Unpark},
    offsets::OffsetRange,
};

impl Api {
    /// Ends the parking of messages of a queue whose shard this node leads.
    pub(super) async fn unpark(
        &self,
        queue: &QueueRef,
        request: UnparkRequest,
    ) -> Result<UnparkResponse, Status> {
        self.ensure_open(queue).await?;
        let unpark = Unpark {
            group: self.one_group_or_all(queue, &request.group)?,
            within: match request.offset {
                Some(offset) => OffsetRange::new(Offset::new(offset), 1),
                None => OffsetRange::new(Offset::ZERO, u64::MAX),
            },
            count_max: if request.messages_max == 0 { u64::MAX } else { request.messages_max },
            discard: request.discard,
        };
        match self.propose(queue, Command::Unpark { queue: queue.id, unpark }).await? {
            Outcome::Unparked { messages } => Ok(UnparkResponse { unparked_messages: messages }),
            Outcome::GroupNotFound => Err(status::group_not_found(&queue.name, &request.group)),
            outcome => Err(status::from_outcome(&outcome, &queue.name)),
        }
    }

    /// Looks up a group; `None`, which stands for all groups, if the name is empty.
    pub(super) fn one_group_or_all(&self, queue: &QueueRef, name: &str) -> Result<Option<GroupId>, Status> {
        (!name.is_empty()).then(|| self.find_group(queue, name)).transpose()
    }
}

impl QueuesService {
    /// Ends the parking of messages in one partition after the other, until there are as many as were asked for.
    pub(super) async fn unpark_in_each(
        &self,
        request: UnparkRequest,
        partitions: Vec<String>,
    ) -> Result<UnparkResponse, Status> {
        if request.offset.is_some() {
            return Err(status::is_partitioned(
                &request.queue,
                u32::try_from(partitions.len()).unwrap_or(u32::MAX),
            ));
        }
        let (mut unparked_messages, mut found, mut not_found) = (0, false, None);
        for queue in partitions {
            let messages_max = request.messages_max.saturating_sub(unparked_messages);
            if messages_max == 0 && request.messages_max > 0 {
                break;
            }
            let of_partition = UnparkRequest { queue: queue.clone(), messages_max, ..request.clone() };
            match self.unpark(Request::new(of_partition)).await {
                Ok(answer) => {
                    found = true;
                    unparked_messages += answer.get_ref().unparked_messages;
                }
                // A partition that was added has no groups until it is first used.
                Err(refused) if status::reason_of(&refused) == Some(status::Reason::GroupNotFound) => {
                    not_found = Some(refused);
                }
                Err(refused) if unparked_messages > 0 => return Err(status::partly_done(&queue, refused)),
                Err(refused) => return Err(refused),
            }
        }
        not_found.filter(|_| !found).map_or(Ok(UnparkResponse { unparked_messages }), Err)
    }
}
