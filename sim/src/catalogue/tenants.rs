//! Generator of the scenario `tenants`: a whole configuration, its reloads, and the behaviour of tenants and upstreams.
//!
//! Every setting and every trait of a misbehaving client is drawn independently, so that unforeseen combinations come
//! up. Do not add a case that is written for one bug.

use std::time::Duration;

use quotum::Unit;
use quotum::ledger::FirstWindow;

use super::base_plan;
use super::pods::pods;
use crate::overruns::Overruns;
use crate::provider_bucket::PROVIDERS;
use crate::rng::Rng;
use crate::scenario::Plan;
use crate::tenants::{
    ALIAS, Api, Credential, Deployment, Limit, MODEL, Outage, Request, Rule, SECOND_MODEL, SMALL_MAX_BODY, Script,
    Setup, Tenant, Version,
};

/// Start of the traffic, in ms.
const START: u64 = 1_000;

/// How long an ordinary client waits for its response, in ms.
const PATIENCE: u64 = 12_000;

/// The size of a `tenants` run: its pods, typical limits and duration.
#[derive(Clone, Copy, Debug)]
struct Scale {
    pods: usize,
    /// The typical window of per-caller limits in ms, and the typical amounts per window.
    window: u64,
    tokens: u64,
    requests: u64,
    /// End of the traffic, in ms.
    end: u64,
}

pub(super) fn draw(seed: u64) -> Plan {
    let rng = &mut Rng::stream(seed, "tenants");
    let window = rng.pick(&[2_000, 2_000, 3_000, 4_000, 60_000]);
    let scale = Scale {
        pods: rng.pick(&[1, 2, 3]),
        window,
        tokens: rng.pick(&[4_000, 10_000, 20_000]),
        requests: rng.pick(&[6, 12, 30]),
        end: START + (3 * window).min(7_000),
    };
    let mut plan = base(seed, rng, scale);

    plan.preset = crate::preset::draw("tenants", seed);
    let mut setup = setup(rng, scale, Overruns::draw(seed));
    if plan.preset.is_some() {
        use_preset(&mut Rng::stream(seed, "provider"), scale, &mut setup);
    }
    let mut requests = Vec::new();
    for (number, tenant) in setup.tenants.iter().enumerate() {
        let rng = &mut Rng::stream(seed, &format!("tenant {number}"));
        if tenant.behaves {
            requests.extend(steady(rng, scale, number));
        } else {
            (0..rng.between(1, 4)).for_each(|_| requests.extend(episode(rng, scale, &setup, number)));
        }
    }
    requests.sort_by_key(|request| request.at);
    let outages = (0..rng.pick(&[0, 0, 0, 1, 2])).map(|_| outage(rng, scale, &setup)).collect();
    let addresses = rng.pick(&[1, 3]);
    plan.tenants = Some(Script { versions: versions(rng, scale, setup), requests, outages, addresses });
    plan
}

/// Draws a run of ten windows, in which one tenant runs up a debt of several windows and then keeps sending too much.
pub(super) fn draw_debts(seed: u64) -> Plan {
    let rng = &mut Rng::stream(seed, "debts");
    let window = 2_000;
    let tokens = rng.pick(&[4_000, 10_000]);
    let scale = Scale { pods: rng.pick(&[1, 2, 3]), window, tokens, requests: 30, end: START + 10 * window };
    let mut plan = base(seed, rng, scale);

    let overruns = Overruns::draw(seed);
    let mut setup = setup(rng, scale, overruns);
    let unit = rng.pick(&[Unit::Tokens, Unit::OutputTokens]);
    let parts = rng.chance(0.1).then_some(2);
    let limit = Limit { unit, amount: tokens * parts.map_or(1, |parts| parts + 1), window, parts };
    setup.rules = vec![Rule { each: &["user"], limits: vec![limit] }];
    plan.preset = crate::preset::draw("tenants-debts", seed);
    if plan.preset.is_some() {
        use_preset(rng, scale, &mut setup);
    }
    // Either of these settings would prevent a deep debt.
    for deployment in &mut setup.deployments {
        deployment.reserve = "auto";
        deployment.tight = None;
    }

    let debtor = setup.tenants.len() - 1;
    setup.tenants[debtor].own.clear();
    let mut requests = steady(rng, scale, 0);
    requests.extend(indebted(rng, scale, debtor));
    requests.sort_by_key(|request| request.at);

    let mut versions = vec![Version { loaded: vec![0; scale.pods], setup: setup.clone(), invalid: None }];
    let mut at = START;
    for _ in 0..rng.pick(&[0, 1, 1, 2, 3]) {
        at += rng.between(window / 2, 3 * window);
        let limit = &mut setup.rules[0].limits[0];
        limit.amount = limit.amount * rng.pick(&[50, 150, 200, 300]) / 100;
        let loaded = (0..scale.pods).map(|_| at + rng.below(400)).collect();
        versions.push(Version { loaded, setup: setup.clone(), invalid: None });
    }
    Plan { tenants: Some(Script { versions, requests, outages: Vec::new(), addresses: 1 }), ..plan }
}

