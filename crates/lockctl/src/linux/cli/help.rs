//! The text that `--help` and the man page show below the options.

use super::url_examples;

pub(crate) const OVERVIEW: &str = "\
Examples:
  # Use this Redis server for all of the commands below.
  export LOCKCTL_AT=redis://10.0.0.1

  # Run a database migration on one machine at a time.
  lockctl run migrate -- sqlx migrate run

  # Put this in every machine's crontab. One machine runs the backup each day.
  lockctl once --every 1d backup -- ./backup.sh

  # Show who holds which lock.
  lockctl ls

For details, run `lockctl COMMAND --help`. `lockctl man` prints the man page, and
`lockctl completions SHELL` prints a completion script for bash, elvish, fish, powershell or zsh.";

pub(crate) const RUN: &str = "\
lockctl waits for the lock and then runs the command. It releases the lock when the command and all
of its child processes have exited. A lock on a server expires unless it is renewed, so lockctl
keeps renewing it. If the lock cannot be renewed, lockctl kills the command and its child processes
before the lock expires. They are also killed if you kill lockctl.

On Kubernetes and S3, a lock whose holder has crashed must be watched for one TTL before it can be
taken over. --no-wait therefore waits that long if the holder has stopped renewing the lock. --wait
is not extended for this, so choose a limit that is longer than the TTL.

A Redis server that is new, has restarted or has failed over grants no locks for about one TTL.
PostgreSQL and MySQL grant none for a minute after a failover or a restore. lockctl reports this
recovery pause and waits, even with --no-wait. If --wait expires first, the exit code is 69.

With the default TTL on Redis, a job survives a stall of 6 to 7 seconds. For long jobs, pass
--ttl 60s on every machine that uses the key.

TIME is a duration, such as 500ms, 30s, 5m, 1h30m or 1d. A number without a unit means seconds, but
--keep requires a unit for 1 to 299.

Environment variables passed to the command:
  LOCK_KEY            The name of the lock
  LOCK_FENCING_TOKEN  A number that increases each time the lock is acquired. Your database can
                      use it to reject a command that has lost its lock
  LOCK_FENCING_KEY    The key that the token belongs to: KEY, or KEY#permitN for slot N
  LOCK_PREFIX         The value of --prefix
  LOCK_SLOT           The slot number, if you use --slots

Examples:
  # Run one backup at a time on this machine. No server is needed.
  lockctl run --at file:/run/lock/jobs backup -- ./backup.sh

  # Run the backup, or exit with code 75 if another machine is already running it.
  lockctl run --at redis://10.0.0.1 --no-wait backup -- ./backup.sh

  # Run a migration on one machine at a time. Give up after waiting for 5 minutes.
  lockctl run --at redis://10.0.0.1 -v --wait 5m migrate -- sqlx migrate run

  # Run one step of a pipeline under the lock from `lockctl acquire`, and keep it for the next.
  lockctl run --at redis://10.0.0.1 --resume --keep 30m deploy -- ./migrate.sh

  # Run up to four training jobs at a time, across all machines.
  lockctl run --at redis://10.0.0.1 --slots 4 gpu -- ./train

  # Run any number of reports together, but never during `lockctl run prices -- ./import`.
  lockctl run --at redis://10.0.0.1 --shared prices -- ./report";

pub(crate) const ONCE: &str = "\
Start the same `lockctl once` command on every machine, for example from cron. One machine runs the
job while the others wait. If that machine crashes, the next one takes over. When the run has
succeeded, the others exit silently with code 0. Use -v to see which machine ran the job.
A machine that is still waiting at the end of the period gives up, as if --wait had timed out.

A run is complete when the command and all of its child processes have exited. If the run has
failed, the other machines report that and exit with the command's code, or with 70 if the run was
interrupted or background processes were killed. The next machine only retries the run in these
cases:
  - lockctl received SIGTERM, SIGINT, SIGHUP or SIGQUIT, for example during a shutdown.
  - lockctl was killed, the machine crashed, or the lock was lost.
  - The command could not be started.
  - The run failed, and you passed --until-success.

If a machine crashes after finishing the job but before recording the run, the job runs twice. Use
--at-most-once if that is worse than a missed run, for example when you send invoices. On Redis, that
requires an append-only file or a replica. Lock files must not be on a tmpfs.

Each machine uses its own clock to determine the current period. Days start at midnight UTC. For a job
at a local time of day, name the run after the local date instead, with --run $(date +%F).
A call in the last 10 seconds of a period waits for the next period, even with --no-wait. For
periods under 100 seconds, the limit is a tenth of the period. The command gets the name of the run
in $LOCK_RUN.

