//! Keeps serialized [`Options`] compatible with the versions that have no `max_hold` or no `offline_start`.

use std::time::Duration;

use humantime_serde::Serde;
use serde::{
    Deserialize, Deserializer, Serialize, Serializer, de,
    ser::{self, SerializeStruct},
};

use super::Options;

impl Serialize for Options {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.offline_start && !serializer.is_human_readable() {
            return Err(ser::Error::custom(
                "a binary format cannot store `offline_start`; call `with_offline_start` after deserializing instead",
            ));
        }
        // Those versions reject the fields by their names. A positional format needs `max_hold` to find what follows.
        let has_max_hold = self.max_hold.is_some() || self.offline_start || !serializer.is_human_readable();
        let len = 10 + usize::from(has_max_hold) + usize::from(self.offline_start);
        let mut fields = serializer.serialize_struct("Options", len)?;
        fields.serialize_field("prefix", &self.prefix)?;
        fields.serialize_field("ttl", &Serde::from(self.ttl))?;
        fields.serialize_field("renew_every", &Serde::from(self.renew_every))?;
        fields.serialize_field("request_timeout", &Serde::from(self.request_timeout))?;
        fields.serialize_field("min_validity", &Serde::from(self.min_validity))?;
        fields.serialize_field("drift", &self.drift)?;
        fields.serialize_field("margin", &Serde::from(self.margin))?;
        fields.serialize_field("direct_handoff", &self.direct_handoff)?;
        fields.serialize_field("name", &self.name)?;
        fields.serialize_field("reason", &self.reason)?;
        if has_max_hold {
            fields.serialize_field("max_hold", &Serde::from(self.max_hold))?;
        }
        if self.offline_start {
            fields.serialize_field("offline_start", &true)?;
        }
        fields.end()
    }
}

/// Reads nothing from a binary format, where the next byte may belong to the value that follows the options.
pub(super) fn deserialize_offline_start<'de, D: Deserializer<'de>>(input: D) -> Result<bool, D::Error> {
    if input.is_human_readable() { bool::deserialize(input) } else { Ok(false) }
}

/// Reads the maximum hold time, or returns `None` if a positional format's input ends just before it.
pub(super) fn deserialize_max_hold<'de, D: Deserializer<'de>>(
    input: D,
) -> Result<Option<Duration>, D::Error> {
    if input.is_human_readable() {
        let limit: Option<Duration> = humantime_serde::deserialize(input)?;
        // Every other duration has an upper limit that catches this mistake.
        if limit >= Some(Duration::from_secs(30 * 24 * 60 * 60)) {
            tracing::warn!("max_hold is a month or longer; if you meant minutes, write `m` instead of `M`");
        }
        return Ok(limit);
    }
    match Option::<Limit>::deserialize(input) {
        Ok(limit) => limit.map(|limit| limit.0).transpose().map_err(de::Error::custom),
        // serde has no error kinds. These are the names that bincode and postcard use.
        Err(error)
            if ["UnexpectedEof", "UnexpectedEnd"].iter().any(|name| format!("{error:?}").contains(name)) =>
        {
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

/// A limit that is present. It contains its own error, so that a truncated limit isn't mistaken for a missing one.
struct Limit(Result<Duration, String>);

impl<'de> Deserialize<'de> for Limit {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        Ok(Self(humantime_serde::deserialize(input).map_err(|error| error.to_string())))
    }
}
