//! Measurement of CPU time in interleaved batches.
//!
//! Invariant: all contenders in a comparison run the same number of batches of about the same duration, in an order
//! that rotates from round to round.

use std::fmt;
use std::hint;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// A limiter operation to measure.
pub struct Contender<'a> {
    name: &'static str,
    rival: Option<&'static str>,
    run: Box<dyn Fn(usize, usize) + Sync + 'a>,
}

impl<'a> Contender<'a> {
    /// Creates a contender. `run(thread, n)` must perform `n` operations. `rival` names the contender to compare it
    /// with.
    pub fn new(name: &'static str, rival: Option<&'static str>, run: impl Fn(usize, usize) + Sync + 'a) -> Self {
        Self { name, rival, run: Box::new(run) }
    }

    /// Returns the name in the table.
    pub const fn name(&self) -> &'static str {
        self.name
    }

    /// Returns the name of the contender that this one is compared with, if any.
    pub const fn rival(&self) -> Option<&'static str> {
        self.rival
    }

    pub(crate) fn run(&self, thread: usize, n: usize) {
        (self.run)(thread, n);
    }
}

impl fmt::Debug for Contender<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Contender").field("name", &self.name).finish_non_exhaustive()
    }
}

/// The number and duration of the timed batches in a comparison.
#[derive(Clone, Copy, Debug)]
pub struct Times {
    /// The number of batches per contender.
    pub rounds: usize,
    /// The approximate duration of a batch. It should be much longer than a clock reading (300 ns), and much shorter
    /// than the scheduler's time slice.
    pub batch: Duration,
}

/// CPU time per operation in each round, in ns. A round is `None` if the threads did not run in parallel.
#[derive(Clone, Debug)]
pub struct Figures(Vec<Option<f64>>);

impl Figures {
    /// Returns the number of valid rounds.
    pub fn rounds(&self) -> usize {
        self.0.iter().flatten().count()
    }

    /// Returns the time of the fastest round, which is closest to the undisturbed cost.
    pub fn min(&self) -> Option<f64> {
        self.0.iter().copied().flatten().min_by(f64::total_cmp)
    }

    /// Returns the median time.
    pub fn median(&self) -> Option<f64> {
        median(self.0.iter().copied().flatten().collect())
    }

    /// Returns the median of the ratios to `other` within each round.
    pub fn ratio_to(&self, other: &Self) -> Option<f64> {
        let pairs = self.0.iter().zip(&other.0);
        median(pairs.filter_map(|(own, theirs)| Some((*own)? / (*theirs)?)).collect())
    }
}

/// Runs the contenders in interleaved batches on `threads` threads, and returns their results in the same order. An
/// extra 10% of rounds runs first as a warm-up.
pub fn race(contenders: &[Contender], threads: usize, times: Times) -> Vec<Figures> {
    let barrier = SpinBarrier::new(threads);
    let warm_up = times.rounds / 10;
    let batches: Vec<usize> = contenders.iter().map(|contender| batch_size(contender, times.batch)).collect();
    let worker = |thread: usize| {
        let mut own = vec![Vec::with_capacity(times.rounds); contenders.len()];
        for round in 0..warm_up + times.rounds {
            for turn in 0..contenders.len() {
                let index = (round + turn) % contenders.len();
                barrier.wait();
                let lap = Lap::of(|| contenders[index].run(thread, batches[index]));
                if round >= warm_up {
                    own[index].push(lap);
                }
            }
        }
        own
    };
    let all: Vec<Vec<Vec<Lap>>> = thread::scope(|scope| {
        let worker = &worker;
        let workers: Vec<_> = (0..threads).map(|thread| scope.spawn(move || worker(thread))).collect();
        workers.into_iter().map(|worker| worker.join().expect("a contender does not panic")).collect()
    });
    let figure = |index: usize, round: usize| {
        let laps: Vec<Lap> = all.iter().map(|own| own[index][round]).collect();
        let mean = laps.iter().map(|lap| lap.cpu_ns as f64).sum::<f64>() / threads as f64;
        ran_in_parallel(&laps).then_some(mean / batches[index] as f64)
    };
    (0..contenders.len()).map(|index| Figures((0..times.rounds).map(|round| figure(index, round)).collect())).collect()
}

