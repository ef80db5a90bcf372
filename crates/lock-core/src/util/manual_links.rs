//! Makes the links from a crate's README to the manual work in rustdoc.

/// Expands to Markdown that defines each page's path as a link. `$root` leads from the crate to the repository's root.
///
/// A README defines the same labels as relative paths, which only work in the repository. The first definition of a
/// label wins, so a crate puts this before its README. `cargo xtask tidy` reports a page that is missing here.
///
/// The links lead to the `repository` in `Cargo.toml`, or to the local files if it is not set. `concat!` can't branch,
/// so the labels of the local links start with `repository`, and only match if it is empty.
#[doc(hidden)]
#[macro_export]
macro_rules! __manual_links {
    () => {
        $crate::__manual_links!("../..")
    };
    ($root:literal) => {
        $crate::__manual_links!(
            $root:
            "README.md",
            "crates/lock-any/README.md",
            "crates/lock-etcd/README.md",
            "crates/lock-file/README.md",
            "crates/lock-kube/README.md",
            "crates/lock-local/README.md",
            "crates/lock-mysql/README.md",
            "crates/lock-object/README.md",
            "crates/lock-postgres/README.md",
            "crates/lock-redlock/README.md",
            "crates/lock-setnx/README.md",
            "crates/lock-sharded/README.zh-CN.md",
            "crates/lock-zk/README.md",
            "crates/lockctl/README.md",
            "docs/choosing.md",
            "docs/detaching.md",
            "docs/fencing.md",
            "docs/installing.md",
            "docs/internals/backends.md",
            "docs/internals/benchmarks.md",
            "docs/internals/models.md",
            "docs/jobs.md",
            "docs/managed-services.md",
            "docs/postgres-connections.md",
            "docs/reliability.md",
            "docs/runbook.md",
            "docs/switching.md",
            "docs/upgrading.md",
            "docs/using.md",
        )
    };
    ($root:literal: $($page:literal,)+) => {
        concat!($(
            "[", env!("CARGO_PKG_REPOSITORY"), $page, "]: <file://", env!("CARGO_MANIFEST_DIR"), "/", $root, "/", $page,
            ">\n[", $page, "]: ", env!("CARGO_PKG_REPOSITORY"), "/blob/main/", $page, "\n",
        )+)
    };
}
