//! The `Script` type, and the Lua scripts that all Redis backends use.

use std::{
    fmt,
    sync::{Arc, LazyLock, OnceLock},
};

use redis::{Cmd, RedisError, ServerErrorKind};

use crate::protocol::include::expand_includes;

/// A Lua script. Once a server has seen it, it can be called by its digest.
#[derive(Clone)]
pub struct Script {
    pub(crate) text: String,
    digest: redis::Script,
    pub(crate) is_preloaded: bool,
    /// The length of `require_handshake.lua` at the start of `text`, or 0 if the script doesn't require a handshake.
    precondition_len: usize,
    pub(crate) purpose: Option<Purpose>,
    behind_gate: OnceLock<Arc<Script>>,
}

/// What a [gated](Script::gated) script does, which decides when a server refuses to run it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// It gives a key to a new holder.
    Grant,
    /// It extends the leases in its keys.
    Renew,
    /// Its result is only valid if the server is still the primary.
    Read,
}

/// Sets leases back to their full TTL.
pub static RENEW: LazyLock<Script> =
    LazyLock::new(|| Script::new(include_str!("../../scripts/renew.lua")).gated(Purpose::Renew));
/// Reads the values of several keys.
pub static READ: LazyLock<Script> = LazyLock::new(|| Script::new(include_str!("../../scripts/read.lua")));
/// Stores information for operators.
pub static PUT_INFO: LazyLock<Script> =
    LazyLock::new(|| Script::new(include_str!("../../scripts/put_info.lua")));
/// Lists the locks that are held.
pub static HOLDERS: LazyLock<Script> =
    LazyLock::new(|| Script::new(include_str!("../../scripts/holders.lua")));
/// Evicts a holder. The key stays locked until its lease expires.
pub static EVICT: LazyLock<Script> = LazyLock::new(|| Script::new(include_str!("../../scripts/evict.lua")));
/// Returns the holder of a key.
pub static INSPECT: LazyLock<Script> =
    LazyLock::new(|| Script::new(include_str!("../../scripts/inspect.lua")));

/// Returns the server's `INFO` response.
pub static INFO: LazyLock<Script> = LazyLock::new(|| Script::new(include_str!("../../scripts/info.lua")));
/// Checks the server, and passes on what the client knows about it.
pub(crate) static LOOK: LazyLock<Script> =
    LazyLock::new(|| Script::new(expand_includes(include_str!("../../scripts/look.lua"), &[])));

/// The flag that a release script returns if the claim had been evicted. The key is still freed.
#[doc(hidden)]
pub const EVICTED: u8 = 8;

impl Script {
    /// Creates a script from its source.
    ///
    /// # Panics
    ///
    /// Panics if the source still contains an `-- include` line.
    #[must_use]
    pub fn new(text: impl Into<String>) -> Self {
        let text = text.into();
        assert!(!text.contains("-- include "), "a script includes what is not there: {text}");
        Self {
            digest: redis::Script::new(&text),
            text,
            is_preloaded: false,
            precondition_len: 0,
            purpose: None,
            behind_gate: OnceLock::new(),
        }
    }

    /// Makes the script pass the [`Gate`](crate::Gate) of a node that has one.
    #[must_use]
    pub fn gated(self, purpose: Purpose) -> Self {
        Self { purpose: Some(purpose), behind_gate: OnceLock::new(), ..self }
    }

    /// Returns the version of this script that starts with `gate.lua`, or `None` if it isn't [gated](Self::gated).
    pub(crate) fn behind_gate(&self) -> Option<&Self> {
        let purpose = match self.purpose? {
            Purpose::Grant => "grant",
            Purpose::Renew => "renew",
            Purpose::Read => "read",
        };
        Some(self.behind_gate.get_or_init(|| {
            let gate =
                expand_includes(include_str!("../../scripts/gate.lua"), &[]).replace("PURPOSE", purpose);
            let (precondition, body) = self.parts();
            Arc::new(Self {
                is_preloaded: self.is_preloaded,
                ..Self::new([precondition, &gate, body].concat())
            })
        }))
    }

