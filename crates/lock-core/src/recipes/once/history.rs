//! What is kept under the key of a job: the last run of each schedule, and the last failure.

use std::time::{Duration, SystemTime};

use crate::error::{Error, ErrorKind, Result};

use super::{
    record::{RunRecord, compare, parse_time, unreadable},
    run::{DueRun, Protection},
};

/// How many runs are kept: the last of each schedule, and the last that were named.
const MOST_KEPT: usize = 12;

/// How many bytes are kept. Files have room for 4,096.
const LONGEST: usize = 4000;

/// What each line of a further run begins with. Versions that know of a single run pass over such lines.
const OTHER: &str = "other ";
const FAILED: &str = "failed ";

/// The run history of a scheduled job, returned by [`Locker::run_history`](crate::Locker::run_history).
///
/// Jobs can share a key so that they never run concurrently. The history tells their schedules apart by period, and
/// stores the last completed run and the last failure of each.
///
/// # Examples
///
/// ```
/// use std::time::Duration;
///
/// use lock_core::{AnyLocker, Result};
///
/// async fn tell(locks: &AnyLocker) -> Result<()> {
///     let runs = locks.run_history("backup").await?;
///     let daily = Some(Duration::from_secs(24 * 60 * 60));
///     if let Some(failed) = runs.failed(daily) {
///         println!("failed on {}: {}", failed.by, failed.outcome);
///     }
///     println!("the last backup: {:?}", runs.done(daily));
///     Ok(())
/// }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RunHistory {
    /// The latest run comes first: earlier versions read no other, and take what is earlier for done.
    done: Vec<RunRecord>,
    failed: Vec<RunRecord>,
}

impl RunHistory {
    /// Returns the last completed run of the schedule with this `period`.
    ///
    /// If `period` is `None`, or that schedule has never completed a run, returns the last completed run of any
    /// schedule.
    #[must_use]
    pub fn done(&self, period: Option<Duration>) -> Option<&RunRecord> {
        last(&self.done, period)
    }

    /// Returns the last [failed](super::RunGuard::mark_failed) run, choosing the schedule in the same way as
    /// [`done`](Self::done).
    ///
    /// A failure is cleared when its schedule completes a run. The record's [`done`](RunRecord::done) field is the time
    /// of the failure.
    #[must_use]
    pub fn failed(&self, period: Option<Duration>) -> Option<&RunRecord> {
        last(&self.failed, period)
    }

    /// Returns the records that count for a run: of the same schedule, and of no schedule, as earlier versions leave
    /// records. A run that was named is compared with all.
    fn known_to(&self, due: &DueRun) -> impl Iterator<Item = &RunRecord> {
        let period = due.period();
        self.done
            .iter()
            .filter(move |last| period.is_none() || last.period.is_none() || last.period == period)
    }

    /// Returns the record by which the run is done: of this run, or of a later run.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::UnsafeConfig`]: a record is none that a schedule could have left by now, and to believe it would
    /// mean to run nothing for a long time. Or it may be that of a run which must not happen twice.
    pub(super) fn look(&self, due: &DueRun) -> Result<Option<&RunRecord>> {
        let refuse = |RunRecord { run: last, by, .. }: &RunRecord, why: &str| {
            let message = format!(
                "the run history contains run {last} by {by}, but {why}; use a different key, or clear the \
                 history with `forget_runs` or `lockctl runs --forget`"
            );
            Err(Error::new(ErrorKind::UnsafeConfig, message).without_effect())
        };
        // The run may have been due long ago: its machine waited, or was suspended, while others did later runs.
        let now = due.start().map(|start| SystemTime::now().max(start));
        for last in self.known_to(due) {
            if parse_time(&last.run).is_some() != parse_time(&due.name).is_some() {
                let name = &due.name;
                return refuse(
                    last,
                    &format!("it cannot be compared with {name}, because only one of them is a timestamp"),
                );
            }
            if now.is_some_and(|now| last.is_from_future(now)) {
                return refuse(last, "that time is in the future, so a machine's clock is or was wrong");
            }
        }
        let own = self.known_to(due).find(|last| last.is_of(&due.name));
        let done = own.into_iter().chain(self.known_to(due)).find(|last| due.is_done_by(last));
        let is_new = || self.done.iter().all(|last| last.period != due.period());
        if done.is_none()
            && due.protection >= Protection::RejectPeriodChange
            && is_new()
            && let Some(other) = self.done.iter().find(|last| due.is_done_by(last))
        {
            return refuse(other, "that run has a different period and may be the same at-most-once job");
        }
        Ok(done)
    }

