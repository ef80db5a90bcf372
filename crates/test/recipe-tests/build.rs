//! Extracts each Rust example of the guides into a file that is named after its heading.
//!
//! This removes the functions that stand for the reader's own work, and changes the URL and the TTL. A recipe that has
//! no module in `src/recipes` is a compile error.

use std::{env, fs, io, path::PathBuf};

/// Each page, and the heading at which its recipes start.
const PAGES: [(&str, &str); 3] = [
    ("../../../docs/recipes.md", "# Recipes"),
    ("../../../docs/detaching.md", "## A job queue"),
    ("../../../docs/using.md", "## Running in production"),
];

fn main() -> io::Result<()> {
    let out_dir = PathBuf::from(env::var("OUT_DIR").expect("Cargo sets it"));
    let mut arms = String::new();
    for (page, start) in PAGES {
        println!("cargo::rerun-if-changed={page}");
        let text = fs::read_to_string(page)?;
        for section in text[text.find(start).expect("the heading exists")..].split("\n##") {
            for block in section.split("\n```rust").skip(1) {
                let heading = section.lines().next().unwrap_or_default().trim_start_matches(['#', ' ']);
                let name = heading.to_lowercase().replace([' ', '-'], "_");
                let code =
                    block.split_once('\n').and_then(|(_, code)| code.split_once("```")).expect("a block").0;
                fs::write(out_dir.join(format!("{name}.rs")), adapt(code))?;
                arms += &format!("{name:?} => {name}::main(),\n");
            }
        }
    }
    let arms = arms + r#"_ => anyhow::bail!("there is no recipe {name:?}")"#;
    let run = format!("pub(crate) fn run(name: &str) -> anyhow::Result<()> {{ match name {{ {arms} }} }}");
    fs::write(out_dir.join("run.rs"), run)
}

fn adapt(code: &str) -> String {
    let is_stub = |item: &&str| {
        !item.contains("fn main") && (item.contains("your work goes here") || item.contains("todo!("))
    };
    let code: String = code.split_inclusive("\n}\n").filter(|item| !is_stub(item)).collect();
    code.replace("async fn main", "pub(crate) async fn main")
        .replace(r#""redis://127.0.0.1:6379""#, "crate::url()")
        .replace("Options::default()", "Options::default().with_ttl(crate::ttl())")
}
