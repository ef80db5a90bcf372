//! Finds the primary among the hosts of a connection string, each of which has its own timeout.

use std::{
    cmp::Reverse,
    io,
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use lock_core::{
    __private::{Progress, on_timeout_restart},
    Credential, Result,
};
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

/// How long the other hosts have at least to report a later timeline, once one primary has responded.
const COMPARISON_TIME: Duration = Duration::from_secs(1);

/// Which hosts an attempt asks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Search {
    /// The others are only asked if the host that worked last is no longer a primary, so that they don't delay
    /// renewals.
    LastHostFirst,
    AllHosts,
}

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
        search: Search,
        request_timeout: Duration,
        progress: &Progress,
        on_message: impl Fn(Option<AsyncMessage>) + Send + 'static,
    ) -> Result<((Client, task::AbortHandle), Option<Credential>)> {
        let server = self.settings.server();
        for warning in &self.settings.warnings {
            warn_once(&server, warning);
        }
        let Some(provider) = &self.settings.provider else {
            let session = self.try_hosts(&self.settings.config, search, request_timeout, progress).await?;
            return Ok((session.start(on_message), None));
        };
        let start = time::Instant::now();
        let mut login = Box::pin(provider.log_in(request_timeout, |credential| async move {
            let config = self.settings.config_for(&credential)?;
            Ok((self.try_hosts(&config, search, request_timeout, progress).await?, credential))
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
        search: Search,
        request_timeout: Duration,
        progress: &Progress,
    ) -> Result<Session> {
        let default_timeout = request_timeout.max(MIN_TIMEOUT);
        let total_timeout = config.get_connect_timeout().map(|set| MIN_TIMEOUT.max(*set));
        let timeout = total_timeout.unwrap_or(default_timeout);
        let is_known =
            search == Search::LastHostFirst && matches!(*self.preference.lock(), Some(Preference::First(_)));
        let order: Vec<usize> = match search {
            Search::LastHostFirst => self.order(),
            // If two primaries have the same timeline, all clients must agree on one of them.
            Search::AllHosts => (0..self.settings.endpoints.len()).collect(),
        };
        let attempt = async |index: usize| {
            let host =
                self.try_host(config.clone(), &self.settings.endpoints[index], timeout, default_timeout);
            let attempt = progress.exchange(timeout, Box::pin(host));
            let attempt = time::timeout(total_timeout.unwrap_or(Duration::MAX), attempt).await;
            (index, attempt.ok().flatten().unwrap_or(Err(Failure::Timeout(timeout))))
        };
        let mut failures: Vec<(usize, Failure)> = Vec::new();
        let mut found: Vec<(usize, Session, Role)> = Vec::new();
        let mut deadline: Option<time::Instant> = None;
        let (first, others) = order.split_at(usize::from(is_known));
        for hosts in [first, others] {
            let start = time::Instant::now();
            let mut attempts: FuturesUnordered<_> = hosts.iter().copied().map(attempt).collect();
            while let Some((index, result)) = match deadline {
                Some(deadline) => time::timeout_at(deadline, attempts.next()).await.unwrap_or(None),
                None => attempts.next().await,
            } {
                match result {
                    Ok((session, role)) => {
                        // A read-only primary is enough for a read-only role, but it may also have been retired.
                        if role != Role::ReadOnlyPrimary {
                            deadline
                                .get_or_insert(time::Instant::now() + start.elapsed().max(COMPARISON_TIME));
                        }
                        found.push((index, session, role));
                    }
                    Err(failure) => failures.push((index, failure)),
                }
            }
            if deadline.is_some() {
                break;
            }
        }
        let position = |index: &usize| order.iter().position(|other| other == index);
        found.sort_by_key(|(index, _, role)| (role.clone(), Reverse(position(index))));
        let Some((index, session, _)) = found.pop() else {
            failures.sort_by_key(|(index, _)| position(index));
            let named = failures
                .into_iter()
                .map(|(index, failure)| (self.settings.endpoints[index].to_string(), failure));
            return Err(errors::connect_error(named.collect(), &self.settings.server()));
        };
        found.into_iter().for_each(|(_, other, _)| other.close());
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
            match async { self.check_role(self.negotiate(&config, endpoint, *address).await?).await }.await {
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
            return Ok((session, Role::Primary { timeline: None }));
        }
        match session.role().await.map_err(Failure::Client)? {
            Role::Standby => {
                session.close();
                Err(Failure::Standby)
            }
            role => Ok((session, role)),
        }
    }

    /// Connects to one IP address with TLS, without it, or both in turn, depending on `sslmode`.
    async fn negotiate(
        &self,
        config: &Config,
        endpoint: &Endpoint,
        address: IpAddr,
    ) -> Result<Session, Failure> {
        let mode: Mode = self.settings.tls.mode;
        let needs_binding = config.get_channel_binding() == ChannelBinding::Require;
        if mode >= Mode::Require || needs_binding && mode != Mode::Disable {
            if !cfg!(feature = "tls-no-provider") {
                return Err(Failure::TlsNotBuilt);
            }
            return self.open(config, SslMode::Require).await.0;
        }
        // On a network, anyone who can disturb the handshake could otherwise read the password.
        let may_fall_back = address.is_loopback();
        let starts_with_tls = mode == Mode::Prefer && !(may_fall_back && self.tls.is_declined());
        let (first, was_offered) =
            match self.open(config, if starts_with_tls { SslMode::Prefer } else { SslMode::Disable }).await {
                (Ok(session), _) => return Ok(session),
                (Err(failure), _) if failure.is_bad_tls_setup() => return Err(failure),
                (Err(_), true) if !may_fall_back && !cfg!(feature = "tls-no-provider") => {
                    return Err(Failure::TlsNotBuilt);
                }
                (Err(failure), true) if !may_fall_back => return Err(failure),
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
