// The problems and dry runs at the top of the page.

// Returns a description and advice for each problem.
function problems(status) {
  const all = [];
  const nameOf = (id) => status.peers.find((peer) => peer.replica === id)?.node ?? (id === status.replica ? status.node : id);
  const linesOf = (text) => text?.split("\n") ?? [];
  if (status.declared_gone) all.push(["This pod was declared dead and gets no share of the limits.", "Restart it."]);
  for (const other of status.duplicate_node) all.push([`Replica ${other} is also named ${status.node}.`, "Give each pod a unique name."]);
  for (const { problem } of status.sites ?? []) if (problem) all.push([`${problem.why}.`, capitalized(problem.resolve)]);
  const isRepeated = ({ who }) => status.reclaimed.includes(who) && status.silent.some((other) => other.who === who);
  for (const { who, why, resolve } of [...status.blocked.filter((block) => !isRepeated(block)), ...status.silent])
    all.push([why.startsWith(nameOf(who)) ? `${why}.` : `${nameOf(who)}: ${why}.`, capitalized(resolve)]);
  for (const { why, resolve } of status.closed ?? []) all.push([`${why}.`, `To open it now, ${resolve}.`]);
  for (const { why, resolve } of status.unusable ?? []) all.push([`${why}.`, `${capitalized(resolve)}.`]);
  for (const { why, resolve } of [...(status.hints ?? []), ...(status.taken_over ?? [])])
    all.push([`${capitalized(why)}.`, `${capitalized(resolve)}.`]);
  for (const one of status.upstreams) {
    const why = one.why ?? (one.status ? `status ${one.status}` : one.outcome);
    all.push([`The upstream of ${one.deployment} is failing (${grouped(one.in_a_row)} in a row on this pod): ${why}.`]);
  }
  for (const one of status.rejecting_upstreams ?? [])
    all.push([
      `The upstream of ${one.deployment} has rejected the last ${grouped(one.in_a_row)} requests on this pod, most recently with status ${one.status}.`,
      [404, 405].includes(one.status)
        ? "Check that upstream ends in the API's base path, such as /v1, and that the provider has this model."
        : "The clients get the upstream's error, which says whether their requests or the deployment are wrong.",
    ]);
  for (const { host, why } of status.failing_lookups ?? [])
    all.push([`DNS lookups of ${host} are failing on this pod: ${why}.`, "Its last addresses are used until they are an hour old. Check your DNS servers."]);
  for (const { deployment, path, responses } of status.unmetered ?? [])
    all.push([`${path} at ${deployment} reported no usage for ${plural(responses, "request")} on this pod.`, "Their tokens are unknown, so the limit may be exceeded or underused."]);
  for (const { each, who, requests } of [...(status.held_by_bounds ?? [])].sort((a, b) => b.requests - a.requests).slice(0, 3))
    all.push([
      `Reservations held back ${plural(requests, "request")} of ${each} ${who} on this pod, although its token limit was not used up.`,
      "To reserve less, write overruns: repay in the callers file (in LiteLLM, QUOTUM_OVERRUNS=repay).",
    ]);
  for (const problem of linesOf(status.credentials_failing)) all.push([`A credential refresh failed on this pod: ${problem}`]);
  for (const { issuer, failing } of status.issuers ?? []) {
    if (failing) all.push([`This pod cannot fetch the signing keys of the issuer ${issuer}: ${failing}`]);
  }
  for (const problem of linesOf(status.config_refused))
    all.push([`This pod rejected a file or rule: ${problem}`, "Its last valid version, if any, stays in effect. The pod's log has the details."]);
  if (status.usage_log?.failing) all.push([`Usage is not being saved on this pod: ${status.usage_log.failing}.`]);
  if (status.usage_log?.damaged_blocks) all.push([`usage.log was damaged at startup (blocks skipped: ${status.usage_log.damaged_blocks}).`, "Check the disk."]);
  const fallback = status.discovery_fallback;
  if (fallback) all.push([`Peer discovery is degraded: ${fallback.why}.`, `${capitalized(fallback.meanwhile)}. ${capitalized(fallback.resolve)}`]);
  for (const limit of status.limits)
    for (const other of limit.mismatches)
      all.push([`${nameOf(other.peer)} has a different limit for ${limit.limit_id}: ${readableQuota(other.theirs)}.`, "Give all pods the same configuration."]);
  return all;
}

// Sets off a command at the end of the advice, so that it is easy to copy.
function withCommand(advice) {
  const [, text, command] = advice.match(/^(.*run: )(quotum forget \S+)$/s) ?? [advice, advice];
  return [text, command && element("code", {}, command)];
}

// Replaces each generated id of a deployment in a text with its model, if that identifies it.
const withModels = (status, text) => text.replace(/[^\s(]+-[0-9a-f]{16}\b/g, (id) => deploymentName(status, id));

function showProblems(status) {
  const [shown, more] = shortened("problems", problems(status), 5);
  update("problems", shown.map(([what, advice]) => element("li", {}, line("", withModels(status, what)), advice && line("small soft", withCommand(advice)))), more && element("li", { class: "plain" }, more));
}

function dryRunLimit({ deployment, each, limit }) {
  const names = { rate: "tokens or requests", parallel_requests: "requests in flight", blocked: "any request, because it is 0 or has an invalid setting", "usd, no price": "dollars, for lack of a price" };
  return `the limit of ${each ? `each ${each}` : deployment} on ${names[limit] ?? words(limit).replace(/^usd/, "dollars")}`;
}

function showDryRuns(status) {
  const [shown, more] = shortened("dry runs", (status.would_refuse ?? []).filter((one) => one.count).sort((a, b) => b.count - a.count), 3);
  const item = (one) => element("li", {},
    line("", dryRunTag(), ` ${plural(one.count, "request")} would have been rejected by ${withModels(status, dryRunLimit(one))}.`),
    line("small soft", "Counted on this pod since it started.", one.callers && ` Most affected: ${one.callers.slice(0, 5).map(({ who, count }) => `${who} (${grouped(count)})`).join(", ")}`));
  const notice = status.dry_run && element("li", {},
    line("", dryRunTag(), " QUOTUM_DRY_RUN is set on this pod, so no limit rejects a request."),
    line("small soft", "To enforce the limits, restart the pods without that variable."));
  update("dry-runs", notice, shown.map(item), more && element("li", { class: "plain" }, more));
}
