//! The scripts of this lock alone.

use std::sync::LazyLock;

use lock_redis::Script;

pub(crate) static ACQUIRE: LazyLock<Script> =
    LazyLock::new(|| script(include_str!("../../scripts/acquire.lua")));
pub(crate) static RELEASE: LazyLock<Script> =
    LazyLock::new(|| script(include_str!("../../scripts/release.lua")));
pub(crate) static UNDO: LazyLock<Script> = LazyLock::new(|| script(include_str!("../../scripts/undo.lua")));
pub(crate) static RESERVE_NEXT: LazyLock<Script> =
    LazyLock::new(|| script(include_str!("../../scripts/reserve_next.lua")));
pub(crate) static LOCAL_HANDOFF: LazyLock<Script> =
    LazyLock::new(|| script(include_str!("../../scripts/local_handoff.lua")));

pub(crate) static WRITE_RECORD: LazyLock<Script> =
    LazyLock::new(|| script(include_str!("../../scripts/write_record.lua")));
pub(crate) static READ_RECORD: LazyLock<Script> =
    LazyLock::new(|| script(include_str!("../../scripts/read_record.lua")));

pub(crate) static ACQUIRE_SHARED: LazyLock<Script> =
    LazyLock::new(|| script(include_str!("../../scripts/acquire_shared.lua")));
pub(crate) static RENEW_SHARED: LazyLock<Script> =
    LazyLock::new(|| script(include_str!("../../scripts/renew_shared.lua")));
pub(crate) static RELEASE_SHARED: LazyLock<Script> =
    LazyLock::new(|| script(include_str!("../../scripts/release_shared.lua")));
pub(crate) static UPDATE_TICKETS: LazyLock<Script> =
    LazyLock::new(|| script(include_str!("../../scripts/update_tickets.lua")));
pub(crate) static RELEASE_PERMIT: LazyLock<Script> =
    LazyLock::new(|| script(include_str!("../../scripts/release_permit.lua")));

/// The files that scripts include. Each comes before those that it includes itself.
const INCLUDES: [(&str, &str); 8] = [
    ("-- include release_or_undo.lua\n", include_str!("../../scripts/release_or_undo.lua")),
    ("-- include acquire.lua\n", include_str!("../../scripts/acquire.lua")),
    ("-- include release.lua\n", include_str!("../../scripts/release.lua")),
    ("-- include undo.lua\n", include_str!("../../scripts/undo.lua")),
    ("-- include readers.lua\n", include_str!("../../scripts/readers.lua")),
    ("-- include permits.lua\n", include_str!("../../scripts/permits.lua")),
    ("-- include grant.lua\n", include_str!("../../scripts/grant.lua")),
    ("-- include queue.lua\n", include_str!("../../scripts/queue.lua")),
];

/// Makes a script from its text. A script includes `queue.lua` at the line where the queue is needed first, so that a
/// call that returns earlier does not pay for the queue.
pub(crate) fn script(text: &str) -> Script {
    Script::new(INCLUDES.iter().fold(text.to_owned(), |text: String, (line, file)| text.replace(line, file)))
}