    pub(super) fn with_done(&self, due: &DueRun, record: RunRecord) -> Self {
        let period = due.period();
        let later = self.known_to(due).find(|last| due.start() < parse_time(&last.run));
        let record = match later.filter(|_| period.is_some()) {
            Some(later) => {
                let skipped = later.skipped.iter().filter(|run| **run != due.name).cloned().collect();
                RunRecord { skipped, period, ..later.clone() }
            }
            None if self.known_to(due).next().is_none() => RunRecord { period, ..record },
            None => {
                let is_skipped = |run: &DueRun| !self.known_to(due).any(|last| run.is_done_by(last));
                let skipped = due.earlier().filter(is_skipped).map(|run| run.name).collect();
                RunRecord { skipped, period, ..record }
            }
        };
        let others = self.done.iter().filter(|last| period.is_none() || last.period != period);
        let mut done: Vec<_> = [record].into_iter().chain(others.cloned()).collect();
        done.sort_by(|one, other| compare(&other.run, &one.run));
        done.truncate(MOST_KEPT);
        Self { done, failed: self.without_failure(period) }
    }

    /// Returns what is to be kept after a failure, which leaves the run to be done.
    pub(super) fn with_failed(&self, due: &DueRun, record: RunRecord) -> Self {
        let period = due.period();
        let mut failed = self.without_failure(period);
        failed.insert(0, RunRecord { period, ..record });
        Self { done: self.done.clone(), failed }
    }

    fn without_failure(&self, period: Option<u128>) -> Vec<RunRecord> {
        self.failed.iter().filter(|failed| failed.period != period).cloned().collect()
    }

    pub(super) fn to_text(&self) -> String {
        let before_all;
        let (first, others) = match (self.done.split_first(), self.failed.first()) {
            (Some((first, others)), _) => (first, others),
            (None, Some(failed)) => {
                before_all = failed.before_all();
                (&before_all, &[][..])
            }
            (None, None) => return String::new(),
        };
        let mut text = first.to_text("");
        let others = others.iter().map(|run| run.to_text(OTHER));
        for further in others.chain(self.failed.iter().map(|run| run.to_text(FAILED))) {
            if text.len() + further.len() <= LONGEST {
                text += &further;
            }
        }
        text
    }

    /// Reads the text that [`to_text`](Self::to_text) makes, or an earlier version. Later versions may add lines.
    pub(super) fn parse(text: &str) -> Result<Self> {
        if text.is_empty() {
            return Ok(Self::default());
        }
        let read = |prefix: &str| -> Result<Vec<RunRecord>> {
            let mut runs = Vec::new();
            for line in text.lines().filter_map(|line| line.strip_prefix(prefix)) {
                if line.starts_with("run ") {
                    runs.push(String::new());
                }
                if let Some(run) = runs.last_mut() {
                    *run += line;
                    run.push('\n');
                }
            }
            runs.iter().map(|run| RunRecord::parse(run)).collect()
        };
        let mut done = read("")?;
        if done.is_empty() {
            return Err(unreadable());
        }
        done.extend(read(OTHER)?);
        done.retain(|run| !run.is_before_all());
        Ok(Self { done, failed: read(FAILED)? })
    }
}

