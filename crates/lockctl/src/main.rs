//! `lockctl` runs a command while holding a distributed lock, and kills the command before the lock expires.

#[cfg(target_os = "linux")]
mod linux;

#[cfg(target_os = "linux")]
fn main() -> std::process::ExitCode {
    linux::main()
}

/// Finding and killing the command's descendants requires Linux-specific interfaces.
#[cfg(not(target_os = "linux"))]
fn main() -> std::process::ExitCode {
    eprintln!(
        "lockctl: only Linux is supported; run lockctl in a container, or use one of the lock crates from Rust"
    );
    std::process::ExitCode::from(78)
}
