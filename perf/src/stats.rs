//! Median and spread of a small number of samples.
#![deny(clippy::disallowed_methods)]

/// Minimum number of samples for which the spread is the interquartile range. With fewer samples, it is the full range.
const QUARTILES_FROM: usize = 8;

/// Default number of rounds for the published tables. A ratio varies by about 0.15 between rounds on a virtual machine, so this
/// many determine the first decimal of its median.
pub const PUBLISHED_ROUNDS: u32 = 9;

#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Summary {
    pub count: usize,
    pub median: f64,
    pub min: f64,
    pub max: f64,
    pub quartile_low: f64,
    pub quartile_high: f64,
}

impl Summary {
    /// Summarizes finite samples; `None` if there are none.
    pub fn of(samples: &[f64]) -> Option<Summary> {
        let mut sorted = samples.to_vec();
        sorted.sort_by(f64::total_cmp);
        Some(Summary {
            count: sorted.len(),
            median: quantile(&sorted, 0.5)?,
            min: *sorted.first()?,
            max: *sorted.last()?,
            quartile_low: quantile(&sorted, 0.25)?,
            quartile_high: quantile(&sorted, 0.75)?,
        })
    }

    /// Summarizes the ratios between samples of the same round. If a sample is missing, the others cannot be paired by round.
    pub fn of_ratios(ours: &[f64], theirs: &[f64]) -> Option<Summary> {
        let ratios: Vec<f64> = ours.iter().zip(theirs).map(|(ours, theirs)| ours / theirs).collect();
        let is_complete = ours.len() == theirs.len() && ratios.iter().all(|ratio| ratio.is_finite());
        if !is_complete {
            return None;
        }
        Summary::of(&ratios)
    }

    /// Returns the spread: the full range for few samples, or the interquartile range for many.
    pub fn spread(&self) -> (f64, f64) {
        if self.count < QUARTILES_FROM {
            (self.min, self.max)
        } else {
            (self.quartile_low, self.quartile_high)
        }
    }

    /// Estimates the standard error of the median from the spread. For normal samples, this is accurate to about a quarter.
    pub fn standard_error(&self) -> f64 {
        let (low, high) = self.spread();
        let count = self.count as f64;
        if self.count < QUARTILES_FROM { (high - low) / count } else { (high - low) / count.sqrt() }
    }
}

/// The `q`-quantile of sorted samples, interpolated linearly; `None` if there are none.
pub fn quantile(sorted: &[f64], q: f64) -> Option<f64> {
    let last = sorted.len().checked_sub(1)?;
    let at = q.clamp(0.0, 1.0) * last as f64;
    let low = sorted[at.floor() as usize];
    let high = sorted[at.ceil() as usize];
    Some(low + (high - low) * at.fract())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn medians_of_odd_and_even_counts() {
        assert_eq!(Summary::of(&[3.0, 1.0, 2.0]).unwrap().median, 2.0);
        assert_eq!(Summary::of(&[4.0, 1.0, 2.0, 3.0]).unwrap().median, 2.5);
        assert_eq!(Summary::of(&[7.0]).unwrap().median, 7.0);
        assert_eq!(Summary::of(&[]), None);
    }

    #[test]
    fn quantiles_lie_between_neighbours() {
        let sorted = [0.0, 10.0, 20.0, 30.0, 40.0];
        assert_eq!(quantile(&sorted, 0.0), Some(0.0));
        assert_eq!(quantile(&sorted, 0.99), Some(39.6));
        assert_eq!(quantile(&sorted, 1.0), Some(40.0));
        assert_eq!(quantile(&sorted, 7.0), Some(40.0));
        assert_eq!(quantile(&[], 0.5), None);
    }

    #[test]
    fn the_spread_of_few_is_their_range_and_of_many_the_middle_half() {
        let few = Summary::of(&[5.0, 1.0, 3.0]).unwrap();
        assert_eq!(few.spread(), (1.0, 5.0));
        let many: Vec<f64> = (0..=100).map(f64::from).collect();
        assert_eq!(Summary::of(&many).unwrap().spread(), (25.0, 75.0));
    }
}