fn base(seed: u64, rng: &mut Rng, scale: Scale) -> Plan {
    let mut plan = pods(base_plan(seed, rng, scale.pods, 60));
    plan.phase -= plan.phase % 1_000;
    plan.end = scale.end * 1_000;
    plan.interval = Duration::from_millis(rng.pick(&[100, 250]));
    plan.settings.first_window = FirstWindow::Admit;
    plan
}

fn setup(rng: &mut Rng, scale: Scale, overruns: Overruns) -> Setup {
    let reserve = rng.pick(&["auto", "auto", "bound"]);
    let mut models = vec![MODEL; rng.pick(&[1, 1, 2])];
    models.push(SECOND_MODEL);
    let mut deployments: Vec<Deployment> = models.iter().map(|model| deployment(rng, scale, model, reserve)).collect();
    deployments[0].falls_back = rng.chance(0.3);

    let mut rules = Vec::new();
    let labels: [(&[&str], f64, u64); 5] = [
        (&["key"], 0.8, 1),
        (&["user"], 0.4, 1),
        (&["team"], 0.3, 2),
        (&["key", "model"], 0.1, 1),
        (&["team", "model"], 0.15, 2),
    ];
    for (each, chance, factor) in labels {
        if rng.chance(chance) {
            rules.push(Rule { each, limits: limits(rng, scale, factor) });
        }
    }
    if rules.is_empty() {
        rules.push(Rule { each: &["user"], limits: limits(rng, scale, 1) });
    }

    let (behaving, misbehaving) = (rng.between(1, 2) as usize, rng.pick(&[1, 1, 2, 3]));
    let behind_gateway = rng.pick(&[0.0, 0.0, 0.0, 0.5, 1.0]);
    let tenant = |number: usize| {
        let is_behind_gateway = rng.chance(behind_gateway);
        let factor = rng.between(1, 2);
        Tenant {
            team: if rng.chance(0.2) { 0 } else { number },
            class: rng.pick(&["prod", "batch", "other"]),
            is_behind_gateway,
            is_listed: !is_behind_gateway && rng.chance(0.95),
            own: if !is_behind_gateway && rng.chance(0.2) { limits(rng, scale, factor) } else { Vec::new() },
            behaves: number < behaving,
        }
    };
    let tenants = (0..behaving + misbehaving).map(tenant).collect();
    Setup {
        deployments,
        has_preset: false,
        overruns,
        rules,
        tenants,
        has_gateway: behind_gateway > 0.0,
        default_max_tokens: scale.tokens / 20,
        has_little_memory: rng.chance(0.2),
    }
}

/// Gives every deployment a provider's bucket, and half of them one that the traffic can empty.
fn use_preset(rng: &mut Rng, scale: Scale, setup: &mut Setup) {
    setup.has_preset = true;
    setup.overruns = Overruns::Repay;
    for deployment in &mut setup.deployments {
        let (unit, usual) = rng.pick(&[(Unit::Tokens, scale.tokens), (Unit::Requests, scale.requests)]);
        let limit = Limit { unit, amount: usual * rng.pick(&[1, 2, 5]), window: scale.window, parts: None };
        deployment.tight = rng.chance(0.5).then_some(limit);
        deployment.provider = rng.pick(&PROVIDERS);
        deployment.reserve = if rng.chance(0.05) { "bound" } else { "auto" };
    }
}

