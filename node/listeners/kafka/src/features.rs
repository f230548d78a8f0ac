//! Answers `ApiVersions` and `UpdateFeatures`. Kafka's features follow the cluster's feature level.

use skein_kafka::{
    ResponseError, StrBytes,
    messages::{
        ApiVersionsResponse, UpdateFeaturesRequest, UpdateFeaturesResponse,
        api_versions_response::{FinalizedFeatureKey, SupportedFeatureKey},
        update_features_response::UpdatableFeatureResult,
    },
};
use skein_node_service::{Service, kafka::ClusterAccess};
use skein_proto::features::FeatureLevel;

use super::{call::Call, topics::cluster_refusal};

/// The release that `metadata.version` stands for. Web UIs turn features off if they do not know the level.
pub(super) const RELEASE: &str = "4.0-IV3";

/// The name of a feature, its least supported level, and its finalized level.
type Feature = (&'static str, i16, i16);

const FEATURES: &[Feature] = &[
    ("transaction.version", 1, 2),
    ("group.version", 1, 1),
    ("metadata.version", 25, 25),
    ("share.version", 1, 1),
];

/// Clients ask once for each connection, so the APIs are the same at every feature level. A client that has missed
/// `transaction.version` uses the old protocol of transactions.
pub(super) fn api_versions(service: &Service) -> ApiVersionsResponse {
    let (epoch, features) = finalized(service);
    let mut response = skein_kafka::all_api_versions(None).with_finalized_features_epoch(epoch);
    for &(name, least, level) in features {
        let supported = SupportedFeatureKey::default().with_name(StrBytes::from_static_str(name));
        let finalized = FinalizedFeatureKey::default().with_name(StrBytes::from_static_str(name));
        response.supported_features.push(supported.with_min_version(least).with_max_version(level));
        response
            .finalized_features
            .push(finalized.with_min_version_level(level).with_max_version_level(level));
    }
    response
}

/// Accepts only the levels that are in effect: set-up scripts enable features whether or not they are on.
pub(super) async fn update_features(
    call: &Call<'_>,
    request: UpdateFeaturesRequest,
) -> UpdateFeaturesResponse {
    if let Some(code) = cluster_refusal(call, "UpdateFeatures", ClusterAccess::Alter).await {
        return UpdateFeaturesResponse::default().with_error_code(code);
    }
    let (_, features) = finalized(call.service);
    let mut response = UpdateFeaturesResponse::default().with_error_message(None);
    for update in request.feature_updates {
        let level = features
            .iter()
            .find(|feature| feature.0 == update.feature.as_str())
            .map_or(0, |feature| feature.2);
        if level != update.max_version_level {
            let message = "features follow Skein's feature level, and cannot be changed one by one";
            return UpdateFeaturesResponse::default()
                .with_error_code(ResponseError::InvalidUpdateVersion.code())
                .with_error_message(Some(StrBytes::from_static_str(message)));
        }
        response
            .results
            .push(UpdatableFeatureResult::default().with_feature(update.feature).with_error_message(None));
    }
    response
}

/// Returns the epoch and its features, which are the same on nodes of all versions.
fn finalized(service: &Service) -> (i64, &'static [Feature]) {
    match service.kafka() {
        kafka if kafka.catalog().feature_level() >= FeatureLevel::SHARE_GROUPS => (2, FEATURES),
        kafka if kafka.transactions().has_transactions() => (1, &FEATURES[..1]),
        _ => (-1, &[]),
    }
}
