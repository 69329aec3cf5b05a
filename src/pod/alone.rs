//! Background task of a pod without peers: times out queued requests and closes old windows. In a cluster, the gossip
//! loop does this instead.

use std::future::poll_fn;
use std::time::Duration;

use crate::Limiter;
use crate::cluster::events::log_note;

/// How often old windows are closed.
const CLOSE_EVERY: Duration = Duration::from_secs(1);

/// Drives the timers of a limiter that has no peers. Never returns.
pub fn drive(limiter: Limiter) -> impl Future<Output = ()> {
    // Requests may queue from now on, even before the future is first polled.
    limiter.with_ledger(|ledger, _| ledger.drive());
    run(limiter)
}

async fn run(limiter: Limiter) {
    let mut closing = tokio::time::interval(CLOSE_EVERY);
    closing.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        let due = limiter.with_ledger(|ledger, now| {
            // There are no peers, so outgoing messages are dropped.
            while ledger.poll_transmit().is_some() {}
            ledger.poll_timeout().map(|due| due.since(now))
        });
        tokio::select! {
            biased;
            _ = closing.tick() => {
                let (notes, now) = limiter.with_ledger(|ledger, now| {
                    ledger.close_all_old(now);
                    (std::iter::from_fn(|| ledger.poll_note()).collect::<Vec<_>>(), now)
                });
                notes.iter().for_each(|note| log_note(note, now));
            }
            () = poll_fn(|cx| limiter.poll_work(cx)) => {}
            () = tokio::time::sleep(due.unwrap_or(Duration::MAX)) => {
                limiter.with_ledger(|ledger, now| ledger.handle_timeout(now));
            }
        }
    }
}
