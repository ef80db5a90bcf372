//! Gives each new connection the current password and certificates.

use std::{sync::Arc, time::Duration};

use lock_core::{Credential, Result};
use redis::Client;

use crate::{
    config::{Target, TargetKind, server},
    error::invalid_input,
};

impl Target {
    /// Returns whether the password or the certificates can change.
    pub(crate) fn rotates(&self) -> bool {
        self.provider.is_some() || self.tls_files.is_some()
    }

    /// Runs `connect` with a copy of this target that contains the current password and certificates. If the password
    /// is rejected, it may run again with a newer one. Also returns the provider's credential that was used.
    pub(crate) async fn log_in<T, F: Future<Output = Result<T>>>(
        &self,
        request_timeout: Duration,
        connect: impl Fn(Self) -> F,
    ) -> Result<(T, Option<Credential>)> {
        let connect = &connect;
        let attempt = |credential: Option<Credential>| {
            Box::pin(async move {
                let target = self.snapshot(credential.as_ref(), request_timeout).await?;
                Ok((connect(target).await?, credential))
            })
        };
        let result = match &self.provider {
            Some(provider) => provider.log_in(request_timeout, |credential| attempt(Some(credential))).await,
            None => attempt(None).await,
        };
        result.map_err(|error| error.with_server(&self.server()))
    }

    #[cfg_attr(not(feature = "cluster"), expect(unused_variables))]
    #[cfg_attr(not(feature = "tls-no-provider"), expect(clippy::unused_async))]
    async fn snapshot(&self, credential: Option<&Credential>, request_timeout: Duration) -> Result<Self> {
        #[cfg(feature = "tls-no-provider")]
        self.prepare_crypto_provider()?;
        if !self.rotates() {
            return Ok(self.clone());
        }
        #[cfg(feature = "tls-no-provider")]
        let certificates = match &self.tls_files {
            Some(files) => Some(files.current().await?),
            None => None,
        };
        let with_certificates = |client: &Client| -> Result<Client> {
            #[cfg(feature = "tls-no-provider")]
            if let Some(certificates) = certificates.clone().filter(|_| server::uses_tls(client)) {
                return Client::build_with_tls(client.get_connection_info().clone(), certificates)
                    .map_err(|error| crate::error::invalid_config(&error));
            }
            Ok(client.clone())
        };
        let update = |client: &Client| match credential {
            Some(credential) => {
                with_certificates(&server::with_login(client, credential.username(), credential.secret())?)
            }
            None => with_certificates(client),
        };
        let kind = match &*self.kind {
            TargetKind::Single(client) => TargetKind::Single(Box::new(update(client)?)),
            #[cfg(feature = "sentinel")]
            TargetKind::SentinelUrls { sentinels, primary } => {
                let sentinels = sentinels.iter().map(with_certificates).collect::<Result<_>>()?;
                super::topology::sentinel(sentinels, update(primary)?)?
            }
            #[cfg(feature = "cluster")]
            TargetKind::Cluster { seeds, rebuild: Some(_), .. } => {
                // The client library reconnects to a node with the credentials that it started with, and pauses eight
                // times before it gives up. That must leave the request enough time to log in again.
                let pause =
                    u64::try_from((request_timeout / 16).as_millis().clamp(1, 250)).expect("it is small");
                super::topology::cluster_with(
                    seeds.iter().map(update).collect::<Result<_>>()?,
                    move |builder| {
                        let builder = builder.min_retry_wait(pause).max_retry_wait(pause + 1);
                        #[cfg(feature = "tls-no-provider")]
                        if let Some(certificates) = certificates.clone() {
                            return builder.certs(certificates);
                        }
                        builder
                    },
                )?
            }
            _ => {
                return Err(invalid_input(
                    "a credential provider cannot change the password of a SentinelClient or ClusterClient; create \
                     the target from a URL",
                ));
            }
        };
        Ok(Self { kind: Arc::new(kind), ..self.clone() })
    }
}
