//! Scenarios for whole pods with their proxies, between callers and upstreams on simulated TCP.
//!
//! They target bugs that need the real server, connections and upstream client. Invariant: requests stop before a run
//! ends, so every request must have settled by then.

use std::time::Duration;

use quotum::ledger::{Directory, RosterSettings, Zone};
use quotum::{Preset, Quota};

use super::pods::{at, pods};
use super::{SECOND, base_plan, set_load};
use crate::Micros;
use crate::fault::{Fault, Scheduled};
use crate::provider_bucket;
use crate::requirements::{Judged, Requires};
use crate::rng::Rng;
use crate::scenario::{Http, Load, Plan, Provider, Scenario};
use crate::workload::{Costs, Shape};

/// Every scenario in which requests go through the pods' HTTP proxies.
pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "tenants",
        description: "generated configurations and misbehaving tenants on 1 to 3 pods, checked from the clients' and \
             upstreams' view",
        default_seeds: 100,
        twice_every: 50,
        draw: super::tenants::draw,
        requires: Requires {
            sometimes: &[
                ("invalid credential", 0.3),
                ("service was due", 0.8),
                ("request limit used up", 0.3),
                ("token limit nearly used up", 0.1),
                ("several attempts", 0.15),
                ("hang-up", 0.3),
                ("429 of a caller's limit", 0.6),
                ("429 of a deployment's limit", 0.005),
                ("service was due from a bucket", 0.1),
                (provider_bucket::NEARLY_EMPTY, 0.01),
            ],
            ..Requires::NOTHING
        },
    },
    Scenario {
        name: "tenants-debts",
        description: "a tenant with a deep debt keeps sending for ten windows, while its limit is raised and lowered",
        default_seeds: 10,
        twice_every: 50,
        draw: super::tenants::draw_debts,
        requires: Requires {
            sometimes: &[("a debt of over two windows", 0.5), ("served in debt after a raise", 0.1)],
            ..Requires::NOTHING
        },
    },
    super::together::SCENARIO,
    super::jobs::SCENARIO,
    super::jobs_chats::SCENARIO,
    Scenario {
        name: "pods-http",
        description: "3 proxies behind round robin, streaming and not: the upstream's count stays within the limit, and \
             responses are complete",
        default_seeds: 5,
        twice_every: 6,
        draw: healthy,
        requires: Requires {
            sometimes: &[
                ("answered", 1.0),
                ("streamed to its end", 1.0),
                ("refused", 0.5),
                ("settled to the token", 0.5),
            ],
            ..Requires::NOTHING
        },
    },
    Scenario {
        name: "pods-http-cut",
        description: "streams that cross a window boundary, and callers that disconnect at any point",
        default_seeds: 5,
        twice_every: 6,
        draw: cut,
        requires: Requires {
            sometimes: &[("the caller hung up", 1.0), ("streamed to its end", 1.0)],
            ..Requires::NOTHING
        },
    },
    Scenario {
        name: "pods-http-slow",
        description: "an upstream that is slow, stalls in mid-response or never responds: timeouts settle the request",
        default_seeds: 5,
        twice_every: 6,
        draw: slow,
        requires: Requires { sometimes: &[("the upstream was too slow", 0.9)], ..Requires::NOTHING },
    },
    Scenario {
        name: "pods-http-connect",
        description: "connecting takes up to 0.9 s, so requests are ready to leave only in the window after their reservation",
        default_seeds: 5,
        twice_every: 6,
        draw: slow_connect,
        requires: Requires { sometimes: &[("answered", 1.0), ("settled to the token", 0.5)], ..Requires::NOTHING },
    },
    Scenario {
        name: "pods-http-drain",
        description: "every pod is shut down under load and replaced: every accepted request gets a response, even if queued",
        default_seeds: 5,
        twice_every: 6,
        draw: drain,
        requires: Requires {
            sometimes: &[
                ("left gracefully", 1.0),
                ("answered while the pod left", 0.9),
                ("queued while the pod left", 0.3),
            ],
            ..Requires::NOTHING
        },
    },
    Scenario {
        name: "pods-http-split",
        description: "pods are partitioned and lose up to 30% of their datagrams, while callers and the upstream reach \
             all of them",
        default_seeds: 5,
        twice_every: 6,
        draw: split,
        requires: Requires { sometimes: &[("split", 0.9), ("loss", 0.9)], ..Requires::NOTHING },
    },
    Scenario {
        name: "pods-http-never",
        description: "preset: never_exceed through partitions, crashes, rollouts and restarts of all pods: the upstream \
             counts no excess, and reachable pods serve what they own",
        default_seeds: 2,
        twice_every: 50,
        draw: |seed| if seed % 4 < 2 { outages(seed, Preset::NeverExceed) } else { never_exceed(seed) },
        requires: Requires {
            sometimes: &[
                ("answered", 1.0),
                ("the upstream counted 80% of its limit", 0.4),
                ("all die", 0.3),
                ("split", 0.2),
            ],
            judged: Some(Judged { admissions: 0.99, rejections: 0.25 }),
            ..Requires::NOTHING
        },
    },
    Scenario {
        name: "pods-http-whole",
        description: "preset: whole_limit keeps both rules of the guarantees through cuts, crashes, rollouts and overload",
        default_seeds: 3,
        twice_every: 50,
        draw: |seed| outages(seed, Preset::WholeLimit),
        requires: Requires {
            sometimes: &[("answered", 1.0), ("refused", 0.9)],
            judged: Some(Judged { admissions: 0.99, rejections: 0.7 }),
            ..Requires::NOTHING
        },
    },
    Scenario {
        name: "pods-http-upstream",
        description: "the first of two upstreams is unreachable, loses responses or rejects: requests fail over, and none \
             runs twice",
        default_seeds: 5,
        twice_every: 6,
        draw: upstream,
        requires: Requires {
            sometimes: &[
                ("spilled over", 1.0),
                ("upstream away", 0.3),
                ("responses lost", 0.3),
                ("the upstream refused", 0.3),
            ],
            ..Requires::NOTHING
        },
    },
    Scenario {
        name: "pods-http-provider",
        description: "the upstream counts like a real provider, and another client uses 30% of its limit: pods learn how \
             much is left",
        default_seeds: 5,
        twice_every: 14,
        draw: provider,
        requires: Requires { sometimes: &[("answered", 1.0), ("refused", 1.0)], ..Requires::NOTHING },
    },
];

