//! Runs that happen once: the guard process decides whether a run counts as done, and has the keeper record that.

use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM};

use crate::linux::{
    guard::{
        Guard, code_of,
        events::{KEEPER_KILLED, LinkEvent},
        name_of,
        supervisor::Ended,
    },
    ipc::FromKeeper,
    output::exit::{ExitReason, NOT_STARTED, code},
    run_outcome::{BEGUN, CUT_OFF, INTERRUPTED, NEVER_BEGAN, describe},
    sys::clock::Instant,
};

/// What becomes of a run that is recorded, and that was not begun.
pub(crate) const LEFT_UNDONE: &str =
    "this run will be skipped unless you clear it with `lockctl runs --forget`";

/// Signals that ask a program to end, whatever the program makes of them.
const ASKING_TO_END: [i32; 4] = [SIGTERM, SIGHUP, SIGINT, SIGQUIT];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DoneWhen {
    Begun,
    Ended,
    Succeeded,
}

/// Records the run before the command begins. After a failure or a signal the command must not be started.
pub(crate) fn begin(guard: &mut Guard<'_>) -> Result<(), ExitReason> {
    let refusal = match guard.record(BEGUN, true) {
        Ok(signal) => {
            let Some((code, what)) = obstacle(guard, signal)? else { return Ok(()) };
            let why = format!("{what} after the run was recorded; {NOT_STARTED}, and {LEFT_UNDONE}");
            ExitReason::new(code, why)
        }
        Err(refusal) => unrecorded(refusal),
    };
    guard.give_back(refusal.code == code::LOST)?;
    Err(refusal)
}

/// Returns what forbids the command to begin, with the exit code for that. A record may take as long as the lease, so
/// the latest news count.
fn obstacle(guard: &mut Guard<'_>, mut signal: Option<i32>) -> Result<Option<(u8, String)>, ExitReason> {
    let lost = guard.link.wait_for(Instant::now(), |event| match event {
        LinkEvent::Told(FromKeeper::Lost { why, .. }) => Some(format!("the lock was lost ({why})")),
        LinkEvent::KeeperGone => Some(KEEPER_KILLED.to_owned()),
        LinkEvent::Signal { number, .. } => {
            signal = Some(number);
            None
        }
        _ => None,
    })?;
    Ok(match (lost, signal) {
        (Some(lost), _) => Some((code::LOST, lost)),
        (None, Some(signal)) => Some((code_of(signal), format!("received {}", name_of(signal)))),
        (None, None) if Instant::now() >= guard.link.lease.kill_at() => {
            Some((code::LOST, "the lock nearly expired".to_owned()))
        }
        (None, None) => None,
    })
}

/// Records the run if the run counts as done, and returns whether that is so.
///
/// A command that was asked to end may have left work undone, whatever the exit code. So the next machine does the
/// run again: a run that happens twice does less harm than a run that nobody does. Where the user thinks otherwise,
/// the run was recorded before the command began. What cannot be ended may be at work for long, so then too the run
/// is not done.
pub(crate) fn settle(guard: &mut Guard<'_>, when: DoneWhen, ended: &Ended) -> Result<bool, ExitReason> {
    if ended.never_began && ended.lost.is_none() {
        let _ = guard.record(NEVER_BEGAN, when == DoneWhen::Begun);
        let after =
            if when == DoneWhen::Begun { LEFT_UNDONE } else { "the next machine will retry this run" };
        let why = format!("the command failed to start; {after}");
        return Err(ExitReason::new(ended.code.unwrap_or(code::CANNOT_RUN), why));
    }
    let code = ended.code.filter(|_| ended.lost.is_none());
    if when == DoneWhen::Begun {
        // The record says that the end is not known. It may stay so, since the run counts as done in any case.
        if let Some(code) = code.filter(|_| ended.is_whole()) {
            let _ = guard.record(&outcome_of(code), true);
        }
        return Ok(true);
    }
    let Some(code) = code else { return Ok(false) };
    let was_end = |signal: &&i32| ASKING_TO_END.contains(signal) || code == code_of(**signal);
    let unfinished = match ended.signals.iter().find(was_end) {
        Some(&signal) => Some((code_of(signal), format!("{}{INTERRUPTED}", name_of(signal)))),
        None if ended.is_whole() => None,
        None => Some((code::UNEXPECTED, CUT_OFF.to_owned())),
    };
    if let Some((own_code, what)) = unfinished {
        let _ = guard.record(&what, false);
        let why = format!("the run is incomplete: {}; the next machine will retry it", describe(&what));
        if code == 0 {
            // Kubernetes and systemd would take the run for done.
            return Err(ExitReason::new(own_code, why));
        }
        guard.voice.say(why);
        return Ok(false);
    }
    if when == DoneWhen::Succeeded && code != 0 {
        let _ = guard.record(&outcome_of(code), false);
        guard
            .voice
            .tell(format_args!("the run failed with exit code {code}; the next machine will retry it"));
        return Ok(false);
    }
    guard.record(&outcome_of(code), true).map(|_| true).map_err(|refusal| {
        let why = format!(
            "the command exited with code {code}, but recording the run failed: {}; another machine may run the \
             job again",
            refusal.why
        );
        ExitReason::new(refusal.code, why)
    })
}

fn outcome_of(code: u8) -> String {
    format!("exit code {code}")
}

/// Says what became of a run that was not begun because the record of it failed. If only the answer was lost, the
/// record stands.
fn unrecorded(refusal: ExitReason) -> ExitReason {
    let ExitReason { code, why, has_effect, .. } = refusal;
    let mut why = format!("cannot record the run: {why}; {NOT_STARTED}");
    if has_effect {
        why = format!("{why}, but the run may have been recorded anyway; if so, {LEFT_UNDONE}");
    }
    ExitReason::new(code, why)
}

#[cfg(test)]
mod tests {
    use lock_any::{Error, ErrorKind};

    use super::*;

    #[test]
    fn a_doubtful_record_is_mentioned() {
        let error = Error::new(ErrorKind::Lost, "no answer");
        let said = |error: Error| unrecorded(error.into()).why;
        assert!(said(error.clone()).contains("lockctl runs --forget"));
        assert!(said(error.without_effect()).ends_with("no answer; no command was started"));
    }
}
