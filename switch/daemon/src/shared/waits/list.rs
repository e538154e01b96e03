//! The retry queue's data structure. It reads no clock: the current time is passed as `now`.
#![forbid(unsafe_code)]
#![deny(clippy::disallowed_methods)]

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::Wanted;

/// Exponential backoff between attempts: each delay is twice the previous one, up to a limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pauses {
    pub first: Duration,
    pub longest: Duration,
}

impl Pauses {
    /// The default backoff, for conditions that depend on another program, the host or a user.
    pub const USUAL: Pauses = Pauses { first: Duration::from_millis(250), longest: Duration::from_secs(10) };

    fn after(self, last: Duration) -> Duration {
        (last * 2).clamp(self.first, self.longest)
    }
}

/// An action that cannot be completed yet. `A` is its retry function.
#[derive(Debug)]
struct Wait<A> {
    again: A,
    pauses: Pauses,
    /// One line that says why the action is blocked. Empty if the action is only scheduled for later.
    reason: String,
    since: Instant,
    attempts: u32,
    pause: Duration,
    /// Time of the next attempt, or `None` while an attempt is running.
    next: Option<Instant>,
    /// Sequence number that distinguishes this queue entry from earlier and later entries for the same action.
    number: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shown {
    pub wanted: Wanted,
    pub reason: String,
    /// Time since the action was first requested.
    pub waited: Duration,
    pub attempts: u32,
    /// Time until the next attempt, or `None` while an attempt is running.
    pub next: Option<Duration>,
}

/// An attempt that is due. Pass its result to [`WaitList::finish`].
#[derive(Debug)]
pub struct Attempt<A> {
    pub wanted: Wanted,
    pub again: A,
    number: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum News {
    Reason(String),
    Over { had_reason: bool },
}

#[derive(Debug)]
pub struct WaitList<A> {
    waits: BTreeMap<Wanted, Wait<A>>,
    drawn: u64,
}

impl<A> Default for WaitList<A> {
    fn default() -> WaitList<A> {
        WaitList { waits: BTreeMap::new(), drawn: 0 }
    }
}

impl<A: Clone> WaitList<A> {
    /// Adds an action to the retry queue, or updates its existing entry. Returns whether `reason` is new for this action.
    pub fn add(&mut self, wanted: Wanted, reason: &str, pauses: Pauses, again: A, now: Instant) -> bool {
        self.drawn += 1;
        let earlier = self.waits.remove(&wanted);
        let pause = earlier.as_ref().map_or(pauses.first, |earlier| pauses.after(earlier.pause));
        let is_new = earlier.as_ref().is_none_or(|earlier| earlier.reason != reason);

        let wait = Wait {
            again,
            pauses,
            reason: reason.into(),
            since: earlier.as_ref().map_or(now, |earlier| earlier.since),
            attempts: earlier.as_ref().map_or(0, |earlier| earlier.attempts + 1),
            pause,
            next: Some(now + pause),
            number: self.drawn,
        };
        self.waits.insert(wanted, wait);
        is_new && !reason.is_empty()
    }

    /// Removes an action from the retry queue, and returns whether it was queued. The result of a running attempt is then
    /// ignored.
    pub fn remove(&mut self, wanted: &Wanted) -> bool {
        self.waits.remove(wanted).is_some()
    }

    /// Returns up to `at_once` attempts that are due, the most overdue first, and marks them as running.
    pub fn due(&mut self, now: Instant, at_once: usize) -> Vec<Attempt<A>> {
        let due = self.waits.iter().filter_map(|(wanted, wait)| Some((wait.next?, *wanted)));
        let mut due: Vec<(Instant, Wanted)> = due.filter(|(next, _)| *next <= now).collect();
        due.sort_unstable();
        due.truncate(at_once);
        let begin = |(_, wanted): (Instant, Wanted)| {
            let wait = self.waits.get_mut(&wanted)?;
            wait.next = None;
            Some(Attempt { wanted, again: wait.again.clone(), number: wait.number })
        };
        due.into_iter().filter_map(begin).collect()
    }

    /// Records the result of an attempt. An error gives the reason why the action is still blocked.
    pub fn finish(&mut self, attempt: &Attempt<A>, result: Result<(), String>, now: Instant) -> Option<News> {
        let wait = self.waits.get_mut(&attempt.wanted).filter(|wait| wait.number == attempt.number)?;
        let Err(reason) = result else {
            let had_reason = !wait.reason.is_empty();
            self.waits.remove(&attempt.wanted);
            return Some(News::Over { had_reason });
        };
        wait.attempts += 1;
        wait.pause = wait.pauses.after(wait.pause);
        wait.next = Some(now + wait.pause);
        let is_new = wait.reason != reason;
        wait.reason.clone_from(&reason);
        is_new.then_some(News::Reason(reason))
    }

    /// Makes the blocked actions that match `is_it` due for an immediate retry.
    pub fn retry_now(&mut self, is_it: impl Fn(&Wanted) -> bool, now: Instant) {
        let waits = self.waits.iter_mut().filter(|(wanted, wait)| !wait.reason.is_empty() && is_it(wanted));
        for (_, wait) in waits {
            // Reset the backoff, since other resources that the action needs may also appear shortly.
            wait.pause = wait.pauses.first;
            wait.next = wait.next.map(|next| next.min(now));
        }
    }

    pub fn next(&self) -> Option<Instant> {
        self.waits.values().filter_map(|wait| wait.next).min()
    }

    pub fn has(&self, wanted: &Wanted) -> bool {
        self.waits.contains_key(wanted)
    }

