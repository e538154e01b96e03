//! Estimates the ratio of two builds' speeds from pairs of samples, and judges it.
//!
//! The pairs of a round share their daemons, so they are not independent. Only the rounds are, and the confidence interval is
//! Student's t interval for the logarithms of their median ratios.
#![deny(clippy::disallowed_methods)]

use crate::compare::Judgement;
use crate::stats::Summary;

/// Minimum number of rounds for any judgement.
const ROUNDS_MIN: usize = 3;

/// Minimum number of rounds for "better" and "worse", because three noisy rounds agree by chance too often.
const ROUNDS_MIN_FOR_CHANGE: usize = 4;

/// Two-sided quantiles of Student's t distribution, from one degree of freedom upwards. The last also serves for more.
const T_95: [f64; 14] = [12.71, 4.30, 3.18, 2.78, 2.57, 2.45, 2.36, 2.31, 2.26, 2.23, 2.20, 2.18, 2.16, 2.14];
const T_99: [f64; 14] = [63.66, 9.92, 5.84, 4.60, 4.03, 3.71, 3.50, 3.36, 3.25, 3.17, 3.11, 3.05, 3.01, 2.98];

/// The positive rates of the two builds in adjacent samples.
#[derive(Debug, Clone, Copy)]
pub struct Pair {
    pub before: f64,
    pub after: f64,
}

/// The pairs that were measured on the same daemons.
pub type Round = Vec<Pair>;

/// Summarizes the ratios of the later build's rate to the earlier build's.
pub fn ratios(pairs: &[Pair]) -> Option<Summary> {
    Summary::of(&Vec::from_iter(pairs.iter().map(|pair| pair.after / pair.before)))
}

#[derive(Debug, Clone, Copy)]
pub struct Estimate {
    /// Median ratio of all pairs. It is above 1 if the later build is faster.
    pub ratio: f64,
    rounds: usize,
    /// Standard error of the ratio's logarithm. It has no meaning for a single round.
    error: f64,
    /// The standard error if all pairs were independent. Rounds that agree better than this do so by chance.
    error_min: f64,
}

impl Estimate {
    /// Returns `None` if there are no pairs.
    pub fn of(rounds: &[Round]) -> Option<Estimate> {
        let pairs = ratios(&rounds.concat())?;
        let ratio = pairs.median;
        let error_min = pairs.standard_error() / ratio;

        let medians = rounds.iter().filter_map(|round| ratios(round)).map(|ratios| ratios.median);
        let squares: f64 = medians.map(|median| (median / ratio).ln().powi(2)).sum();
        let count = rounds.len() as f64;
        let error = (squares / (count - 1.0) / count).sqrt();

        Some(Estimate { ratio, rounds: rounds.len(), error, error_min })
    }

    /// Returns the ratio's 95% confidence interval, or `None` for a single round.
    pub fn interval(&self) -> Option<(f64, f64)> {
        (self.rounds > 1).then(|| self.bounds(&T_95))
    }

    /// Judges the ratio. `tolerance` is the relative difference that still counts as the same speed, such as 0.04.
    pub fn judge(&self, tolerance: f64) -> Judgement {
        if self.rounds < ROUNDS_MIN {
            return Judgement::Unclear;
        }

        if (self.ratio - 1.0).abs() <= tolerance {
            let (low, _) = self.bounds(&T_95);
            return if low > 1.0 - 2.0 * tolerance { Judgement::Same } else { Judgement::Unclear };
        }

        // A change needs more confidence, because each row has a chance of a false alarm after each round.
        let (low, high) = self.bounds(&T_99);
        if self.rounds < ROUNDS_MIN_FOR_CHANGE || (low..=high).contains(&1.0) {
            return Judgement::Unclear;
        }

        if self.ratio < 1.0 { Judgement::Worse } else { Judgement::Better }
    }