To keep different jobs from overlapping, give them the same KEY. This only works if their --every
values differ, because runs are recorded per key and period.

With --run, a name that sorts before the latest recorded run is skipped. The exit code is 65, unless
the history still has that run's result.

Examples:
  # Run the daily backup on one of the machines.
  lockctl once --at redis://10.0.0.1 --every 1d backup -- ./backup.sh

  # Don't wait for other machines. If the report fails, the next call in the same hour retries it.
  lockctl once --at redis://10.0.0.1 --every 1h --until-success -n -E 0 report -- ./report.sh

  # Send invoices once a month, and never twice. In systemd or Kubernetes, wrap this in `sh -c`.
  lockctl once --at redis://10.0.0.1 --run \"$(date +%Y-%m)\" --at-most-once invoices -- ./send.sh

  # Show when each of these jobs last ran.
  lockctl runs --at redis://10.0.0.1 backup report invoices";

pub(crate) const RUNS: &str = "\
Shows the last complete run of each job. It also shows the latest failure or crash, unless a run has
succeeded since. A job is overdue if a whole period has passed without a run, or if it has no
complete run.

The exit code is 0 if every job has a complete run, even a failed one, and 1 otherwise.
Errors have the same exit codes as in `lockctl run`.

Examples:
  # Show when the backup last ran, its result, and when it is due again.
  lockctl runs --at redis://10.0.0.1 --every 1d backup

  # List the jobs that are overdue or have failed, for monitoring.
  lockctl runs --at redis://10.0.0.1 --every 1d --json backup report |
    jq -e 'select(.is_overdue or .failure)'";

pub(crate) const HOLD: &str = "\
Use this to keep jobs from running, for example during maintenance.

Without --for, the lock is also released if the caller closes its pipes to stdin, stdout and stderr,
or its terminal, as a dropped ssh connection does.

To pause commands that use --slots, pass the largest --slots that they use, and add --drain. Without
--drain, --slots holds only one slot. The exit code is 64 if you omit --slots while a job holds a
slot, or if a job holds a higher slot than --drain covers.

The exit code is 0 after the lock is released. Errors have the same exit codes as in `lockctl run`.

Examples:
  # Block deployments for two hours, or until you press Ctrl-C.
  lockctl hold --at redis://10.0.0.1 deploy/prod --for 2h --reason \"database upgrade, ask Ann\"

  # Let the running training jobs finish, and keep new ones from starting.
  lockctl hold --at redis://10.0.0.1 --slots 4 --drain gpu --reason \"driver upgrade\"";

pub(crate) const ACQUIRE: &str = "\
Use this if a lock must span several steps of a pipeline. If one command can do all of the work,
prefer `lockctl run`. This requires Redis (not Redlock), PostgreSQL or MySQL.

The lock is detached: it stays held, but no process renews it, and nothing stops your work when it
expires. Run each step that needs the lock with `lockctl run --resume`, which renews the lock, and
stops the command if the lock is lost. The steps identify the lock by its ticket.

A repeated `lockctl acquire` waits for the earlier lock, even if it has the same ticket.

The exit code is 0 if the lock was acquired. Errors have the same exit codes as in `lockctl run`.

Example:
  # Hold one lock across two steps, with up to 30 minutes between them.
  export LOCKCTL_TICKET=shop-${CI_PIPELINE_ID:?}
  lockctl acquire deploy --for 30m
  lockctl run --resume --keep 30m deploy -- ./migrate.sh
  lockctl run --resume --keep 30m deploy -- ./rollout.sh
  lockctl release deploy";

pub(crate) const RELEASE: &str = "\
This only releases the lock that has your ticket. If a step is still using it, lockctl waits.

The exit code is 0 if the lock was released. It is 79 if the lock has expired, was released
earlier, was broken, or never had this ticket. Errors have the same exit codes as in `lockctl run`.

Example:
  # Clean up after a pipeline, which may have been cancelled before it acquired the lock.
  lockctl release --at redis://10.0.0.1 deploy || [ $? = 79 ]";

pub(crate) const LS: &str = "\
If the holder is lockctl, the list includes its command, host and process ID. A Rust application
appears by name only if it has set one.

On Redis, this scans all keys on the server. It uses small batches, so other clients aren't blocked.
On S3, it sends one request for every key that has ever been locked.
A long list is printed as it arrives, and is then only sorted within each batch.

