//! Each module includes the code of one recipe, and replaces the functions that stand for the reader's own work.

mod a_job_queue;
mod changing_a_limit;
mod exiting_when_the_lock_is_lost;
mod following_the_leader;
mod health_checks;
mod holding_several_permits;
mod jobs_at_a_local_time_of_day;
mod leader_election;
mod locking_multiple_keys;
mod logs_and_alerts;
mod read_write_locks;
mod recipes_in_synchronous_code;
mod running_work_only_on_the_leader;
mod scheduled_jobs;
mod semaphores;
mod skipping_a_job_that_is_running;

include!(concat!(env!("OUT_DIR"), "/run.rs"));
