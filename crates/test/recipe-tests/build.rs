//! Turns each Rust example of the guides into a module that is named after its heading.
//!
//! The module includes the file of the same name in `src/recipes`, so a recipe without one doesn't compile. That file
//! replaces the functions that stand for the reader's own work. Only the URL and the TTL are changed besides those.

use std::{env, fs, io, path::Path};

fn main() -> io::Result<()> {
    let (mut modules, mut arms) = (String::new(), String::new());
    for page in ["../../../docs/recipes.md", "../../../docs/detaching.md"] {
        println!("cargo::rerun-if-changed={page}");
        for section in fs::read_to_string(page)?.split("\n##") {
            for block in section.split("\n```rust").skip(1) {
                let heading = section.lines().next().unwrap_or_default().trim_start_matches(['#', ' ']);
                let name = heading.to_lowercase().replace([' ', '-'], "_");
                let code =
                    block.split_once('\n').and_then(|(_, code)| code.split_once("```")).expect("a block").0;
                let stubs =
                    format!(r#"include!(concat!(env!("CARGO_MANIFEST_DIR"), "/src/recipes/{name}.rs"));"#);
                modules += &format!("mod {name} {{\n{}{stubs}\n}}\n", adapt(code));
                arms += &format!("{name:?} => {name}::main(),\n");
            }
        }
    }
    let run = format!("fn run(name: &str) -> anyhow::Result<()> {{ match name {{ {arms} _ => panic!() }} }}");
    fs::write(Path::new(&env::var("OUT_DIR").expect("Cargo sets it")).join("recipes.rs"), modules + &run)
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
