//! The scripts of this lock alone.

use std::sync::LazyLock;

use lock_redis::Script;

pub(crate) static ACQUIRE: LazyLock<Script> =
    LazyLock::new(|| script(include_str!("../scripts/acquire.lua")));
pub(crate) static RELEASE: LazyLock<Script> =
    LazyLock::new(|| script(include_str!("../scripts/release.lua")));
pub(crate) static UNDO: LazyLock<Script> = LazyLock::new(|| script(include_str!("../scripts/undo.lua")));
pub(crate) static HAND_ON: LazyLock<Script> =
    LazyLock::new(|| script(include_str!("../scripts/hand_on.lua")));

pub(crate) static WRITE_RECORD: LazyLock<Script> =
    LazyLock::new(|| script(include_str!("../scripts/write_record.lua")));
pub(crate) static READ_RECORD: LazyLock<Script> =
    LazyLock::new(|| script(include_str!("../scripts/read_record.lua")));

/// Makes a script from its text. A script includes `queue.lua` at the line where the queue is needed first, so that a
/// call that returns earlier does not pay for the queue.
pub(crate) fn script(text: &str) -> Script {
    Script::new(text.replace("-- include queue.lua\n", include_str!("../scripts/queue.lua")))
}