fn last(runs: &[RunRecord], period: Option<Duration>) -> Option<&RunRecord> {
    let period = period.map(|period| period.as_millis());
    let own = runs.iter().find(|run| period.is_some() && run.period == period);
    own.or_else(|| runs.first())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::{super::run::Run, *};

    const MINUTE: Duration = Duration::from_secs(60);
    const HOUR: Duration = Duration::from_secs(3600);
    const DAY: Duration = Duration::from_secs(24 * 3600);

    fn at(time: &str) -> SystemTime {
        parse_time(time).unwrap()
    }

    /// The record of a run that was begun at `started`.
    fn record(run: &str, started: SystemTime) -> RunRecord {
        RunRecord { by: "web-2".to_owned(), ..RunRecord::of(run, started, "") }
    }

    /// What an earlier version leaves behind after a run.
    fn earlier(run: &str) -> RunHistory {
        RunHistory::parse(&record(run, SystemTime::now()).to_text("")).unwrap()
    }

    /// Asks at `now`, does the run if that is to be done, and tells whether it was.
    fn ask(history: &mut RunHistory, run: &Run, now: &str) -> bool {
        let due = run.clone().at(at(now)).due().unwrap();
        if history.look(&due).unwrap().is_some() {
            return false;
        }
        *history = history.with_done(&due, record(&due.name, at(now)));
        *history = RunHistory::parse(&history.to_text()).unwrap();
        true
    }

    #[test]
    fn a_recorded_run_is_done() {
        let due = Run::every(HOUR).at(at("2026-12-18T03:10:00Z")).due().unwrap();
        for (last, is_done) in
            [("2026-12-18T02:00:00Z", false), ("2026-12-18T03:00:00Z", true), ("2026-12-18T04:00:00Z", true)]
        {
            assert_eq!(earlier(last).look(&due).unwrap().is_some(), is_done, "{last}");
        }
        for unbelievable in ["2999-12-18T04:00:00Z", "release-7"] {
            let error = earlier(unbelievable).look(&due).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::UnsafeConfig);
            assert!(error.to_string().contains("web-2"), "{error}");
        }
        for late in ["2026-12", "0042"] {
            let error = earlier("2026-12-18T03:00:00Z").look(&Run::named(late).due().unwrap()).unwrap_err();
            assert!(error.to_string().contains("cannot be compared"), "{error}");
        }
        let only = Run::every(Duration::MAX);
        assert!(earlier("1970-01-01T00:00:00Z").look(&only.due().unwrap()).unwrap().is_some());
        assert!(only.until_next().unwrap() > DAY);
    }

    #[test]
    fn a_period_may_begin_between_two_seconds() {
        let due = Run::every(Duration::from_millis(1500)).at(at("2026-12-18T03:00:02Z")).due().unwrap();
        assert_eq!(due.name, "2026-12-18T03:00:01Z");
        assert!(earlier(&due.name).look(&due).unwrap().is_some());
    }

    #[test]
    fn a_machine_that_waited_for_days_hears_that_its_run_is_done() {
        // It waited for a long work, or was suspended. Meanwhile others did later runs, and all clocks are right.
        let now = SystemTime::now();
        let due = Run::every(HOUR).at(now - 3 * DAY).due().unwrap();
        assert!(earlier(&Run::every(HOUR).at(now).due().unwrap().name).look(&due).unwrap().is_some());
    }

    #[test]
    fn runs_that_a_later_one_left_behind_are_not_done() {
        let hourly = |hour: u32| Run::every(HOUR).at(at("2026-12-18T00:00:00Z") + HOUR * hour).due().unwrap();
        let after = |last: &RunHistory, hour| {
            let due = hourly(hour);
            last.with_done(&due, record(&due.name, SystemTime::now()))
        };
        let done = |last: &RunHistory, hours: &[u32]| -> Vec<bool> {
            hours.iter().map(|hour| last.look(&hourly(*hour)).unwrap().is_some()).collect()
        };
        let fifth = after(&after(&RunHistory::default(), 1), 5);
        assert_eq!(done(&fifth, &[0, 1, 2, 3, 4, 5]), [true, true, false, false, false, true]);
        let third = after(&fifth, 3);
        assert_eq!(third.done[0].run, fifth.done[0].run, "the latest run stays the last");
        assert_eq!(done(&third, &[2, 3, 4, 5]), [false, true, false, true]);
        let seventh = after(&third, 7);
        assert_eq!(done(&seventh, &[2, 3, 4, 5, 6, 7]), [false, true, false, true, false, true]);
        assert_eq!(after(&seventh, 1000).done[0].skipped.len(), 30, "a long outage makes no long record");
        assert_eq!(
            after(&after(&seventh, 1000), 1030).done[0].skipped.len(),
            29,
            "what is older is forgotten"
        );
    }

    #[test]
    fn each_schedule_under_a_key_has_its_own_runs() {
        let mut kept = RunHistory::default();
        let (often, daily, weekly) = (Run::every(MINUTE), Run::every(DAY), Run::every(7 * DAY));
        assert!(ask(&mut kept, &often, "2026-12-18T03:00:01Z"));
        assert!(ask(&mut kept, &daily, "2026-12-18T03:00:02Z"));
        assert!(ask(&mut kept, &weekly, "2026-12-18T03:00:03Z"));
        for run in [&often, &daily, &weekly] {
            assert!(!ask(&mut kept, run, "2026-12-18T03:00:04Z"));
        }
        assert!(ask(&mut kept, &often, "2026-12-19T00:00:00Z"));
        assert!(ask(&mut kept, &daily, "2026-12-19T00:00:00Z"), "the two began a period at the same time");
        assert!(!ask(&mut kept, &weekly, "2026-12-19T00:00:00Z"));
        assert_eq!(kept.done(Some(7 * DAY)).unwrap().run, "2026-12-17T00:00:00Z");
        for protect in [Run::reject_period_change, Run::start_at_most_once] {
            let careful = |period| protect(Run::every(period)).at(at("2026-12-19T00:00:00Z")).due().unwrap();
            let error = kept.look(&careful(2 * DAY)).unwrap_err();
            assert!(error.to_string().contains("has a different period"), "{error}");
            assert!(kept.look(&careful(DAY)).unwrap().is_some());
        }
        assert_eq!(kept.done(Some(HOUR)), kept.done(None), "there is no such schedule");
    }

    #[test]
    fn a_run_belongs_to_the_period_in_which_it_was_begun_if_the_offset_changes() {
        for (offset, last, next) in [
            (12 * HOUR, "2026-12-18T11:59:59Z", "2026-12-19T03:00:00Z"),
            (HOUR, "2026-12-19T00:59:59Z", "2026-12-19T03:00:00Z"),
            (4 * HOUR, "2026-12-18T03:20:00Z", "2026-12-18T04:00:00Z"),
        ] {
            let daily = Run::every_at(DAY, offset);
            let mut kept = RunHistory::default();
            assert!(ask(&mut kept, &Run::every(DAY), "2026-12-18T03:00:00Z"));
            assert!(!ask(&mut kept, &daily, "2026-12-18T03:00:01Z"), "{offset:?}");
            assert!(!ask(&mut kept, &daily, last), "{offset:?}");
            assert!(ask(&mut kept, &daily, next), "{offset:?}");
            assert!(!ask(&mut kept, &Run::every(DAY), next), "one machine still has the old line");
        }
    }

    #[test]
    fn the_last_runs_that_were_named_are_known() {
        let mut kept = RunHistory::default();
        for name in ["2026-10", "2026-12", "2027-01"] {
            assert!(ask(&mut kept, &Run::named(name), "2026-12-18T03:00:00Z"));
        }
        for (name, last) in [("2026-12", "2026-12"), ("2026-11", "2027-01"), ("2027-1", "2027-01")] {
            let last_run = kept.look(&Run::named(name).due().unwrap()).unwrap().unwrap();
            assert_eq!((&*last_run.run, last_run.is_of(name)), (last, name != "2026-11"), "{name}");
        }
    }

    #[test]
    fn a_failure_leaves_the_run_to_be_done_for_every_version() {
        for (run, earlier_run) in [(Run::every(DAY), Run::every(DAY)), (Run::named("!"), Run::named("0"))] {
            let due = run.due().unwrap();
            let failed = RunHistory::default()
                .with_failed(&due, RunRecord::of(&due.name, SystemTime::now(), "exit code 3"));
            let text = failed.to_text();
            let failed = RunHistory::parse(&text).unwrap();
            assert_eq!((failed.look(&due).unwrap(), failed.done(None)), (None, None));
            assert_eq!(failed.failed(Some(DAY)).unwrap().outcome, "exit code 3");
            let first = RunRecord::parse(&text).unwrap();
            assert!(
                !earlier_run.due().unwrap().is_done_by(&first),
                "an earlier version reads only {first:?}"
            );
            let done = failed.with_done(&due, record(&due.name, SystemTime::now()));
            assert_eq!(done.failed(None), None);
        }
    }

    /// What a version that knows of a single run makes of the text, and leaves behind when it does the run.
    fn earlier_version_does(text: &str, due: &DueRun) -> Option<String> {
        let new = record(&due.name, due.start()?);
        if text.is_empty() {
            return Some(new.to_text(""));
        }
        let last = RunRecord { period: None, ..RunRecord::parse(text).unwrap() };
        let (start, latest) = (due.start()?, parse_time(&last.run)?);
        if latest >= start && !last.skipped.contains(&due.name) {
            return None;
        }
        if latest > start {
            let skipped = last.skipped.iter().filter(|run| **run != due.name).cloned().collect();
            return Some(RunRecord { skipped, ..last }.to_text(""));
        }
        let is_skipped = |run: &DueRun| run.start() > Some(latest) || last.skipped.contains(&run.name);
        let skipped = due.earlier().filter(is_skipped).map(|run| run.name).collect();
        Some(RunRecord { skipped, ..new }.to_text(""))
    }

    proptest! {
        /// Machines of both versions ask for runs that are up to three periods old, in any order.
        #[test]
        fn versions_beside_each_other_do_each_run_once(
            asked in prop::collection::vec((any::<bool>(), any::<bool>(), 0..4_u32), 1..60),
        ) {
            let (mut text, mut done) = (String::new(), Vec::new());
            for (number, (is_earlier, fails, back)) in (10..).zip(asked) {
                let due = Run::every(HOUR).at(at("2026-12-01T00:00:00Z") + HOUR * (number / 2 - back)).due().unwrap();
                let history = RunHistory::parse(&text).unwrap();
                let after = if is_earlier {
                    earlier_version_does(&text, &due)
                } else if history.look(&due).unwrap().is_some() {
                    None
                } else if fails {
                    text = history.with_failed(&due, record(&due.name, SystemTime::now())).to_text();
                    continue;
                } else {
                    Some(history.with_done(&due, record(&due.name, SystemTime::now())).to_text())
                };
                let is_known = done.contains(&due.name);
                // Runs from before the first of all may be done, and need not.
                let is_old = done.iter().min().is_some_and(|first| due.name < *first);
                prop_assert!(after.is_some() != is_known || is_old && !is_known, "{} after {done:?}", due.name);
                if let Some(after) = after {
                    text = after;
                    done.push(due.name);
                }
            }
        }

        #[test]
        fn it_reads_what_it_writes_and_files_have_room_for_it(
            runs in prop::collection::vec((1..40_u32, 0..2000_u32, "\\PC{0,200}", any::<bool>()), 0..20),
        ) {
            let mut history = RunHistory::default();
            for (period, now, outcome, fails) in runs {
                let due = Run::every(MINUTE * period).at(at("2026-12-01T00:00:00Z") + HOUR * now).due().unwrap();
                let run = RunRecord::of(&due.name, SystemTime::now(), &outcome);
                history = if fails { history.with_failed(&due, run) } else { history.with_done(&due, run) };
                let text = history.to_text();
                prop_assert!(text.len() <= LONGEST);
                history = RunHistory::parse(&text).unwrap();
                prop_assert_eq!(history.to_text(), text);
            }
        }

        #[test]
        fn any_text_is_read_or_refused(
            text in "((other |failed )?(run |by |started |done |every )([0-9]{1,20}|.)\\n|.){0,20}",
        ) {
            let _ = RunHistory::parse(&text);
        }
    }
}
