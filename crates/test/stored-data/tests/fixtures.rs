//! Opens the fixtures of each backend, except those whose servers are optional.

macro_rules! backends {
    ($($(#[$attribute:meta])* $backend:ident,)*) => {
        mod tokens_and_runs_continue_on {
            $(
                #[tokio::test(flavor = "multi_thread")]
                $(#[$attribute])*
                async fn $backend() -> anyhow::Result<()> {
                    stored_data::check_all(stringify!($backend)).await
                }
            )*
        }
    };
}

backends! {
    redis,
    redlock,
    etcd,
    zk,
    postgres,
    file,
    #[ignore = "slot migration is in the full tier"]
    sharded,
    #[ignore = "MySQL is in the full tier"]
    mysql,
}