/// Returns the number of operations that take about `duration`.
fn batch_size(contender: &Contender<'_>, duration: Duration) -> usize {
    const TRIAL: usize = 1_000;
    contender.run(0, TRIAL);
    let trial = Lap::of(|| contender.run(0, TRIAL));
    (duration.as_nanos() as usize * TRIAL / trial.cpu_ns.max(1) as usize).max(1)
}

/// The start, end and CPU time of one thread's batch.
#[derive(Clone, Copy, Debug)]
struct Lap {
    start_ns: u64,
    end_ns: u64,
    cpu_ns: u64,
}

impl Lap {
    fn of(batch: impl FnOnce()) -> Self {
        let start_ns = clock_ns(ClockId::Monotonic);
        let cpu_ns = clock_ns(ClockId::ThreadCPUTime);
        batch();
        let cpu_ns = clock_ns(ClockId::ThreadCPUTime) - cpu_ns;
        Self { start_ns, end_ns: clock_ns(ClockId::Monotonic), cpu_ns }
    }
}

/// Returns whether every thread ran for at least 90% of the round. On a busy machine, threads often run one after
/// another, and such a round does not measure contention.
fn ran_in_parallel(laps: &[Lap]) -> bool {
    let first = laps.iter().map(|lap| lap.start_ns).min().unwrap_or_default();
    let last = laps.iter().map(|lap| lap.end_ns).max().unwrap_or_default();
    let all_ran = |lap: &Lap| lap.cpu_ns * 10 >= (last - first) * 9;
    laps.len() == 1 || laps.iter().all(all_ran)
}

/// Returns the median, or the upper of the two middle values if the count is even.
pub fn median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_unstable_by(f64::total_cmp);
    values.get(values.len() / 2).copied()
}

fn clock_ns(clock: ClockId) -> u64 {
    let time = clock_gettime(clock);
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// A spinning barrier. Waking a sleeping thread would take longer than a batch.
struct SpinBarrier {
    threads: usize,
    arrived: AtomicUsize,
}

impl SpinBarrier {
    const fn new(threads: usize) -> Self {
        Self { threads, arrived: AtomicUsize::new(0) }
    }

    fn wait(&self) {
        let index = self.arrived.fetch_add(1, Ordering::SeqCst);
        let full = (index / self.threads + 1) * self.threads;
        let mut spins = 0u32;
        while self.arrived.load(Ordering::SeqCst) < full {
            spins += 1;
            if spins.is_multiple_of(1_000) {
                // With more threads than cores, the thread being waited for may need this core.
                thread::yield_now();
            }
            hint::spin_loop();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratio_uses_only_rounds_valid_for_both() {
        // The second round is ten times slower for both. The third is valid for only one.
        let own = Figures(vec![Some(2.0), Some(20.0), Some(9.0), Some(2.0)]);
        let theirs = Figures(vec![Some(4.0), Some(40.0), None, Some(4.0)]);
        assert_eq!(own.ratio_to(&theirs), Some(0.5));
        assert_eq!(own.min(), Some(2.0));
        assert_eq!((theirs.median(), theirs.rounds()), (Some(4.0), 3));
        assert_eq!(Figures(vec![None]).median(), None);
    }

    #[test]
    fn rounds_without_parallelism_are_invalid() {
        let lap = |start_ns, end_ns, cpu_ns| Lap { start_ns, end_ns, cpu_ns };
        assert!(ran_in_parallel(&[lap(0, 100, 98), lap(2, 100, 96)]));
        assert!(!ran_in_parallel(&[lap(0, 100, 98), lap(100, 200, 98)]));
        assert!(!ran_in_parallel(&[lap(0, 100, 98), lap(0, 100, 40)]));
    }

    #[test]
    fn contenders_run_equally_often() {
        let turns: [AtomicUsize; 2] = Default::default();
        let count = |index: usize| {
            let turns = &turns[index];
            Contender::new("x", None, move |_, _| {
                turns.fetch_add(1, Ordering::Relaxed);
            })
        };
        let figures = race(&[count(0), count(1)], 2, Times { rounds: 10, batch: Duration::from_micros(1) });
        assert_eq!(figures.len(), 2);
        // Two runs to size the batch, then eleven rounds (one of them warm-up) on two threads.
        assert_eq!(turns.map(AtomicUsize::into_inner), [2 + 22, 2 + 22]);
    }
}
