//! The test cases: partitions, signals and replacements applied to a fleet under load.
//!
//! Invariant: a case is graceful only if every pod that ends was sent SIGTERM and exited by itself.

use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use quotum_bench::{Failure, Signal};

use super::fleet::{Fleet, Kind, Seeds};

/// A fleet configuration and the faults to inject while it is under load.
#[derive(Clone, Copy)]
pub(crate) struct Case {
    pub(crate) name: &'static str,
    pub(crate) kind: Kind,
    pub(crate) expects: Expects,
    /// Whether `--quick` includes this case.
    pub(crate) quick: bool,
    /// Injects the faults. Called at the start of a window.
    pub(crate) run: for<'a> fn(&'a mut Fleet) -> CaseFuture<'a>,
    pub(crate) description: &'static str,
}

pub(crate) type CaseFuture<'a> = Pin<Box<dyn Future<Output = Result<(), Failure>> + 'a>>;

/// The expected result of a case. Each excess is the one that docs/failures.md allows by default.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Expects {
    /// No window exceeds the limit, no request fails, and every window uses 98% of the limit.
    Graceful,
    /// No window exceeds the limit.
    WithinLimit,
    /// A window exceeds the limit by at most the usage of one gossip interval, which a crashed pod had not reported.
    UnreportedUsage,
    /// A window exceeds the limit by at most one pod's share. No pod is skipped in the window in which its fault
    /// begins, and it holds only its share of the later ones.
    OneShare,
    /// Like `OneShare`, but the pod keeps serving, so the takeover must make some window exceed the limit.
    ShareSpentTwice,
    /// The limit is exceeded. This control case shows that the check can detect it.
    Over,
}

/// The time within which the others take over a silent pod's share (docs/guarantees.md).
const TAKEOVER: Duration = Duration::from_secs(10);

pub(crate) const LISTED: Kind = Kind {
    pods: 3,
    slots: 3,
    seeds: Seeds::List,
    takes_over: true,
    first_window_waits: false,
    loss: 0,
    parallel: None,
};

/// The fleet of the cases in which a takeover would allow too much for a useful check, or does not apply.
const KEEPING: Kind = Kind { takes_over: false, ..LISTED };

pub(crate) const CASES: [Case; 13] = [
    Case {
        name: "strangers",
        kind: Kind { seeds: Seeds::Nowhere, ..LISTED },
        expects: Expects::Over,
        quick: true,
        run: |fleet| Box::pin(windows(fleet, 1.0)),
        description: "control case: three pods that are not in one fleet must exceed the limit",
    },
    Case {
        name: "halves",
        kind: Kind { pods: 4, slots: 4, ..LISTED },
        expects: Expects::WithinLimit,
        quick: true,
        run: |fleet| Box::pin(halves(fleet)),
        description: "partition into two pairs for two windows, then healed for one",
    },
    Case {
        name: "cut-off",
        kind: LISTED,
        expects: Expects::ShareSpentTwice,
        quick: true,
        run: |fleet| Box::pin(cut_off(fleet)),
        description: "one of three pods is cut off for 10 s and one more window, and keeps serving",
    },
    Case {
        name: "one-way",
        kind: KEEPING,
        expects: Expects::WithinLimit,
        quick: true,
        run: |fleet| Box::pin(one_way(fleet)),
        description: "all gossip sent by the first pod is lost for two windows, then healed for one",
    },
    Case {
        name: "lossy",
        kind: Kind { loss: 30, ..LISTED },
        expects: Expects::WithinLimit,
        quick: true,
        run: |fleet| Box::pin(windows(fleet, 2.0)),
        description: "30% of all datagrams are lost for two windows",
    },
    Case {
        name: "paused",
        kind: LISTED,
        expects: Expects::OneShare,
        quick: true,
        run: |fleet| Box::pin(paused(fleet)),
        description: "SIGSTOP under load for 1.5 windows; requests are waiting when the pod resumes",
    },
    Case {
        name: "killed",
        kind: LISTED,
        expects: Expects::UnreportedUsage,
        quick: true,
        run: |fleet| Box::pin(killed(fleet)),
        description: "kill -9 during a stream; a new process takes the slot immediately",
    },
    Case {
        name: "rolling",
        kind: LISTED,
        expects: Expects::Graceful,
        quick: true,
        run: |fleet| Box::pin(rolling(fleet)),
        description: "each pod is stopped gracefully and restarted in its slot, and gets a share before the next one stops",
    },
    Case {
        name: "surging",
        kind: Kind { slots: 6, seeds: Seeds::Name, ..LISTED },
        expects: Expects::Graceful,
        quick: false,
        run: |fleet| Box::pin(surging(fleet)),
        description: "each pod is replaced at a new address; the new pod is ready before the old one gets SIGTERM",
    },
    Case {
        name: "scaled",
        kind: Kind { pods: 1, slots: 5, seeds: Seeds::Name, ..LISTED },
        expects: Expects::Graceful,
        quick: true,
        run: |fleet| Box::pin(scaled(fleet)),
        description: "scale from one pod to five in one step, and back to one",
    },
    Case {
        name: "restarted",
        kind: Kind { first_window_waits: true, ..KEEPING },
        expects: Expects::WithinLimit,
        quick: true,
        run: |fleet| Box::pin(restarted(fleet, true)),
        description: "kill -9 and restart of the whole fleet in mid-window, with `first_window: wait`",
    },
    Case {
        name: "redeployed",
        kind: Kind { first_window_waits: true, ..KEEPING },
        expects: Expects::WithinLimit,
        quick: false,
        run: |fleet| Box::pin(restarted(fleet, false)),
        description: "SIGTERM to all pods together, then a restart, with `first_window: wait`",
    },
    Case {
        name: "told-twice",
        kind: Kind { pods: 2, slots: 2, ..KEEPING },
        expects: Expects::WithinLimit,
        quick: true,
        run: |fleet| Box::pin(told_twice(fleet)),
        description: "two SIGTERMs during a stream: the pod exits immediately with code 143",
    },
];

