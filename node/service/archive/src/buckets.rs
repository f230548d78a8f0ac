//! S3 and folders as a [`Bucket`]. The only user of `object_store`.

use std::{fmt, io, ops::Range, path::PathBuf, sync::Arc, time::Duration};

use anyhow::{Context as _, Result, anyhow, ensure};
use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, future::BoxFuture, stream};
use http_body_util::{BodyExt as _, Full, Limited};
use object_store::{
    ClientOptions, ObjectStore, ObjectStoreExt as _, PutMode, RetryConfig,
    aws::AmazonS3Builder,
    client::{HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService},
    local::LocalFileSystem,
    path::Path,
    prefix::PrefixStore,
};
use skein_node_config::{ArchiveLocation, S3Location};
use skein_node_env::{Env, bucket::Bucket, disk, tasks};
use skein_node_tls::http_client;
use tokio::{sync::Semaphore, time};

/// The limit of one HTTP request, with its bodies.
const REQUEST_TIME_MAX: Duration = Duration::from_secs(60);

/// Several times the largest object, which is a checkpoint's largest record.
const OBJECT_BYTES_MAX: usize = 1 << 30;

/// A folder leaves a tenth of its file system free, up to this much. That is twice a node's default disk watermark.
const FOLDER_RESERVE_BYTES_MAX: u64 = 2 << 30;

/// Calls on a folder that hangs cannot be cancelled, and each takes one of the threads that also read the log.
static CALLS: Semaphore = Semaphore::const_new(32);

struct ObjectBucket {
    store: Arc<dyn ObjectStore>,
    env: Env,
    folder: Option<PathBuf>,
}

/// The node's own HTTP client, with its sockets and its TLS.
#[derive(Clone)]
struct Http(http_client::HttpClient);

/// Reads the credentials, and returns the bucket. Blocks.
pub(crate) fn open(env: &Env, location: &ArchiveLocation) -> Result<Arc<dyn Bucket>> {
    let (store, folder): (Arc<dyn ObjectStore>, _) = match location {
        ArchiveLocation::S3(s3) => (Arc::new(open_s3(env, s3)?), None),
        ArchiveLocation::Folder(folder) => {
            // It is not created: a folder that is missing is usually a file system that is not mounted.
            let store = LocalFileSystem::new_with_prefix(folder);
            let store =
                store.map_err(|_| anyhow!("the folder {folder:?} cannot be opened; create or mount it"))?;
            (Arc::new(store.with_fsync(true)), Some(folder.clone()))
        }
    };
    Ok(Arc::new(ObjectBucket { store, env: env.clone(), folder }))
}

/// Runs a call to its end, also if its caller gives up, and bounds the number of such calls.
pub(crate) fn call<T: Send + 'static>(
    work: impl Future<Output = io::Result<T>> + Send + 'static,
) -> BoxFuture<'static, io::Result<T>> {
    async move {
        let permit = CALLS.acquire().await.map_err(io::Error::other)?;
        tasks::spawn(work.inspect(move |_| drop(permit))).await?
    }
    .boxed()
}

fn open_s3(env: &Env, location: &S3Location) -> Result<impl ObjectStore + use<>> {
    let S3Location { bucket, prefix, endpoint, region, credentials_file, ca_file } = location;
    let text = disk::read_text_from(env.disk().as_ref(), credentials_file).map_err(anyhow::Error::from);
    let builder = text.and_then(|text| with_credentials(&text));
    let mut builder =
        builder.with_context(|| format!("archive.credentials_file {credentials_file:?} is refused"))?;
    if let Some(endpoint) = endpoint {
        builder = builder.with_endpoint(endpoint);
    }
    let is_plain = endpoint.as_ref().is_some_and(|endpoint| endpoint.starts_with("http://"));
    let tls = (!is_plain).then(|| http_client::trusting(env, ca_file.as_deref())).transpose();
    let tls = tls.map_err(|why| anyhow!("archive.ca_file: {why}"))?;
    let store = builder
        .with_bucket_name(bucket)
        .with_region(region)
        // TLS protects the body, which then need not be hashed on a thread that serves clients.
        .with_unsigned_payload(!is_plain)
        .with_retry(RetryConfig {
            max_retries: 3,
            retry_timeout: REQUEST_TIME_MAX / 2,
            ..RetryConfig::default()
        })
        .with_http_connector(Http(http_client::new(env, tls)))
        .build()?;
    Ok(PrefixStore::new(store, prefix.as_str()))
}

