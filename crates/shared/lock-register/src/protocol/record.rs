//! The content of a key's record, and its text encoding.

use std::{
    fmt::Write,
    time::{Duration, SystemTime},
};

use lock_core::{
    __private::{Expiry, percent_decode_strictly},
    Error, ErrorKind, FencingToken, Key, Result,
    backend::{EVICTION_RETENTION, FORMAT, check_format},
    inspect::{Eviction, Identity, LockHolder},
};

/// The content of a key's record.
///
/// A [`Register`](crate::Register) stores [`to_text`](Self::to_text) and reads it back with [`parse`](Self::parse). It
/// only needs the fields if other programs write to the same records.
///
/// # Examples
///
/// ```
/// use lock_core::Key;
/// use lock_register::State;
///
/// let state: State = State::free(Key::new("reports/daily")?);
/// assert_eq!(State::parse(&state.to_text())?, state);
/// # Ok::<(), lock_core::Error>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct State {
    /// The key, which the record's [name](crate::name_of) doesn't always reveal.
    pub key: Key,
    /// The holder's owner ID, or `None` if the key is free. Other programs may use any text as their ID.
    pub holder: Option<String>,
    /// How long a client must see this record unchanged before it can take the key from the holder.
    pub ttl: Duration,
    /// The token of the current or last holder. If this is `None`, the token is the record's
    /// [version](crate::Register::token).
    pub token: Option<FencingToken>,
    /// The writer's wall clock. It decides whether `try_lock` waits, but never whether a key can be acquired.
    pub stamp: SystemTime,
    /// A random number that makes the text of each write unique.
    pub nonce: u64,
    /// When the holder acquired the key, by its own wall clock.
    pub since: Option<SystemTime>,
    /// The holder's process, if its locker has a name.
    pub identity: Option<Identity>,
    /// The owner ID of the last holder that released the key.
    pub freed_by: Option<String>,
    /// The last time that the lock was broken.
    pub eviction: Option<Eviction>,
    /// The run history of the scheduled job with this key. It is empty if there is none.
    pub runs: String,
    /// When the store deletes the record. A register sets this when it reads, and it isn't part of the text.
    #[doc(hidden)]
    pub expiry: Option<Expiry>,
}

impl State {
    /// Returns the state of a key that has never been held.
    #[must_use]
    pub fn free(key: Key) -> Self {
        Self {
            key,
            holder: None,
            ttl: Duration::ZERO,
            token: None,
            stamp: SystemTime::UNIX_EPOCH,
            nonce: 0,
            since: None,
            identity: None,
            freed_by: None,
            eviction: None,
            runs: String::new(),
            expiry: None,
        }
    }

    /// Returns this state without a holder. The token, the eviction and the run history stay.
    pub(crate) fn freed(self) -> Self {
        Self { holder: None, since: None, identity: None, ..self }
    }

    /// Returns this state with a placeholder for its holder, as after an eviction. The holder can't renew it, and other
    /// clients wait for its TTL unless the holder frees it first.
    #[must_use]
    pub fn with_placeholder(self) -> Self {
        let holder = self.holder.map(|id| placeholder_owner(&self.key, id));
        Self { holder, identity: None, ..self }
    }

    /// Returns the eviction, unless it is older than [`EVICTION_RETENTION`].
    pub(crate) fn recent_eviction(&self) -> Option<Eviction> {
        self.eviction
            .clone()
            .filter(|eviction| eviction.by.since.elapsed().unwrap_or_default() <= EVICTION_RETENTION)
    }

    /// Serializes the state, with one line per field. Times are rounded down to whole milliseconds.
    #[must_use]
    pub fn to_text(&self) -> String {
        let millis = |time: SystemTime| {
            time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis().to_string()
        };
        let fields: [(&str, Option<String>); 13] = [
            ("format", Some(FORMAT.to_string())),
            ("key", Some(self.key.to_string())),
            ("state", Some(if self.holder.is_some() { "held" } else { "free" }.to_owned())),
            ("holder", self.holder.clone()),
            ("ttl", Some(self.ttl.as_millis().to_string())),
            ("token", self.token.map(|token| token.to_string())),
            ("stamp", Some(millis(self.stamp))),
            ("since", self.since.map(millis)),
            ("identity", self.identity.as_ref().map(Identity::to_text)),
            ("freed-by", self.freed_by.clone()),
            ("eviction", self.eviction.as_ref().map(Eviction::to_text)),
            ("runs", Some(self.runs.clone()).filter(|runs| !runs.is_empty())),
            // This required field comes last, so that a truncated text is rejected.
            ("nonce", Some(format!("{:016x}", self.nonce))),
        ];
        fields.into_iter().filter_map(|(name, value)| Some(format!("{name} {}\n", escape(&value?)))).collect()
    }

