//! The scripts that the locks run on the servers.

use std::{fmt, sync::LazyLock};

use redis::{Cmd, RedisError, ServerErrorKind};

/// A Lua script. Once a server has seen it, it can be called by its digest.
#[derive(Clone)]
pub struct Script {
    pub(crate) text: String,
    digest: redis::Script,
    pub(crate) is_left_before: bool,
    /// The length of `require_handshake.lua` at the beginning of the text, if that stands there.
    condition: usize,
}

/// Sets leases back to their full TTL.
pub static RENEW: LazyLock<Script> = LazyLock::new(|| Script::new(include_str!("../../scripts/renew.lua")));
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

impl Script {
    /// Creates a script from its source.
    ///
    /// # Panics
    ///
    /// A line `-- include …` was not replaced by the file.
    #[must_use]
    pub fn new(text: impl Into<String>) -> Self {
        let text = text.into();
        assert!(!text.contains("-- include "), "a script includes what is not there: {text}");
        Self { digest: redis::Script::new(&text), text, is_left_before: false, condition: 0 }
    }

    /// Allows the script to run only on a server where a handshake has [loaded](crate::Connection::preload) it. A server
    /// that doesn't know the script has replaced the one that did the handshake, and needs its own.
    #[must_use]
    pub fn preloaded(self) -> Self {
        Self { is_left_before: true, ..self }
    }

    /// Returns a version of this script for clients that trust the server's data. A handshake validates the data,
    /// records the server [run](crate::ServerRun) for which it is valid, and [loads](Self::preloaded) the script. The
    /// command `judged` reads the recorded run ID and [`line`](crate::ServerRun::line), as two values or as the first
    /// two words of a string.
    #[must_use]
    pub fn require_handshake(&self, judged: &[&str]) -> Self {
        let judged: Vec<_> = judged.iter().map(|word| quoted(word)).collect();
        let condition =
            include_str!("../../scripts/require_handshake.lua").replace("JUDGED", &judged.join(", "));
        let length = condition.len();
        Self { condition: length, ..Self::new(condition + &self.text).preloaded() }
    }

    pub(crate) fn parts(&self) -> (&str, &str) {
        self.text.split_at(self.condition)
    }

    /// Makes the commands that leave the script with the server, and do nothing else. Some servers forget a script that
    /// came by the second, once enough others have come that way; some users may not send the first.
    pub(crate) fn leaving(&self) -> [Cmd; 2] {
        let (mut load, mut evaluate) = (redis::cmd("SCRIPT"), redis::cmd("EVAL"));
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

/// Quotes a text for Lua, whatever characters are in the text.
fn quoted(text: &str) -> String {
    let byte = |byte: &u8| match byte {
        b'a'..=b'z' | b'A'..=b'Z' => char::from(*byte).to_string(),
        _ => format!("\\{byte:03}"),
    };
    format!("'{}'", text.as_bytes().iter().map(byte).collect::<String>())
}

/// Makes the command `name`, `EVAL` or `EVALSHA`, for the script that is `named`.
pub(crate) fn evaluation(name: &str, named: &str, keys: &[&str], arguments: &[impl AsRef<str>]) -> Cmd {
    let texts = || keys.iter().copied().chain(arguments.iter().map(AsRef::as_ref));
    let size = name.len() + named.len() + 17 + texts().map(str::len).sum::<usize>();
    let mut command = Cmd::with_capacity(4 + keys.len() + arguments.len(), size);
    command.arg(name).arg(named).arg(keys.len());
    texts().for_each(|text| {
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