/// The providers to simulate, each with whether its limit refills continuously, like a token bucket.
const PROVIDERS: [(&str, bool); 7] = [
    ("openai", true),
    ("azure", false),
    ("vertex", false),
    ("azure-ptu", true),
    ("anthropic", true),
    ("bedrock", false),
    ("groq", true),
];

/// The length of a window.
const WINDOW: Micros = 5 * SECOND;

/// Returns a plan with three proxy pods under load. Requests stop 1.5 s into the last window, so that all finish before
/// the run ends.
fn fleet(seed: u64, rng: &mut Rng) -> Plan {
    let mut plan = base_plan(seed, rng, 3, WINDOW / SECOND);
    plan.clock_range_ms = 0;
    plan.drift_ppm = 0;
    plan.workload.shape = rng.pick(&[Shape::Uniform, Shape::Uniform, Shape::Zipf]);
    plan.workload.costs = Costs::Llm { scale: 0.1 };
    let load = rng.pick(&[0.8, 1.5, 3.0]);
    set_load(&mut plan, 20.0, load);
    plan.workload.hold = (SECOND / 20, 3 * SECOND / 2);
    plan.wait = Duration::from_millis(rng.pick(&[20, 200]));
    let edge = 30 * SECOND - plan.phase;
    plan.end = edge - SECOND / 10;
    plan.storm = plan.end;
    plan.drain = 20 * SECOND;
    plan.http = Some(Http {
        upstreams: 1,
        streams: 0.5,
        before_first: 0.5,
        stalls: 0.0,
        hangs: 0.0,
        lag: 300_000,
        linger: Duration::from_millis(500),
        drain: Duration::from_secs(5),
        first_byte: Duration::from_secs(2),
        idle: Duration::from_secs(1),
        connect_delay: Duration::ZERO,
        quiet_from: edge - WINDOW + 3 * SECOND / 2,
        upstream_fails: false,
        provider: None,
        loads: Vec::new(),
        judges_recovery: false,
    });
    pods(plan)
}