async fn windows(fleet: &Fleet, count: f64) -> Result<(), Failure> {
    fleet.sleep_windows(count).await;
    Ok(())
}

async fn halves(fleet: &mut Fleet) -> Result<(), Failure> {
    fleet.sleep_windows(0.2).await;
    for (one, other) in [(0, 2), (0, 3), (1, 2), (1, 3)] {
        fleet.wires.cut(one, other)?;
        fleet.wires.cut(other, one)?;
    }
    fleet.sleep_windows(2.0).await;
    fleet.wires.heal()?;
    fleet.sleep_windows(1.0).await;
    Ok(())
}

async fn cut_off(fleet: &mut Fleet) -> Result<(), Failure> {
    fleet.sleep_windows(0.2).await;
    // The other two pods are offered more than the whole limit, so an excess of theirs would show too.
    for other in [0, 1] {
        fleet.wires.cut(2, other)?;
        fleet.wires.cut(other, 2)?;
    }
    tokio::time::sleep(TAKEOVER).await;
    fleet.sleep_windows(1.0).await;
    fleet.wires.heal()
}

async fn one_way(fleet: &mut Fleet) -> Result<(), Failure> {
    fleet.sleep_windows(0.2).await;
    fleet.wires.cut(0, 1)?;
    fleet.wires.cut(0, 2)?;
    fleet.sleep_windows(2.0).await;
    fleet.wires.heal()?;
    fleet.sleep_windows(1.0).await;
    Ok(())
}

async fn paused(fleet: &mut Fleet) -> Result<(), Failure> {
    fleet.sleep_windows(0.15).await;
    let pod = &fleet.pods[0];
    pod.signal(Signal::STOP)?;
    // Send the stopped pod no more requests. A request that is stalled this long could count in either of two windows,
    // which weakens the check, so limit that to those already in flight.
    pod.withdraw();
    fleet.sleep_windows(1.5).await;
    pod.send_burst(100);
    fleet.sleep_windows(0.02).await;
    pod.signal(Signal::CONT)?;
    pod.restore()?;
    fleet.sleep_windows(1.0).await;
    Ok(())
}

