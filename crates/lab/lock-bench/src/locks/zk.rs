//! The bare protocol on ZooKeeper: two pipelined requests to acquire, and one to release.

use anyhow::{Result, ensure};
use zookeeper_client::{Acls, Client, CreateMode, Error as ZkError};

use super::{TTL, subject_for};
use crate::{
    load::Lock,
    subject::{Role, Subject},
};

pub(super) fn bare_protocol(urls: &[String]) -> Subject {
    let connect = |urls: Vec<String>| async move {
        Ok(Client::connector().with_session_timeout(TTL).connect(&urls[0]).await?)
    };
    subject_for(urls, "create and list, delete", Role::BareProtocol, connect)
}

impl Lock for Client {
    type Held<'a> = String;

    async fn acquire(&self, key: &'static str) -> Result<String> {
        let queue = format!("/floor/{key}");
        let prefix = format!("{queue}/n-");
        let ephemeral = CreateMode::EphemeralSequential.with_acls(Acls::anyone_all());
        loop {
            let (created, children) = (self.create(&prefix, &[], &ephemeral), self.list_children(&queue));
            let (_, sequence) = match created.await {
                Err(ZkError::NoNode) => {
                    let container = CreateMode::Container.with_acls(Acls::anyone_all());
                    self.mkdir(&queue, &container).await?;
                    continue;
                }
                created => created?,
            };
            ensure!(children.await?.len() == 1, "the floor does not wait, and {key} was taken");
            return Ok(format!("{prefix}{sequence}"));
        }
    }

    async fn release(&self, held: Self::Held<'_>) -> Result<()> {
        Ok(self.delete(&held, None).await?)
    }
}