    /// Parses the output of [`to_text`](Self::to_text). Unknown lines are ignored, because later versions may add some.
    ///
    /// # Errors
    ///
    /// [`UnsafeConfig`](ErrorKind::UnsafeConfig): the text is damaged, or has a newer format. The message names the
    /// field, but doesn't repeat its content.
    pub fn parse(text: &str) -> Result<Self> {
        check_format(&required(text, "format", Some)?)?;
        let time = |millis: String| {
            // The limit is the year 9999, because later times cannot be displayed.
            let millis: u64 = millis.parse().ok().filter(|millis| *millis < 253_402_300_800_000)?;
            Some(SystemTime::UNIX_EPOCH + Duration::from_millis(millis))
        };
        let holder: Option<String> = optional(text, "holder", Some)?;
        let expected = if holder.is_some() { "held" } else { "free" };
        required(text, "state", |state| (state == expected).then_some(()))?;
        Ok(Self {
            key: required(text, "key", |key| Key::new(&key).ok())?,
            holder,
            ttl: required(text, "ttl", |millis| millis.parse().ok().map(Duration::from_millis))?,
            token: optional(text, "token", |token| {
                token.parse().ok().filter(|token| *token < i64::MAX.cast_unsigned()).map(FencingToken::new)
            })?,
            stamp: required(text, "stamp", time)?,
            nonce: required(text, "nonce", |nonce| u64::from_str_radix(&nonce, 16).ok())?,
            since: optional(text, "since", time)?,
            identity: optional(text, "identity", |identity| Identity::parse(&identity))?,
            freed_by: optional(text, "freed-by", Some)?,
            eviction: optional(text, "eviction", |eviction| Eviction::parse(&eviction))?,
            runs: optional(text, "runs", Some)?.unwrap_or_default(),
            expiry: None,
        })
    }
}

/// Returns the ID that stands in for the holder `id` once it has lost `key`.
pub(crate) fn placeholder_owner(key: &Key, id: String) -> String {
    LockHolder::new(key.clone(), FencingToken::new(0), id).placeholder_owner()
}

fn optional<T>(text: &str, name: &str, parse: impl FnOnce(String) -> Option<T>) -> Result<Option<T>> {
    let value: Option<&str> = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value
        .map(|value| {
            percent_decode_strictly(value).map(String::from).and_then(parse).ok_or_else(|| unreadable(name))
        })
        .transpose()
}

fn required<T>(text: &str, name: &str, parse: impl FnOnce(String) -> Option<T>) -> Result<T> {
    optional(text, name, parse)?.ok_or_else(|| unreadable(name))
}

fn unreadable(field: &str) -> Error {
    let message = format!(
        "cannot read the lock record, because its field `{field}` is missing or invalid; if another program \
         owns the record, use a different key or prefix, and otherwise stop the key's holder and delete the record"
    );
    Error::new(ErrorKind::UnsafeConfig, message).without_effect()
}

/// Percent-encodes `%` and the ASCII control characters, so that `value` fits on one line. The library would
/// also encode everything outside ASCII, which would change the stored format.
fn escape(value: &str) -> String {
    let mut escaped = String::with_capacity(value.len());
    for char in value.chars() {
        if char == '%' || char.is_ascii_control() {
            write!(escaped, "%{:02X}", u32::from(char)).expect("writing to a string cannot fail");
        } else {
            escaped.push(char);
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use proptest::{option, prelude::*, test_runner::RngSeed};

    use super::*;

    const HELD: &str = "format 1\nkey orders/42\nstate held\nholder 0123\nttl 10000\ntoken 7\nstamp 1766239200123\n\
                        runs a%0A100%25\nnonce 00000000000000ff\n";

    #[test]
    fn the_format_never_changes() {
        let state = State::parse(&format!("{HELD}added later\n")).unwrap();
        assert_eq!((state.holder.as_deref(), state.ttl.as_secs()), (Some("0123"), 10));
        assert_eq!(state.runs, "a\n100%");
        assert_eq!(state.to_text(), HELD);
    }

    #[test]
    fn a_damaged_record_is_an_error() {
        for (text, cause) in [
            (String::new(), "`format`"),
            ("{\"holder\": \"\"}".to_owned(), "`format`"),
            (HELD.replace("format 1", "format 2"), "newer version"),
            (HELD.replace("holder 0123\n", ""), "`state`"),
            (HELD.replace("10000", "10s"), "`ttl`"),
            (HELD.replace("token 7", "token 18446744073709551615"), "`token`"),
            (HELD.replace("%25", "%2"), "`runs`"),
            (HELD[..HELD.find("runs").unwrap()].to_owned(), "`nonce`"),
        ] {
            let error = State::parse(&text).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::UnsafeConfig);
            assert!(error.to_string().contains(cause), "{text:?}: {error}");
        }
    }

    const TEXT: &str = "\\PC{1,20}|[%0A \\r\\n\\x00]{1,8}|\nholder x";

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn every_state_survives_encoding(
            (key, holder, name, runs) in (TEXT, option::of(TEXT), option::of(TEXT), option::of(TEXT)),
            (millis, token, nonce) in (0..1_u64 << 47, option::of(0..1_u64 << 62), any::<u64>()),
        ) {
            let ttl = Duration::from_millis(millis);
            let token: Option<FencingToken> = token.map(FencingToken::new);
            let identity: Option<Identity> = name.map(|name| Identity::here(&name).with_reason(&name));
            let eviction: Option<Eviction> =
                identity.as_ref().and_then(|by| Eviction::parse(&format!("evicted 7\n{}", by.to_text())));
            let stamp = SystemTime::UNIX_EPOCH + ttl;
            let state = State {
                key: Key::new(&key).unwrap(),
                since: holder.as_ref().map(|_| stamp),
                freed_by: runs.clone(),
                runs: runs.unwrap_or_default(),
                expiry: None,
                holder, ttl, token, stamp, nonce, identity, eviction,
            };
            prop_assert_eq!(State::parse(&state.to_text()).unwrap(), state);
        }
    }
}
