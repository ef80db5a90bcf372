#![doc = lock_core::__manual_links!("../../..")]
#![doc = include_str!("../README.md")]
#![cfg_attr(docsrs, feature(doc_cfg))]

mod admin;
mod client;
mod config;
mod error;
mod protocol;
mod secondary;

pub use redis;

#[doc(hidden)]
pub use crate::client::voting;
pub use crate::{
    admin::{EVICTION_RETENTION, Walk, client_info_keys_in, client_info_keys_of, identify, read_holders},
    client::{
        Node, Response,
        abandoned::LastAbandoned,
        batch::{Arrange, BatchScripts, Call},
        cleanup::ScriptCall,
        connect::Handshake,
        connection::Connection,
        gate::Gate,
        mailbox::Mailbox,
        pubsub::{LockListener, Subscriber},
        reservations::{HandOn, RESERVATION, Reservations},
        server_run::ServerRun,
    },
    config::{Stream, Target},
    error::{connect_error, no_ttl_error},
    protocol::{
        include::expand_includes,
        info::fields,
        names::{Names, Prefix},
        scripts::{EVICT, EVICTED, HOLDERS, INFO, INSPECT, PUT_INFO, Purpose, READ, RENEW, Script},
        value::{lock_value, parse_lock_value, prefix_pattern},
    },
    secondary::secondary,
};