/// Reads one profile in the form of Amazon's tools. Without a key, the library would ask the cloud's metadata service.
fn with_credentials(text: &str) -> Result<AmazonS3Builder> {
    let value = |wanted: &str| {
        let lines = text.trim_start_matches('\u{feff}').split(['\r', '\n']);
        let pairs = lines.filter_map(|line| line.split(" #").next()?.split(" ;").next()?.split_once('='));
        let mut values = pairs.filter(|(name, _)| name.trim().eq_ignore_ascii_case(wanted));
        let value =
            values.next().map(|(_, value)| value.trim().trim_matches('"')).filter(|value| !value.is_empty());
        ensure!(values.next().is_none(), "it has {wanted} twice; keep one profile");
        ensure!(
            value.unwrap_or_default().bytes().all(|byte| byte.is_ascii_graphic()),
            "its {wanted} is malformed"
        );
        Ok(value)
    };
    let required = |name| value(name)?.with_context(|| format!("it lacks the line `{name} = ...`"));
    let builder = AmazonS3Builder::new()
        .with_access_key_id(required("aws_access_key_id")?)
        .with_secret_access_key(required("aws_secret_access_key")?);
    Ok(value("aws_session_token")?.into_iter().fold(builder, AmazonS3Builder::with_token))
}

impl Bucket for ObjectBucket {
    fn create(&self, name: &str, content: Bytes) -> BoxFuture<'static, io::Result<()>> {
        let (store, path) = (Arc::clone(&self.store), Path::from(name));
        let (disk, folder) = (Arc::clone(self.env.disk()), self.folder.clone());
        call(async move {
            if let Some(folder) = folder {
                let space = tasks::spawn_blocking(move || disk.free_space(&folder)).await??;
                if space.free_bytes
                    < FOLDER_RESERVE_BYTES_MAX.min(space.total_bytes / 10) + content.len() as u64
                {
                    return Err(io::Error::other("the folder's file system is nearly full"));
                }
            }
            store.put_opts(&path, content.into(), PutMode::Create.into()).await.map(drop).map_err(to_io)
        })
    }

    fn get(&self, name: &str) -> BoxFuture<'static, io::Result<Bytes>> {
        let (store, path) = (Arc::clone(&self.store), Path::from(name));
        call(async move {
            let found = store.get(&path).await.map_err(to_io)?;
            if found.meta.size > OBJECT_BYTES_MAX as u64 {
                return Err(io::ErrorKind::FileTooLarge.into());
            }
            found.bytes().await.map_err(to_io)
        })
    }

    fn get_range(&self, name: &str, range: Range<u64>) -> BoxFuture<'static, io::Result<Bytes>> {
        let (store, path) = (Arc::clone(&self.store), Path::from(name));
        call(async move { store.get_range(&path, range).await.map_err(to_io) })
    }

    fn list(&self, folder: &str, after: &str) -> BoxFuture<'static, io::Result<Vec<String>>> {
        let (store, folder, after) = (Arc::clone(&self.store), Path::from(folder), Path::from(after));
        call(async move {
            let listed = match after.as_ref() {
                "" => store.list(Some(&folder)),
                _ => store.list_with_offset(Some(&folder), &after),
            };
            listed.map_ok(|object| String::from(object.location)).try_collect().await.map_err(to_io)
        })
    }

    fn delete(&self, names: &[String]) -> BoxFuture<'static, io::Result<()>> {
        let paths: Vec<_> = names.iter().map(|name| Ok(Path::from(name.as_str()))).collect();
        let mut outcomes = self.store.delete_stream(stream::iter(paths).boxed());
        call(async move {
            while let Some(outcome) = outcomes.next().await {
                if !matches!(outcome, Err(object_store::Error::NotFound { .. })) {
                    outcome.map_err(to_io)?;
                }
            }
            Ok(())
        })
    }
}

