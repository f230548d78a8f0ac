//! The section `[archive]`: where the cluster is backed up continuously.

use std::{path::PathBuf, time::Duration};

use hyper::Uri;
use serde::Deserialize;
use toml::Spanned;

use super::{
    paths::Paths,
    values::{Contradiction, NODE_ID, refuse, unwritten},
};

/// The archive's settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ArchiveConfig {
    /// Where the objects are.
    pub location: ArchiveLocation,
    /// The keys that seal them.
    pub key_file: PathBuf,
    /// How far back the cluster can be restored.
    pub window: Duration,
    /// The time between two cuts.
    pub interval: Duration,
    /// The name of the standby that this node belongs to until it is promoted.
    pub standby: Option<String>,
}

/// Where an archive is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ArchiveLocation {
    /// A folder that all nodes share.
    Folder(PathBuf),
    /// A prefix in an S3-compatible bucket.
    S3(S3Location),
}

/// A prefix in a bucket, and the way to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct S3Location {
    /// The bucket's name.
    pub bucket: String,
    /// Without slashes at its ends; may be empty.
    pub prefix: String,
    /// The server's URL; `None` for Amazon's.
    pub endpoint: Option<String>,
    /// The region for which requests are signed.
    pub region: String,
    /// The access key.
    pub credentials_file: PathBuf,
    /// The CAs that the server is checked against; `None` for those of the system.
    pub ca_file: Option<PathBuf>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ArchiveFile {
    url: Spanned<String>,
    key_file: Option<Spanned<String>>,
    credentials_file: Option<Spanned<String>>,
    endpoint: Option<Spanned<String>>,
    region: Option<Spanned<String>>,
    ca_file: Option<Spanned<String>>,
    window_s: Option<Spanned<u64>>,
    interval_ms: Option<Spanned<u64>>,
    standby: Option<Spanned<String>>,
}

/// A file of which only this section is read.
#[derive(Deserialize)]
pub(super) struct OnlyArchive {
    pub(super) archive: ArchiveFile,
}

impl ArchiveFile {
    pub(super) fn check(&self, paths: &Paths<'_>) -> Result<ArchiveConfig, Contradiction> {
        let within = |field, given: &Option<Spanned<u64>>, min, max, default| match given {
            Some(given) if !(min..=max).contains(given.get_ref()) => {
                refuse(given, format!("archive.{field} must be from {min} to {max}"))
            }
            given => Ok(given.as_ref().map_or(default, |given| *given.get_ref())),
        };
        let interval_ms = within("interval_ms", &self.interval_ms, 100, 60_000, 5_000)?;
        // Readers list all cuts, and a base, which takes some cuts, is due four times in a window.
        let (window_min_s, window_max_s) = (interval_ms / 50, interval_ms * 2_000);
        let window_s = within("window_s", &self.window_s, window_min_s, window_max_s, 2 * 86_400)?;
        let key_file = self.key_file.clone().unwrap_or_else(|| unwritten("archive.key".to_owned()));
        if let Some(name) = self.standby.as_ref().filter(|name| !is_plain(name.get_ref())) {
            return refuse(
                name,
                "archive.standby is a name of letters, digits, '-', '_' and '.', such as \"west\"",
            );
        }
        Ok(ArchiveConfig {
            location: self.check_location(paths)?,
            key_file: paths.resolve("archive.key_file", &key_file)?,
            window: Duration::from_secs(window_s),
            interval: Duration::from_millis(interval_ms),
            standby: self.standby.clone().map(Spanned::into_inner),
        })
    }

