//! Workload generator: the arrival time, target, size and outcome of each request.
//!
//! A request selects its target by position among the replicas that are serving at that moment. Invariant: arrivals
//! depend only on the seed, so the ideal central counter that the fleet is compared with sees the same ones.

use crate::Micros;
use crate::rng::Rng;

/// How requests spread over the replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shape {
    /// All replicas get the same load.
    Uniform,
    /// The k-th replica's load is proportional to 1 / k^1.1.
    Zipf,
    /// One replica gets all requests.
    One,
    /// One replica gets all requests for a few seconds, then the next one does.
    Bursts,
}

/// The distribution of request sizes.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Costs {
    /// Lognormal prompts, with one of two values of `max_tokens`. At scale 1 the average request reserves about 2,700
    /// tokens and uses 1,250.
    Llm { scale: f64 },
    /// Like `Llm`, but outputs are 25% to 100% of `max_tokens`, so reservations are close to usage.
    Close { scale: f64 },
    /// Every request reserves and uses this many tokens.
    Flat { tokens: u64 },
}

/// The parameters of the simulated client traffic.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Workload {
    pub(crate) shape: Shape,
    pub(crate) costs: Costs,
    /// Requests per second.
    pub(crate) rate: f64,
    /// Minimum and maximum duration of a response.
    pub(crate) hold: (Micros, Micros),
    /// Fraction of requests that are cancelled before they reach the upstream.
    pub(crate) cancelled: f64,
    /// Fraction of requests whose usage is never reported.
    pub(crate) unsettled: f64,
    /// Fraction of requests that use more than they reserved.
    pub(crate) above: f64,
    /// Fraction of requests that are oversized: as large as a replica's share or larger.
    pub(crate) large: f64,
    /// Maximum prompt size of an oversized request.
    pub(crate) large_tokens: u64,
    /// Fraction of rejected clients that retry after `retry_after`.
    pub(crate) retries: f64,
    /// Fraction of clients that give up while queued.
    pub(crate) impatient: f64,
}

/// One request.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Request {
    pub(crate) number: u64,
    pub(crate) at: Micros,
    /// A number in `[0, 1)` that selects the target among the serving replicas.
    pub(crate) position: f64,
    pub(crate) prompt: u64,
    /// Output tokens reserved.
    pub(crate) reserved_output: u64,
    /// Output tokens actually used.
    pub(crate) output: u64,
    pub(crate) hold: Micros,
    /// Time from the reservation to the arrival at the upstream.
    pub(crate) transit: Micros,
    pub(crate) end: End,
    pub(crate) retries: u8,
    pub(crate) leaves_after: Option<Micros>,
}

/// The outcome of an admitted request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// The response completes and its usage is reported.
    Settled,
    /// The request never reaches the upstream.
    Cancelled,
    /// The request reaches the upstream, but its usage is never reported.
    Unsettled,
}

impl Request {
    /// Returns a request of which only the total tokens matter.
    pub(crate) const fn of_tokens(reserved: u64, used: u64) -> Self {
        Self {
            number: 0,
            at: 0,
            position: 0.0,
            prompt: 0,
            reserved_output: reserved,
            output: used,
            hold: 0,
            transit: 0,
            end: End::Settled,
            retries: 0,
            leaves_after: None,
        }
    }

    pub(crate) const fn reserved(&self) -> u64 {
        self.prompt + self.reserved_output
    }

    pub(crate) const fn actual(&self) -> u64 {
        self.prompt + self.output
    }
}

impl Costs {
    /// Mean tokens reserved and used by a request.
    pub(crate) fn means(self) -> (f64, f64) {
        match self {
            Self::Flat { tokens } => (tokens as f64, tokens as f64),
            // These means were measured over 10^6 draws. `stated_means_match_the_draws` checks them.
            Self::Llm { scale } => (2_705.0 * scale, 1_250.0 * scale),
            Self::Close { scale } => (2_705.0 * scale, 1_992.0 * scale),
        }
    }