fn deployment(rng: &mut Rng, scale: Scale, model: &'static str, reserve: &'static str) -> Deployment {
    let tight = rng.chance(0.3).then(|| {
        let (unit, usual) = rng.pick(&[(Unit::Tokens, scale.tokens), (Unit::Requests, scale.requests)]);
        Limit { unit, amount: usual * rng.between(3, 10), window: scale.window, parts: None }
    });
    let providers = ["openai", "azure", "azure-ptu", "anthropic", "bedrock", "vertex", "groq"];
    Deployment {
        model,
        order: rng.between(1, 2),
        // Give a reachable (`tight`) limit only the provider "none". The checks can compute its remaining capacity only
        // if it is charged actual usage, without a provider's counting rules.
        provider: if tight.is_none() && rng.chance(0.6) { rng.pick(&providers) } else { "none" },
        reserve: if rng.chance(0.1) { rng.pick(&["auto", "bound", "learned"]) } else { reserve },
        tight,
        classes: rng.pick(&[None, None, Some("{ prod: 7, batch: 3 }"), Some("{ prod: 1, batch: 0 }")]),
        wait: rng.pick(&[0, 500, 2_000]),
        retries: rng.pick(&[0, 0, 1, 2]),
        falls_back: false,
        allowed_failures: rng.chance(0.15).then(|| rng.between(0, 3)),
        cooldown: rng.chance(0.2).then(|| rng.between(1, 3) * 1_000),
    }
}

fn limits(rng: &mut Rng, scale: Scale, factor: u64) -> Vec<Limit> {
    use Unit::{InputTokens, OutputTokens, Requests, Tokens};
    let both: &[Unit] = &[Tokens, Requests];
    let units = rng.pick(&[&[Tokens][..], &[Tokens], &[Requests], both, both, &[InputTokens, OutputTokens]]);
    let limit = |unit: &Unit| {
        let usual = if *unit == Requests { scale.requests } else { scale.tokens };
        let parts = rng.chance(0.1).then_some(if scale.window == 3_000 { 3 } else { 2 });
        Limit { unit: *unit, amount: usual * factor * parts.unwrap_or(1), window: scale.window, parts }
    };
    units.iter().map(limit).collect()
}

fn versions(rng: &mut Rng, scale: Scale, mut setup: Setup) -> Vec<Version> {
    let mut versions = vec![Version { loaded: vec![0; scale.pods], setup: setup.clone(), invalid: None }];
    let mut at = START;
    for _ in 0..rng.pick(&[0, 0, 1, 2, 3]) {
        at += rng.between(500, (scale.end - START) / 2);
        let invalid = rng.chance(0.2).then(|| rng.pick(&["", "# keys\n", "keys: [{ sha256: 12"]));
        if invalid.is_none() {
            edit(rng, &mut setup);
        }
        let loaded = (0..scale.pods).map(|_| at + rng.below(400)).collect();
        versions.push(Version { loaded, setup: setup.clone(), invalid });
    }
    versions
}

/// Makes one random configuration change, such as resizing a limit or revoking an API key.
fn edit(rng: &mut Rng, setup: &mut Setup) {
    let (tenant, rule) = (rng.index(setup.tenants.len()), rng.index(setup.rules.len()));
    let deployment = rng.index(setup.deployments.len());
    let halves = rng.pick(&[1, 4]);
    let resize = |limit: &mut Limit| limit.amount = (limit.amount * halves / 2).max(4);
    match rng.below(10) {
        0..=2 => setup.rules[rule].limits.iter_mut().for_each(resize),
        3..=5 => setup.tenants[tenant].is_listed ^= !setup.tenants[tenant].is_behind_gateway,
        6 => setup.deployments[deployment].tight.iter_mut().for_each(resize),
        7 => setup.deployments[deployment].retries = rng.below(3),
        8 => setup.has_gateway ^= true,
        _ => {
            setup.has_gateway = false;
            setup.tenants.iter_mut().for_each(|tenant| tenant.is_listed = false);
        }
    }
}

fn outage(rng: &mut Rng, scale: Scale, setup: &Setup) -> Outage {
    let from = rng.between(START, scale.end);
    Outage {
        deployment: rng.index(setup.deployments.len()),
        from,
        until: from + rng.between(200, 2_000),
        status: rng.pick(&[None, Some(429), Some(500), Some(503)]),
    }
}

/// Returns a small, valid request.
fn ordinary(rng: &mut Rng, scale: Scale, tenant: usize) -> Request {
    let prompt_bytes = rng.between(20, scale.tokens / 20);
    let output = rng.between(5, scale.tokens / 40);
    Request {
        at: START,
        pod: rng.index(scale.pods),
        tenant,
        credential: rng.pick(&[Credential::Bearer, Credential::ApiKeyHeader]),
        poses_as: None,
        api: rng.pick(&[Api::Chat, Api::Chat, Api::Messages]),
        model: rng.pick(&[MODEL, MODEL, MODEL, MODEL, ALIAS, SECOND_MODEL]),
        prompt_bytes,
        prompt_tokens: prompt_bytes / 4,
        max_tokens: Some(output * rng.between(1, 3)),
        choices: 1,
        output,
        streams: rng.chance(0.3),
        reasons: false,
        takes: rng.between(10, 80),
        provokes: None,
        upload_pause: 0,
        read_pause: 0,
        patience: PATIENCE,
    }
}

