//! Requirements on a scenario's results over all its seeds, such as a mean efficiency.
//!
//! The seeds of a sweep are a sample. So a sweep misses a requirement only if a scenario that just meets it would give
//! so bad a result in fewer than one of 1,000 sweeps. More seeds therefore detect a smaller shortfall.

/// The probability below which a bad result is not put down to chance.
const SIGNIFICANCE: f64 = 0.001;

/// For at least this many values, the number of standard errors that a mean exceeds with the probability
/// [`SIGNIFICANCE`]. They are the critical values of Student's t-distribution.
const STANDARD_ERRORS: [(usize, f64); 6] = [(100, 3.18), (30, 3.40), (15, 3.79), (10, 4.30), (7, 5.21), (5, 7.18)];

/// Requirements on the combined results of a scenario's seeds.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Requires {
    /// Minimum mean efficiency: the tokens that the fleet admits, as a fraction of what an ideal central counter
    /// admits.
    pub(crate) efficiency: f64,
    /// Like `efficiency`, but during a partition, compared with one ideal counter on each side.
    pub(crate) efficiency_of_components: f64,
    /// Maximum fraction of requests rejected although the fleet had enough quota.
    pub(crate) wrongful: Option<f64>,
    /// Coverage: named cases, each with the minimum fraction of seeds in which it must occur.
    pub(crate) sometimes: &'static [(&'static str, f64)],
    pub(crate) judged: Option<Judged>,
}

/// The minimum mean fractions of requests to which the judge applies a rule.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Judged {
    pub(crate) admissions: f64,
    /// Of the requests that were rejected twice.
    pub(crate) rejections: f64,
}

impl Requires {
    pub(crate) const NOTHING: Self =
        Self { efficiency: 0.0, efficiency_of_components: 0.0, wrongful: None, sometimes: &[], judged: None };
}

pub(crate) fn mean(values: &[f64]) -> Option<f64> {
    (!values.is_empty()).then(|| values.iter().sum::<f64>() / values.len() as f64)
}

/// Returns how far the mean of these values may be from the scenario's true mean, or `None` if they are too few to tell.
pub(crate) fn margin_of_error(values: &[f64]) -> Option<f64> {
    let (_, standard_errors) = STANDARD_ERRORS.iter().find(|(least, _)| values.len() >= *least)?;

    let mean = mean(values)?;
    let count = values.len() as f64;
    let variance = values.iter().map(|value| (value - mean).powi(2)).sum::<f64>() / (count - 1.0);
    Some(standard_errors * (variance / count).sqrt())
}

/// Returns whether a case occurred in too few of the seeds for a scenario in which it has the probability `required`.
/// This is a one-sided binomial test.
pub(crate) fn is_too_rare(occurrences: u64, seeds: u64, required: f64) -> bool {
    if required >= 1.0 {
        return occurrences < seeds;
    }

    // The terms are kept as logarithms, because the first ones underflow in a long sweep.
    let mut log_term = seeds as f64 * (1.0 - required).ln();
    let mut probability = log_term.exp();
    for count in 1..=occurrences {
        log_term += ((seeds - count + 1) as f64 / count as f64 * required / (1.0 - required)).ln();
        probability += log_term.exp();
    }
    probability < SIGNIFICANCE
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_same_fraction_is_too_rare_only_in_enough_seeds() {
        assert!(!is_too_rare(8, 10, 0.9));
        assert!(!is_too_rare(40, 50, 0.9));
        assert!(is_too_rare(240, 300, 0.9));
        assert!(is_too_rare(80_000, 100_000, 0.9));
        assert!(!is_too_rare(90_000, 100_000, 0.9));
    }

    #[test]
    fn a_case_that_never_occurs_is_too_rare_once_it_was_due_seven_times() {
        assert!(!is_too_rare(0, 134, 0.05));
        assert!(is_too_rare(0, 135, 0.05));
    }

    #[test]
    fn a_case_that_must_always_occur_may_not_be_missed_once() {
        assert!(is_too_rare(999, 1_000, 1.0));
        assert!(!is_too_rare(3, 3, 1.0));
    }

    #[test]
    fn the_margin_shrinks_with_more_values() {
        let margin = |pairs: usize| margin_of_error(&[0.7, 0.9].repeat(pairs));
        assert_eq!(margin(2), None);
        assert!(margin(5).is_some_and(|margin| (margin - 0.143).abs() < 0.001));
        assert!(margin(500).is_some_and(|margin| (margin - 0.010).abs() < 0.001));
    }
}
