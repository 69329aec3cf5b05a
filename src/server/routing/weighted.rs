//! Which deployment is asked first for a model, and which next.
//!
//! Knows orders, weights and turns. Must not know limits or how requests are sent. The invariant it keeps: a request
//! asks every deployment once. Those of a lower order come first, and those without a weight last among their order.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::health::Health;

/// The most turns before they repeat: weights finer than this are rounded.
const MAX_TURNS: i64 = 1_000;

/// The order and the weight of a deployment among those of its model.
#[derive(Clone, Copy, Debug)]
pub(in crate::server) struct Place {
    /// A lower one is asked first.
    pub(in crate::server) order: i32,
    /// How often it is asked first among those of its order. With 0 it gets only the requests that no other one has
    /// room for.
    pub(in crate::server) weight: u32,
}

/// The deployments behind one model name, by their order.
#[derive(Debug)]
pub(in crate::server) struct Routes<T> {
    levels: Vec<Level<T>>,
}

/// The deployments of one order.
#[derive(Debug)]
pub(in crate::server) struct Level<T> {
    /// The deployments with a weight, and behind them those without.
    all: Vec<Route<T>>,
    weighted: usize,
    /// Which deployment is first, request after request. After the last entry it begins anew.
    turns: Vec<usize>,
    next: AtomicUsize,
}

/// One deployment among those of its model.
#[derive(Debug)]
pub(in crate::server) struct Route<T> {
    /// Large, and mostly the only one of its model: a list of them would keep room for three more.
    pub(in crate::server) to: Box<T>,
    pub(in crate::server) health: Health,
}

impl<T> Routes<T> {
    /// Returns all deployments, whatever their order.
    pub(in crate::server) fn all(&self) -> impl Iterator<Item = &T> {
        self.levels.iter().flat_map(|level| &level.all).map(|route| &*route.to)
    }

    /// Returns the routes to these deployments.
    pub(in crate::server) fn new(deployments: impl IntoIterator<Item = (Box<T>, Place)>) -> Self {
        let mut levels: BTreeMap<i32, Vec<(Box<T>, u32)>> = BTreeMap::new();
        for (to, place) in deployments {
            levels.entry(place.order).or_default().push((to, place.weight));
        }
        Self { levels: levels.into_values().map(Level::new).collect() }
    }

    /// Returns the deployments of each order, the lowest first.
    pub(in crate::server) fn levels(&self) -> std::slice::Iter<'_, Level<T>> {
        self.levels.iter()
    }
}

impl<T> Level<T> {
    fn new(mut deployments: Vec<(Box<T>, u32)>) -> Self {
        deployments.sort_by_key(|(_, weight)| *weight == 0);
        let weights: Vec<u32> = deployments.iter().map(|(_, weight)| *weight).filter(|weight| *weight > 0).collect();
        let all: Vec<_> = deployments.into_iter().map(|(to, _)| Route { to, health: Health::default() }).collect();
        // If none has a weight, all are equal.
        let weights = if weights.is_empty() { vec![1; all.len()] } else { weights };
        Self { all, weighted: weights.len(), turns: turns(&weights), next: AtomicUsize::new(0) }
    }
}

impl<'a, T> IntoIterator for &'a Level<T> {
    type Item = &'a Route<T>;
    type IntoIter = InTurn<'a, T>;

    /// Returns the order in which the next request asks the deployments: each time another one is first.
    fn into_iter(self) -> InTurn<'a, T> {
        let turn = self.next.fetch_add(1, Ordering::Relaxed) % self.turns.len().max(1);
        InTurn { level: self, first: self.turns.get(turn).copied().unwrap_or(0), seen: 0 }
    }
}

/// The order in which one request asks the deployments of a level.
#[derive(Debug)]
pub(in crate::server) struct InTurn<'a, T> {
    level: &'a Level<T>,
    first: usize,
    seen: usize,
}

impl<'a, T> Iterator for InTurn<'a, T> {
    type Item = &'a Route<T>;

    fn next(&mut self) -> Option<&'a Route<T>> {
        let place = self.seen;
        let weighted = self.level.weighted;
        self.seen += 1;
        let place = if place < weighted { (self.first + place) % weighted } else { place };
        self.level.all.get(place)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        let left = self.level.all.len().saturating_sub(self.seen);
        (left, Some(left))
    }
}

impl<T> ExactSizeIterator for InTurn<'_, T> {}

/// Returns which deployment is first in each turn: as often as its weight says, and spread as evenly as possible
/// (nginx's smooth weighted round robin).
fn turns(weights: &[u32]) -> Vec<usize> {
    let mut weights: Vec<i64> = weights.iter().map(|weight| i64::from(*weight)).collect();
    let total: i64 = weights.iter().sum();
    if total > MAX_TURNS {
        weights.iter_mut().for_each(|weight| *weight = (*weight * MAX_TURNS / total).max(1));
    }
    // Weights with a common divisor need fewer turns: 200 and 100 repeat after three.
    let common = weights.iter().copied().fold(0, greatest_divisor).max(1);
    let weights: Vec<i64> = weights.iter().map(|weight| weight / common).collect();
    if weights.iter().all(|weight| *weight == 1) {
        return (0..weights.len()).collect();
    }
    let total: i64 = weights.iter().sum();
    let mut credits = vec![0; weights.len()];
    let mut turns = Vec::new();
    for _ in 0..total {
        for (credit, weight) in credits.iter_mut().zip(&weights) {
            *credit += weight;
        }
        // The first of equals: `max_by_key` would take the last.
        let richest = (0..credits.len()).rev().max_by_key(|place| credits[*place]).unwrap_or(0);
        credits[richest] -= total;
        turns.push(richest);
    }
    turns
}

fn greatest_divisor(a: i64, b: i64) -> i64 {
    if b == 0 { a } else { greatest_divisor(b, a % b) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn routes<const N: usize>(places: [(char, u32); N]) -> Routes<char> {
        Routes::new(places.map(|(to, weight)| (Box::new(to), Place { order: 1, weight })))
    }

    fn order(routes: &Routes<char>) -> String {
        routes.levels().flatten().map(|route| *route.to).collect()
    }

    #[test]
    fn weights_say_who_is_first() {
        let heavy = routes([('a', 3), ('b', 1)]);
        let firsts: String = (0..8).map(|_| order(&heavy).remove(0)).collect();
        assert_eq!(firsts, "aabaaaba");
        let equal = routes([('a', 1), ('b', 1), ('c', 1)]);
        assert_eq!([order(&equal), order(&equal), order(&equal), order(&equal)], ["abc", "bca", "cab", "abc"]);
    }

    #[test]
    fn without_a_weight_a_deployment_comes_last() {
        let routes = routes([('s', 0), ('a', 1), ('b', 1), ('t', 0)]);
        assert_eq!([order(&routes), order(&routes)], ["abst", "bast"]);
        assert_eq!(order(&self::routes([('a', 0), ('b', 0)])), "ab");
    }

    #[test]
    fn a_lower_order_comes_first_whatever_the_weights() {
        let route = |to, order, weight| (Box::new(to), Place { order, weight });
        let routes = Routes::new([route('c', 7, 9), route('a', 1, 0), route('b', 2, 5), route('d', 7, 9)]);
        assert_eq!([order(&routes), order(&routes)], ["abcd", "abdc"]);
    }

    #[test]
    fn great_weights_are_rounded_and_nobody_is_forgotten() {
        let turns = turns(&[u32::MAX, u32::MAX, 1]);
        assert_eq!(turns.len(), 999);
        assert_eq!(turns.iter().filter(|place| **place == 2).count(), 1);
    }
}
