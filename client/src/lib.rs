//! The client library of Skein, a replicated message queue.
//!
//! A [`Client`] connects to a cluster through any of its nodes. A [`Producer`] publishes a stream of messages, a
//! [`Consumer`] takes them as a member of a consumer group. Both recover from the loss of nodes: confirmed messages are
//! on disk on a quorum of replicas, unconfirmed ones are sent again and stored once, and delivered messages that were
//! not acked are delivered again.
//!
//! ```no_run
//! # async fn run() -> Result<(), Box<dyn std::error::Error>> {
//! use skein_client::{Client, Message, QueueSettings};
//!
//! let client = Client::connect(["127.0.0.1:7101"]).await?;
//! client.create_queue("orders", QueueSettings::default()).await?;
//!
//! let producer = client.producer("orders").build().await?;
//! let confirm = producer.send(Message::new("two geese").key("customer-7")).await?;
//! println!("stored at offset {}", confirm.await?);
//!
//! let mut consumer = client.consumer("orders", "mail").build().await?;
//! while let Some(delivery) = consumer.next().await {
//!     let delivery = delivery?;
//!     println!("{:?}", delivery.message.body);
//!     delivery.ack().await?;
//! }
//! # Ok(())
//! # }
//! ```
//!
//! A [`Worker`] runs a handler for each message, and stops gracefully.
//!
//! For TLS, credentials and namespaces, see [`ClientBuilder`].
//!
//! Errors distinguish a definite failure (`NotAccepted`) from an unknown outcome (`OutcomeUnknown`). They carry a
//! [`Reason`] for programs and a sentence for people.
//!
//! The command line `skein` comes with the feature `cli`, which is on by default. Without default features
//! (`default-features = false`) the library compiles without the dependencies that only the command line needs.

mod access;
mod backup;
mod browse;
mod builder;
mod cause;
mod changes;
mod client;
mod client_connections;
mod config;
#[doc(hidden)]
pub mod connector;
mod consumer;
mod credentials;
mod declarations;
mod error;
mod filter;
#[doc(hidden)]
pub mod gateway;
mod health;
mod invitations;
mod kafka_groups;
mod long_poll;
mod message;
mod nodes;
mod on_call;
mod options;
mod outcome;
mod overview;
mod parking;
mod position;
mod producer;
mod queues;
mod redrive;
mod request;
mod resolver;
mod retry;
mod route_watch;
mod routing;
mod serve;
mod settings;
mod tls;
mod topics;
mod topology;
mod transaction;
mod unary;
mod waits;
mod wire_time;
mod worker;

pub use bytes::Bytes;
pub use skein_proto::{
    broker::Reason,
    ids::{NodeId, Offset, QueueId, ShardId},
    limits,
    partitions::KeyHash,
};
pub use tonic::Code;

pub use crate::{
    access::{
        Identity, JwtSubjects, Namespace, NewUser, Permission, QueueType, Quota, Role, SecurityStatus,
        SecurityWarning, Token, User,
    },
    backup::{
        BackupError, BackupFile, BackupProgress, BackupShard, BackupSummary, BackupWriter, ExpiredMessages,
        Restored,
    },
    browse::{BrowseOptions, Browsed},
    builder::ClientBuilder,
    changes::Change,
    client::Client,
    client_connections::{ClientConnection, ClientConnections},
    consumer::{BatchMessages, Consumer, ConsumerBuilder, Delivery, DeliveryBatch, Settled},
    credentials::{RenewableToken, Secret},
    declarations::{
        Argument, Arguments, DeclaredBinding, DeclaredQueue, Policy, QueueDeclaration, Routing,
        TopicDeclaration,
    },
    error::{
        Cause, ConfirmError, ConnectError, ConsumeError, Error, MalformedMessage, RedriveError, RequestError,
        SendError, ServeError, SettleError, TransactionError,
    },
    filter::{Filter, ParseFilterError},
    health::{ClusterHealth, LinkHealth, LinkState, NodeHealth, Symptom, Verdict},
    invitations::{CaKeyHolders, InvitationList, InvitationState, InvitationStatus, JoinTokenOptions},
    kafka_groups::{KafkaGroup, KafkaGroupDetails, KafkaMember, KafkaOffset},
    message::{AmqpProperties, Death, KafkaRecord, Message, Provenance},
    nodes::JoinTicket,
    options::ConnectOptions,
    overview::{Overview, TrafficRates},
    parking::{Parked, Parking},
    position::Position,
    producer::{Confirm, Producer, ProducerBuilder, TrySendError},
    queues::{CreateOptions, Group, GroupConsumer, Queue},
    redrive::{DeadLetterReason, REDRIVE_GROUP, RedriveOptions, RedriveProgress},
    request::{ErrorReply, Requester},
    serve::SERVER_GROUP,
    settings::{Compaction, DeadLetterRoute, Overflow, QueueSettings, QueueUpdate, Retention, Setting},
    tls::{Tls, TlsError},
    topics::{Binding, Topic, TopicPublishResult},
    topology::{MemberState, Node, Shard, Topology},
    transaction::Transaction,
    unary::{LeaseToken, NotSettled, Received, Settlement},
    waits::{GroupWait, WaitReason},
    worker::{HandlerError, Job, Reject, RetryAfter, Worker},
};

/// The former name of [`JoinTicket`].
#[deprecated(since = "0.2.0", note = "use `JoinTicket`")]
pub type Invitation = JoinTicket;

/// The former name of [`TopicPublishResult`].
#[deprecated(since = "0.2.0", note = "use `TopicPublishResult`")]
pub type Routed = TopicPublishResult;

/// The former name of [`MemberState`]. Not a type alias, through which its variants could not be imported.
#[doc(hidden)]
pub use crate::topology::MemberState as NodeStanding;

/// Compiles the examples of the README and the manual.
#[cfg(doctest)]
mod guide {
    #[doc = include_str!("../../README.md")]
    struct Readme;
    #[doc = include_str!("../../docs/build-services/changing-settings.md")]
    struct ChangingSettings;
    #[doc = include_str!("../../docs/build-services/connecting.md")]
    struct Connecting;
    #[doc = include_str!("../../docs/build-services/consuming.md")]
    struct Consuming;
    #[doc = include_str!("../../docs/build-services/dead-letters.md")]
    struct DeadLetters;
    #[doc = include_str!("../../docs/build-services/filters.md")]
    struct Filters;
    #[doc = include_str!("../../docs/build-services/parking.md")]
    struct Parking;
    #[doc = include_str!("../../docs/build-services/publishing.md")]
    struct Publishing;
    #[doc = include_str!("../../docs/build-services/request-reply.md")]
    struct RequestReply;
    #[doc = include_str!("../../docs/build-services/topics.md")]
    struct Topics;
    #[doc = include_str!("../../docs/build-services/transactions.md")]
    struct Transactions;
    #[doc = include_str!("../../docs/learn/first-worker.md")]
    struct FirstWorker;
}
