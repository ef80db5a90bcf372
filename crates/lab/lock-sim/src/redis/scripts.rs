//! Runs the scripts of the locks in Lua 5.1, as Redis does.

use std::{cell::RefCell, collections::HashMap, rc::Rc};

use mlua::{Function, Lua, MultiValue, Table, Value};

use crate::verdict;

use super::{
    data::format_number,
    reply::{Bytes, Reply},
    server::Server,
};

thread_local! {
    /// The server whose script is running.
    static CURRENT_SERVER: RefCell<Option<Server>> = const { RefCell::new(None) };
    static ENGINE: RefCell<Option<Engine>> = const { RefCell::new(None) };
}

/// The API that Redis provides to scripts. An error in one script doesn't affect the others.
const PRELUDE: &str = "
local command, bxor = ...
bit = {bxor = bxor}
redis = {REDIS_VERSION_NUM = 0x00070200, pcall = command, REPL_NONE = 0, REPL_ALL = 3}
function redis.set_repl(mode) command('SET_REPL', mode) end
function redis.error_reply(text) return {err = text} end
function redis.status_reply(text) return {ok = text} end
function redis.call(...)
  local result = command(...)
  if type(result) == 'table' and result.err then error(result, 0) end
  return result
end
return function(script, keys, arguments)
  KEYS, ARGV = keys, arguments
  local done, result = pcall(script)
  if done or type(result) == 'table' then return result end
  return {err = 'ERR ' .. tostring(result)}
end";

struct Engine {
    lua: Lua,
    run: Function,
    /// The digest of each script.
    digests: HashMap<String, String>,
    /// Each compiled script and its name, by digest.
    compiled: HashMap<String, (Function, Rc<str>)>,
}

impl Engine {
    fn start() -> mlua::Result<Self> {
        let lua = Lua::new();
        let command = lua.create_function(|lua, arguments: MultiValue| {
            let args: Vec<Bytes> = arguments.iter().map(text_of).collect();
            let reply = CURRENT_SERVER
                .with_borrow_mut(|server| server.as_mut().expect("a script runs for a server").run(&args));
            to_lua(lua, &reply)
        })?;
        let bxor = lua.create_function(|_, (a, b): (i32, i32)| Ok(a ^ b))?;
        let run = lua.load(PRELUDE).call::<Function>((command, bxor))?;
        Ok(Self { lua, run, digests: HashMap::new(), compiled: HashMap::new() })
    }
}

thread_local! {
    /// The script text to replace, and its replacement.
    static BUG: RefCell<Option<[String; 2]>> = const { RefCell::new(None) };
}

/// Replaces `right` with `wrong` in all scripts that are loaded from now on.
pub(crate) fn inject(right: String, wrong: String) {
    BUG.set(Some([right, wrong]));
}

fn with_bug(script: &str) -> String {
    BUG.with_borrow(|bug| match bug {
        Some([right, wrong]) if script.contains(right) => {
            verdict::count("scripts with an injected bug");
            script.replace(right, wrong)
        }
        _ => script.to_owned(),
    })
}

/// Compiles and caches a script, and returns its digest.
pub(super) fn load(text: &str) -> String {
    ENGINE.with_borrow_mut(|engine| {
        let engine = engine.get_or_insert_with(|| Engine::start().expect("Lua starts"));
        if let Some(digest) = engine.digests.get(text) {
            return digest.clone();
        }
        let digest = redis::Script::new(text).get_hash().to_owned();
        let script = engine.lua.load(&*with_bug(text)).set_name("user_script").into_function();
        engine
            .compiled
            .insert(digest.clone(), (script.expect("the script is valid"), parse_name(text).into()));
        engine.digests.insert(text.to_owned(), digest.clone());
        digest
    })
}

/// Returns the name in the line `-- script: NAME`, ignoring the files that are only prepended to other scripts.
fn parse_name(text: &str) -> &str {
    fn names(text: &str) -> impl Iterator<Item = &str> {
        text.lines().filter_map(|line| line.strip_prefix("-- script: "))
    }
    let prepended = [
        include_str!("../../../../shared/lock-redis-common/scripts/require_handshake.lua"),
        include_str!("../../../../shared/lock-redis-common/scripts/gate.lua"),
        include_str!("../../../../shared/lock-redis-common/scripts/check_server.lua"),
        include_str!("../../../../lock-redlock/scripts/reject_delayed.lua"),
    ]
    .map(|text| names(text).next());
    let name = names(text).find(|name| !prepended.contains(&Some(name)));
    name.unwrap_or_else(|| panic!("this script must start with `-- script: NAME`: {text}"))
}

