//! Each module includes the code of one recipe, and replaces the functions that stand for the reader's own work.

mod a_job_queue;
mod exiting_when_the_lock_is_lost;
mod following_the_leader;
mod holding_several_permits;
mod leader_election;
mod locking_multiple_keys;
mod read_write_locks;
mod recipes_in_synchronous_code;
mod running_work_only_on_the_leader;
mod scheduled_jobs;
mod semaphores;

include!(concat!(env!("OUT_DIR"), "/run.rs"));