#[expect(clippy::needless_pass_by_value, reason = "for `map_err`")]
fn to_io(error: object_store::Error) -> io::Error {
    let kind = match error {
        object_store::Error::NotFound { .. } => io::ErrorKind::NotFound,
        object_store::Error::AlreadyExists { .. } => io::ErrorKind::AlreadyExists,
        _ => io::ErrorKind::Other,
    };
    // The text has its causes already, and quotes the server's answer.
    let text = error.to_string();
    let element = |name| Some(text.split_once(&format!("<{name}>"))?.1.split_once('<')?.0);
    let advice = match error {
        object_store::Error::PermissionDenied { .. } | object_store::Error::Unauthenticated { .. } => {
            "check archive.credentials_file, and what it is allowed: "
        }
        _ => "",
    };
    let text = match element("Code").zip(element("Message")) {
        Some((code, message)) => format!("{advice}the store answers {code}: {message}"),
        None => format!("{advice}{text}"),
    };
    io::Error::new(kind, text.chars().filter(|c| !c.is_control()).take(600).collect::<String>())
}

impl HttpConnector for Http {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait::async_trait]
impl HttpService for Http {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let exchange = async {
            let (head, body) = request.into_parts();
            let request = hyper::Request::from_parts(head, Full::new(body.collect().await?.to_bytes()));
            let (head, body) = self.0.request(request).await?.into_parts();
            let body =
                Limited::new(body, OBJECT_BYTES_MAX).collect().await.map_err(anyhow::Error::from_boxed)?;
            anyhow::Ok(HttpResponse::from_parts(head, body.to_bytes().into()))
        };
        let outcome = time::timeout(REQUEST_TIME_MAX, exchange).await.unwrap_or_else(|late| Err(late.into()));
        // This kind is retried, which is safe for all of the archive's requests.
        outcome.map_err(|error| HttpError::new_boxed(HttpErrorKind::Request, format!("{error:#}").into()))
    }
}

impl fmt::Debug for Http {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Http")
    }
}

#[cfg(test)]
mod tests {
    use object_store::aws::AmazonS3ConfigKey;

    use super::*;

    #[test]
    fn credentials_are_whole_and_unambiguous_or_refused() {
        let profile = "[default]\r\naws_access_key_id = id\r\nAWS_SECRET_ACCESS_KEY=\"a=b\" # new\r\n";
        let secret = with_credentials(profile).unwrap().get_config_value(&AmazonS3ConfigKey::SecretAccessKey);
        assert_eq!(secret.as_deref(), Some("a=b"));
        for refused in
            ["", "aws_access_key_id = id", &profile.repeat(2), &profile.replace("= id", "= \u{1b}")]
        {
            assert!(with_credentials(refused).is_err(), "{refused}");
        }
    }

    #[tokio::test]
    async fn a_folder_keeps_the_contract_of_a_bucket() {
        let dir = tempfile::tempdir().unwrap();
        let bucket = open(&Env::real(), &ArchiveLocation::Folder(dir.path().into())).unwrap();
        assert!(bucket.list("a", "").await.unwrap().is_empty());
        for name in ["a/1", "a/2", "ab/3"] {
            bucket.create(name, name.into()).await.unwrap();
        }
        assert_eq!(
            bucket.create("a/1", "other".into()).await.unwrap_err().kind(),
            io::ErrorKind::AlreadyExists
        );
        assert_eq!(bucket.get("a/1").await.unwrap(), "a/1");
        assert_eq!(bucket.list("a", "a/1").await.unwrap(), ["a/2"]);
        bucket.delete(&["a/0".into(), "a/1".into()]).await.unwrap();
        assert_eq!(bucket.get("a/1").await.unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