    /// Allows the script to run only on a server where a handshake has [loaded](crate::Connection::preload) it. A
    /// server that doesn't know the script has replaced the one that did the handshake, and needs its own.
    #[must_use]
    pub fn preloaded(self) -> Self {
        Self { is_preloaded: true, behind_gate: OnceLock::new(), ..self }
    }

    /// Returns a version of this script that only runs on validated data.
    ///
    /// A handshake validates the data, records the server [run](crate::ServerRun) for which it is valid, and
    /// [loads](Self::preloaded) the script. The command `read_validated` must return the recorded run ID and
    /// [replication ID](crate::ServerRun::line), as two values or as the first two words of a string.
    #[must_use]
    pub fn require_handshake(&self, read_validated: &[&str]) -> Self {
        let command: Vec<_> = read_validated.iter().map(|part| lua_string(part)).collect();
        let precondition = include_str!("../../scripts/require_handshake.lua")
            .replace("READ_VALIDATED", &command.join(", "));
        Self { purpose: self.purpose, ..Self::from_parts(&precondition, &self.text).preloaded() }
    }

    /// The reverse of [`parts`](Self::parts).
    pub(crate) fn from_parts(precondition: &str, body: &str) -> Self {
        Self { precondition_len: precondition.len(), ..Self::new([precondition, body].concat()) }
    }

    /// Returns the source, exactly as it is sent to the server.
    #[doc(hidden)]
    #[must_use]
    pub fn source(&self) -> &str {
        &self.text
    }

    /// Splits the source into the precondition, which may be empty, and the script itself.
    pub(crate) fn parts(&self) -> (&str, &str) {
        self.text.split_at(self.precondition_len)
    }

    /// Returns two alternative commands that only load the script. `SCRIPT LOAD` is preferred, because some servers
    /// evict old scripts that were loaded by `EVAL`. But some users aren't allowed to run it.
    pub(crate) fn load_commands(&self) -> [Cmd; 2] {
        let mut load = redis::cmd("SCRIPT");
        let mut evaluate = redis::cmd("EVAL");
        load.arg("LOAD").arg(&self.text);
        evaluate.arg(&self.text).arg(0);
        [load, evaluate]
    }

    pub(crate) fn digest(&self) -> &str {
        self.digest.get_hash()
    }
}

impl PartialEq for Script {
    fn eq(&self, other: &Self) -> bool {
        self.digest() == other.digest()
    }
}

/// Returns `text`, which can contain any character, as a Lua string literal.
fn lua_string(text: &str) -> String {
    let byte = |byte: &u8| match byte {
        b'a'..=b'z' | b'A'..=b'Z' => char::from(*byte).to_string(),
        _ => format!("\\{byte:03}"),
    };
    format!("'{}'", text.as_bytes().iter().map(byte).collect::<String>())
}

/// Builds the command `name`. `script` is the source for `EVAL`, and the digest for `EVALSHA`. The `open_key` of a gate
/// follows the other keys.
pub(crate) fn eval_command(
    name: &str,
    script: &str,
    keys: &[&str],
    open_key: Option<&str>,
    arguments: &[impl AsRef<str>],
) -> Cmd {
    let key_count = keys.len() + usize::from(open_key.is_some());
    let values = || keys.iter().copied().chain(open_key).chain(arguments.iter().map(AsRef::as_ref));
    let size = name.len() + script.len() + 17 + values().map(str::len).sum::<usize>();
    let mut command = Cmd::with_capacity(4 + key_count + arguments.len(), size);
    command.arg(name).arg(script).arg(key_count);
    values().for_each(|text| {
        command.arg(text);
    });
    command
}

/// Returns whether the server does not know the digest of the script.
pub(crate) fn is_unknown_script(error: &RedisError) -> bool {
    error.kind() == redis::ErrorKind::Server(ServerErrorKind::NoScript)
}

impl fmt::Debug for Script {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Script").field(&self.digest.get_hash()).finish()
    }
}
