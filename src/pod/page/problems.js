// The problems and dry runs at the top of the page.

// Groups items by a text, in the order of their first appearance.
function groupedBy(items, keyOf) {
  const groups = new Map();
  for (const item of items) {
    if (!groups.has(keyOf(item))) groups.set(keyOf(item), []);
    groups.get(keyOf(item)).push(item);
  }
  return [...groups.values()];
}

const linesOf = (text) => text?.split("\n") ?? [];
const sum = (items, field) => items.reduce((total, item) => total + item[field], 0);

function upstreamsOf(status, group) {
  const names = limitNames(status, group.map((one) => one.deployment));
  return group.length > 1 ? `The upstreams of ${names}` : `The upstream of ${names}`;
}

// The problems that make requests fail now.
function* outages(status) {
  if (status.declared_gone) yield { what: "This pod was declared dead and gets no share of the limits.", advice: "Restart it." };
  for (const { why, resolve } of status.closed ?? []) yield { what: `${why}.`, advice: `To open it now, ${resolve}.` };
  for (const problem of linesOf(status.credentials_failing)) yield { what: `A credential refresh failed on this pod: ${problem}` };

  const causeOf = (one) => one.why ?? (one.status ? `status ${one.status}` : one.outcome);
  for (const group of groupedBy(status.upstreams, causeOf)) {
    const state = group.length > 1 ? "are failing on this pod" : `is failing (${grouped(group[0].in_a_row)} in a row on this pod)`;
    yield { what: `${upstreamsOf(status, group)} ${state}: ${causeOf(group[0])}.` };
  }
  for (const group of groupedBy(status.rejecting_upstreams ?? [], (one) => one.status)) {
    yield {
      what: `${upstreamsOf(status, group)} rejected the last ${grouped(sum(group, "in_a_row"))} requests on this pod, most recently with status ${group[0].status}.`,
      advice: [404, 405].includes(group[0].status)
        ? "Check that upstream ends in the API's base path, such as /v1, and that the provider has this model."
        : "The clients get the upstream's error, which says whether their requests or the deployment are wrong.",
    };
  }

  for (const budget of status.dry_run ? [] : status.budgets ?? []) {
    const spent = budget.limits.filter((limit) => !limit.observed && limit.used - (limit.reserved ?? 0) >= limit.limit);
    if (!spent.length) continue;
    const resetsInMs = Math.max(...spent.map((limit) => limit.resets_in_ms));
    yield {
      what: `The budget of ${budgetName(status, budget)} is used up, so requests to ${limitNames(status, budget.deployments ?? [budget.name])} are rejected.`,
      advice: `It resets in ${duration(resetsInMs)}. To serve requests sooner, raise the budget, or lower its usage with quotum budget.`,
    };
  }
}

// Each silent pod gets one line, however many limits it affects. `isReclaimed` selects those whose share is in use.
function* silentPods(status, isReclaimed) {
  for (const group of groupedBy([...status.silent, ...status.blocked], (one) => one.who)) {
    if (status.reclaimed.includes(group[0].who) !== isReclaimed) continue;
    const name = podName(status, group[0].who);

    // A reclaimed share blocks nothing, except for this pod's share of budgets.
    const details = group.filter((one, index) => !index || !isReclaimed || one.kind === "no_budget_share");
    const what = [...new Set(details.map((one) => one.why))].map((why, index) => `${index ? capitalized(why) : why}.`).join(" ");
    yield { what: what.startsWith(name) ? what : `${name}: ${what}`, advice: capitalized(group[0].resolve) };
  }
}

// The problems of the pods' configuration.
function* fleetProblems(status) {
  for (const { problem } of status.sites ?? []) if (problem) yield { what: `${problem.why}.`, advice: capitalized(problem.resolve) };
  for (const other of status.duplicate_node) yield { what: `Replica ${other} is also named ${status.node}.`, advice: "Give each pod a unique name." };

  const mismatches = status.limits.flatMap((limit) => limit.mismatches.map((other) => ({ ...other, id: limit.limit_id })));
  const idsOf = (group) => [...new Set(group.map((one) => one.id))];
  const byPeer = groupedBy(mismatches, (one) => one.peer);
  for (const peers of groupedBy(byPeer, (group) => JSON.stringify(group.map(({ id, theirs }) => [id, theirs])))) {
    const pods = `${someOf(peers.map(([one]) => podName(status, one.peer)))} ${peers.length > 1 ? "have" : "has"}`;
    const [group] = peers, limits = limitNames(status, idsOf(group));
    yield {
      what: group.length > 1 ? `${pods} different limits for ${limits}.` : `${pods} a different limit for ${limits}: ${readableQuota(group[0].theirs)}.`,
      advice: "Give all pods the same configuration.",
    };
  }
}

