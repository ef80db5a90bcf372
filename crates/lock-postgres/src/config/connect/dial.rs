//! Tries the hosts of a connection string in turn, each with its own timeout.

use std::{
    io,
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use lock_core::{__private::Progress, Credential, Result, backend::on_timeout_restart};
use parking_lot::Mutex;
use rand::seq::SliceRandom;
use tokio::{net, task, time};
use tokio_postgres::{
    AsyncMessage, Client, Config,
    config::{ChannelBinding, Host, LoadBalanceHosts, SslMode, SslNegotiation},
};

use super::{
    connector::{Connector, Tls},
    errors::{self, Failure},
    hosts::Endpoint,
    passfile,
    session::{Role, Session},
    settings::Settings,
    tls::Mode,
    warnings::warn_once,
};

/// The server starts a process for every connection, so a shorter timeout would fail under load.
const MIN_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct Dialer {
    pub(crate) settings: Settings,
    tls: Arc<Tls>,
    preference: Mutex<Option<Preference>>,
}

/// When to try the endpoint with this index, which is the one that accepted the last connection.
#[derive(Clone, Copy)]
enum Preference {
    First(usize),
    Last(usize),
}

impl Dialer {
    pub(crate) fn new(settings: Settings) -> Self {
        Self {
            tls: Arc::new(Tls::new(&settings.tls, &settings.server())),
            settings,
            preference: Mutex::new(None),
        }
    }

    /// See [`Target::connect`](crate::Target::connect).
    pub(crate) async fn connect(
        &self,
        request_timeout: Duration,
        progress: &Progress,
        on_message: impl Fn(Option<AsyncMessage>) + Send + 'static,
    ) -> Result<((Client, task::AbortHandle), Option<Credential>)> {
        let server = self.settings.server();
        for warning in &self.settings.warnings {
            warn_once(&server, warning);
        }
        let Some(provider) = &self.settings.provider else {
            let session = self.try_hosts(&self.settings.config, request_timeout, progress).await?;
            return Ok((session.start(on_message), None));
        };
        let start = time::Instant::now();
        let mut login = Box::pin(provider.log_in(request_timeout, |credential| async move {
            let config = self.settings.config_for(&credential)?;
            Ok((self.try_hosts(&config, request_timeout, progress).await?, credential))
        }));
        // The requests that wait for this connection shouldn't count the provider's delay against the server.
        let login = on_timeout_restart(login.as_mut(), || progress.report(start)).await;
        let (session, credential) = login.map_err(|error| error.with_server(&server))?;
        Ok((session.start(on_message), Some(credential)))
    }

    /// Makes the next attempt try the host that worked last only after all others.
    pub(crate) fn avoid_last_host(&self) {
        let mut preference = self.preference.lock();
        if let Some(Preference::First(index)) = *preference {
            *preference = Some(Preference::Last(index));
        }
    }

    pub(crate) async fn cancel(&self, client: &Client) -> Result<(), tokio_postgres::Error> {
        client.cancel_token().cancel_query(Connector::new(&self.tls)).await
    }

    async fn try_hosts(
        &self,
        config: &Config,
        request_timeout: Duration,
        progress: &Progress,
    ) -> Result<Session> {
        let default_timeout = request_timeout.max(MIN_TIMEOUT);
        let total_timeout = config.get_connect_timeout().map(|set| MIN_TIMEOUT.max(*set));
        let timeout = total_timeout.unwrap_or(default_timeout);
        let mut failures: Vec<(String, Failure)> = Vec::new();
        let mut best: Option<(usize, Session)> = None;
        for index in self.order() {
            let endpoint: &Endpoint = &self.settings.endpoints[index];
            let attempt = progress.exchange(
                timeout,
                Box::pin(self.try_host(config.clone(), endpoint, timeout, default_timeout)),
            );
            let attempt = time::timeout(total_timeout.unwrap_or(Duration::MAX), attempt).await;
            match attempt.ok().flatten().unwrap_or(Err(Failure::Timeout(timeout))) {
                Ok((session, Role::Primary)) => {
                    best = Some((index, session));
                    break;
                }
                // This is enough for a read-only role. But a server that was retired by making it read-only looks the
                // same, so the remaining hosts are tried too.
                Ok((session, _)) => best = best.or(Some((index, session))),
                Err(failure) => failures.push((endpoint.to_string(), failure)),
            }
        }
        let (index, session) =
            best.ok_or_else(|| errors::connect_error(failures, &self.settings.server()))?;
        *self.preference.lock() = Some(Preference::First(index));
        Ok(session)
    }

    /// Returns the indices of the endpoints, in the order in which to try them.
    fn order(&self) -> Vec<usize> {
        let mut order: Vec<usize> = (0..self.settings.endpoints.len()).collect();
        self.balance(&mut order);
        match *self.preference.lock() {
            Some(Preference::First(first)) => order.sort_by_key(|index| *index != first),
            Some(Preference::Last(last)) => order.sort_by_key(|index| *index == last),
            None => {}
        }
        order
    }

    fn balance<T>(&self, candidates: &mut [T]) {
        if self.settings.config.get_load_balance_hosts() == LoadBalanceHosts::Random {
            candidates.shuffle(&mut rand::rng());
        }
    }

    /// Tries every IP address of one host. The caller enforces `timeout`.
    async fn try_host(
        &self,
        mut config: Config,
        endpoint: &Endpoint,
        timeout: Duration,
        default_timeout: Duration,
    ) -> Result<(Session, Role), Failure> {
        let started = Instant::now();
        config
            .port(endpoint.port)
            .tcp_user_timeout(*self.settings.config.get_tcp_user_timeout().unwrap_or(&default_timeout));
        if let (None, Some(file)) = (config.get_password(), self.settings.passfile.clone()) {
            let endpoint = endpoint.clone();
            let lookup_config = config.clone();
            let lookup = task::spawn_blocking(move || passfile::password(&file, &endpoint, &lookup_config));
            if let Ok(Some(password)) = lookup.await {
                config.password(password);
            }
        }
        let name: &str = match (&endpoint.host, endpoint.address) {
            (Host::Tcp(name), _) => name,
            #[cfg(unix)]
            (Host::Unix(_), Some(_)) => "localhost",
            // As in libpq, `sslmode` doesn't apply to Unix sockets.
            #[cfg(unix)]
            (Host::Unix(directory), None) => {
                config.host_path(directory);
                return self.check_role(self.open(&config, SslMode::Disable).await.0?).await;
            }
        };
        let mut addresses: Vec<IpAddr> = match endpoint.address {
            Some(address) => vec![address],
            None => {
                net::lookup_host((name, 0)).await.map_err(Failure::Lookup)?.map(|found| found.ip()).collect()
            }
        };
        self.balance(&mut addresses);

        let mut failure = Failure::Lookup(io::Error::other("it has no address"));
        for (index, address) in addresses.iter().enumerate() {
            // This covers only the TCP handshake, so that an unreachable address leaves time for the others.
            let share = timeout.saturating_sub(started.elapsed()) / (addresses.len() - index) as u32;
            let share = share.max(timeout / addresses.len() as u32);
            let mut config = config.clone();
            config.host(name).hostaddr(*address).connect_timeout(share);
            match async { self.check_role(self.negotiate(&config, endpoint).await?).await }.await {
                Ok(connected) => return Ok(connected),
                Err(next) if index == 0 || next.rank() <= failure.rank() => failure = next,
                Err(_) => {}
            }
        }
        Err(failure)
    }

    /// Rejects a standby if there are other hosts to try. A single host is not checked.
    async fn check_role(&self, mut session: Session) -> Result<(Session, Role), Failure> {
        if self.settings.endpoints.len() == 1 {
            return Ok((session, Role::Primary));
        }
        match session.role().await.map_err(Failure::Client)? {
            Role::Standby => Err(Failure::Standby),
            role => Ok((session, role)),
        }
    }

    /// Connects to one IP address with TLS, without it, or both in turn, depending on `sslmode`.
    async fn negotiate(&self, config: &Config, endpoint: &Endpoint) -> Result<Session, Failure> {
        let mode: Mode = self.settings.tls.mode;
        let needs_binding = config.get_channel_binding() == ChannelBinding::Require;
        if mode >= Mode::Require || needs_binding && mode != Mode::Disable {
            if !cfg!(feature = "tls-no-provider") {
                return Err(Failure::TlsNotBuilt);
            }
            return self.open(config, SslMode::Require).await.0;
        }
        let starts_with_tls = mode == Mode::Prefer && !self.tls.is_declined();
        let (first, was_offered) =
            match self.open(config, if starts_with_tls { SslMode::Prefer } else { SslMode::Disable }).await {
                (Ok(session), _) => return Ok(session),
                (Err(failure), _) if failure.is_bad_tls_setup() => return Err(failure),
                (Err(failure), was_offered) => (failure, was_offered),
            };
        let retry: SslMode = if was_offered && (first.is_tls() || first.is_rejection()) {
            let reason: String = match cfg!(feature = "tls-no-provider") {
                true => first.describe().1,
                false => "the server offers TLS, but this program was built without the `tls` feature of \
                          lock-postgres"
                    .to_owned(),
            };
            let message = format!(
                "falling back to an unencrypted connection: {reason} (sslmode=require forbids this, and \
                 sslmode=disable silences this warning)"
            );
            warn_once(&endpoint.to_string(), &message);
            SslMode::Disable
        } else if mode == Mode::Allow && first.is_unauthorized() && cfg!(feature = "tls-no-provider") {
            SslMode::Require
        } else {
            return Err(first);
        };
        match self.open(config, retry).await {
            // The server accepts only the first kind of connection, so the first failure is the one to fix.
            (Err(second), _)
                if retry == SslMode::Disable
                    && second.is_rejection()
                    && cfg!(feature = "tls-no-provider") =>
            {
                Err(first)
            }
            (Err(second), false) if second.is_tls() => Err(first),
            (result, _) => result,
        }
    }

    /// Makes one attempt. Also returns whether the server offered TLS.
    async fn open(&self, config: &Config, mode: SslMode) -> (Result<Session, Failure>, bool) {
        let mut config = config.clone();
        config.ssl_mode(mode);
        if self.settings.tls.direct && mode == SslMode::Require {
            config.ssl_negotiation(SslNegotiation::Direct);
        }
        let connector = Connector::new(&self.tls);
        let result = config.connect(connector.clone()).await;
        (result.map(Session::new).map_err(Failure::Client), connector.was_offered())
    }
}
