//! Sums up a namespace over all nodes. Each node reports the shards that it leads, from a sample that all callers
//! share.

mod sample;

use std::{collections::BTreeMap, net::IpAddr, sync::Arc, time::Duration};

use skein_node_peer::forward::NodeOverviewRequest;
use skein_node_service_base::{
    Error, NodeHandles, RequestContext,
    guard::{Action, Rights},
    router::Router,
};
use skein_proto::{
    ids::NodeId,
    schema::node::{GetOverviewRequest, GetOverviewResponse},
};
use tokio::sync::Mutex;

use self::sample::{Sample, add_overview};
use super::{every_node::ask_others, kafka_readers::KafkaReaders};

/// How long a sample is used. However many callers there are, a node looks at its queues no more often than this.
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(1);

/// The most sums that are kept with a sample: more than there are people who watch a cluster at a time.
const SUMS_MAX: usize = 256;

/// The call that sums up a namespace.
pub struct OverviewAdmin {
    handles: Arc<NodeHandles>,
    router: Router,
    kafka: Arc<dyn KafkaReaders>,
    /// Held while a sample is taken, so that concurrent callers wait for the same one.
    latest: Mutex<OverviewCache>,
}

#[derive(Default)]
struct OverviewCache {
    sample: Option<Arc<Sample>>,
    /// The sums of the sample, by who has asked.
    sums: BTreeMap<Viewer, GetOverviewResponse>,
}

/// A namespace, a user with its certificate's subject, and its host, which decide what a sum includes.
type Viewer = (String, Option<(Arc<str>, Option<String>)>, Option<IpAddr>);

impl OverviewAdmin {
    pub fn new(handles: &Arc<NodeHandles>, router: &Router, kafka: Arc<dyn KafkaReaders>) -> Self {
        Self { handles: Arc::clone(handles), router: router.clone(), kafka, latest: Mutex::default() }
    }

    /// Sums up the caller's namespace over all nodes that answer.
    pub async fn get(
        &self,
        context: &RequestContext,
        _: GetOverviewRequest,
    ) -> Result<GetOverviewResponse, Error> {
        let request = NodeOverviewRequest { namespace: context.namespace.to_string() };
        let others = ask_others(&self.handles, &self.router, context, NodeId::new(0), &request);
        let (own, others) = tokio::join!(self.of_node(context, request.clone()), others);
        let mut overview = own?;
        others
            .into_iter()
            .filter_map(|(_, answer)| answer)
            .for_each(|more| add_overview(&mut overview, more));
        Ok(overview)
    }

    /// Sums up the queues of a namespace that this node leads, and that the caller may list.
    pub async fn of_node(
        &self,
        context: &RequestContext,
        NodeOverviewRequest { namespace }: NodeOverviewRequest,
    ) -> Result<GetOverviewResponse, Error> {
        let user =
            context.principal.user().map(|name| (Arc::clone(name), context.subject().map(str::to_owned)));
        let key = (namespace, user, context.remote_addr.map(|address| address.ip()));
        let sample = {
            let mut latest = self.latest.lock().await;
            let sample = self.refresh(&mut latest).await;
            if let Some(sum) = latest.sums.get(&key) {
                return Ok(sum.clone());
            }
            sample
        };
        let access =
            self.handles.groups.catalog().replica().with_catalog(|catalog| Arc::clone(catalog.access()));
        let rights = Rights::of(context, &access);
        let may_list = |name: &str| rights.may(Action::Describe, &key.0, name);
        let sum = sample.sum(&key.0, self.handles.groups.formed_shard_count(), &may_list).await;
        let mut latest = self.latest.lock().await;
        if latest.sample.as_ref().is_some_and(|newest| Arc::ptr_eq(newest, &sample))
            && latest.sums.len() < SUMS_MAX
        {
            latest.sums.insert(key, sum.clone());
        }
        Ok(sum)
    }

    /// Returns the latest sample, after taking a new one if it is too old.
    async fn refresh(&self, latest: &mut OverviewCache) -> Arc<Sample> {
        let now = self.handles.clock.monotonic();
        if let Some(sample) = &latest.sample
            && now.saturating_sub(sample.taken_at) < SAMPLE_AGE_MAX
        {
            return Arc::clone(sample);
        }
        let sample = Arc::new(Sample::take(&self.handles, &*self.kafka, latest.sample.as_deref()).await);
        *latest = OverviewCache { sample: Some(Arc::clone(&sample)), sums: BTreeMap::new() };
        sample
    }
}
