//! Random schedules of requests.

use std::time::Duration;

/// One request of a workload.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Arrival {
    /// When to send it, relative to the start of the load.
    pub(crate) at: Duration,
    pub(crate) prompt: u64,
    pub(crate) output: u64,
    pub(crate) max_tokens: u64,
    /// How long the upstream takes to respond.
    pub(crate) service: Duration,
    pub(crate) is_stream: bool,
    /// A random number that selects the replica, and in the demo whether the request uses streaming.
    pub(crate) random_bits: u64,
}

impl Arrival {
    pub(crate) fn url_among<'a>(&self, urls: &'a [String]) -> &'a str {
        &urls[(self.random_bits % urls.len() as u64) as usize]
    }

    pub(crate) fn tokens(&self) -> Tokens {
        Tokens { prompt: self.prompt, output: self.output, max_tokens: self.max_tokens }
    }
}

/// The sizes of a request from which a provider computes its count.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Tokens {
    pub(crate) prompt: u64,
    pub(crate) output: u64,
    pub(crate) max_tokens: u64,
}

/// SplitMix64 (Steele, Lea, Flood 2014): small, and good enough for a workload.
pub(crate) struct Random(pub(crate) u64);

impl Random {
    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut value = self.0;
        value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        value ^ (value >> 31)
    }

    /// Returns a uniform value in (0, 1].
    pub(crate) fn fraction(&mut self) -> f64 {
        ((self.next() >> 11) + 1) as f64 / (1u64 << 53) as f64
    }

    /// Returns `count` Poisson arrivals within `length`. `sized` gives each its tokens.
    pub(crate) fn arrivals(
        &mut self,
        count: f64,
        length: Duration,
        sized: impl Fn(&mut Self) -> Arrival,
    ) -> Vec<Arrival> {
        // For a given count, the times of a Poisson process are independent and uniform.
        let one = |_| Arrival { at: length.mul_f64(1.0 - self.fraction()), random_bits: self.next(), ..sized(self) };
        let mut arrivals: Vec<Arrival> = (0..count.round() as u64).map(one).collect();
        arrivals.sort_by_key(|arrival| arrival.at);
        arrivals
    }
}
