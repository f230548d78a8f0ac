//! Where traces go, as OpenTelemetry's environment variables say.

use std::{collections::BTreeMap, path::Path, sync::Arc};

use anyhow::{Context as _, anyhow, ensure};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Uri};
use percent_encoding::percent_decode_str;
use rustls::ClientConfig;
use skein_node_env::Env;
use skein_node_tls::http_client;

/// The only encoding and transport that is spoken, and OpenTelemetry's default.
const PROTOCOL: &str = "http/protobuf";

/// A receiver of OTLP.
pub(super) struct Collector {
    pub url: Uri,
    pub headers: HeaderMap,
    pub tls: Option<Arc<ClientConfig>>,
    /// The attributes that describe this node.
    pub resource: Vec<(String, String)>,
}

impl Collector {
    /// Returns `None` if no endpoint is named, or if export is turned off. `instance` tells this node from the others.
    pub(super) fn from_variables(
        variable: &dyn Fn(&str) -> Option<String>,
        instance: &str,
    ) -> anyhow::Result<Option<Self>> {
        let given = |name: &str| variable(name).filter(|value| !value.is_empty());
        let (for_traces, for_all) = (
            |name: &str| given(&format!("OTEL_EXPORTER_OTLP_TRACES_{name}")),
            |name: &str| given(&format!("OTEL_EXPORTER_OTLP_{name}")),
        );
        let setting = |name: &str| for_traces(name).or_else(|| for_all(name));
        let is = |name: &str, value: &str| given(name).is_some_and(|given| given.eq_ignore_ascii_case(value));
        let below = |base: String| format!("{}/v1/traces", base.trim_end_matches('/'));
        let url = for_traces("ENDPOINT").or_else(|| for_all("ENDPOINT").map(below));
        let Some(url) =
            url.filter(|_| !is("OTEL_SDK_DISABLED", "true") && !is("OTEL_TRACES_EXPORTER", "none"))
        else {
            return Ok(None);
        };
        ensure!(
            setting("PROTOCOL").is_none_or(|protocol| protocol == PROTOCOL),
            "OTEL_EXPORTER_OTLP_PROTOCOL must be {PROTOCOL}, which collectors serve at port 4318"
        );
        let is_http = |url: &Uri| matches!(url.scheme_str(), Some("http" | "https"));
        let url = url.parse().ok().filter(is_http);
        let url = url.context("OTEL_EXPORTER_OTLP_ENDPOINT must be a URL such as http://collector:4318")?;
        let trusting =
            || http_client::trusting(&Env::real(), setting("CERTIFICATE").as_deref().map(Path::new));
        let tls = (url.scheme_str() == Some("https")).then(trusting).transpose();
        let tls =
            tls.map_err(|why| anyhow!("{why}; name the collector's CA in OTEL_EXPORTER_OTLP_CERTIFICATE"))?;

        // No error repeats a header, which usually holds a key.
        let header = |(name, value): (String, String)| {
            Some((HeaderName::try_from(name).ok()?, HeaderValue::try_from(value).ok()?))
        };
        let headers = pairs(setting("HEADERS")).and_then(|pairs| pairs.into_iter().map(header).collect());
        let headers =
            headers.context("OTEL_EXPORTER_OTLP_HEADERS must be a list such as api-key=secret,tenant=a")?;

        let own = [
            ("service.name", "skein"),
            ("service.version", env!("CARGO_PKG_VERSION")),
            ("service.instance.id", instance),
        ];
        let mut resource = BTreeMap::from(own.map(|(name, value)| (name.to_owned(), value.to_owned())));
        let attributes = pairs(given("OTEL_RESOURCE_ATTRIBUTES"));
        resource
            .extend(attributes.context("OTEL_RESOURCE_ATTRIBUTES must be a list such as region=eu,team=a")?);
        resource.extend(given("OTEL_SERVICE_NAME").map(|name| ("service.name".to_owned(), name)));
        Ok(Some(Self { url, headers, tls, resource: resource.into_iter().collect() }))
    }
}

/// Reads `name=value,name=value`, whose values are percent-encoded.
fn pairs(list: Option<String>) -> Option<Vec<(String, String)>> {
    let pair = |text: &str| {
        let (name, value) = text.split_once('=')?;
        Some((name.trim().to_owned(), percent_decode_str(value.trim()).decode_utf8().ok()?.into_owned()))
    };
    list.unwrap_or_default().split(',').filter(|text| !text.trim().is_empty()).map(pair).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const BASE: (&str, &str) = ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://collector:4318/");

    fn read(variables: &[(&str, &str)]) -> Result<Option<Collector>, String> {
        let variable =
            |name: &str| variables.iter().find(|(own, _)| *own == name).map(|(_, value)| (*value).to_owned());
        Collector::from_variables(&variable, "a:7101").map_err(|error| format!("{error:#}"))
    }

    #[test]
    fn the_standard_variables_are_followed() {
        assert!(
            read(&[]).unwrap().is_none() && read(&[BASE, ("OTEL_SDK_DISABLED", "TRUE")]).unwrap().is_none()
        );
        assert_eq!(read(&[BASE]).unwrap().unwrap().url, "http://collector:4318/v1/traces");
        let collector = read(&[
            BASE,
            ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "http://other/spans"),
            ("OTEL_EXPORTER_OTLP_HEADERS", "Authorization=Basic%20YQ==, tenant = a"),
            ("OTEL_RESOURCE_ATTRIBUTES", "service.name=lost,region=eu"),
            ("OTEL_SERVICE_NAME", "queues"),
        ]);
        let Collector { url, headers, resource, .. } = collector.unwrap().unwrap();
        assert_eq!(url, "http://other/spans");
        assert!(headers["authorization"] == "Basic YQ==" && headers["tenant"] == "a");
        for (name, value) in [("service.name", "queues"), ("region", "eu"), ("service.instance.id", "a:7101")]
        {
            assert!(resource.contains(&(name.to_owned(), value.to_owned())), "{resource:?}");
        }
    }

    #[test]
    fn a_variable_that_cannot_be_followed_is_named_without_its_value() {
        for (name, value) in [
            ("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc"),
            ("OTEL_EXPORTER_OTLP_ENDPOINT", "hunter2:4318"),
            ("OTEL_EXPORTER_OTLP_HEADERS", "hunter2"),
            ("OTEL_EXPORTER_OTLP_HEADERS", "key=hunter2%0a"),
        ] {
            let said = read(&[(name, value), BASE]).err().unwrap();
            assert!(said.starts_with(name) && !said.contains(value), "{said}");
        }
    }
}