async fn killed(fleet: &mut Fleet) -> Result<(), Failure> {
    fleet.sleep_windows(0.15).await;
    // Kill the busiest pod during a long stream.
    let stream = fleet.pods[0].begin(60_000).await?;
    // The stream may have begun with a whole queue, at the start of a window. Let the pod report that usage.
    fleet.sleep_windows(0.1).await;
    fleet.pods[0].signal(Signal::KILL)?;
    let dead = fleet.pods.remove(0);
    let slot = dead.slot;
    dead.end().await?;
    drop(stream);
    fleet.run(slot).await?;
    fleet.until_ready(&fleet.pods[2]).await?;
    fleet.sleep_windows(2.0).await;
    Ok(())
}

async fn rolling(fleet: &mut Fleet) -> Result<(), Failure> {
    for _ in 0..fleet.pods.len() {
        let slot = fleet.pods[0].slot;
        fleet.terminate(0).await?;
        fleet.run(slot).await?;
        fleet.until_ready(&fleet.pods[fleet.pods.len() - 1]).await?;
        // Wait as `minReadySeconds` would. A new pod gets a share only of windows that start up to 6 s later, so if all
        // pods were new at the same time, none would have a share of one window.
        fleet.until_all_share().await?;
    }
    fleet.sleep_windows(1.0).await;
    Ok(())
}

async fn surging(fleet: &mut Fleet) -> Result<(), Failure> {
    let pods = fleet.pods.len();
    for number in 0..pods {
        fleet.list(pods + number)?;
        fleet.run(pods + number).await?;
        fleet.until_ready(&fleet.pods[pods]).await?;
        fleet.terminate(0).await?;
    }
    fleet.sleep_windows(1.0).await;
    Ok(())
}

async fn scaled(fleet: &mut Fleet) -> Result<(), Failure> {
    for slot in 1..5 {
        fleet.list(slot)?;
    }
    for slot in 1..5 {
        fleet.run(slot).await?;
    }
    fleet.until_all_share().await?;
    fleet.sleep_windows(1.0).await;
    for _ in 0..4 {
        fleet.terminate(1).await?;
    }
    fleet.sleep_windows(1.0).await;
    Ok(())
}

async fn restarted(fleet: &mut Fleet, killed: bool) -> Result<(), Failure> {
    fleet.sleep_windows(0.3).await;
    let slots: Vec<usize> = fleet.pods.iter().map(|pod| pod.slot).collect();
    for pod in &fleet.pods {
        pod.signal(if killed { Signal::KILL } else { Signal::TERM })?;
    }
    for pod in std::mem::take(&mut fleet.pods) {
        match (pod.end().await?, killed) {
            (None, true) | (Some(0), false) => {}
            (code, _) => return Err(format!("a pod exited with {code:?}").into()),
        }
    }
    for slot in slots {
        fleet.run(slot).await?;
    }
    fleet.until_all_share().await?;
    fleet.sleep_windows(1.0).await;
    Ok(())
}

async fn told_twice(fleet: &mut Fleet) -> Result<(), Failure> {
    // The load may have used up this window, so retry until a stream is admitted.
    let pod = &fleet.pods[0];
    let mut stream = super::fleet::until("a stream is admitted", async || {
        let begun = pod.begin(60_000).await?;
        Ok((begun.response.status() == 200).then_some(begun))
    })
    .await?;
    let pod = fleet.pods.remove(0);
    pod.signal(Signal::TERM)?;
    // Wait until the pod has handled the first signal, because the kernel merges pending signals.
    super::fleet::until("the pod reports that it is leaving", async || {
        Ok((pod.status().await?["leaving"] == true).then_some(()))
    })
    .await?;
    pod.signal(Signal::TERM)?;
    let code = pod.end().await?;
    if code != Some(143) {
        return Err(format!("after two SIGTERMs the pod exited with {code:?} instead of 143").into());
    }
    // The stream was due to last 60 s, so it must have been cut off.
    use http_body_util::BodyExt;
    loop {
        match tokio::time::timeout(super::fleet::TIMEOUT, stream.response.body_mut().frame()).await {
            Ok(Some(Ok(_))) => {}
            Ok(Some(Err(_))) => return Ok(()),
            Ok(None) => return Err("the stream ended normally instead of being cut off".into()),
            Err(_) => return Err("the stream is still open".into()),
        }
    }
}