/// Edits the plan's HTTP settings.
fn edit_http(plan: &mut Plan, change: impl FnOnce(&mut Http)) {
    if let Some(http) = &mut plan.http {
        change(http);
    }
}

fn healthy(seed: u64) -> Plan {
    fleet(seed, &mut Rng::stream(seed, "pods-http"))
}

fn cut(seed: u64) -> Plan {
    let mut rng = Rng::stream(seed, "pods-http-cut");
    let mut plan = fleet(seed, &mut rng);
    plan.workload.hold = (SECOND, 3 * SECOND);
    plan.workload.cancelled = 0.4;
    // In half of the seeds all requests are streams, and clients disconnect only in mid-stream. Charges are then close
    // to the real usage, so the checks notice a stream that is charged too little. In other cases the overestimated
    // prompt hides that.
    let streams_only = seed.is_multiple_of(2);
    if streams_only {
        plan.workload.costs = Costs::Llm { scale: 1.0 };
        set_load(&mut plan, 15.0, 1.5);
    } else {
        plan.workload.impatient = 0.1;
        plan.workload.unsettled = 0.1;
    }
    edit_http(&mut plan, |http| {
        http.streams = if streams_only { 1.0 } else { 0.8 };
        http.before_first = if streams_only { 0.01 } else { 0.5 };
        http.first_byte = Duration::from_secs(4);
    });
    plan
}

fn slow(seed: u64) -> Plan {
    let mut rng = Rng::stream(seed, "pods-http-slow");
    let mut plan = fleet(seed, &mut rng);
    plan.workload.hold = (SECOND / 2, 6 * SECOND);
    edit_http(&mut plan, |http| {
        http.stalls = 0.2;
        http.hangs = 0.1;
        // The fake upstream sends chunks more often than this idle timeout, so only a deliberate stall triggers it.
        http.idle = Duration::from_millis(800);
        http.upstream_fails = true;
        http.quiet_from -= WINDOW;
    });
    plan
}

fn slow_connect(seed: u64) -> Plan {
    let mut rng = Rng::stream(seed, "pods-http-connect");
    let mut plan = fleet(seed, &mut rng);
    // Keep the load below the limit, so that requests are still admitted at the end of a window.
    set_load(&mut plan, 20.0, 0.6);
    edit_http(&mut plan, |http| {
        http.connect_delay = Duration::from_millis(rng.pick(&[300, 600, 900]));
        http.first_byte = Duration::from_secs(4);
        http.quiet_from -= SECOND;
    });
    plan
}

fn drain(seed: u64) -> Plan {
    let mut rng = Rng::stream(seed, "pods-http-drain");
    let mut plan = fleet(seed, &mut rng);
    // An average request takes 20% of a pod's share, so many requests have to queue for quota.
    let load = rng.pick(&[1.5, 3.0]);
    set_load(&mut plan, 5.0, load);
    plan.wait = Duration::from_millis(rng.pick(&[300, 800]));
    plan.network.delay = (20_000, 80_000);
    plan.workload.hold = (SECOND / 10, 3 * SECOND);
    // Stop sending early enough for the last request to finish, even if it queues for all of `wait` and then gets the
    // slowest response.
    let longest = plan.wait.as_micros() as Micros + plan.workload.hold.1 + SECOND / 10;
    let quiet_from = plan.end - longest;
    edit_http(&mut plan, |http| {
        http.first_byte = Duration::from_secs(4);
        http.idle = Duration::from_secs(4);
        http.quiet_from = quiet_from;
    });
    for slot in 0..plan.slots {
        let when = rng.between(7 * SECOND, 18 * SECOND);
        plan.faults.push(at(when, Fault::Replace { slot, same_slot: true }));
    }
    plan
}

