#![doc = include_str!("../README.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod admin;
mod config;
mod error;
mod protocol;

mod client;
mod deprecated;

pub use redis;

#[expect(deprecated, reason = "it is there for programs that use it")]
pub use crate::deprecated::Run;
pub use crate::{
    admin::{EVICTION_KEPT, Walk, cards_in, cards_of, identify, read_holders},
    client::{
        Answer, Node,
        abandoned::Unanswered,
        batch::{Arrange, Call, Together},
        cleanup::ScriptCall,
        connect::Handshake,
        connection::Connection,
        mailbox::Mailbox,
        pubsub::{LockListener, Notices},
        reservations::{HandOn, RESERVATION, Reservations},
        server_run::ServerRun,
    },
    config::{Stream, Target},
    error::{endless, of_connecting},
    protocol::{
        info::fields,
        names::{Names, Prefix},
        scripts::{EVICT, HOLDERS, INSPECT, KEEP, READ, RENEW, Script},
        value::{all_below, held, read_held},
    },
};
