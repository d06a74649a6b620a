//! An object store in memory that delays requests, fails them, loses replies, and omits objects from listings.
//! It panics at a conditional write, and at a write that changes an object.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    ObjectStoreExt, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};

#[derive(Debug, Clone, Copy, Default)]
pub struct Faults {
    /// Selects the delays.
    pub seed: u64,
    /// The store goes down at this step. A write has a step before it takes effect, and one after.
    pub down_at: Option<u64>,
    /// The share of requests that are denied at once.
    pub denied_percent: u64,
    pub denies_deletes: bool,
    pub is_full: bool,
    /// Writes fail as in a file system that is mounted read-only.
    pub is_read_only: bool,
    /// Listings omit manifests, indexes and packs.
    pub omits_objects: bool,
    /// Listings lag so far behind that they show nothing.
    pub lists_nothing: bool,
    /// The next listing fails after a few objects.
    pub fails_second_page: bool,
    /// Each write is sent twice, as by a client that has lost the first reply.
    pub repeats_writes: bool,
    pub steps: u64,
    pub written_bytes: usize,
}

#[derive(Debug, Clone, Default)]
pub struct FaultyStore {
    pub inner: Arc<InMemory>,
    faults: Arc<Mutex<Faults>>,
}

fn failure(cause: &str) -> Error {
    Error::Generic { store: "test", source: cause.into() }
}

fn denial() -> Error {
    Error::PermissionDenied { path: String::new(), source: "denied".into() }
}

impl FaultyStore {
    pub fn inject(&self, faults: Faults) {
        *self.faults.lock().unwrap() = faults;
    }

    /// Ends the faults, and returns the counters.
    pub fn reset(&self) -> Faults {
        std::mem::take(&mut *self.faults.lock().unwrap())
    }

    pub async fn objects(&self, suffix: &str) -> Vec<ObjectMeta> {
        let all: Vec<ObjectMeta> = self.inner.list(None).try_collect().await.unwrap();
        all.into_iter().filter(|object| object.location.to_string().ends_with(suffix)).collect()
    }

    /// Performs the first step of a request, unless the request is denied.
    async fn begin(&self) -> Result<Faults> {
        let faults = *self.faults.lock().unwrap();
        if super::random(!faults.steps) % 100 < faults.denied_percent {
            self.faults.lock().unwrap().steps += 1;
            return Err(denial());
        }
        self.step().await
    }

    async fn step(&self) -> Result<Faults> {
        self.faults.lock().unwrap().steps += 1;
        let faults = *self.faults.lock().unwrap();
        // With delays of 1 ms to 16 s, a whole job can overtake one request of another.
        tokio::time::sleep(Duration::from_millis(
            1 << (super::random((faults.seed << 32) + faults.steps) % 15),
        ))
        .await;
        if faults.down_at.is_some_and(|step| faults.steps > step) { Err(failure("down")) } else { Ok(faults) }
    }
}

impl std::fmt::Display for FaultyStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("faulty")
    }
}

#[async_trait::async_trait]
impl ObjectStore for FaultyStore {
    async fn put_opts(&self, path: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        let faults = self.begin().await?;
        if faults.is_read_only {
            let source = std::io::Error::from(std::io::ErrorKind::ReadOnlyFilesystem).into();
            return Err(Error::Generic { store: "LocalFileSystem", source });
        }
        if faults.is_full {
            return Err(failure("full"));
        }
        self.faults.lock().unwrap().written_bytes += payload.content_length();
        assert_eq!(options.mode, object_store::PutMode::Overwrite);
        if let Ok(old) = self.inner.get(path).await {
            assert!(old.bytes().await?.iter().eq(payload.iter().flatten()), "{path} is overwritten");
        }
        if faults.repeats_writes {
            self.inner.put_opts(path, payload.clone(), options.clone()).await?;
        }
        let result = self.inner.put_opts(path, payload, options).await;
        self.step().await.and(result)
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        self.begin().await?;
        self.inner.get_opts(path, options).await
    }

    fn delete_stream(&self, paths: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let store = self.clone();
        let delete = move |path: Path| {
            let store = store.clone();
            async move {
                if store.begin().await?.denies_deletes {
                    return Err(denial());
                }
                store.inner.delete(&path).await?;
                Ok::<_, Error>(path)
            }
        };
        paths.and_then(delete).boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let (store, prefix) = (self.clone(), prefix.cloned());
        let listing = async move {
            let faults = store.begin().await?;
            let mut all: Vec<Result<ObjectMeta>> = store.inner.list(prefix.as_ref()).collect().await;
            if faults.lists_nothing {
                all.clear();
            }
            if std::mem::take(&mut store.faults.lock().unwrap().fails_second_page) {
                all.truncate(3);
                all.push(Err(denial()));
            }
            if faults.omits_objects && prefix.is_some_and(|it| it.filename() != Some("catalogs")) {
                all = all.into_iter().skip(faults.steps as usize % 2).step_by(2).collect();
            }
            Ok::<_, Error>(stream::iter(all))
        };
        stream::once(listing).try_flatten().boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.inner.list_with_delimiter(prefix).await
    }

    async fn put_multipart_opts(&self, _: &Path, _: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        unreachable!("backups use no multipart uploads")
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<()> {
        unreachable!("backups copy no objects")
    }
}
