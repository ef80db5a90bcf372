//! Extra parameters that make the server reject a request if it is bound to another statement than its own.
//!
//! That can happen behind a pooler that wasn't detected. The name of a prepared statement may then belong to another
//! client's statement, and the parts of a pipelined request may reach different sessions. A renewal could run as an
//! acquire, and appear to have succeeded.
//!
//! The signature is a few empty arrays, whose element types are derived from the statement's text. The statement
//! doesn't use them, but the server checks the number of parameters, and the element type that each array contains.

use std::{
    hash::{DefaultHasher, Hasher},
    net::IpAddr,
    time::SystemTime,
};

use tokio_postgres::types::{ToSql, Type};

/// A parameter's value and its type.
pub(super) type Typed<'a> = (&'a (dyn ToSql + Sync), Type);

/// The number of arrays. Two different statements have the same signature with a probability of 1 in 16⁶.
const LENGTH: usize = 6;

static ARRAYS: [Typed<'static>; 16] = [
    empty::<bool>(Type::BOOL_ARRAY),
    empty::<&[u8]>(Type::BYTEA_ARRAY),
    empty::<i8>(Type::CHAR_ARRAY),
    empty::<i16>(Type::INT2_ARRAY),
    empty::<i32>(Type::INT4_ARRAY),
    empty::<i64>(Type::INT8_ARRAY),
    empty::<u32>(Type::OID_ARRAY),
    empty::<f32>(Type::FLOAT4_ARRAY),
    empty::<f64>(Type::FLOAT8_ARRAY),
    empty::<&str>(Type::TEXT_ARRAY),
    empty::<&str>(Type::VARCHAR_ARRAY),
    empty::<&str>(Type::BPCHAR_ARRAY),
    empty::<&str>(Type::NAME_ARRAY),
    empty::<IpAddr>(Type::INET_ARRAY),
    empty::<SystemTime>(Type::TIMESTAMP_ARRAY),
    empty::<SystemTime>(Type::TIMESTAMPTZ_ARRAY),
];

const fn empty<T: ToSql + Sync + 'static>(ty: Type) -> Typed<'static> {
    (const { &Vec::<T>::new() }, ty)
}

/// Returns the parameters that follow those of `sql`.
pub(super) fn signature<'a>(sql: &str) -> impl Iterator<Item = Typed<'a>> + use<'a> {
    let mut hasher = DefaultHasher::new();
    hasher.write(sql.as_bytes());
    let hash: [u8; 8] = hasher.finish().to_le_bytes();
    hash.into_iter().take(LENGTH).map(|byte| ARRAYS[usize::from(byte) % ARRAYS.len()].clone())
}