fn split(seed: u64) -> Plan {
    let mut rng = Rng::stream(seed, "pods-http-split");
    let mut plan = fleet(seed, &mut rng);
    let from = rng.between(6, 12) * SECOND;
    let fault = Fault::Split { ways: rng.between(2, 3) as usize, salt: rng.next() };
    plan.faults.push(Scheduled { at: from, until: from + rng.between(2, 7) * SECOND, fault });
    plan.faults.push(Scheduled { at: 5 * SECOND, until: 20 * SECOND, fault: Fault::Loss(rng.pick(&[0.1, 0.3])) });
    plan
}

/// Returns a plan with an overloaded fixed window or bucket, and faults within the conditions of docs/guarantees.md.
fn never_exceed(seed: u64) -> Plan {
    let mut rng = Rng::stream(seed, "pods-http-never");
    let mut plan = fleet(seed, &mut rng);
    plan.preset = Some(Preset::NeverExceed);
    plan.workload.costs = Costs::Close { scale: 0.3 };
    plan.workload.hold = (SECOND / 20, rng.pick(&[SECOND / 5, 3 * SECOND / 2]));
    plan.workload.cancelled = rng.pick(&[0.0, 0.1]);
    set_load(&mut plan, 8.0, 3.0);
    if seed.is_multiple_of(2) {
        plan.quotas[0] = provider_bucket::enforced(plan.quotas[0]);
    }
    // A clock's error and the transit time are together within `edge`.
    plan.clock_range_ms = 15;
    plan.settings.directory = rng.pick(&[Directory::Static, Directory::Name, Directory::Name]);
    plan.settings.patience = Duration::from_secs(4);
    plan.end = 65 * SECOND;
    plan.storm = plan.end;
    edit_http(&mut plan, |http| http.quiet_from = 62 * SECOND);

    let same_slot = !plan.uses_headless_service();
    let slot = rng.index(plan.slots);
    let from = rng.between(12 * SECOND, 25 * SECOND);
    let lasting = [
        (0.6, Fault::Split { ways: 2, salt: rng.next() }),
        (0.2, Fault::OneWay { from: slot, to: (slot + 1) % plan.slots }),
        (0.3, Fault::Loss(0.2)),
        (0.3, Fault::Replay(0.1)),
        (if same_slot { 0.0 } else { 0.6 }, Fault::Scale { to: plan.slots + 1 }),
    ];
    for (chance, fault) in lasting {
        let at = from + rng.below(2 * SECOND);
        let until = at + rng.between(20, 35) * SECOND;
        plan.faults.extend(rng.chance(chance).then_some(Scheduled { at, until, fault }));
    }
    let sudden = [
        (0.5, Fault::AllDie { down: rng.between(SECOND / 10, SECOND) }),
        (0.4, Fault::Crash { slot, down: rng.pick(&[None, Some(SECOND / 5), Some(3 * SECOND)]), same_slot }),
        (0.3, Fault::Rolling { pause: SECOND, same_slot }),
    ];
    for (chance, fault) in sudden {
        let when = rng.between(12 * SECOND, 55 * SECOND);
        plan.faults.extend(rng.chance(chance).then_some(at(when, fault)));
    }
    plan
}

