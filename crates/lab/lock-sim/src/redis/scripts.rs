//! Runs the scripts of the locks in Lua 5.1, as Redis does.

use std::{cell::RefCell, collections::HashMap, rc::Rc};

use mlua::{Function, Lua, MultiValue, Table, Value};

use crate::verdict;

use super::{
    data::written,
    reply::{Bytes, Reply},
    server::Server,
};

thread_local! {
    /// The server whose script runs.
    static PRESENT: RefCell<Option<Server>> = const { RefCell::new(None) };
    static ENGINE: RefCell<Option<Engine>> = const { RefCell::new(None) };
}

/// What Redis gives to scripts. A script that fails does not end the others.
const PRELUDE: &str = "
local command, bxor = ...
bit = {bxor = bxor}
redis = {REDIS_VERSION_NUM = 0x00070200, pcall = command}
function redis.error_reply(text) return {err = text} end
function redis.status_reply(text) return {ok = text} end
function redis.call(...)
  local answer = command(...)
  if type(answer) == 'table' and answer.err then error(answer, 0) end
  return answer
end
return function(script, keys, arguments)
  KEYS, ARGV = keys, arguments
  local done, answer = pcall(script)
  if done or type(answer) == 'table' then return answer end
  return {err = 'ERR ' .. tostring(answer)}
end";

struct Engine {
    lua: Lua,
    run: Function,
    /// The digest of each script.
    digests: HashMap<String, String>,
    /// Each script by its digest, with a name for people.
    compiled: HashMap<String, (Function, Rc<str>)>,
}

impl Engine {
    fn start() -> mlua::Result<Self> {
        let lua = Lua::new();
        let command = lua.create_function(|lua, arguments: MultiValue| {
            let words: Vec<Bytes> = arguments.iter().map(text_of).collect();
            let reply = PRESENT
                .with_borrow_mut(|server| server.as_mut().expect("a script runs for a server").run(&words));
            to_lua(lua, &reply)
        })?;
        let bxor: Function = lua.create_function(|_, (one, other): (i32, i32)| Ok(one ^ other))?;
        let run = lua.load(PRELUDE).call::<Function>((command, bxor))?;
        Ok(Self { lua, run, digests: HashMap::new(), compiled: HashMap::new() })
    }
}

thread_local! {
    /// A text of the scripts, and what stands there instead.
    static MISTAKE: RefCell<Option<[String; 2]>> = const { RefCell::new(None) };
}

/// Puts `wrong` in the place of `right` in all scripts that follow.
pub(crate) fn plant(right: String, wrong: String) {
    MISTAKE.set(Some([right, wrong]));
}

fn with_mistake(script: &str) -> String {
    MISTAKE.with_borrow(|mistake| match mistake {
        Some([right, wrong]) if script.contains(right) => {
            verdict::count("scripts with a mistake");
            script.replace(right, wrong)
        }
        _ => script.to_owned(),
    })
}

/// Learns a script, and returns its digest.
pub(super) fn learn(text: &str) -> String {
    ENGINE.with_borrow_mut(|engine| {
        let engine = engine.get_or_insert_with(|| Engine::start().expect("Lua starts"));
        if let Some(digest) = engine.digests.get(text) {
            return digest.clone();
        }
        let digest = redis::Script::new(text).get_hash().to_owned();
        let script = engine.lua.load(&*with_mistake(text)).set_name("user_script").into_function();
        engine.compiled.insert(digest.clone(), (script.expect("the script is valid"), title_of(text).into()));
        engine.digests.insert(text.to_owned(), digest.clone());
        digest
    })
}

/// Returns the name in the line `-- script: NAME`, ignoring the files that are only prepended to other scripts.
fn title_of(text: &str) -> &str {
    fn names(text: &str) -> impl Iterator<Item = &str> {
        text.lines().filter_map(|line| line.strip_prefix("-- script: "))
    }
    let prepended = [
        include_str!("../../../../lock-redis/scripts/require_handshake.lua"),
        include_str!("../../../../lock-redlock/scripts/reject_delayed.lua"),
    ]
    .map(|text| names(text).next());
    let name = names(text).find(|name| !prepended.contains(&Some(name)));
    name.unwrap_or_else(|| panic!("this script must start with `-- script: NAME`: {text}"))
}

/// Returns the name of the script that a command runs, unless it has a digest that no server has learned.
pub(crate) fn title(words: &[Bytes]) -> Option<Rc<str>> {
    let script = str::from_utf8(words.get(1)?).ok()?;
    match &*words[0] {
        b"EVAL" => Some(title_of(script).into()),
        b"EVALSHA" => ENGINE.with_borrow(|engine| Some(Rc::clone(&engine.as_ref()?.compiled.get(script)?.1))),
        _ => None,
    }
}

/// Returns whether a command runs one of these scripts.
pub(crate) fn is_one_of(words: &[Bytes], scripts: &[&str]) -> bool {
    title(words).is_some_and(|title| scripts.iter().any(|text| title_of(text) == &*title))
}

/// Returns what follows the keys in a command that runs a script.
pub(crate) fn arguments(words: &[Bytes]) -> &[Bytes] {
    &words[3 + String::from_utf8_lossy(&words[2]).parse::<usize>().expect("the number of keys")..]
}

/// Runs a script that was learned.
pub(super) fn evaluate(server: &mut Server, digest: &str, keys: &[Bytes], arguments: &[Bytes]) -> Reply {
    let (run, script, lua) = ENGINE.with_borrow(|engine| {
        let engine = engine.as_ref().expect("a script was learned");
        (engine.run.clone(), engine.compiled[digest].0.clone(), engine.lua.clone())
    });
    let list = |texts: &[Bytes]| {
        let texts = texts.iter().map(|text| lua.create_string(text));
        lua.create_sequence_from(texts.collect::<mlua::Result<Vec<_>>>()?)
    };
    let given = (script, list(keys).expect("a list"), list(arguments).expect("a list"));
    PRESENT.set(Some(std::mem::take(server)));
    let answer = run.call::<Value>(given);
    *server = PRESENT.take().expect("the server was lent to the script");
    let reply = from_lua(answer.expect("the prelude catches errors"));
    if let Reply::Error(error) = &reply {
        assert!(!error.contains("user_script"), "a script failed: {error}");
    }
    reply
}

fn text_of(value: &Value) -> Bytes {
    match value {
        Value::String(text) => text.as_bytes().to_vec(),
        Value::Integer(number) => number.to_string().into_bytes(),
        Value::Number(number) => written(*number).into_bytes(),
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
