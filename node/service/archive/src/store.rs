//! Reads and writes sealed objects, each request within a deadline.

use std::{io, sync::Arc, time::Duration};

use anyhow::{Context as _, Result, bail};
use bytes::Bytes;
use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use prost::Message;
use skein_node_config::{ArchiveConfig, ArchiveLocation};
use skein_node_core::broker::ColdChunk;
use skein_node_env::{Env, bucket::Bucket, disk, random::Random, tasks};
use skein_node_storage::log::RetainedEntry;
use tokio::time;
use tokio_util::task::AbortOnDropHandle;

use crate::{
    buckets,
    format::{self, CUTS, Cut, Entries},
    seal::{Fault, Keys, Sealer},
};

/// The limit of a call with its retries.
const CALL_TIME_MAX: Duration = Duration::from_secs(100);

/// The limit of a listing, which takes a request for every thousand names.
const LIST_TIME_MAX: Duration = Duration::from_secs(1_800);

/// S3 deletes this many objects with one request.
const DELETES_MAX: usize = 1_000;

/// How many objects are downloaded at once.
pub(crate) const DOWNLOADS_MAX: usize = 8;

/// The archive's bucket with its keys. Cheap to clone.
#[derive(Clone)]
pub struct Store {
    bucket: Arc<dyn Bucket>,
    keys: Arc<Keys>,
    random: Random,
}

/// An object that asking again will not bring.
#[derive(Debug, thiserror::Error)]
#[error("the archive's object {name} {fault}")]
pub struct Unreadable {
    pub(crate) name: String,
    pub(crate) fault: Fault,
}

impl Unreadable {
    /// Returns the line for an operator, who may delete other damaged objects.
    pub fn with_advice(&self) -> String {
        if self.name.starts_with("cold/") {
            format!("{self}; never delete an object in cold/, since it has the only copy of its messages")
        } else {
            self.to_string()
        }
    }
}

/// Writes chunks into a series of objects. It fills one while the one before is uploaded.
pub(crate) struct ObjectWriter {
    store: Store,
    folder: String,
    cut: u64,
    object_bytes: usize,
    /// The object that is being filled, and the size of its chunks before compression.
    open: Option<(Box<Sealer>, usize)>,
    names: Vec<String>,
    upload: Option<AbortOnDropHandle<Result<()>>>,
}

impl Store {
    /// Reads the keys and the credentials. Sends no request.
    pub async fn open(env: &Env, config: &ArchiveConfig) -> Result<Self> {
        let (env, config) = (env.clone(), config.clone());
        let is_real = env.bucket().is_none();
        let open = move || {
            let keys = Arc::new(read_keys(&env, &config)?);
            let bucket = env.bucket().cloned().map_or_else(|| buckets::open(&env, &config.location), Ok)?;
            Ok(Self { bucket, keys, random: env.random().clone() })
        };
        let opened = async move { Ok(tasks::spawn_blocking(open).await?) };
        if is_real { within(CALL_TIME_MAX, buckets::call(opened)).await? } else { opened.await? }
    }

    /// Checks the files that the settings name, but not the archive itself, without which a node still starts. Blocks.
    pub fn check_files(env: &Env, config: &ArchiveConfig) -> Result<()> {
        read_keys(env, config)?;
        match config.location {
            ArchiveLocation::S3(_) => buckets::open(env, &config.location).map(drop),
            ArchiveLocation::Folder(_) => Ok(()),
        }
    }

    pub(crate) fn key_id(&self) -> u64 {
        self.keys.sealing_id()
    }

    /// Refuses a store that overwrites objects. Two leaders could otherwise both write the same cut.
    pub(crate) async fn probe(&self) -> Result<()> {
        for _ in 0..2 {
            match within(CALL_TIME_MAX, self.bucket.create("probe", "skein\n".into())).await {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => return Ok(()),
                outcome => outcome.context("the archive cannot be written")?,
            }
        }
        bail!("this store cannot hold an archive: it overwrites objects in spite of If-None-Match")
    }

