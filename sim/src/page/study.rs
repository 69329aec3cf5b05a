//! Runner for the parameter studies, which measure overshoot and efficiency as one parameter, such as network delay,
//! varies.
//!
//! Invariant: every point is the mean over the same seeds, and violations are reported as in any sweep.

use crate::catalogue::studies::{Strategy, Study};
use crate::fleet::RunOptions;
use crate::oracle::Violation;
use crate::runner::{in_parallel, run_plan};

/// The result for one parameter value and one counting strategy.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Point {
    pub(super) value: f64,
    /// Overshoot of the worst window as a fraction of the limit: the mean and the maximum over the seeds.
    pub(super) over_mean: f64,
    pub(super) over_max: f64,
    /// Admitted tokens relative to a central counter, averaged over the seeds.
    pub(super) admitted: f64,
}

/// Runs a study and returns the points of each counting strategy.
pub(super) fn run_study(study: &Study) -> Result<Vec<(Strategy, Vec<Point>)>, Violation> {
    let cells: Vec<(Strategy, f64)> =
        Strategy::ALL.into_iter().flat_map(|way| study.values.iter().map(move |value| (way, *value))).collect();
    let seeds = SEEDS as usize;
    let mut points = vec![Point::default(); cells.len()];
    let mut violation = None;
    let work = |number: usize| {
        let (way, value) = cells[number / seeds];
        run_plan(&study.draw(way, value, 1 + (number % seeds) as u64), RunOptions::default())
    };
    in_parallel(cells.len() * seeds, work, |number, outcome| {
        let point = &mut points[number / seeds];
        match outcome {
            Ok(outcome) => {
                let over = outcome.figures.over_limit_max.max(0.0);
                point.value = cells[number / seeds].1;
                point.over_mean += over / SEEDS as f64;
                point.over_max = point.over_max.max(over);
                point.admitted += outcome.efficiency.unwrap_or(0.0) / SEEDS as f64;
                violation = violation.take().or(outcome.violation);
            }
            Err(broken) => violation = violation.take().or(Some(broken)),
        }
    });
    if let Some(violation) = violation {
        return Err(violation);
    }
    let each = points.chunks(study.values.len());
    Ok(Strategy::ALL.into_iter().zip(each).map(|(way, points)| (way, points.to_vec())).collect())
}

/// Number of seeds averaged for each point.
pub(super) const SEEDS: u64 = 10;
