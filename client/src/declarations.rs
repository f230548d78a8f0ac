//! Declares queues, topics and bindings as AMQP does, and manages the policies that apply to them.

pub(crate) mod arguments;
mod types;

use skein_proto::{
    broker::{self, declarations_client::DeclarationsClient},
    limits,
};
use tonic::{Response, Status};

pub use self::{
    arguments::{Argument, Arguments},
    types::{DeclaredBinding, DeclaredQueue, Policy, QueueDeclaration, Routing, TopicDeclaration},
};
use crate::{
    client::{Client, Repeat},
    error::Error,
    routing::Channel,
};

impl Client {
    /// Declares a queue with its consumer group `default`: creates it, unless it exists with the same declaration.
    ///
    /// # Errors
    /// When the queue was declared otherwise, or an argument is invalid or not supported. Like all calls about
    /// declarations and policies, also when the cluster does not answer, or is below feature level 4
    /// ([`Reason::FeatureLevelTooLow`](crate::Reason::FeatureLevelTooLow)).
    pub async fn declare_queue(
        &self,
        name: &str,
        declaration: QueueDeclaration,
    ) -> Result<DeclaredQueue, Error> {
        let request =
            broker::DeclareQueueRequest { name: name.to_owned(), declaration: Some(declaration.into()) };
        // Without a name, each call creates another queue.
        let repeat = if name.is_empty() { Repeat::IfNotDone } else { Repeat::Always };
        let answer = self
            .declarations(repeat, request, |mut to, request| async move { to.declare_queue(request).await });
        Ok(answer.await?.into())
    }

    /// Discards the messages that are ready for the group `default`, and returns how many. Unlike
    /// [`Client::purge_queue`], it skips leased messages, and those that are not due.
    ///
    /// # Errors
    /// When the queue does not exist.
    pub async fn discard_ready(&self, queue: &str) -> Result<u64, Error> {
        let request = broker::DiscardReadyRequest { queue: queue.to_owned() };
        let answer = self.declarations(Repeat::IfNotDone, request, |mut to, request| async move {
            to.discard_ready(request).await
        });
        Ok(answer.await?.discarded_messages)
    }

    /// Declares a topic, which AMQP clients see as an exchange, and returns whether it is new. It may have the name of
    /// a queue.
    ///
    /// # Errors
    /// When the topic was declared otherwise, or an argument is invalid or not supported.
    pub async fn declare_topic(&self, name: &str, declaration: TopicDeclaration) -> Result<bool, Error> {
        let request =
            broker::DeclareTopicRequest { name: name.to_owned(), declaration: Some(declaration.into()) };
        let answer = self.declarations(Repeat::Always, request, |mut to, request| async move {
            to.declare_topic(request).await
        });
        Ok(answer.await?.created)
    }

    /// Binds a queue or a topic to a topic, and returns whether the binding is new.
    ///
    /// # Errors
    /// When the source or the destination does not exist.
    pub async fn declare_binding(&self, binding: DeclaredBinding) -> Result<bool, Error> {
        let request = broker::DeclareBindingRequest { binding: Some(binding.into()) };
        let answer = self.declarations(Repeat::Always, request, |mut to, request| async move {
            to.declare_binding(request).await
        });
        Ok(answer.await?.changed)
    }

    /// Removes a declared binding, and returns whether there was one.
    ///
    /// # Errors
    /// When the caller may not remove it.
    pub async fn remove_binding(&self, binding: DeclaredBinding) -> Result<bool, Error> {
        let request = broker::RemoveBindingRequest { binding: Some(binding.into()) };
        let answer = self.declarations(Repeat::Always, request, |mut to, request| async move {
            to.remove_binding(request).await
        });
        Ok(answer.await?.changed)
    }

    /// Lists the declared bindings of one topic, or of all, sorted by their source.
    ///
    /// # Errors
    /// When the caller may not see them.
    pub async fn list_bindings(&self, source: Option<&str>) -> Result<Vec<DeclaredBinding>, Error> {
        let (mut bindings, mut after) = (Vec::new(), None);
        loop {
            let request =
                broker::ListBindingsRequest { source: source.unwrap_or_default().to_owned(), after };
            let page = self.declarations(Repeat::Reads, request, |mut to, request| async move {
                to.list_bindings(request).await
            });
            let page = page.await?;
            after = page.bindings.last().filter(|_| page.more).cloned();
            bindings.extend(page.bindings.into_iter().map(DeclaredBinding::from));
            if after.is_none() {
                return Ok(bindings);
            }
        }
    }

    /// Creates or replaces a policy, and applies it.
    ///
    /// # Errors
    /// When its pattern or a key is invalid or not supported, or the caller may not set policies.
    pub async fn set_policy(&self, policy: Policy) -> Result<(), Error> {
        let request = broker::SetPolicyRequest { policy: Some(policy.into()) };
        self.declarations(
            Repeat::Always,
            request,
            |mut to, request| async move { to.set_policy(request).await },
        )
        .await
        .map(drop)
    }

    /// Deletes a policy, and reverts its settings. Returns whether there was one.
    ///
    /// # Errors
    /// When the caller may not delete policies.
    pub async fn delete_policy(&self, name: &str) -> Result<bool, Error> {
        let request = broker::DeletePolicyRequest { name: name.to_owned() };
        let answer = self.declarations(Repeat::Always, request, |mut to, request| async move {
            to.delete_policy(request).await
        });
        Ok(answer.await?.removed)
    }

    /// Lists the policies of the namespace by name.
    ///
    /// # Errors
    /// When the caller may not see them.
    pub async fn list_policies(&self) -> Result<Vec<Policy>, Error> {
        let request = broker::ListPoliciesRequest {};
        let answer = self.declarations(Repeat::Reads, request, |mut to, request| async move {
            to.list_policies(request).await
        });
        Ok(answer.await?.policies.into_iter().map(Policy::from).collect())
    }

    async fn declarations<R: Clone, T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        repeat: Repeat,
        request: R,
        call: impl Fn(DeclarationsClient<Channel>, R) -> F,
    ) -> Result<T, Error> {
        self.require_amqp_level("declarations and policies").await?;
        let client = |channel| {
            DeclarationsClient::new(channel).max_decoding_message_size(limits::GRPC_MESSAGE_BYTES_MAX)
        };
        self.call(repeat, None, |channel| call(client(channel), request.clone())).await
    }
}
