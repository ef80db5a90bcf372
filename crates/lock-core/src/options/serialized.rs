//! Keeps serialized [`Options`] compatible with the versions that have no `max_hold`, which is the last field.

use std::time::Duration;

use humantime_serde::Serde;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser::SerializeStruct};

use super::Options;

impl Serialize for Options {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        // Those versions reject the field by its name. A positional format needs it to find the end of the value.
        let has_max_hold = self.max_hold.is_some() || !serializer.is_human_readable();
        let mut fields = serializer.serialize_struct("Options", 10 + usize::from(has_max_hold))?;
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
        fields.end()
    }
}

/// Reads the maximum hold time, or returns `None` if a positional format's input ends just before it.
pub(super) fn deserialize_max_hold<'de, D: Deserializer<'de>>(
    input: D,
) -> Result<Option<Duration>, D::Error> {
    if input.is_human_readable() {
        return humantime_serde::deserialize(input);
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