/// Returns the requests of a well-behaved tenant: one at a time, at a rate up to about its limits.
fn steady(rng: &mut Rng, scale: Scale, tenant: usize) -> Vec<Request> {
    let mut usual = ordinary(rng, scale, tenant);
    // Vary `max_tokens` as real clients do: a chat application sets none, and a coding agent sets it far above its
    // responses.
    usual.max_tokens = rng.pick(&[usual.max_tokens, None, Some(scale.tokens / 3)]);
    let (pause, moves) = (rng.between(100, 400), rng.chance(0.7));
    let mut requests = Vec::new();
    while usual.at < scale.end {
        let pod = if moves { rng.index(scale.pods) } else { usual.pod };
        requests.push(Request { pod, output: rng.between(usual.output / 2, usual.output), ..usual });
        usual.at += usual.takes + rng.between(pause / 2, pause);
    }
    requests
}

/// Returns a burst of long responses that use up to nine limits, and then three to eight limits in each window.
fn indebted(rng: &mut Rng, scale: Scale, tenant: usize) -> Vec<Request> {
    let usual = Request { max_tokens: None, ..ordinary(rng, scale, tenant) };
    let moves = rng.chance(0.5);
    let pod = |rng: &mut Rng| if moves { rng.index(scale.pods) } else { usual.pod };

    let mut requests = Vec::new();
    for number in 0..rng.between(4, 10) {
        let output = scale.tokens * rng.between(50, 90) / 100;
        requests.push(Request { at: START + number, pod: pod(rng), output, takes: 300, ..usual });
    }

    let output = scale.tokens * rng.pick(&[15, 25, 40]) / 100;
    for at in (START + 500..scale.end).step_by(scale.window as usize / 20) {
        requests.push(Request { at: at + rng.below(50), pod: pod(rng), output, ..usual });
    }
    requests
}

/// Returns a series of similar requests of a tenant that misbehaves in any combination of ways.
fn episode(rng: &mut Rng, scale: Scale, setup: &Setup, tenant: usize) -> Vec<Request> {
    use Credential::{Empty, Hash, Missing, Truncated};
    let mut usual = ordinary(rng, scale, tenant);
    usual.at = rng.between(START, scale.end - 1_000);
    usual.takes = rng.pick(&[usual.takes, 300, 1_500]);
    if rng.chance(0.6) {
        usual.output = scale.tokens * rng.pick(&[5, 10, 20, 45, 90]) / 100;
        usual.reasons = rng.chance(0.3);
    }
    usual.max_tokens = rng.pick(&[None, Some(usual.output), Some(usual.output), Some(usual.output * 2)]);
    if rng.chance(0.2) {
        let most = if setup.has_little_memory { SMALL_MAX_BODY - 200 } else { scale.tokens / 2 };
        usual.prompt_bytes = rng.between(most / 2, most);
        usual.prompt_tokens = usual.prompt_bytes / rng.pick(&[1, 4]);
    }
    if usual.api == Api::Chat && rng.chance(0.1) {
        usual.choices = rng.between(2, 4);
    }
    if rng.chance(0.1) {
        usual.api = Api::Mistyped;
    }
    if rng.chance(0.1) {
        usual.credential = rng.pick(&[Missing, Empty, Truncated, Hash]);
    }
    if !setup.tenants[tenant].is_behind_gateway && rng.chance(0.15) {
        usual.poses_as = Some(rng.index(setup.tenants.len()));
    }
    usual.provokes = rng.chance(0.3).then(|| rng.pick(&[400, 401, 403, 404, 429, 429, 500, 503]));
    if rng.chance(0.2) {
        usual.upload_pause = rng.between(100, 2_500);
    }
    if rng.chance(0.15) {
        usual.read_pause = rng.between(100, 2_500);
    }
    let (hangs_up, moves) = (rng.pick(&[0.0, 0.0, 0.0, 0.5, 1.0]), rng.chance(0.6));
    let (count, pause) = (rng.pick(&[1, 3, 10, 20, 40]), rng.pick(&[0, 5, 50, 200]));
    let mut requests = Vec::new();
    while requests.len() < count && usual.at < scale.end {
        let pod = if moves { rng.index(scale.pods) } else { usual.pod };
        let patience = if rng.chance(hangs_up) { rng.between(1, usual.upload_pause + usual.takes) } else { PATIENCE };
        requests.push(Request { pod, patience, ..usual });
        usual.at += rng.between(pause / 2, pause);
    }
    requests
}
