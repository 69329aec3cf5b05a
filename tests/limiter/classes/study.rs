//! Study that prints a table of fairness and utilization with and without classes.

use super::load::{BOTH, Demand, Load, fleet};

/// Returns the weighted max-min fair allocation for `(weight, demand)` pairs, as fractions of a window. Classes of
/// weight 0 get the remainder.
fn ideal(wants: &[(u32, f64)]) -> Vec<f64> {
    let mut parts = vec![0.0; wants.len()];
    let mut left = 1.0;
    for is_last in [false, true] {
        let mut open: Vec<usize> = (0..wants.len()).filter(|index| (wants[*index].0 == 0) == is_last).collect();
        while !open.is_empty() && left > 1e-9 {
            let weight = |index: &usize| f64::from(wants[*index].0.max(1));
            let all: f64 = open.iter().map(weight).sum();
            let missing = |index: &usize| (wants[*index].1 - parts[*index]) / weight(index);
            let step = open.iter().map(missing).fold(left / all, f64::min);
            open.iter().for_each(|index| parts[*index] += step * weight(index));
            left -= step * all;
            open.retain(|index| wants[*index].1 - parts[*index] > 1e-9);
        }
    }
    parts
}

type Weights = &'static [(&'static str, u32)];

/// Prints fairness and utilization with and without classes.
#[test]
#[ignore = "takes a minute optimised: cargo test --release --test limiter -- --ignored --nocapture classes::"]
fn table() {
    let two: Weights = &[("a", 1), ("b", 1)];
    let three: Weights = &[("prod", 7), ("dev", 3), ("batch", 0)];
    let bursts = [0, 20, 40].map(|from_s| Demand { from_s, until_s: from_s + 10, ..Demand::steady("b", 0.2) });
    let cases: [(&str, Weights, Vec<Demand>); 6] = [
        ("two teams, 80 : 20 of the demand", two, BOTH.to_vec()),
        ("b requests 10% of the limit", two, vec![Demand::steady("a", 2.9), Demand::steady("b", 0.1)]),
        ("b in bursts of 10 s", two, [&[BOTH[0]], &bursts[..]].concat()),
        ("b at one pod only", two, vec![BOTH[0], Demand { at_one_pod: true, ..BOTH[1] }]),
        ("prod 7, dev 3, batch 0", three, ["prod", "dev", "batch"].map(|class| Demand::steady(class, 1.0)).to_vec()),
        ("only a", two, vec![Demand::steady("a", 3.0)]),
    ];
    println!(
        "| 10 pods, load of 3 times the limit | limit | fairness without classes | with | utilization without | \
         with |"
    );
    println!("|---|---:|---:|---:|---:|---:|");
    for (name, classes, demands) in &cases {
        for limit in [1_000_000, 100_000] {
            let wants: Vec<(u32, f64)> = classes
                .iter()
                .map(|(class, weight)| {
                    (*weight, demands.iter().filter(|demand| demand.class == *class).map(|demand| demand.load).sum())
                })
                .collect();
            let ideal = ideal(&wants);
            let [without, with] = [&[][..], classes].map(|configured| {
                let mut load = Load::on(fleet(configured, limit), 10);
                load.run(4, demands);
                let got: Vec<f64> = classes.iter().map(|(class, _)| load.part(class)).collect();
                let used: f64 = got.iter().sum();
                let fair: f64 = got.iter().zip(&ideal).map(|(got, ideal)| got.min(ideal * used)).sum();
                (fair / used, used)
            });
            println!("| {name} | {limit} | {:.2} | {:.2} | {:.2} | {:.2} |", without.0, with.0, without.1, with.1);
        }
    }
}