    fn check_location(&self, paths: &Paths<'_>) -> Result<ArchiveLocation, Contradiction> {
        let url = self.url.get_ref();
        if url.contains(NODE_ID) {
            return refuse(&self.url, format!("archive.url has {NODE_ID}, but all nodes share one archive"));
        }
        if let Some(rest) = url.strip_prefix("s3://") {
            return self.check_s3(rest.trim_end_matches('/'), paths).map(ArchiveLocation::S3);
        }
        let Some(folder) = url.strip_prefix("file://").filter(|folder| folder.starts_with('/')) else {
            return refuse(&self.url, "archive.url must be s3://BUCKET/PREFIX or file:///FOLDER");
        };
        match [&self.credentials_file, &self.endpoint, &self.region, &self.ca_file]
            .into_iter()
            .flatten()
            .next()
        {
            Some(unused) => refuse(unused, "this setting is for a bucket, and archive.url names a folder"),
            None => Ok(ArchiveLocation::Folder(folder.into())),
        }
    }

    fn check_s3(&self, path: &str, paths: &Paths<'_>) -> Result<S3Location, Contradiction> {
        if !path.split('/').all(is_plain) {
            return refuse(
                &self.url,
                "the bucket and the prefix of archive.url take letters, digits, '-', '_' and '.'",
            );
        }
        if let Some(region) = self.region.as_ref().filter(|region| !is_plain(region.get_ref())) {
            return refuse(region, "archive.region is no region; write one such as \"eu-west-1\"");
        }
        if let Some(endpoint) = self.endpoint.as_ref().filter(|endpoint| !is_endpoint(endpoint.get_ref())) {
            return refuse(endpoint, "archive.endpoint must be https://HOST[:PORT] or http://HOST[:PORT]");
        }
        let Some(credentials_file) = &self.credentials_file else {
            return refuse(
                &self.url,
                "a bucket needs archive.credentials_file; credentials come from nowhere else",
            );
        };
        let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
        Ok(S3Location {
            bucket: bucket.to_owned(),
            prefix: prefix.to_owned(),
            endpoint: self.endpoint.clone().map(Spanned::into_inner),
            region: self.region.clone().map_or_else(|| "us-east-1".to_owned(), Spanned::into_inner),
            credentials_file: paths.resolve("archive.credentials_file", credentials_file)?,
            ca_file: paths.resolve_optional("archive.ca_file", self.ca_file.as_ref())?,
        })
    }
}

fn is_plain(name: &str) -> bool {
    !["", ".", ".."].contains(&name)
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

fn is_endpoint(text: &str) -> bool {
    let has_scheme = text.starts_with("https://") || text.starts_with("http://");
    has_scheme && !text.contains(['@', '?', '#']) && text.parse::<Uri>().is_ok()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::ConfigError;

    fn parse(lines: &str) -> Result<ArchiveConfig, ConfigError> {
        ArchiveConfig::parse(
            Path::new("/etc/skein/node.toml"),
            &format!("data_dir = 'a'\n[archive]\n{lines}"),
        )
    }

    #[test]
    fn one_setting_is_enough_for_a_folder() {
        let expected = ArchiveConfig {
            location: ArchiveLocation::Folder("/mnt/archive".into()),
            key_file: "/etc/skein/archive.key".into(),
            window: Duration::from_secs(172_800),
            interval: Duration::from_secs(5),
            standby: None,
        };
        assert_eq!(parse("url = 'file:///mnt/archive'").unwrap(), expected);
    }

    #[test]
    fn mistakes_are_named() {
        for (lines, words) in [
            ("url = 'gs://a'", "must be s3://"),
            ("url = 'file://relative'", "must be s3://"),
            ("url = 'file:///a/{node_id}'", "share one archive"),
            ("url = 'file:///a'\nregion = 'eu'", "is for a bucket"),
            ("url = 'file:///a'\nwindow_s = 2", "window_s must be from 100 to"),
            ("url = 'file:///a'\nstandby = ''", "standby is a name"),
            ("url = 's3://a/../b'", "take letters"),
            ("url = 's3://a/b'", "needs archive.credentials_file"),
            ("url = 's3://a'\nendpoint = 'store:9000'", "must be https://"),
        ] {
            let error = parse(lines).unwrap_err().to_string();
            assert!(error.contains(words), "{lines}: {error}");
        }
    }
}