On a terminal, keys are quoted so that you can paste them into a shell. In scripts, use --json.

The exit code is 0 even if no locks are held. Errors have the same exit codes as in `lockctl run`.

Example:
  # List the locks that have been held for at least 10 minutes.
  lockctl ls --at redis://10.0.0.1 --older 10m";

pub(crate) const SHOW: &str = "\
If the lock is shared, this lists its readers, oldest first, with the IDs for `lockctl break`.
If KEY is the name of a semaphore (see `lockctl run --slots`), this lists the slots that are held.

The exit code is 0 if the lock is held, and 1 if it has no holder. Errors have the same exit codes
as in `lockctl run`.

Example:
  # Find out who is blocking deployments.
  lockctl show --at redis://10.0.0.1 deploy/prod";

pub(crate) const BREAK: &str = "\
The holder loses the lock, even if it is hung or unreachable. If the holder is lockctl, it sends its
command SIGTERM, and kills it after the grace period. The key stays locked for up to one TTL, which
keeps the old holder and the next one from working at the same time. An interrupted `lockctl once`
run starts again on the next machine, unless it uses --at-most-once.

On Kubernetes and S3, the key stays locked until the holder releases it, or until another client has
waited for it for one TTL.

A detached lock (see `lockctl acquire`) keeps its key locked for the rest of its time, unless you
pass --now.

Breaking a shared lock evicts all of its readers, unless you select one with --reader. To break one
slot of a semaphore, use the key that `lockctl show` lists for it, such as gpu#permit2.

File locks cannot be broken. Kill the process that holds the lock instead.

The exit code is 0 if the lock was broken, 1 if it had no holder or you answered no, and 75 if the
holder has changed. Errors have the same exit codes as in `lockctl run`.

Example:
  # Break a lock whose holder is stuck. lockctl asks for confirmation first.
  lockctl break --at redis://10.0.0.1 deploy/prod --reason \"ci-7 is hung\"";

pub(crate) const SERVERS: &str = "\
Redlock grants a lock if a majority of its servers vote for it. A server that has restarted or
lost its data can't vote until all earlier locks have expired. Check that every server votes before
you restart or replace the next one. Each prefix has its own votes, so repeat the check for every
--prefix in use.

This command only reads. Votes are restored by clients that acquire locks, such as `lockctl run`.

The exit code is 0 if every server votes, and 1 if a server can't vote or is unavailable. Errors,
such as an unreachable majority, have the same exit codes as in `lockctl run`.

Example:
  # Wait until every server votes, even if no other client is running.
  export LOCKCTL_AT=redlock:redis://10.0.0.1,redis://10.0.0.2,redis://10.0.0.3
  until lockctl servers; do lockctl run --ttl 5s recovery -- true; sleep 5; done";

/// A placeholder that [`join_paragraphs`] replaces.
pub(crate) const URLS: &str = "{urls}";

pub(crate) const ALSO: &str = "\
Protocols for --also:
  To share a lock with another library, put its protocol before the URL, as in plain+redis://HOST.
    plain+     Redis and Redlock clients that use SET NX PX. --also-name is the Redis key
    mutex+     `etcdctl lock`
    curator+   Curator's InterProcessMutex on ZooKeeper. --also-name is the path
    kazoo+     kazoo's Lock on ZooKeeper. --also-name is the path
    advisory+  pg_advisory_lock. --also-name is a number, two numbers as in 7,42, or hashtext:TEXT
  These don't support --shared or --slots, and have no run history. A wrong name or protocol lets
  both sides hold the lock, so check that the other application waits while lockctl holds it.";

pub(crate) const EXIT_CODES: &str = "\
Exit codes:
  lockctl normally returns the command's exit code, or 128+N if the command was killed by signal N.
  Its own exit codes are:
    64   Invalid arguments, a nested lock, or a name that is used with and without --slots
    65   `lockctl once --run` skipped a run of a job, because a later run is already recorded
    69   The server is unreachable, or --wait expired during its recovery pause
    70   Unexpected error, background processes did not exit in time, or the run failed earlier
    75   The lock is busy (use -E to change this code)
    77   Authentication failed, or permission was denied
    78   The configuration is invalid or unsafe
    79   The lock was lost, so the command's work may be incomplete
    126  The command is not executable
    127  The command was not found";

/// Joins texts into paragraphs, and fills in the URLs that this build supports.
pub(crate) fn join_paragraphs(texts: &[&str]) -> String {
    texts.join("\n\n").replace(URLS, &url_examples::paragraph())
}
