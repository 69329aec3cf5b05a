// The cards of deployments' limits and budgets.

// Maximum number of cards for limits, and again for budgets. If there are more, the busiest are shown.
const MAX_CARDS = 60;
// The amount of the placeholder quota of a deployment that is unlimited, or has only a budget or slots.
const UNLIMITED = 2 ** 41;

const part = (...children) => element("div", { class: "part" }, ...children);
const figure = (value, text, aside) => element("div", { class: "heading" }, line("figure", element("b", {}, value), ` ${text}`), aside && line("soft", aside));

const PERIODS = { 1000: "a second", 60000: "a minute", 3600000: "an hour", 86400000: "a day" };

function bucketPart(status, limit, quota, permille) {
  const unit = words(quota.unit), period = PERIODS[quota.window_ms] ?? readableQuota(`per ${quota.window_ms / 1000}s`);
  const held = livePeers(status).some((peer) => !peer.reachable) || status.blocked.length ? "held by unreachable pods" : "held back";
  const available = `${grouped(quota.remaining)} available now`;
  const level = quota.margin_unreachable ? `${available}, ${grouped(quota.margin_unreachable)} ${held}.`
    : quota.used ? `${available}, all of it in ${duration(quota.resets_in_ms)}.` : "None used.";
  return part(
    figure(grouped(quota.refill), `${unit} ${period}`),
    bar(quota.limit - quota.remaining, quota.limit, `${limit.limit_id}, ${unit}`),
    line("small", `At most ${grouped(quota.limit)} at once. ${level}`),
    line("small soft caption", "Peak usage per minute (dashed: the most at once)"),
    chart(status, permille));
}

function quotaPart(status, limit, quota, permille) {
  if (quota.refill) return bucketPart(status, limit, quota, permille);
  const unit = words(quota.unit), notes = [];
  if (quota.vested < quota.limit) notes.push(`${abbreviated(quota.vested)} released so far`);
  // If all peers are reachable, this margin is only recent usage that they have not reported yet.
  const unreachable = livePeers(status).some((peer) => !peer.reachable) || status.peers.some((peer) => peer.gone_from_unix_ms > quota.window_start_unix_ms) || status.blocked.length
    ? Math.max(0, Math.min(quota.margin_unreachable, quota.remaining) - (quota.limit - quota.vested)) : 0;
  const held = quota.unusable ?? unreachable;
  if (held) notes.push(`${abbreviated(held)} ${quota.unusable ? "unusable" : "held by unreachable pods"}`);
  const summary = `${percent(quota.used, quota.limit)} % of ${abbreviated(quota.limit)} ${unit} used, resets in ${duration(quota.resets_in_ms)}`;
  return part(
    figure(abbreviated(quota.used), quota.used === 1 ? unit.slice(0, -1) : unit, `${abbreviated(Math.max(0, quota.vested - quota.used - held))} left`),
    bar(quota.used, quota.limit, `${limit.limit_id}, ${unit}`),
    line("small soft", [summary, ...notes].join(" · ")),
    line("small soft caption", `Peak per minute (dashed: ${readableQuota(quota.quota)})`),
    chart(status, permille));
}

function slotsPart(status, { limit_id: name, slots }) {
  const usable = Math.max(0, slots.limit - (slots.unreachable ?? 0));
  return part(
    figure(grouped(slots.fleet_in_flight), "in flight"),
    bar(slots.fleet_in_flight, usable, `${name}, requests in flight`),
    line("small soft", `${grouped(slots.fleet_in_flight)} of ${grouped(usable)} requests in flight, ${grouped(slots.fleet_waiting)} queued`,
      slots.unreachable && ` · ${grouped(slots.unreachable)} held by unreachable pods`),
    livePeers(status).length > 0 && line("small soft", `This pod: ${grouped(slots.in_flight)} in flight, ${grouped(slots.waiting)} queued`),
    slots.uncovered > 0 && line("small warning", `${grouped(slots.uncovered)} on this pod may be over the limit.`));
}

// The table covers the current window of all pods. This pod's counts cover other periods, so they are below it.
function classesPart({ classes }) {
  const rows = classes.flatMap((one) => one.quotas.map((quota) => [
    [one.quotas.length > 1 ? `${one.name}, ${words(quota.unit)}` : one.name, quota.guaranteed > 0 && line("small soft", `${abbreviated(quota.guaranteed)} guaranteed`)],
    grouped(one.weight), abbreviated(quota.used), abbreviated(quota.stake), `${quota.lent_percent}%`]));
  const counts = (title, field) => {
    const all = classes.filter((one) => one[field]).map((one) => `${one.name} ${grouped(one[field])}`);
    return all.length > 0 && line("small soft note", `${title}: ${all.join(", ")}`);
  };
  return part(table("Classes in the current window", ["Class", "Weight", "Used", "Share", "Lent"], rows),
    counts("Queued on this pod now", "waiting"), counts("Rejected by this pod since it started", "refused_total"));
}

