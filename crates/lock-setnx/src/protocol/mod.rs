//! The backend's Lua scripts, with their arguments and responses. Key names are defined in `lock-redis-common`.

pub(crate) mod batch;
pub(crate) mod release;
pub(crate) mod response;
pub(crate) mod scripts;
pub(crate) mod slot_names;
