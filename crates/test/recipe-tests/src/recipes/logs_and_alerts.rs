//! The recipe "Logs and alerts".

use tracing_subscriber::filter::LevelFilter;

include!(concat!(env!("OUT_DIR"), "/logs_and_alerts.rs"));

pub(crate) fn main() -> anyhow::Result<()> {
    // Each line starts with its target.
    let subscriber = tracing_subscriber::fmt().with_ansi(false).with_level(false).without_time();
    subscriber.with_max_level(LevelFilter::DEBUG).init();
    crate::call(async |locks| {
        let locks = with_tracing(&locks.clone().into());
        locks.with_lock("orders/42", async |_guard| anyhow::Ok(())).await
    })
}