// The problems of this pod's own files and connections.
function* podProblems(status) {
  for (const { issuer, failing } of status.issuers ?? [])
    if (failing) yield { what: `This pod cannot fetch the signing keys of the issuer ${issuer}: ${failing}` };
  for (const problem of linesOf(status.config_refused))
    yield { what: `This pod rejected a file or rule: ${problem}`, advice: "Its last valid version, if any, stays in effect. The pod's log has the details." };
  if (status.usage_log?.failing) yield { what: `Usage is not being saved on this pod: ${status.usage_log.failing}.` };
}

// The problems under which requests are still served.
function* warnings(status) {
  yield* silentPods(status, true);
  for (const { why, resolve } of status.unusable ?? []) yield { what: `${why}.`, advice: `${capitalized(resolve)}.` };
  for (const group of groupedBy(status.failing_lookups ?? [], (one) => one.why)) {
    yield {
      what: `DNS lookups of ${someOf(group.map((one) => one.host))} are failing on this pod: ${group[0].why}.`,
      advice: "The last addresses are used until they are an hour old. Check your DNS servers.",
    };
  }
  const fallback = status.discovery_fallback;
  if (fallback) yield { what: `Peer discovery is degraded: ${fallback.why}.`, advice: `${capitalized(fallback.meanwhile)}. ${capitalized(fallback.resolve)}` };
  if (status.usage_log?.damaged_blocks) yield { what: `usage.log was damaged at startup (blocks skipped: ${status.usage_log.damaged_blocks}).`, advice: "Check the disk." };

  for (const group of groupedBy(status.unmetered ?? [], (one) => one.path)) {
    yield {
      what: `${group[0].path} at ${limitNames(status, group.map((one) => one.deployment))} reported no usage for ${plural(sum(group, "responses"), "request")} on this pod.`,
      advice: "Their tokens are unknown, so the limit may be exceeded or underused.",
    };
  }
  const held = [...status.held_by_bounds ?? []].sort((a, b) => b.requests - a.requests);
  if (held.length) {
    yield {
      what: `Reservations held back ${plural(sum(held, "requests"), "request")} of ${someOf(held.map(({ each, who }) => `${each} ${who}`))} on this pod, although the token limit was not used up.`,
      advice: "To reserve less, write overruns: repay in the callers file (in LiteLLM, QUOTUM_OVERRUNS=repay).",
    };
  }

  for (const { why, resolve } of status.hints ?? []) yield { what: `${capitalized(why)}.`, advice: `${capitalized(resolve)}.` };
}

// Sets off each command in the advice, so that it is easy to copy.
const withCommands = (advice) => advice.split(/(?<=run:? )(quotum forget \S*[^\s.])/).map((text, index) => (index % 2 ? element("code", {}, text) : text));

function showProblems(status) {
  const severe = [...outages(status), ...silentPods(status, false), ...podProblems(status), ...fleetProblems(status)];
  const [shown, more] = shortened("problems", [...severe, ...warnings(status)], 5);
  const item = ({ what, advice }, index) => element("li", index < severe.length ? {} : { class: "mild" },
    line("", withNames(status, what)), advice && line("small soft", withCommands(withNames(status, advice))));
  update("problems", shown.map(item), more && element("li", { class: "plain" }, more));
}

function dryRunLimit(status, { deployment, each, limit }) {
  const names = { rate: "tokens or requests", parallel_requests: "requests in flight", blocked: "any request, because it is 0 or has an invalid setting", "usd, no price": "dollars, for lack of a price" };
  return `the limit of ${each ? `each ${each}` : limitName(status, deployment)} on ${names[limit] ?? words(limit).replace(/^usd/, "dollars")}`;
}

function showDryRuns(status) {
  const [shown, more] = shortened("dry runs", (status.would_refuse ?? []).filter((one) => one.count).sort((a, b) => b.count - a.count), 3);
  const item = (one) => element("li", {},
    line("", dryRunTag(), ` ${plural(one.count, "request")} would have been rejected by ${dryRunLimit(status, one)}.`),
    line("small soft", "Counted on this pod since it started.", one.callers && ` Most affected: ${one.callers.slice(0, 5).map(({ who, count }) => `${who} (${grouped(count)})`).join(", ")}`));
  const notice = status.dry_run && element("li", {},
    line("", dryRunTag(), " QUOTUM_DRY_RUN is set on this pod, so no limit rejects a request."),
    line("small soft", status.pod && status.caller_kinds && "LiteLLM's own limits still apply. ", "To enforce the limits, restart the pods without that variable."));
  update("dry-runs", notice, shown.map(item), more && element("li", { class: "plain" }, more));
}
