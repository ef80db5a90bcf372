//! Stops a build for Windows with one message. A `compile_error!` would be followed by an error for each Unix import.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if std::env::var_os("CARGO_CFG_UNIX").is_none() {
        println!(
            "cargo::error=`cargo xtask` and the tests require Unix; on Windows, run them in WSL (`wsl --install`)"
        );
    }
}
