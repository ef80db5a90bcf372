//! The three requests that a locker sends to an object store, and their retries.

mod auth;
pub(crate) mod s3;

use std::{sync::Arc, time::Duration};

use futures_util::TryStreamExt;
use lock_core::{Error, ErrorKind, Result, backend::Effect};
use object_store::{
    GetResult, ObjectStore, ObjectStoreExt, PutMode, PutPayload, UpdateVersion,
    aws::AmazonS3,
    limit::LimitStore,
    list::{PaginatedListOptions, PaginatedListResult, PaginatedListStore},
    path::Path,
};
use tokio::time;

use crate::error::{Action, Failure};

/// Each concurrent request needs its own connection, so this also limits the number of file descriptors.
const MAX_CONCURRENT_REQUESTS: usize = 64;

/// The pause before each retry. Stores close idle connections without notice, and MinIO also does so after rejecting a
/// condition, so even a healthy store needs retries. After concurrent rejections, several such connections are pooled.
const RETRY_PAUSES_MS: [u64; 5] = [1, 5, 25, 100, 250];

/// A record is far smaller. This keeps a locker from downloading a large object that another program has stored.
const MAX_OBJECT_SIZE: u64 = 1 << 20;

/// How many objects one page of a listing has. The caller has to read all of them within one request timeout.
const PAGE_SIZE: usize = 32;

/// The names of some objects, and the cursor for the next page.
type Listing = (Vec<Path>, Option<String>);

/// An object store, with errors converted to those of this library. Callers apply the timeouts.
pub(crate) struct Client {
    store: LimitStore<Arc<dyn ObjectStore>>,
    server: String,
    /// The same store, if this crate has configured it. Any other store may resend requests by itself, so its errors
    /// don't show whether an earlier attempt was applied.
    s3: Option<AmazonS3>,
    /// Whether the endpoint seems to include the bucket's name.
    pub(crate) may_repeat_bucket: bool,
}

impl Client {
    /// Wraps an S3 client that sends each request once.
    pub(crate) fn new(s3: AmazonS3, server: String, may_repeat_bucket: bool) -> Self {
        Self { s3: Some(s3.clone()), server, may_repeat_bucket, ..Self::with_store(Arc::new(s3)) }
    }

    /// Wraps a store that the application has configured.
    pub(crate) fn with_store(store: Arc<dyn ObjectStore>) -> Self {
        Self {
            server: store.to_string(),
            store: LimitStore::new(store, MAX_CONCURRENT_REQUESTS),
            s3: None,
            may_repeat_bucket: false,
        }
    }

    pub(crate) fn server(&self) -> &str {
        &self.server
    }

    /// Returns the content and version of `object`, or `None` if the bucket has no such object.
    pub(crate) async fn get(&self, object: &Path) -> Result<Option<(String, UpdateVersion)>> {
        let request = || async {
            let found: GetResult = self.store.get(object).await?;
            let version =
                UpdateVersion { e_tag: found.meta.e_tag.clone(), version: found.meta.version.clone() };
            if found.meta.size > MAX_OBJECT_SIZE {
                return Ok(None);
            }
            Ok(String::from_utf8(found.bytes().await?.into()).ok().map(|text| (text, version)))
        };
        match self.send(request).await {
            Ok(Some(found)) => Ok(Some(found)),
            Ok(None) => {
                let message = format!(
                    "object {object} is too large or not text, so another program has stored it; use a path that \
                     contains nothing but locks"
                );
                Err(Error::new(ErrorKind::UnsafeConfig, message).with_server(&self.server).without_effect())
            }
            Err((failure, _)) if failure.is_missing_object() => Ok(None),
            Err((failure, _)) => Err(self.error(failure, Action::Read, object).without_effect()),
        }
    }

    /// Writes `object` if it has the version `only_if`, or doesn't exist if that is `None`.
    ///
    /// Returns `None` if the store rejected the condition, which may be due to an earlier copy of this request.
    pub(crate) async fn put(
        &self,
        object: &Path,
        text: String,
        only_if: Option<&UpdateVersion>,
    ) -> Result<Option<UpdateVersion>> {
        let payload = PutPayload::from(text);
        let mode = only_if.cloned().map_or(PutMode::Create, PutMode::Update);
        match self.send(|| self.store.put_opts(object, payload.clone(), mode.clone().into())).await {
            Ok(written) => Ok(Some(written.into())),
            Err((failure, _)) if failure.is_rejected_condition() => Ok(None),
            Err((failure, effect)) => Err(self.error(failure, Action::Write, object).with_effect(effect)),
        }
    }

