//! Tests finding executables, parsing their versions and fixing the symlinks of unpacked packages.

use test_cluster::tools::{Tool, Version, find, point_links_inward};

#[test]
fn missing_executable_error_explains_how_to_install_it() {
    let tool = Tool { name: "no-such-server", env: "NO_SUCH_SERVER_BIN" };
    assert_eq!(
        find(&tool).unwrap_err().to_string(),
        "no-such-server was not found on PATH nor under target/tools; \
         run `cargo xtask setup --all`, or set NO_SUCH_SERVER_BIN to its path"
    );
}

#[test]
fn version_is_parsed_from_server_output() {
    let seven = Version { major: 7, minor: 0, patch: 15 };
    assert_eq!(
        Version::find("Redis server v=7.0.15 sha=00000000:0 malloc=jemalloc-5.3.0 bits=64"),
        Some(seven)
    );
    assert_eq!(Version::find("no version, not even 7.0"), None);
}

#[test]
fn absolute_symlinks_are_redirected_into_the_unpacked_root() -> anyhow::Result<()> {
    let root = tempfile::tempdir()?;
    let path = |path: &str| root.path().join(path);
    std::fs::create_dir_all(path("etc/java"))?;
    std::fs::create_dir_all(path("usr/lib"))?;
    std::fs::write(path("etc/java/settings"), "inside")?;
    for (link, target) in
        [("settings", "/etc/java/settings"), ("outside", "/etc/hosts"), ("relative", "settings")]
    {
        std::os::unix::fs::symlink(target, path("usr/lib").join(link))?;
    }
    for _ in 0..2 {
        point_links_inward(root.path())?;
        assert_eq!(std::fs::read_link(path("usr/lib/settings"))?, path("etc/java/settings"));
        assert_eq!(std::fs::read_link(path("usr/lib/outside"))?.to_str(), Some("/etc/hosts"));
        assert_eq!(std::fs::read_to_string(path("usr/lib/relative"))?, "inside");
    }
    Ok(())
}
