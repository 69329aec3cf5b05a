//! Order in which a model's deployments are tried: by `order`, then by weighted round robin or by session.
//!
//! Invariant: the sequence has each deployment exactly once. A lower `order` comes first, and deployments with weight 0
//! come last within their order.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::health::Health;

/// Maximum length of the round-robin schedule. Weights that would need a longer one are rounded.
const MAX_SCHEDULE_LEN: i64 = 1_000;

/// The order and the weight of a deployment among those of its model.
#[derive(Clone, Copy, Debug)]
pub(in crate::server) struct Priority {
    /// Deployments with a lower value are tried first.
    pub(in crate::server) order: i32,
    /// Relative frequency of being tried first within the same order. With 0, the deployment only gets requests that
    /// the others have no capacity for.
    pub(in crate::server) weight: u32,
}

/// The deployments of one model, grouped by `order`.
#[derive(Debug)]
pub(in crate::server) struct Routes<T> {
    levels: Vec<Level<T>>,
}

/// The deployments that have the same `order`.
#[derive(Debug)]
pub(in crate::server) struct Level<T> {
    /// The deployments with a positive weight, followed by those with weight 0.
    all: Vec<Route<T>>,
    /// How many deployments at the start of `all` take part in the round robin.
    weighted: usize,
    /// Cyclic schedule: the index of the deployment that each successive request tries first.
    turns: Vec<usize>,
    next: AtomicUsize,
}

/// One deployment among those of its model.
#[derive(Debug)]
pub(in crate::server) struct Route<T> {
    /// Boxed because it is large, and most models have one deployment while a `Vec` allocates space for four.
    pub(in crate::server) to: Box<T>,
    pub(in crate::server) health: Arc<Health>,
    weight: u32,
}

impl<T> Routes<T> {
    /// Returns all deployments, whatever their order.
    pub(in crate::server) fn all(&self) -> impl Iterator<Item = &T> {
        self.levels.iter().flat_map(|level| &level.all).map(|route| &*route.to)
    }

    /// Returns the routes to these deployments.
    pub(in crate::server) fn new(deployments: impl IntoIterator<Item = (Box<T>, Priority)>) -> Self {
        let mut levels: BTreeMap<i32, Vec<(Box<T>, u32)>> = BTreeMap::new();
        for (to, place) in deployments {
            levels.entry(place.order).or_default().push((to, place.weight));
        }
        Self { levels: levels.into_values().map(Level::new).collect() }
    }

    /// Returns the deployments of each order, the lowest first.
    pub(in crate::server) fn levels(&self) -> Levels<'_, T> {
        Levels::ByOrder(self.levels.iter())
    }

    /// Ranks the deployments of each order by their distance divided by their weight.
    pub(in crate::server) fn ranked(&self, distance: impl Fn(&T) -> f64) -> Levels<'_, T> {
        let mut ranked = Vec::new();
        for (order, level) in self.levels.iter().enumerate() {
            // The bits of positive floats sort like their values.
            let rank = |route: &Route<T>| (distance(&route.to) / f64::from(route.weight.max(1))).to_bits();
            ranked.extend(level.all.iter().map(|route| ((order, route.weight == 0, rank(route)), route)));
        }

        // The best deployment comes last, because the iterator pops from the end.
        ranked.sort_by_key(|(rank, _)| Reverse(*rank));
        Levels::Ranked(ranked.into_iter().map(|(_, route)| route).collect())
    }
}

/// Iterator over groups of deployments. A request asks peers for a group's quota before it tries the next group.
#[derive(Debug)]
pub(in crate::server) enum Levels<'a, T> {
    ByOrder(std::slice::Iter<'a, Level<T>>),
    /// Each deployment is a group. The last one is tried first.
    Ranked(Vec<&'a Route<T>>),
}

impl<'a, T> Iterator for Levels<'a, T> {
    type Item = RoundRobin<'a, T>;

    fn next(&mut self) -> Option<RoundRobin<'a, T>> {
        match self {
            Self::ByOrder(levels) => levels.next().map(Level::next_turn),
            Self::Ranked(left) => {
                Some(RoundRobin { all: std::slice::from_ref(left.pop()?), weighted: 1, first: 0, seen: 0 })
            }
        }
    }
}

impl<T> Level<T> {
    fn new(mut deployments: Vec<(Box<T>, u32)>) -> Self {
        deployments.sort_by_key(|(_, weight)| *weight == 0);
        let weights: Vec<u32> = deployments.iter().map(|(_, weight)| *weight).filter(|weight| *weight > 0).collect();
        let all: Vec<_> =
            deployments.into_iter().map(|(to, weight)| Route { to, health: Arc::default(), weight }).collect();
        // If all weights are 0, treat them as equal.
        let weights = if weights.is_empty() { vec![1; all.len()] } else { weights };
        Self { all, weighted: weights.len(), turns: turns(&weights), next: AtomicUsize::new(0) }
    }

