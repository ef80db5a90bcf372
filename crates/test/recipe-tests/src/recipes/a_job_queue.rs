//! The recipe "A job queue".

include!(concat!(env!("OUT_DIR"), "/a_job_queue.rs"));

/// The arguments are `request` or `run`, and the ID of a job. That is a path, which exists once the job is done.
pub(crate) fn main() -> anyhow::Result<()> {
    let args: Vec<String> = std::env::args().collect();
    crate::call(async |locks| {
        if args[1] == "run" {
            return run_export(locks, &args[2]).await;
        }
        println!("accepted: {}", request_export(locks, &args[2]).await?);
        Ok(())
    })
}

async fn enqueue(_: &str) -> anyhow::Result<()> {
    crate::work("enqueue").await
}

async fn is_done(job_id: &str) -> anyhow::Result<bool> {
    Ok(std::fs::exists(job_id)?)
}

async fn export(job_id: &str) -> anyhow::Result<()> {
    crate::work("export").await?;
    Ok(std::fs::write(job_id, "")?)
}