/// Returns the name of the script that a command runs, unless no server has loaded its digest.
pub(crate) fn script_name(args: &[Bytes]) -> Option<Rc<str>> {
    let script = str::from_utf8(args.get(1)?).ok()?;
    match &*args[0] {
        b"EVAL" => Some(parse_name(script).into()),
        b"EVALSHA" => ENGINE.with_borrow(|engine| Some(Rc::clone(&engine.as_ref()?.compiled.get(script)?.1))),
        _ => None,
    }
}

/// Returns whether a command runs one of these scripts.
pub(crate) fn is_one_of(args: &[Bytes], scripts: &[&str]) -> bool {
    script_name(args).is_some_and(|script_name| scripts.iter().any(|text| parse_name(text) == &*script_name))
}

/// Returns what follows the keys in a command that runs a script.
pub(crate) fn arguments(args: &[Bytes]) -> &[Bytes] {
    &args[3 + String::from_utf8_lossy(&args[2]).parse::<usize>().expect("the number of keys")..]
}

/// Returns a command without the key that the gate adds, as the script behind the gate sees it.
pub(crate) fn without_open_key(args: &[Bytes]) -> Vec<Bytes> {
    let mut args = args.to_vec();
    if let Some(index) = args.iter().skip(3).position(|arg| arg.windows(6).any(|part| part == b"#open:")) {
        args.remove(3 + index);
        args[2] = index.to_string().into_bytes();
    }
    args
}

/// Runs a script that was loaded.
pub(super) fn evaluate(server: &mut Server, digest: &str, keys: &[Bytes], arguments: &[Bytes]) -> Reply {
    let (run, script, lua) = ENGINE.with_borrow(|engine| {
        let engine = engine.as_ref().expect("a script was loaded");
        (engine.run.clone(), engine.compiled[digest].0.clone(), engine.lua.clone())
    });
    let list = |texts: &[Bytes]| {
        let texts = texts.iter().map(|text| lua.create_string(text));
        lua.create_sequence_from(texts.collect::<mlua::Result<Vec<_>>>()?)
    };
    let inputs = (script, list(keys).expect("a list"), list(arguments).expect("a list"));
    CURRENT_SERVER.set(Some(std::mem::take(server)));
    let result = run.call::<Value>(inputs);
    *server = CURRENT_SERVER.take().expect("the server was lent to the script");
    let reply = from_lua(result.expect("the prelude catches errors"));
    if let Reply::Error(error) = &reply {
        assert!(!error.contains("user_script"), "a script failed: {error}");
    }
    reply
}

fn text_of(value: &Value) -> Bytes {
    match value {
        Value::String(text) => text.as_bytes().to_vec(),
        Value::Integer(number) => number.to_string().into_bytes(),
        Value::Number(number) => format_number(*number).into_bytes(),
        other => panic!("a script gave a command {other:?}"),
    }
}

fn to_lua(lua: &Lua, reply: &Reply) -> mlua::Result<Value> {
    let named = |name: &str, text: &str| {
        let table = lua.create_table()?;
        table.raw_set(name, text)?;
        Ok(Value::Table(table))
    };
    match reply {
        Reply::Nil => Ok(Value::Boolean(false)),
        Reply::Int(number) => Ok(Value::Number(*number as f64)),
        Reply::Bulk(text) => lua.create_string(text).map(Value::String),
        Reply::Status(text) => named("ok", text),
        Reply::Error(text) => named("err", text),
        Reply::Array(items) => {
            let items = items.iter().map(|item| to_lua(lua, item)).collect::<mlua::Result<Vec<_>>>()?;
            lua.create_sequence_from(items).map(Value::Table)
        }
    }
}

fn from_lua(value: Value) -> Reply {
    let named = |table: &Table, name: &str| table.raw_get::<Option<String>>(name).ok().flatten();
    match value {
        Value::Nil | Value::Boolean(false) => Reply::Nil,
        Value::Boolean(true) => Reply::Int(1),
        Value::Integer(number) => Reply::Int(number),
        Value::Number(number) => Reply::Int(number as i64),
        Value::String(text) => Reply::Bulk(text.as_bytes().to_vec()),
        Value::Table(table) => match (named(&table, "err"), named(&table, "ok")) {
            (Some(error), _) => Reply::Error(error),
            (None, Some(status)) => Reply::Status(status),
            // A list ends at the first nil.
            (None, None) => Reply::Array(
                table.sequence_values::<Value>().map(|item| from_lua(item.expect("a value"))).collect(),
            ),
        },
        other => panic!("a script returned {other:?}"),
    }
}
