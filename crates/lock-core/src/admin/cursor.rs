//! Adds a checksum to the cursors of a listing, so that backends only get cursors that they have created.

use crate::{
    error::{Error, ErrorKind, Result},
    shard::slot::fnv1a,
};

pub(super) fn seal(position: &str) -> String {
    format!("{:016x}.{position}", fnv1a(position.as_bytes()))
}

pub(super) fn open(cursor: &str) -> Result<&str> {
    let position =
        cursor.split_once('.').map(|(_, position)| position).filter(|position| seal(position) == cursor);
    position.ok_or_else(|| {
        let message =
            "invalid cursor; pass the `next` of the previous page unchanged, or `None` for the first page";
        Error::new(ErrorKind::InvalidInput, message).without_effect()
    })
}
