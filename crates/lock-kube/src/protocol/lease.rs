//! Converts between a Lease and the state of a lock.
//!
//! The state is stored in one annotation, and mirrored in the standard fields for `kubectl` and client-go. client-go
//! only updates the standard fields, so they take precedence whenever they specify a different holder. They
//! never shorten the lease of the holder in the annotation, which keeps working until its next renewal.

use std::{
    fmt,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use lock_core::{Error, ErrorKind, FencingToken, Key, Result, inspect::Identity};
use lock_register::State;
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};

use crate::error::one_line;

const ANNOTATION: &str = "lock-kube/state";

/// The label of the Leases that this crate has created.
pub(crate) const LABEL: (&str, &str) = ("app.kubernetes.io/managed-by", "lock-kube");

/// The start of the ID that [`State::with_placeholder`] gives a holder.
const PLACEHOLDER_OWNER_PREFIX: &str = "000000000000";

/// The last second of the year 9999. RFC 3339 cannot express later times.
const LAST_SECOND: u64 = 253_402_300_799;

/// One version of a Lease, as the API server returned it.
#[derive(Clone)]
pub struct Lease {
    uid: String,
    resource_version: u64,
    /// The whole object, so that an update preserves the fields that this crate doesn't know.
    object: Arc<Value>,
}

impl Lease {
    pub(crate) fn new(mut object: Value) -> Result<Self> {
        // The server keeps this large field if an update leaves it out.
        if let Some(metadata) = object.get_mut("metadata").and_then(Value::as_object_mut) {
            metadata.remove("managedFields");
        }
        let field = |name: &str| object["metadata"][name].as_str();
        match (field("uid"), field("resourceVersion").and_then(|version| version.parse().ok())) {
            (Some(uid), Some(resource_version)) => {
                Ok(Self { uid: uid.to_owned(), resource_version, object: Arc::new(object) })
            }
            _ => Err(Error::new(
                ErrorKind::Unexpected,
                "the response is not a Lease with a uid and a numeric resourceVersion; check that the URL points \
                 to a Kubernetes API server",
            )),
        }
    }

    pub(crate) fn name(&self) -> &str {
        self.object["metadata"]["name"].as_str().unwrap_or_default()
    }

    pub(crate) fn token(&self) -> FencingToken {
        FencingToken::new(self.resource_version)
    }

    /// Returns the condition that the Lease still has this version.
    pub(crate) fn preconditions(&self) -> Value {
        json!({ "uid": self.uid, "resourceVersion": self.resource_version.to_string() })
    }

    /// Returns when the Lease was last acquired, renewed or released, by the writer's clock.
    pub(crate) fn renew_time(&self) -> Option<SystemTime> {
        time(&self.object["spec"]["renewTime"])
    }

    fn annotation(&self) -> Option<&str> {
        self.object["metadata"]["annotations"][ANNOTATION].as_str()
    }

    /// Returns the key in the annotation, even if the rest of the annotation cannot be parsed.
    pub(crate) fn stored_key(&self) -> Option<Key> {
        let escaped: &str = self.annotation()?.lines().find_map(|line| line.strip_prefix("key "))?;
        Key::new(&percent_decode_str(escaped).decode_utf8_lossy()).ok()
    }

    /// Returns the state of the lock. The key of a Lease that only other programs have used is its name.
    pub(crate) fn state(&self) -> Result<State> {
        let mut state = match self.annotation() {
            Some(text) => State::parse(text).map_err(|error| self.unusable(&error.to_string()))?,
            None => State::free(Key::new(self.name())?),
        };
        let spec: &Value = &self.object["spec"];
        let identity: Option<&str> = holder_identity(spec);
        if is_same_holder(identity, state.holder.as_deref()) {
            return Ok(state);
        }
        let Some(identity) = identity else {
            // Another program has cleared the holder.
            return Ok(state.with_placeholder());
        };
        let Some(duration) = spec["leaseDurationSeconds"].as_u64().map(Duration::from_secs) else {
            return Err(self.unusable(
                "it has a holder but no leaseDurationSeconds, so it never expires; stop its holder and delete it",
            ));
        };
        state.ttl = if state.holder.is_some() { duration.max(state.ttl) } else { duration };
        state.holder = Some(one_line(identity));
        state.stamp = self.renew_time().unwrap_or(UNIX_EPOCH);
        state.since = time(&spec["acquireTime"]);
        state.token = state.token.filter(|token| *token > self.token());
        state.identity = Some(foreign(identity, state.since.unwrap_or(state.stamp)));
        Ok(state)
    }

    /// Returns the state of `key`, whose Lease has this name. It has no annotation if it was created in advance.
    pub(crate) fn state_of(&self, key: &Key) -> Result<State> {
        let mut state: State = self.state()?;
        if self.annotation().is_some() && state.key != *key {
            return Err(self.unusable("it does not belong to this key; if it is a copy, delete it"));
        }
        state.key = key.clone();
        Ok(state)
    }

    /// Returns the error for a Lease that is neither free nor held.
    pub(crate) fn unusable(&self, problem: &str) -> Error {
        let message = format!("cannot use the Lease {:?}: {problem}", self.name());
        Error::new(ErrorKind::UnsafeConfig, message).without_effect()
    }
}