    /// Returns a confidence interval. There must be at least two rounds.
    fn bounds(&self, quantiles: &[f64]) -> (f64, f64) {
        let degrees_of_freedom = (self.rounds - 1).min(quantiles.len());
        let margin = quantiles[degrees_of_freedom - 1] * self.error;
        let margin_min = quantiles[quantiles.len() - 1] * self.error_min;

        let factor = margin.max(margin_min).exp();
        (self.ratio / factor, self.ratio * factor)
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    const TOLERANCE: f64 = 0.04;
    const RUNS: usize = 400;

    fn estimate(ratios: &[f64]) -> Estimate {
        let rounds = Vec::from_iter(ratios.iter().map(|ratio| vec![Pair { before: 1.0, after: *ratio }; 40]));
        Estimate::of(&rounds).unwrap()
    }

    /// Returns a factor whose logarithm is roughly normal.
    fn noise(random: &mut StdRng, deviation: f64) -> f64 {
        let sum: f64 = (0..3).map(|_| random.random_range(-1.0..1.0)).sum();
        (sum * deviation).exp()
    }

    /// Simulates a round on a busy machine, where daemons differ, the speed drifts, and some samples lose the CPU.
    fn noisy_round(random: &mut StdRng, ratio: f64) -> Round {
        let bias = noise(random, 0.025);
        let mut round = Round::new();
        for _ in 0..20 {
            let speed = random.random_range(1.0..2.0);
            let [before, after] = [speed, speed * ratio * bias]
                .map(|rate| if random.random_bool(0.05) { rate / 4.0 } else { rate });
            round.push(Pair { before, after: after * noise(random, 0.07) });
        }
        round
    }

    /// Counts the runs that end with "worse". Each stops at its first judgement, or after ten rounds.
    fn alarms(ratio: f64) -> usize {
        let mut random = StdRng::seed_from_u64(1);
        let mut alarms = 0;
        for _ in 0..RUNS {
            let mut rounds = Vec::new();
            let mut judgement = Judgement::Unclear;
            while judgement == Judgement::Unclear && rounds.len() < 10 {
                rounds.push(noisy_round(&mut random, ratio));
                judgement = Estimate::of(&rounds).unwrap().judge(TOLERANCE);
            }
            alarms += usize::from(judgement == Judgement::Worse);
        }
        alarms
    }

    #[test]
    fn a_loss_of_ten_percent_is_noticed_despite_noise() {
        let alarms = alarms(0.9);
        assert!(alarms >= RUNS * 95 / 100, "{alarms} of {RUNS}");
    }

    #[test]
    fn equal_builds_rarely_raise_an_alarm() {
        // One false alarm in twenty comparisons of twenty rows.
        let alarms = alarms(1.0);
        assert!(alarms <= RUNS / 400, "{alarms} of {RUNS}");
    }

    #[test]
    fn many_pairs_do_not_make_up_for_few_rounds() {
        assert_eq!(estimate(&[0.5]).interval(), None);
        assert_eq!(estimate(&[1.0; 2]).judge(TOLERANCE), Judgement::Unclear);
        assert_eq!(estimate(&[0.5; 3]).judge(TOLERANCE), Judgement::Unclear);
        assert!(Estimate::of(&[]).is_none());
    }

    #[test]
    fn only_a_difference_beyond_the_tolerance_is_a_change() {
        assert_eq!(estimate(&[0.97; 4]).judge(TOLERANCE), Judgement::Same);
        assert_eq!(estimate(&[0.97; 4]).judge(0.02), Judgement::Worse);
        assert_eq!(estimate(&[1.05; 40]).judge(TOLERANCE), Judgement::Better);
    }

    #[test]
    fn noisy_rounds_that_agree_by_chance_are_unclear() {
        let round = Vec::from([0.7, 0.9, 1.1].map(|after| Pair { before: 1.0, after }));
        assert_eq!(Estimate::of(&vec![round; 4]).unwrap().judge(TOLERANCE), Judgement::Unclear);
    }

    #[test]
    fn rounds_that_disagree_are_unclear() {
        assert_eq!(estimate(&[0.85, 1.0, 1.0, 1.15]).judge(TOLERANCE), Judgement::Unclear);
        assert_eq!(estimate(&[0.75, 0.9, 0.9, 1.05]).judge(TOLERANCE), Judgement::Unclear);
    }
}
