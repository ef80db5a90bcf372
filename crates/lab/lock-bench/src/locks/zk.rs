//! The bare protocol on ZooKeeper: one transaction that creates a queue with its first node, and one that deletes both.

use anyhow::Result;
use zookeeper_client::{Acls, Client, CreateMode};

use super::{TTL, subject_for};
use crate::{
    load::Lock,
    subject::{Role, Subject},
};

pub(super) fn bare_protocol(urls: &[String]) -> Subject {
    let connect = |urls: Vec<String>| async move {
        let client = Client::connector().with_session_timeout(TTL).connect(&urls[0]).await?;
        client.mkdir("/floor", &CreateMode::Persistent.with_acls(Acls::anyone_all())).await?;
        Ok(client)
    };
    subject_for(urls, "create a queue, delete it", Role::BareProtocol, connect)
}

impl Lock for Client {
    type Held<'a> = String;

    async fn acquire(&self, key: &'static str) -> Result<String> {
        let queue = format!("/floor/{}", key.replace('/', "-"));
        let mut changes = self.new_multi_writer();
        changes.add_create(&queue, &[], &CreateMode::Container.with_acls(Acls::anyone_all()))?;
        changes.add_create(
            &format!("{queue}/n"),
            &[],
            &CreateMode::Ephemeral.with_acls(Acls::anyone_all()),
        )?;
        changes.commit().await?;
        Ok(queue)
    }

    async fn release(&self, queue: Self::Held<'_>) -> Result<()> {
        let mut changes = self.new_multi_writer();
        changes.add_delete(&format!("{queue}/n"), None)?;
        changes.add_delete(&queue, None)?;
        Ok(changes.commit().await.map(drop)?)
    }
}
