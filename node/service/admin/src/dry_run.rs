//! The changes that a dry run can make to a [`ScratchCatalog`](crate::ScratchCatalog). Each fails where its call would.

pub use crate::{
    access::dry_run::{
        create_namespace, create_user, delete_user, set_default_queue_type, set_jwt_subjects, set_permission,
        update_namespace, update_user,
    },
    groups::try_change as change_group,
    queues::changes::{try_create as create_queue, try_delete as delete_queue, try_update as update_queue},
    topics::changes::{
        try_bind as bind, try_create as create_topic, try_delete as delete_topic, try_unbind as unbind,
        try_update as update_topic,
    },
};
