//! The login of a user, which all lockers of the process with the same endpoints share.
//!
//! etcd makes logins costly on purpose: by default, each takes a processor of the server a tenth of a second. The token
//! of a login is good at all members, so a locker that moves to another member takes the token along. But each member
//! forgets a token that was not used there for five minutes. So the token is used at all members now and then:
//! otherwise all processes would log in at once when a member ends, and lose locks meanwhile.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use etcd_client::{BalancedChannelBuilder, Channel, Client, ConnectOptions};
use futures_util::{StreamExt, stream::FuturesUnordered};
use lock_core::backend::{BootInstant, Effect, SharedAttempt};
use parking_lot::Mutex;
use tokio::{
    runtime::{self, Handle},
    sync::mpsc,
    time,
};
use tonic::{
    codegen::http::{HeaderValue, Request},
    transport::{self, Endpoint, Uri, channel::Change},
};
use tower::{ServiceExt, util::BoxCloneSyncService};

use crate::{
    config::{Target, User},
    error::{Failure, Fate},
};

/// After how long without an answer the next member is asked as well. The one before may be dead, or only busy.
const PATIENCE: Duration = Duration::from_secs(1);

/// After how long without any answer a login is given up.
const LONGEST_LOGIN: Duration = Duration::from_secs(15);

/// How often the token is used at all members.
const USE_INTERVAL: Duration = Duration::from_secs(120);

static LOGINS: Mutex<Vec<Weak<Login>>> = Mutex::new(Vec::new());

pub(crate) struct Login {
    runtime: runtime::Id,
    endpoints: Vec<String>,
    user: User,
    token: Mutex<Option<HeaderValue>>,
    /// When the token was last used at all members.
    used: Mutex<BootInstant>,
    attempt: SharedAttempt<Result<HeaderValue, Failure>>,
}

impl Login {
    /// Returns the login that lockers with this target share, if there is a user. `runtime` drives it.
    pub(crate) fn of(target: &Target, runtime: &Handle) -> Option<Arc<Self>> {
        let user = target.user.as_ref()?;
        let mut logins = LOGINS.lock();
        logins.retain(|login| login.strong_count() > 0);
        let is_same = |login: &Arc<Self>| {
            login.runtime == runtime.id() && login.endpoints == target.endpoints && login.user == *user
        };
        if let Some(login) = logins.iter().filter_map(Weak::upgrade).find(is_same) {
            return Some(login);
        }
        let login = Arc::new(Self {
            runtime: runtime.id(),
            endpoints: target.endpoints.clone(),
            user: user.clone(),
            token: Mutex::default(),
            used: Mutex::new(BootInstant::now()),
            attempt: SharedAttempt::new(runtime.clone()),
        });
        logins.push(Arc::downgrade(&login));
        Some(login)
    }

    /// Returns whether the token is to be used at all members `now`, and notes that this is done.
    pub(crate) fn is_due(&self, now: BootInstant) -> bool {
        let mut used = self.used.lock();
        let is_due = now.since(*used) >= USE_INTERVAL;
        if is_due {
            *used = now;
        }
        is_due
    }

    /// Returns the present token, unless that is the one that a server has `refused`. Otherwise logs in, first at the
    /// endpoint `near`.
    pub(crate) async fn token(
        self: &Arc<Self>,
        refused: Option<&HeaderValue>,
        near: &str,
        options: &ConnectOptions,
    ) -> Result<HeaderValue, Failure> {
        let present = || self.token.lock().clone().filter(|token| Some(token) != refused).map(Ok);
        let begin = || {
            let (login, near, options) = (Arc::clone(self), near.to_owned(), options.clone());
            async move {
                let token = time::timeout(LONGEST_LOGIN, login.log_in(&near, &options)).await;
                let token = token.unwrap_or(Err(Failure::NoAnswer(LONGEST_LOGIN)));
                if let Ok(token) = &token {
                    *login.token.lock() = Some(token.clone());
                }
                Ok(token)
            }
        };
        let token = self.attempt.run(present, begin).await.unwrap_or_else(|ended| Err(Failure::Own(ended)));
        token.map_err(|failure| match failure.fate() {
            // A login has no effect on any lock.
            Fate::Unknown => Failure::Own(failure.into_error(near, Effect::None).without_effect()),
            _ => failure,
        })
    }

