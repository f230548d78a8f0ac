//! Refuses calls that need a higher feature level than the cluster has.

use skein_proto::{features::FeatureLevel, ids::ShardId, schema::node::Reason};

use crate::{Error, ErrorKind, NodeHandles, errors, resolver::Resolver};

/// Refuses `what` unless the cluster has feature level 4.
pub async fn require_amqp_level(handles: &NodeHandles, what: &str) -> Result<(), Error> {
    require_level(handles, FeatureLevel::AMQP, what).await
}

/// Refuses an operation that needs a higher feature level than the cluster has.
pub async fn require_level(handles: &NodeHandles, needed: FeatureLevel, what: &str) -> Result<(), Error> {
    let level = || handles.groups.catalog().replica().with_catalog(|catalog| catalog.feature_level());
    let knows_all = level() < needed && Box::pin(Resolver::new(handles).catch_up_catalog()).await;
    match level() {
        level if level >= needed => Ok(()),
        level => Err(refusal(what, needed, knows_all.then_some(level))),
    }
}

/// `level` is `None` if this node's catalog may be behind, as while it is rebuilt. Clients must then try again.
fn refusal(what: &str, needed: FeatureLevel, level: Option<FeatureLevel>) -> Error {
    let Some(level) = level else { return errors::no_leader(ShardId::CATALOG) };
    let message = format!(
        "{what} needs feature level {needed}, and the cluster has {level}; upgrade every node, and see skein cluster \
         status"
    );
    Error::new(ErrorKind::FailedPrecondition, Reason::FeatureLevelTooLow, message)
}

/// Refuses a call below feature level 4, whose leader may not know it.
pub async fn require_declarations(handles: &NodeHandles) -> Result<(), Error> {
    let level = || handles.groups.catalog().feature_level();
    if level() >= FeatureLevel::AMQP {
        return Ok(());
    }
    let knows_all = Resolver::new(handles).catch_up_catalog().await;
    match level() {
        level if level >= FeatureLevel::AMQP => Ok(()),
        level if knows_all => {
            let message = format!(
                "declarations and policies need feature level {}, and the cluster has level {level}; upgrade every \
                 node, and see skein cluster status",
                FeatureLevel::AMQP
            );
            Err(Error::new(ErrorKind::FailedPrecondition, Reason::FeatureLevelTooLow, message))
        }
        _ => Err(errors::no_leader(handles.groups.catalog().shard())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_current_catalog_shows_that_the_level_is_too_low() {
        let reason = |level| refusal("AMQP", FeatureLevel::AMQP, level).reason_code();
        assert_eq!(reason(Some(FeatureLevel::FIRST)), Some(Reason::FeatureLevelTooLow));
        assert_eq!(reason(None), Some(Reason::NoLeader));
    }
}