    /// Returns the deployments in the order for the next request, and advances the round robin.
    fn next_turn(&self) -> RoundRobin<'_, T> {
        let turn = self.next.fetch_add(1, Ordering::Relaxed) % self.turns.len().max(1);
        RoundRobin {
            all: &self.all,
            weighted: self.weighted,
            first: self.turns.get(turn).copied().unwrap_or(0),
            seen: 0,
        }
    }
}

/// Iterator over a level's deployments in the order that one request tries them.
#[derive(Debug)]
pub(in crate::server) struct RoundRobin<'a, T> {
    all: &'a [Route<T>],
    weighted: usize,
    first: usize,
    seen: usize,
}

impl<'a, T> Iterator for RoundRobin<'a, T> {
    type Item = &'a Route<T>;

    fn next(&mut self) -> Option<&'a Route<T>> {
        let index = self.seen;
        let weighted = self.weighted;
        self.seen += 1;
        // The weighted deployments rotate to start at `first`. Those with weight 0 follow in a fixed order.
        let index = if index < weighted { (self.first + index) % weighted } else { index };
        self.all.get(index)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        let left = self.all.len().saturating_sub(self.seen);
        (left, Some(left))
    }
}

impl<T> ExactSizeIterator for RoundRobin<'_, T> {}

/// Builds the schedule with nginx's smooth weighted round robin: each index appears in proportion to its weight, spread
/// as evenly as possible.
fn turns(weights: &[u32]) -> Vec<usize> {
    let mut weights: Vec<i64> = weights.iter().map(|weight| i64::from(*weight)).collect();
    let total: i64 = weights.iter().sum();
    if total > MAX_SCHEDULE_LEN {
        // No weight is rounded down to 0, which would take its deployment out of the schedule.
        for weight in &mut weights {
            *weight = (*weight * MAX_SCHEDULE_LEN / total).max(1);
        }
    }

    // Dividing by the GCD shortens the schedule: weights 200 and 100 need only three entries.
    let common = weights.iter().copied().fold(0, gcd).max(1);
    let weights: Vec<i64> = weights.iter().map(|weight| weight / common).collect();
    if weights.iter().all(|weight| *weight == 1) {
        return (0..weights.len()).collect();
    }

    // In each turn, every deployment earns its weight. The one with the most credit is chosen, and pays the total.
    let total: i64 = weights.iter().sum();
    let mut credits = vec![0; weights.len()];
    let mut turns = Vec::new();
    for _ in 0..total {
        for (credit, weight) in credits.iter_mut().zip(&weights) {
            *credit += weight;
        }
        // Reversed so that ties go to the first index, because `max_by_key` returns the last maximum.
        let richest = (0..credits.len()).rev().max_by_key(|place| credits[*place]).unwrap_or(0);
        credits[richest] -= total;
        turns.push(richest);
    }
    turns
}

fn gcd(a: i64, b: i64) -> i64 {
    if b == 0 { a } else { gcd(b, a % b) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn routes<const N: usize>(places: [(char, u32); N]) -> Routes<char> {
        Routes::new(places.map(|(to, weight)| (Box::new(to), Priority { order: 1, weight })))
    }

    fn order(routes: &Routes<char>) -> String {
        routes.levels().flatten().map(|route| *route.to).collect()
    }

    #[test]
    fn weights_decide_the_first_deployment() {
        let heavy = routes([('a', 3), ('b', 1)]);
        let firsts: String = (0..8).map(|_| order(&heavy).remove(0)).collect();
        assert_eq!(firsts, "aabaaaba");
        let equal = routes([('a', 1), ('b', 1), ('c', 1)]);
        assert_eq!([order(&equal), order(&equal), order(&equal), order(&equal)], ["abc", "bca", "cab", "abc"]);
    }

    #[test]
    fn zero_weight_comes_last() {
        let routes = routes([('s', 0), ('a', 1), ('b', 1), ('t', 0)]);
        assert_eq!([order(&routes), order(&routes)], ["abst", "bast"]);
        assert_eq!(order(&self::routes([('a', 0), ('b', 0)])), "ab");
    }

    #[test]
    fn order_takes_precedence_over_weight() {
        let route = |to, order, weight| (Box::new(to), Priority { order, weight });
        let routes = Routes::new([route('c', 7, 9), route('a', 1, 0), route('b', 2, 5), route('d', 7, 9)]);
        assert_eq!([order(&routes), order(&routes)], ["abcd", "abdc"]);
    }

    #[test]
    fn large_weights_are_rounded_without_dropping_small_ones() {
        let turns = turns(&[u32::MAX, u32::MAX, 1]);
        assert_eq!(turns.len(), 999);
        assert_eq!(turns.iter().filter(|place| **place == 2).count(), 1);
    }
}
