//! What clients of a server ask for.

use super::{
    reply::{Bytes, Reply, ok, shortened, text},
    scripts,
    server::{Client, Server},
};

/// Runs a command of a client.
pub(crate) fn run(server: &mut Server, client: Client, words: &[Bytes]) -> Reply {
    let word = |index: usize| str::from_utf8(&words[index]).expect("the locks send text");
    match &*word(0).to_ascii_uppercase() {
        "EVALSHA" if !server.scripts.contains(word(1)) => {
            Reply::Error("NOSCRIPT No matching script. Please use EVAL.".to_owned())
        }
        name @ ("EVAL" | "EVALSHA") => {
            let digest = if name == "EVAL" { learn(server, word(1)) } else { word(1).to_owned() };
            let count: usize = word(2).parse().expect("the number of keys");
            let (keys, arguments) = words[3..].split_at(count);
            server.may_refuse = true;
            scripts::evaluate(server, &digest, keys, arguments)
        }
        "SCRIPT" => text(learn(server, word(2))),
        "SUBSCRIBE" => {
            let listeners = server.listeners.entry(words[1].clone()).or_default();
            if !listeners.contains(&client) {
                listeners.push(client);
            }
            Reply::Array(vec![text("subscribe"), Reply::Bulk(words[1].clone()), Reply::Int(1)])
        }
        "CONFIG" => {
            Reply::Array(["appendfsync", "always", "no-appendfsync-on-rewrite", "no"].map(text).into())
        }
        "CLIENT" | "PING" => ok(),
        _ => {
            server.may_refuse = true;
            server.run(words)
        }
    }
}

fn learn(server: &mut Server, text: &str) -> String {
    let digest = scripts::learn(text);
    server.scripts.insert(digest.clone());
    digest
}

/// Returns a command as people read it.
pub(crate) fn shown(words: &[Bytes]) -> String {
    let (name, head) =
        scripts::title(words).map_or((shortened(&words[0]), 1), |title| (title.to_string(), 3));
    let rest: Vec<_> = words.iter().skip(head).take(10).map(|word| shortened(word)).collect();
    format!("{name} {}", rest.join(" "))
}