    /// Returns the archive's own objects in a folder from a cut on, each with its cut, in order.
    pub(crate) async fn list(&self, folder: &str, first_cut: u64) -> Result<Vec<(u64, String)>> {
        let after =
            first_cut.checked_sub(1).map(|before| format!("{folder}/{before:020}_")).unwrap_or_default();
        let names = within(LIST_TIME_MAX, self.bucket.list(folder, &after)).await;
        let names = names.context("the archive cannot be listed")?.into_iter();
        let mut own: Vec<_> = names.filter_map(|name| Some((format::cut_of(folder, &name)?, name))).collect();
        own.sort();
        Ok(own)
    }

    pub(crate) async fn delete(&self, names: &[String]) -> Result<()> {
        for some in names.chunks(DELETES_MAX) {
            within(CALL_TIME_MAX, self.bucket.delete(some)).await.context("old objects cannot be deleted")?;
        }
        Ok(())
    }

    /// Tries to delete objects that no cut will name. Failed attempts would otherwise keep a full bucket full.
    pub(crate) fn discard(&self, names: Vec<String>) {
        let store = self.clone();
        tasks::spawn(async move { drop(store.delete(&names).await) });
    }

    /// Returns the chunks of an object. Fails with [`Unreadable`], or if the bucket does.
    pub(crate) async fn chunks<M: Message + Default + 'static>(&self, name: &str) -> Result<Vec<M>> {
        let unreadable = |fault| Unreadable { name: name.to_owned(), fault };
        let content = match within(CALL_TIME_MAX, self.bucket.get(name)).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => bail!(unreadable(Fault::Missing)),
            content => content.with_context(|| format!("the archive's object {name} cannot be read"))?,
        };
        let (keys, owned) = (Arc::clone(&self.keys), name.to_owned());
        let open = move || -> Result<Vec<M>, Fault> {
            keys.open(&owned, &content)?
                .into_iter()
                .map(|chunk| M::decode(chunk).or(Err(Fault::Damaged)))
                .collect()
        };
        Ok(tasks::spawn_blocking(open).await?.map_err(unreadable)?)
    }

    /// Returns the chunks of each of these objects, in order.
    pub(crate) fn download<M: Message + Default + 'static>(
        &self,
        names: Vec<String>,
    ) -> BoxStream<'static, Result<Vec<M>>> {
        let reads = stream::repeat(self.clone()).zip(stream::iter(names));
        reads.map(|(store, name)| async move { store.chunks(&name).await }).buffered(DOWNLOADS_MAX).boxed()
    }

    /// Reads one chunk of a cold object. Fails like [`Self::chunks`].
    pub(crate) async fn cold_chunk(
        &self,
        name: String,
        key_id: u64,
        chunk: ColdChunk,
    ) -> Result<Vec<RetainedEntry>> {
        let range = u64::from(chunk.position)..u64::from(chunk.position) + u64::from(chunk.length);
        let sealed = match within(CALL_TIME_MAX, self.bucket.get_range(&name, range)).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                bail!(Unreadable { name, fault: Fault::Missing })
            }
            sealed => sealed.with_context(|| format!("the archive's object {name} cannot be read"))?,
        };
        let keys = Arc::clone(&self.keys);
        let open = move || {
            let decode = |opened: Bytes| Entries::decode(opened).ok()?.into_parts().ok();
            let opened = keys.open_cold(&name, key_id, chunk.number, sealed.into());
            opened
                .and_then(|opened| decode(opened).ok_or(Fault::Damaged))
                .map_err(|fault| Unreadable { name, fault })
        };
        Ok(tasks::spawn_blocking(open).await??)
    }

    pub(crate) fn cold_sealer(&self, name: &str) -> Sealer {
        self.keys.seal_cold(name)
    }

    pub(crate) fn has_key(&self, id: u64) -> bool {
        self.keys.has(id)
    }

    /// Reads an object of one chunk.
    pub(crate) async fn read<M: Message + Default + 'static>(&self, name: &str) -> Result<M> {
        Ok(self
            .chunks(name)
            .await?
            .pop()
            .ok_or_else(|| Unreadable { name: name.to_owned(), fault: Fault::Damaged })?)
    }

    pub(crate) async fn cut(&self, number: u64) -> Result<Cut> {
        self.read(&format::cut_name(number)).await
    }

    /// Returns the newest cut. The listing begins at a known one, unless that is gone.
    pub(crate) async fn newest_cut(&self, known: u64) -> Result<Option<Cut>> {
        let mut listed = self.list(CUTS, known).await?;
        if listed.is_empty() && known > 0 {
            listed = self.list(CUTS, 0).await?;
        }
        let Some((number, _)) = listed.last() else { return Ok(None) };
        self.cut(*number).await.map(Some)
    }

    /// Writes a cut, unless another of its number is there.
    pub(crate) async fn write_cut(&self, cut: &Cut) -> Result<()> {
        self.write(&format::cut_name(cut.number), cut).await
    }

    /// Writes an object of one chunk, unless the name is taken.
    pub(crate) async fn write(&self, name: &str, chunk: &impl Message) -> Result<()> {
        let mut sealer = self.keys.seal(name, &self.random);
        sealer.push(&chunk.encode_to_vec());
        let created = within(CALL_TIME_MAX, self.bucket.create(name, sealer.finish())).await;
        created.with_context(|| format!("the archive's object {name} cannot be written"))
    }

    /// Returns a writer whose objects end once they have `object_bytes`.
    pub(crate) fn writer(&self, folder: &str, cut: u64, object_bytes: usize) -> ObjectWriter {
        let (store, folder) = (self.clone(), folder.to_owned());
        ObjectWriter { store, folder, cut, object_bytes, open: None, names: Vec::new(), upload: None }
    }

    pub(crate) async fn upload(self, name: String, content: Bytes) -> Result<()> {
        match within(CALL_TIME_MAX, self.bucket.create(&name, content)).await {
            // The name is unique, so an earlier attempt has arrived. It may also be still under way.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                self.chunks::<()>(&name).await.map(drop)
            }
            outcome => outcome.with_context(|| format!("the archive's object {name} cannot be written")),
        }
    }
}

