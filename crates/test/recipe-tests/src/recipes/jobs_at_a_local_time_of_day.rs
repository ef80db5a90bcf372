//! The recipe "Jobs at a local time of day".

include!(concat!(env!("OUT_DIR"), "/jobs_at_a_local_time_of_day.rs"));

/// The argument is the current time.
pub(crate) fn main() -> anyhow::Result<()> {
    let now: Timestamp = std::env::args().nth(1).expect("the tests pass it").parse()?;
    crate::call(async |locks| report_if_due(&locks.clone().into(), now).await)?;
    println!("exiting");
    Ok(())
}

async fn send_report(date: &str) -> anyhow::Result<()> {
    println!("{date}");
    Ok(())
}