    /// Cuts off no login that a member may still answer: the member would have worked in vain.
    async fn log_in(&self, near: &str, options: &ConnectOptions) -> Result<HeaderValue, Failure> {
        let mut endpoints: Vec<_> = self.endpoints.iter().collect();
        endpoints.sort_by_key(|endpoint| **endpoint != near);
        let (mut endpoints, mut asked) = (endpoints.into_iter(), FuturesUnordered::new());
        let mut last = None;
        loop {
            asked.extend(endpoints.next().map(|endpoint| self.log_in_at(endpoint, options)));
            match time::timeout(PATIENCE, asked.next()).await {
                Ok(Some(Err(failure))) if failure.fate() != Fate::Refused => last = Some(failure),
                Ok(Some(answer)) => return answer,
                Ok(None) => return Err(last.expect("a target has an endpoint")),
                Err(_) => {}
            }
        }
    }

    async fn log_in_at(&self, endpoint: &str, options: &ConnectOptions) -> Result<HeaderValue, Failure> {
        let client = Client::connect([endpoint], Some(options.clone())).await?;
        let User { name, password } = self.user.clone();
        let answer = client.auth_client().authenticate(name, password).await?;
        answer.token().parse().map_err(|_| {
            etcd_client::Error::Internal("the authentication token is not a valid header value".into()).into()
        })
    }
}

/// Makes connections whose requests have the present token of a login.
pub(crate) struct WithToken(pub(crate) Arc<Login>);

impl BalancedChannelBuilder for WithToken {
    type Error = etcd_client::Error;

    fn balanced_channel(
        self,
        capacity: usize,
    ) -> Result<(Channel, mpsc::Sender<Change<Uri, Endpoint>>), Self::Error> {
        let (channel, endpoints) = transport::Channel::balance_channel(capacity);
        let with_token = move |mut request: Request<_>| {
            if let Some(token) = &*self.0.token.lock() {
                request.headers_mut().insert("token", token.clone());
            }
            request
        };
        let channel = channel.map_request(with_token).map_err(Into::into);
        Ok((Channel::Custom(BoxCloneSyncService::new(channel)), endpoints))
    }
}

#[cfg(test)]
mod tests {
    use anyhow::{Result, ensure};
    use lock_core::Options;
    use test_cluster::Etcd;

    use super::*;
    use crate::store::EtcdStore;

    const BOUND: Duration = Duration::from_secs(60);

    /// Asks a member with the present token, and does not log in anew.
    async fn knows_token(member: &Etcd, login: &Arc<Login>) -> Result<()> {
        let channel = WithToken(Arc::clone(login));
        let client = Client::connect_with_balanced_channel([member.url()], None, channel).await?;
        time::timeout(BOUND, client.kv_client().get("lock", None)).await??;
        Ok(())
    }

    /// A restarted member has forgotten the token, as one has where it was not used for long.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn all_members_know_the_token_again_when_its_use_is_due() -> Result<()> {
        let etcd = Etcd::builder().password("secret").start_cluster(3)?;
        let before = BootInstant::now();
        let target = Target::new([etcd.urls()])?.with_user("root", "secret");
        let store = EtcdStore::new(target, &Options::default())?;
        store.check_endpoints().await?;
        let servers = store.servers.background();
        let login = servers.login.as_ref().expect("there is a user");
        let begun = time::Instant::now();
        while knows_token(&etcd[2], login).await.is_ok() {
            ensure!(begun.elapsed() < BOUND, "a restart does not make the member forget");
            // why: a member notes every 100 ms what it has applied, and applies the rest again, logins too
            time::sleep(Duration::from_millis(300)).await;
            etcd[2].restart()?;
        }

        assert!(servers.use_login(before).is_none(), "it is not due yet");
        let due = BootInstant::now().after(USE_INTERVAL);
        servers.use_login(due).expect("it is due").await?;
        assert!(servers.use_login(due).is_none(), "it was done");
        for member in etcd.iter() {
            knows_token(member, login).await?;
        }
        Ok(())
    }
}