impl ObjectWriter {
    /// Adds a chunk, and returns the name of its object.
    pub(crate) async fn push(&mut self, chunk: impl Message + 'static) -> Result<&str> {
        if self.open.as_ref().is_some_and(|(_, bytes)| *bytes >= self.object_bytes) {
            self.end_object().await?;
        }
        let (mut sealer, bytes) = self.open.take().unwrap_or_else(|| {
            let name = format::object_name(&self.folder, self.cut, &self.store.random.name());
            let sealer = self.store.keys.seal(&name, &self.store.random);
            self.names.push(name);
            (Box::new(sealer), 0)
        });
        let seal = move || {
            let encoded = chunk.encode_to_vec();
            sealer.push(&encoded);
            (sealer, bytes + encoded.len())
        };
        self.open = Some(tasks::spawn_blocking(seal).await?);
        Ok(self.names.last().expect("an object is open"))
    }

    /// Begins to upload the open object, once the one before it is stored.
    pub(crate) async fn end_object(&mut self) -> Result<()> {
        if let Some(upload) = self.upload.take() {
            upload.await?.inspect_err(|_| self.store.discard(self.names.clone()))?;
        }
        self.upload = self.open.take().zip(self.names.last()).map(|((sealer, _), name)| {
            AbortOnDropHandle::new(tasks::spawn(self.store.clone().upload(name.clone(), sealer.finish())))
        });
        Ok(())
    }

    /// Waits until all objects are stored, and returns their names.
    pub(crate) async fn finish(mut self) -> Result<Vec<String>> {
        while self.open.is_some() || self.upload.is_some() {
            self.end_object().await?;
        }
        Ok(self.names)
    }
}

/// Turns an [`Unreadable`] object into `None`.
pub(crate) fn if_readable<T>(read: Result<T>) -> Result<Option<T>> {
    read.map(Some).or_else(|error| if error.is::<Unreadable>() { Ok(None) } else { Err(error) })
}

fn read_keys(env: &Env, config: &ArchiveConfig) -> Result<Keys> {
    let text = disk::read_text_from(env.disk().as_ref(), &config.key_file).map_err(anyhow::Error::from);
    text.and_then(|text| Keys::parse(&text))
        .with_context(|| format!("archive.key_file {:?} is refused", config.key_file))
}

async fn within<T>(limit: Duration, call: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    time::timeout(limit, call).await?
}