/// Returns the object that stores `state` in the Lease `name`. `host` identifies a new holder to operators.
///
/// An update contains the `uid` and `resourceVersion` of `previous`. Without the `uid`, it would recreate a deleted
/// Lease.
pub(crate) fn encode(name: &str, state: &State, previous: Option<&Lease>, host: &str) -> Value {
    let mut object: Value = previous.map_or_else(|| blank(name), |lease| Value::clone(&lease.object));
    object["metadata"]["annotations"][ANNOTATION] = state.to_text().into();
    let spec: &mut Value = &mut object["spec"];
    let mut renew_time: SystemTime = state.stamp;
    match state.holder.as_deref() {
        None => spec["holderIdentity"] = "".into(),
        Some(holder) if is_same_holder(holder_identity(spec), Some(holder)) => {
            // client-go compares whole seconds, so it would miss a second renewal within the same second.
            renew_time = renew_time.max(next_second(time(&spec["renewTime"]).unwrap_or(UNIX_EPOCH)));
        }
        Some(holder) => {
            let host = if holder.starts_with(PLACEHOLDER_OWNER_PREFIX) { "evicted" } else { host };
            let transitions: i64 =
                spec["leaseTransitions"].as_i64().map_or(0, |count| count.saturating_add(1));
            spec["holderIdentity"] = format!("{host}_{holder}").into();
            spec["acquireTime"] = micro_time(state.stamp).into();
            spec["leaseTransitions"] = i32::try_from(transitions).unwrap_or(0).into();
        }
    }
    let seconds: u128 = if state.holder.is_some() { state.ttl.as_nanos().div_ceil(1_000_000_000) } else { 1 };
    spec["leaseDurationSeconds"] = i32::try_from(seconds.max(1)).unwrap_or(i32::MAX).into();
    spec["renewTime"] = micro_time(renew_time).into();
    object
}

/// Returns a Lease that has no state yet.
pub(crate) fn blank(name: &str) -> Value {
    json!({
        "apiVersion": "coordination.k8s.io/v1",
        "kind": "Lease",
        "metadata": { "name": name, "labels": { LABEL.0: LABEL.1 } },
    })
}

/// Describes a holder that is not this crate. By convention, its `holderIdentity` starts with the name of its pod.
fn foreign(holder_identity: &str, since: SystemTime) -> Identity {
    let mut identity = Identity::here("another program");
    (identity.host, identity.pid, identity.since) = (one_line(holder_identity), 0, since);
    identity
}

fn holder_identity(spec: &Value) -> Option<&str> {
    spec["holderIdentity"].as_str().filter(|identity| !identity.is_empty())
}

/// Returns whether the `holderIdentity` of a Lease refers to the holder with the ID `holder`.
fn is_same_holder(identity: Option<&str>, holder: Option<&str>) -> bool {
    match (identity, holder) {
        (Some(identity), Some(holder)) => {
            identity.strip_suffix(holder).is_some_and(|host| host.is_empty() || host.ends_with('_'))
        }
        (identity, holder) => identity == holder,
    }
}

fn time(field: &Value) -> Option<SystemTime> {
    humantime::parse_rfc3339(field.as_str()?).ok()
}

fn next_second(time: SystemTime) -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() + 1)
}

/// The API server requires exactly six decimal places.
fn micro_time(time: SystemTime) -> String {
    humantime::format_rfc3339_micros(time.clamp(UNIX_EPOCH, UNIX_EPOCH + Duration::from_secs(LAST_SECOND)))
        .to_string()
}

impl PartialEq for Lease {
    fn eq(&self, other: &Self) -> bool {
        self.resource_version == other.resource_version && self.uid == other.uid
    }
}

impl Eq for Lease {}

impl fmt::Debug for Lease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lease")
            .field("name", &self.name())
            .field("resource_version", &self.resource_version)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn held(holder: &str, millis: u64) -> State {
        let mut state = State::free(Key::new("leader").unwrap());
        (state.holder, state.ttl) = (Some(holder.to_owned()), Duration::from_millis(2_100));
        state.stamp = UNIX_EPOCH + Duration::from_millis(millis);
        state
    }

    fn store(state: &State, previous: Option<&Lease>) -> Lease {
        let mut object: Value = encode("leader", state, previous, "web-2");
        (object["metadata"]["uid"], object["metadata"]["resourceVersion"]) = ("a".into(), "7".into());
        let lease = Lease::new(object).unwrap();
        assert_eq!(&lease.state().unwrap(), state);
        lease
    }

    #[test]
    fn the_standard_fields_mirror_the_state() {
        let acquired: Lease = store(&held("ab", 5_100), None);
        let renewed: Lease = store(&held("ab", 5_900), Some(&acquired));
        let expected = json!({
            "holderIdentity": "web-2_ab",
            "leaseDurationSeconds": 3,
            "acquireTime": "1970-01-01T00:00:05.100000Z",
            "renewTime": "1970-01-01T00:00:06.000000Z",
            "leaseTransitions": 0,
        });
        assert_eq!(renewed.object["spec"], expected);

        let evicted: Lease = store(&held(PLACEHOLDER_OWNER_PREFIX, 7_000), Some(&renewed));
        assert_eq!(evicted.object["spec"]["holderIdentity"], "evicted_000000000000");
        let freed: Lease = store(&State::free(Key::new("leader").unwrap()), Some(&evicted));
        let spec: &Value = &freed.object["spec"];
        assert_eq!(
            json!([spec["holderIdentity"], spec["leaseDurationSeconds"], spec["leaseTransitions"]]),
            json!(["", 1, 1])
        );
    }
}