    /// Returns one page of the objects under `directory`, and the cursor for the next page unless this is the last.
    pub(crate) async fn list(&self, directory: &Path, cursor: Option<&str>) -> Result<Listing> {
        let result = match &self.s3 {
            Some(s3) => self.send(|| list_page(s3, directory, cursor)).await,
            None => self.send(|| list_after(&self.store, directory, cursor)).await,
        };
        result.map_err(|(failure, _)| self.error(failure, Action::List, directory).without_effect())
    }

    /// Sends a request and retries it. On failure, also returns whether any attempt may have been applied.
    async fn send<T, F>(&self, request: impl Fn() -> F) -> Result<T, (Failure, Effect)>
    where
        F: Future<Output = object_store::Result<T>>,
    {
        let mut effect = Effect::None;
        let mut retries: usize = 0;
        loop {
            let failure = match request().await {
                Ok(response) => return Ok(response),
                Err(error) => Failure::new(&error),
            };
            if self.s3.is_none() {
                return Err((failure, Effect::Possible));
            }
            effect = effect.and(failure.effect());
            match RETRY_PAUSES_MS.get(retries) {
                Some(pause) if failure.is_transient() => time::sleep(Duration::from_millis(*pause)).await,
                _ => return Err((failure, effect)),
            }
            retries += 1;
        }
    }

    fn error(&self, failure: Failure, action: Action, object: &Path) -> Error {
        failure.into_error(action, object).with_server(&self.server)
    }
}

async fn list_page(s3: &AmazonS3, directory: &Path, cursor: Option<&str>) -> object_store::Result<Listing> {
    let options = PaginatedListOptions {
        delimiter: Some("/".into()),
        max_keys: Some(PAGE_SIZE),
        page_token: cursor.map(str::to_owned),
        ..PaginatedListOptions::default()
    };
    let page: PaginatedListResult = s3.list_paginated(Some(&format!("{directory}/")), options).await?;
    Ok((page.result.objects.into_iter().map(|object| object.location).collect(), page.page_token))
}

/// Emulates pages, which `ObjectStore` doesn't have. This requires a store that lists objects in order, and it discards
/// most of each response.
async fn list_after(
    store: &dyn ObjectStore,
    directory: &Path,
    cursor: Option<&str>,
) -> object_store::Result<Listing> {
    let mut objects = match cursor {
        Some(last) => store.list_with_offset(Some(directory), &Path::parse(last)?),
        None => store.list(Some(directory)),
    };
    let mut page: Vec<Path> = Vec::new();
    while page.len() < PAGE_SIZE
        && let Some(object) = objects.try_next().await?
    {
        page.push(object.location);
    }
    let next: Option<String> = page.get(PAGE_SIZE - 1).map(Path::to_string);
    Ok((page, next))
}

/// Leaves out the store, whose `Debug` output can include credentials.
impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client").field("server", &self.server).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::RefCell, future};

    use object_store::{ClientOptions, aws::AmazonS3Builder, memory::InMemory};

    use super::*;

    /// Fails with one status after another. Returns the effect, and how many statuses were not used.
    async fn send(client: &Client, statuses: &[u16]) -> (Effect, usize) {
        let statuses = RefCell::new(statuses.iter());
        let request = || {
            let source = format!("status code: {}", statuses.borrow_mut().next().unwrap());
            future::ready(Err::<(), _>(object_store::Error::Generic { store: "S3", source: source.into() }))
        };
        (client.send(request).await.unwrap_err().1, statuses.borrow().len())
    }

    #[tokio::test]
    async fn a_write_has_no_effect_only_if_every_attempt_was_rejected() {
        // Nothing is sent through this client.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let s3 = AmazonS3Builder::new()
            .with_client_options(ClientOptions::new().with_no_system_certificates(true))
            .with_endpoint("http://127.0.0.1:1")
            .with_bucket_name("locks")
            .with_access_key_id("test")
            .with_secret_access_key("test");
        let client = Client::new(s3.build().unwrap(), String::new(), false);
        assert_eq!(send(&client, &[403, 403]).await, (Effect::None, 1));
        assert_eq!(send(&client, &[500, 403]).await, (Effect::Possible, 0));
        assert_eq!(send(&client, &[503; 7]).await, (Effect::Possible, 1));
        assert_eq!(send(&Client::with_store(Arc::new(InMemory::new())), &[403]).await, (Effect::Possible, 0));
    }

    #[tokio::test]
    async fn a_store_without_pages_is_listed_completely() {
        let client = Client::with_store(Arc::new(InMemory::new()));
        let objects: Vec<Path> = (0..=PAGE_SIZE).map(|number| format!("lock/{number:03}").into()).collect();
        for object in &objects {
            client.put(object, String::new(), None).await.unwrap().unwrap();
        }
        let (first, cursor): Listing = client.list(&"lock".into(), None).await.unwrap();
        let (second, end): Listing = client.list(&"lock".into(), cursor.as_deref()).await.unwrap();
        assert_eq!(([first, second].concat(), end), (objects, None));
    }
}