    pub fn shown(&self, now: Instant) -> Vec<Shown> {
        let shown = |(wanted, wait): (&Wanted, &Wait<A>)| Shown {
            wanted: *wanted,
            reason: wait.reason.clone(),
            waited: now.saturating_duration_since(wait.since),
            attempts: wait.attempts,
            next: wait.next.map(|next| next.saturating_duration_since(now)),
        };
        self.waits.iter().map(shown).collect()
    }
}

#[cfg(test)]
mod tests {
    use vswitch_proto::id::ContainerId;

    use super::*;

    const PAUSES: Pauses = Pauses { first: Duration::from_secs(1), longest: Duration::from_secs(5) };

    fn start(container: u8) -> Wanted {
        Wanted::Start(ContainerId([container; 32]))
    }

    fn begun() -> (WaitList<u8>, Instant) {
        #[expect(
            clippy::disallowed_methods,
            reason = "any instant will do, and there is no other way to one"
        )]
        let now = Instant::now();
        (WaitList::default(), now)
    }

    fn after(begin: Instant, s: u64) -> Instant {
        begin + Duration::from_secs(s)
    }

    #[test]
    fn pauses_grow_to_the_longest_for_as_long_as_it_is_wanted() {
        let (mut list, begin) = begun();
        assert!(list.add(start(1), "no disk", PAUSES, 7, begin));
        let mut tried = Vec::new();
        for s in 0..25 {
            for attempt in list.due(after(begin, s), 9) {
                tried.push(s);
                assert_eq!((attempt.wanted, attempt.again), (start(1), 7));
                assert!(list.due(after(begin, s), 9).is_empty(), "one attempt at a time");
                let news = list.finish(&attempt, Err("no disk".into()), after(begin, s));
                assert_eq!(news, None, "the reason is known");
            }
        }
        assert_eq!(tried, [1, 3, 7, 12, 17, 22]);
        let shown = &list.shown(after(begin, 24))[0];
        let times = (shown.waited.as_secs(), shown.next.map(|next| next.as_secs()));
        assert_eq!((shown.attempts, times), (6, (24, Some(3))));
    }

    #[test]
    fn an_attempt_ends_the_wait_or_gives_another_reason() {
        let (mut list, begin) = begun();
        list.add(start(1), "no disk", PAUSES, 0, begin);
        list.add(start(2), "", PAUSES, 0, begin);
        let [one, two] = &list.due(after(begin, 1), 9)[..] else { panic!("both are due") };
        let other = list.finish(one, Err("no address".into()), after(begin, 1));
        assert_eq!(other, Some(News::Reason("no address".into())));
        assert_eq!(list.finish(two, Ok(()), after(begin, 1)), Some(News::Over { had_reason: false }));
        assert!(list.has(&start(1)) && !list.has(&start(2)));
        let one = &list.due(after(begin, 3), 9)[0];
        assert_eq!(list.finish(one, Ok(()), after(begin, 3)), Some(News::Over { had_reason: true }));
        assert_eq!((list.next(), list.shown(begin)), (None, Vec::new()));
    }

    #[test]
    fn the_result_of_an_attempt_that_was_overtaken_counts_for_nothing() {
        let (mut list, begin) = begun();
        list.add(start(1), "no disk", PAUSES, 0, begin);
        let first = &list.due(after(begin, 1), 9)[0];
        assert!(list.remove(&start(1)) && !list.remove(&start(1)));
        assert_eq!(list.finish(first, Err("no disk".into()), after(begin, 1)), None);
        assert!(!list.has(&start(1)), "it is not wanted any more");
        list.add(start(1), "no address", PAUSES, 0, after(begin, 1));
        assert_eq!(list.finish(first, Ok(()), after(begin, 1)), None);
        assert!(list.has(&start(1)), "another wait has begun");
    }

    #[test]
    fn a_failure_that_comes_again_continues_the_wait() {
        let (mut list, begin) = begun();
        assert!(list.add(start(1), "taken", PAUSES, 0, begin));
        assert!(!list.add(start(1), "taken", PAUSES, 0, after(begin, 1)));
        assert_eq!(list.next(), Some(after(begin, 3)));
        assert!(list.add(start(1), "denied", PAUSES, 0, after(begin, 3)));
        let shown = &list.shown(after(begin, 3))[0];
        assert_eq!((shown.waited.as_secs(), shown.attempts), (3, 2));
    }

    #[test]
    fn waits_with_a_reason_are_hastened_and_planned_pauses_are_kept() {
        let (mut list, begin) = begun();
        for (container, reason) in [(1, "no address"), (2, ""), (3, "no address")] {
            list.add(start(container), reason, PAUSES, 0, begin);
        }
        list.retry_now(|wanted| *wanted != start(3), begin);
        let due: Vec<Wanted> = list.due(begin, 9).iter().map(|attempt| attempt.wanted).collect();
        assert_eq!(due, [start(1)]);
    }

    #[test]
    fn each_wait_has_a_turn() {
        let (mut list, begin) = begun();
        for container in 0..200 {
            list.add(start(container), "no", PAUSES, container, begin);
        }
        let mut seen = std::collections::BTreeSet::new();
        for s in 1..=10 {
            let due = list.due(after(begin, s), 64);
            assert!(due.len() <= 64);
            for attempt in due {
                seen.insert(attempt.again);
                list.finish(&attempt, Err("no".into()), after(begin, s));
            }
        }
        assert_eq!(seen.len(), 200);
    }
}