function limitNotes(limit) {
  const notes = [], rejected = Object.values(limit.refused).reduce((sum, count) => sum + count, 0);
  if (rejected) notes.push(`${plural(rejected, "request")} rejected by this pod since it started`);
  if (limit.parked) notes.push(`${plural(limit.parked, "request")} queued on this pod`);
  if (limit.upstream_paused_ms) notes.push(`The upstream asked to pause for another ${duration(limit.upstream_paused_ms)}`);
  if (limit.unexpected_429s)
    notes.push(`The upstream keeps sending 429s below this limit (${grouped(limit.unexpected_429s)} to this pod). Check that the limit's amount is no more than the account has.`);
  for (const one of limit.learned ?? []) {
    const others = one.used_by_others ? `, of which clients outside this fleet use ${abbreviated(one.used_by_others)}` : "";
    notes.push(`The upstream reports a limit of ${abbreviated(one.limit)} ${words(one.unit)} per minute${others}`);
  }
  for (const { from, to, at_unix_ms: at } of limit.switches) notes.push(`Changes from ${readableQuota(from ?? "no limit")} to ${readableQuota(to)} at ${dateAndTime(at)}`);
  if (limit.excess) {
    const { quota, amount, percent, at_unix_ms: at, resolve } = limit.excess;
    notes.push(`Usage exceeded ${readableQuota(quota)} by ${abbreviated(amount)} (${percent || "under 1"}%) in the window from ${dateAndTime(at)}. ${resolve.replaceAll("`", '"')}`);
  }
  if (limit.underused_percent !== undefined)
    notes.push(`Reservations filled the limit, but only ${limit.underused_percent}% was used. Consider "reserve: learned" or a lower max_tokens.`);
  return notes.map((note) => line("small warning", note));
}

// The first few names of a list that can be long.
const someOf = (names) => names.slice(0, 3).join(", ") + (names.length > 3 ? ` and ${grouped(names.length - 3)} more` : "");

function limitCard(status, limit, history) {
  const title = limit.models ? someOf(limit.models) : limit.limit_id;
  const mode = typeof limit.mode === "string" ? limit.mode : Object.keys(limit.mode)[0];
  const quotas = limit.quotas.filter((quota) => quota.limit !== UNLIMITED);
  const budget = status.budgets?.find((one) => one.deployments?.some((id) => limit.deployments?.includes(id)));
  const isOwnId = limit.deployments?.length === 1 && limit.deployments[0] === limit.limit_id;
  const isAmbiguous = status.limits.some((other) => other !== limit && other.models?.some((model) => limit.models?.includes(model)));
  return element("article", { class: "card" },
    heading(title, mode === "observe" ? dryRunTag() : mode !== "strict" && tag(`${mode} mode`), allPodsTag(status)),
    isAmbiguous && title !== limit.limit_id && line("small soft", `${isOwnId ? "Deployment" : "Limit"} ${limit.limit_id}`),
    !limit.deployments && line("small soft", "Only other pods have this limit configured"),
    limitNotes(limit),
    !quotas.length && !limit.slots && line("soft note", budget ? `Limited only by the budget of ${budget.name}` : "No limit on tokens or requests"),
    element("div", { class: "parts" },
      quotas.map((quota) => quotaPart(status, limit, quota, history.get(`${limit.limit_id}\n${quota.quota}`) ?? [])),
      limit.slots && slotsPart(status, limit),
      limit.classes && classesPart(limit)));
}

function budgetCard(status, budget) {
  return element("article", { class: "card" },
    heading(`Budget of ${budget.name}`, allPodsTag(status)),
    budget.deployments?.some((id) => id !== budget.name) && line("small soft", `For ${someOf(budget.deployments)}`),
    budget.limits.map((limit) => part(meter(budget.name, limit))));
}

function showLimits(status, history) {
  const budgets = status.budgets ?? [];
  $("limits-section").hidden = !status.limits.length && !budgets.length;
  $("filter").hidden = status.limits.length < 7;
  const wanted = $("filter").hidden ? "" : $("filter").value.trim().toLowerCase();
  const matches = (...names) => names.some((name) => name.toLowerCase().includes(wanted));
  let omitted = 0;
  const busiest = (all, ratios) => {
    omitted += Math.max(0, all.length - MAX_CARDS);
    return all.length > MAX_CARDS ? all.sort((a, b) => Math.max(...ratios(b)) - Math.max(...ratios(a))).slice(0, MAX_CARDS) : all;
  };
  const ratio = ({ used, limit }) => used / (limit || 1);
  const limits = busiest(status.limits.filter((limit) => matches(limit.limit_id, ...limit.models ?? [])),
    (limit) => [...limit.quotas.map(ratio), limit.slots ? limit.slots.fleet_in_flight / limit.slots.limit : 0]);
  const shownBudgets = busiest(budgets.filter((budget) => matches(budget.name)), (budget) => budget.limits.map(ratio));
  update("limits", limits.map((limit) => limitCard(status, limit, history)));
  update("budgets", shownBudgets.map((budget) => budgetCard(status, budget)));
  update("more", omitted > 0 && `${plural(omitted, "limit")} with lower usage not shown.`, !limits.length && !shownBudgets.length && "Nothing matches the filter.");
}
