//! Counts the requests of each operation on Kubernetes and S3, where they matter more than its duration.

use anyhow::Result;
use lock_any::{Address, AnyLocker, Options};
use test_cluster::{Kube, Minio, minio, proxy::Proxy};
use tokio::runtime::Runtime;

use super::{Line, SIZES, api::FEATURES, lockctl, new_keys};
use crate::{load::new_key, setup::TTL};

pub(super) fn measure(runtime: &Runtime) -> Result<Vec<Line>> {
    let (kube, minio) = (Kube::start()?, Minio::start()?);
    let proxies = [Proxy::start(kube.proxy_address())?, Proxy::start(minio.address())?];
    let urls = [format!("kube:http://{}/default", proxies[0].address()), minio::url(proxies[1].port())];
    let (on_kube, on_s3) = (count(runtime, &urls[0], &proxies[0])?, count(runtime, &urls[1], &proxies[1])?);
    let names = FEATURES.iter().map(|(_, name)| *name).chain(["`lockctl run`"]);
    let rows = names.zip(on_kube.into_iter().zip(on_s3)).filter(|(_, counts)| *counts != (None, None));
    Ok(rows.map(|(name, counts)| Line::new(&[name], <[Option<f64>; 2]>::from(counts))).collect())
}

/// Returns the requests of each feature at the smallest size, followed by those of `lockctl run`.
fn count(runtime: &Runtime, url: &str, proxy: &Proxy) -> Result<Vec<Option<f64>>> {
    let locks: AnyLocker = runtime.block_on(Address::new(url)?.connect(Options::default().with_ttl(TTL)))?;
    let requests_of = |work: &dyn Fn() -> Result<()>| {
        let before = proxy.requests();
        work().map(|()| Some((proxy.requests() - before) as f64))
    };
    let mut counts = Vec::new();
    for (feature, _) in FEATURES {
        if !feature.is_supported(locks.capabilities(), SIZES[0]) {
            counts.push(None);
            continue;
        }
        let keys = new_keys(SIZES[0]);
        let held = runtime.block_on(feature.prepare(&locks, &keys))?;
        counts.push(requests_of(&|| runtime.block_on(feature.run(&locks, &keys)))?);
        held.map_or(Ok(()), |held| runtime.block_on(held.release()))?;
    }
    counts.push(requests_of(&|| lockctl::run(url, ["run", new_key(), "true"]))?);
    Ok(counts)
}