/// Returns a plan for both rules of the judge: a restart or a rollout, and then a pod that is cut off or lost.
fn outages(seed: u64, preset: Preset) -> Plan {
    let mut rng = Rng::stream(seed, "pods-http-outages");
    let mut plan = fleet(seed, &mut rng);
    let directory = rng.pick(&[Directory::Static, Directory::Name]);
    plan.preset = Some(preset);
    plan.slots = rng.pick(&[2, 3, 3, 3]);
    // A stream of its own leaves the plans of the smaller fleets as they are.
    plan.slots = Rng::stream(seed, "larger fleets").pick(&[plan.slots, plan.slots, plan.slots, 4, 5]);
    plan.workload.shape = rng.pick(&[Shape::Uniform, Shape::Zipf, Shape::One]);
    plan.clock_range_ms = 15;
    // The second rule needs a wait of two round trips, and one takes up to 20 ms with turmoil's steps of 5 ms.
    plan.wait = rng.pick(&[Duration::from_millis(200), preset.policy().wait]);
    set_judged_limit(&mut plan, &mut rng);

    // With `never_exceed`, new pods wait until vanished ones are confirmed dead. By default that outlasts a run.
    plan.settings = RosterSettings { directory, ..RosterSettings::default() };
    if preset == Preset::NeverExceed {
        plan.settings.absent_for = Duration::from_secs(10);
    }

    let same_slot = !plan.uses_headless_service();
    let slot = rng.index(plan.slots);
    let restarts = [
        Fault::Rolling { pause: 2 * SECOND, same_slot },
        Fault::Crash { slot, down: Some(rng.between(SECOND / 5, 3 * SECOND)), same_slot: true },
        Fault::AllDie { down: rng.between(SECOND / 10, SECOND) },
    ];
    let restart_at = rng.between(3 * SECOND, 12 * SECOND);
    let restart = restarts[rng.index(restarts.len())].clone();

    // The pod that fails must be at an address that is still in use.
    let has_new_addresses = match restart {
        Fault::Rolling { .. } => !same_slot,
        Fault::AllDie { down } => !same_slot && down.is_multiple_of(2),
        _ => false,
    };
    let first_slot = if has_new_addresses { plan.slots } else { 0 };
    plan.faults.push(at(restart_at, restart));

    let slot = first_slot + rng.index(plan.slots);
    let from = restart_at + rng.between(8 * SECOND, 14 * SECOND);
    let until = from + rng.between(15 * SECOND, 35 * SECOND);
    if rng.chance(0.4) {
        plan.faults.push(at(from, Fault::Crash { slot, down: None, same_slot }));
    } else {
        let group = (0..plan.slots / 2).map(|next| first_slot + (slot - first_slot + next) % plan.slots);
        plan.faults.push(Scheduled { at: from, until, fault: Fault::CutOff { slots: group.collect() } });
        let crash = Fault::Crash { slot: first_slot + rng.index(plan.slots), down: Some(SECOND), same_slot: true };
        let crash_at = rng.between(from, until);
        plan.faults.extend(rng.chance(0.25).then_some(at(crash_at, crash)));
    }

    // At 0.8, the traffic fits the limit but not the survivors' shares. Overload spans the end of a cut, and returns
    // once the pods must have recovered. It then asks for more than a whole window.
    let fitting = rng.pick(&[0.3, 0.8, 0.8]);
    let loads = vec![
        Load { from: 0, factor: fitting },
        Load { from: rng.between(from, until), factor: 2.5 },
        Load { from: until + 3 * SECOND, factor: fitting },
        Load { from: until + 10 * SECOND, factor: 6.0 },
    ];
    let quiet_from = until + 22 * SECOND;
    plan.end = quiet_from + plan.wait.as_micros() as Micros + 2 * SECOND;
    plan.storm = plan.end;
    edit_http(&mut plan, |http| {
        http.loads = loads;
        http.judges_recovery = true;
        http.quiet_from = quiet_from;
        http.drain = Duration::from_secs(10);
    });
    pods(plan)
}