    /// Draws a request's prompt, reserved output and actual output, in tokens.
    fn draw(self, rng: &mut Rng) -> (u64, u64, u64) {
        match self {
            Self::Flat { tokens } => (tokens, 0, 0),
            Self::Llm { scale } | Self::Close { scale } => {
                let prompt = rng.lognormal(600.0, 0.8).min(8_000.0);
                let cap = if rng.chance(0.7) { 1_000.0 } else { 4_000.0 };
                let output = match self {
                    Self::Close { .. } => cap * (0.25 + 0.75 * rng.unit()),
                    _ => rng.lognormal(350.0, 0.7).min(cap),
                };
                ((prompt * scale) as u64 + 1, (cap * scale) as u64 + 1, (output * scale) as u64)
            }
        }
    }
}

/// Generator of request arrivals.
#[derive(Debug)]
pub(crate) struct Arrivals {
    workload: Workload,
    rng: Rng,
    at: Micros,
    number: u64,
}

impl Arrivals {
    pub(crate) fn new(workload: Workload, seed: u64) -> Self {
        Self { workload, rng: Rng::stream(seed, "workload"), at: 0, number: 0 }
    }

    /// Returns the next arrival. `load` scales the current rate.
    pub(crate) fn next(&mut self, load: f64) -> Request {
        let rng = &mut self.rng;
        let workload = &self.workload;

        let gap = rng.exponential(1e6 / (workload.rate * load));
        self.at += (gap as Micros).max(1);
        self.number += 1;

        let (mut prompt, mut reserved_output, mut output) = workload.costs.draw(rng);
        if workload.large > 0.0 && rng.chance(workload.large) {
            prompt = rng.between(1, workload.large_tokens.max(1));
            reserved_output = workload.large_tokens / 4;
            output = workload.large_tokens / 8;
        }
        if workload.above > 0.0 && rng.chance(workload.above) {
            output = reserved_output + rng.below(reserved_output + prompt + 1);
        }

        let end = if rng.chance(workload.cancelled) {
            End::Cancelled
        } else if rng.chance(workload.unsettled) {
            End::Unsettled
        } else {
            End::Settled
        };

        Request {
            number: self.number,
            at: self.at,
            position: rng.unit(),
            prompt,
            reserved_output,
            output,
            hold: rng.between(workload.hold.0, workload.hold.1),
            transit: rng.between(500, 40_000),
            end,
            retries: if rng.chance(workload.retries) { 3 } else { 0 },
            leaves_after: rng.chance(workload.impatient).then(|| rng.between(500, 15_000)),
        }
    }
}

/// Returns the index of the replica, out of `count`, that receives a request.
pub(crate) fn choose(shape: Shape, position: f64, at: Micros, count: usize, weights: &[f64]) -> usize {
    match shape {
        Shape::Uniform => ((position * count as f64) as usize).min(count - 1),
        Shape::One => 0,
        Shape::Bursts => (at / BURST) as usize % count,
        Shape::Zipf => {
            let sum: f64 = weights[..count].iter().sum();
            let mut left = position * sum;
            for (index, weight) in weights[..count].iter().enumerate() {
                left -= weight;
                if left < 0.0 {
                    return index;
                }
            }
            count - 1
        }
    }
}

/// Returns the weights of Zipf's law with exponent 1.1.
pub(crate) fn zipf_weights(count: usize) -> Vec<f64> {
    (1..=count).map(|rank| crate::rng::exp(-1.1 * crate::rng::ln(rank as f64))).collect()
}

/// How long each replica gets all requests with `Shape::Bursts`.
const BURST: Micros = 3_000_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stated_means_match_the_draws() {
        let mut rng = Rng::stream(7, "test");
        for costs in [Costs::Llm { scale: 1.0 }, Costs::Close { scale: 1.0 }] {
            let (mut reserved, mut used) = (0, 0);
            for _ in 0..200_000 {
                let (prompt, cap, output) = costs.draw(&mut rng);
                reserved += prompt + cap;
                used += prompt + output;
            }
            let (mean_reserved, mean_used) = costs.means();
            let (reserved, used) = (reserved as f64 / 2e5, used as f64 / 2e5);
            assert!((reserved / mean_reserved - 1.0).abs() < 0.02, "{costs:?} reserves {reserved}");
            assert!((used / mean_used - 1.0).abs() < 0.02, "{costs:?} uses {used}");
        }
    }

    #[test]
    fn zipf_prefers_the_first() {
        let weights = zipf_weights(10);
        assert_eq!(choose(Shape::Zipf, 0.1, 0, 10, &weights), 0);
        assert_eq!(choose(Shape::Zipf, 0.999, 0, 10, &weights), 9);
    }
}