/// Draws a fixed window, a bucket or a day, and sets a request rate that just uses it up.
fn set_judged_limit(plan: &mut Plan, rng: &mut Rng) {
    // A takeover matters only in a window that outlasts it. `never_exceed` promises only windows that begin in calm.
    let is_whole_limit = plan.preset == Some(Preset::WholeLimit);
    let window_s = if is_whole_limit { rng.pick(&[30, 60]) } else { 10 };
    plan.quotas[0] = Quota::tokens(1).per(Duration::from_secs(window_s));
    plan.phase = rng.below(window_s * SECOND);

    // Such a request reserves its bound with either preset, and uses 98% of it.
    plan.workload.costs = Costs::Flat { tokens: 1_000 };
    set_load(plan, 30.0, 1.0);

    let quota = plan.quotas[0];
    plan.quotas[0] = match rng.below(3) {
        0 => provider_bucket::enforced(quota),
        // Runs start at 08:00, when half of a day is released. That half lasts for a minute.
        1 if is_whole_limit => Quota::tokens(quota.amount() * 120 / window_s).per_day(Zone::UTC),
        _ => quota,
    };
}

fn upstream(seed: u64) -> Plan {
    let mut rng = Rng::stream(seed, "pods-http-upstream");
    let mut plan = fleet(seed, &mut rng);
    edit_http(&mut plan, |http| {
        http.upstreams = 2;
        http.upstream_fails = true;
        http.quiet_from -= WINDOW;
    });
    let fault = match rng.below(4) {
        0 => Fault::UpstreamAway { upstream: 0, only_responses: false },
        1 => Fault::UpstreamAway { upstream: 0, only_responses: true },
        _ => Fault::UpstreamFails { upstream: 0, with: rng.pick(&["429", "503", "529"]) },
    };
    // New pods send nothing upstream before their first window, which starts at least 6 s after they do.
    let first_window = (plan.phase + 7 * SECOND).next_multiple_of(WINDOW) - plan.phase;
    let from = first_window + rng.below(3 * SECOND);
    plan.faults.push(Scheduled { at: from, until: from + rng.between(2, 8) * SECOND, fault });
    plan
}

/// Returns a plan whose upstream imitates a real provider's rate limiting, chosen by the seed. The load is three times
/// the limit for 8 or 24 minutes, measured from minute 4 on. In odd seeds, a provider that reports its limit in its
/// responses lowers it during the run.
fn provider(seed: u64) -> Plan {
    let mut rng = Rng::stream(seed, "pods-http-provider");
    let mut plan = fleet(seed, &mut rng);
    let (name, refills) = PROVIDERS[seed as usize % PROVIDERS.len()];
    // Azure may enforce its limit with windows or with a token bucket, so test both.
    let (rule, refills) = if name == "azure" && seed % 28 >= 14 { ("azure-bucket", true) } else { (name, refills) };
    plan.quotas = vec![Quota::tokens(1).per_minute()];
    set_load(&mut plan, 100.0, 3.0);
    plan.workload.shape = Shape::Uniform;
    plan.wait = Duration::from_millis(20);
    plan.phase = 0;
    // If a provider does not report its limit, pods probe for more about every 8 minutes, and the provider then rejects
    // a request or two. Such runs are longer and may have more rejections.
    let reports_limit = !["vertex", "bedrock"].contains(&name);
    plan.end = if reports_limit { 480 } else { 1_440 } * SECOND;
    plan.storm = plan.end;
    let promise = (if refills { 0.9 } else { 0.95 }, if reports_limit { 0.001 } else { 0.0015 });
    let lowered = (reports_limit && seed % 2 == 1).then_some((150 * SECOND, 0.7));
    let provider = Provider { name, rule, outside_usage: 0.3, lowered, measure_from: 240 * SECOND, promise };
    let end = plan.end;
    edit_http(&mut plan, |http| {
        http.quiet_from = end - 5 * SECOND;
        http.first_byte = Duration::from_secs(4);
        http.idle = Duration::from_secs(4);
        http.before_first = 0.2;
        http.provider = Some(provider);
    });
    plan
}
