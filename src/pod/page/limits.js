// The cards of deployments, with their limits and budgets.

// The number of cards that are shown at first, and at most. The filter finds the others.
const FIRST_CARDS = 4;
const MAX_CARDS = 60;
// The amount of the placeholder quota of a deployment that is unlimited, or has only a budget or slots.
const UNLIMITED = 2 ** 41;

const figure = (value, text, aside) => element("div", { class: "heading figures" }, line("figure", element("b", {}, value), ` ${text}`), aside && line("soft", aside));

const isObserved = (status, limit) => limit.mode === "observe" || status.dry_run;

const PERIODS = { 1000: "a second", 60000: "a minute", 3600000: "an hour", 86400000: "a day" };

function bucketPart(status, limit, quota, permille) {
  const unit = words(quota.unit), period = PERIODS[quota.window_ms] ?? readableQuota(`per ${quota.window_ms / 1000}s`);
  const held = hasSilentPeer(status) || status.blocked.length ? "held by unreachable pods" : "held back";
  const available = `${grouped(quota.remaining)} available now`;
  const level = quota.margin_unreachable ? `${available}, ${grouped(quota.margin_unreachable)} ${held}.`
    : quota.used ? `${available}, all of it in ${duration(quota.resets_in_ms)}.` : "None used.";
  return part(
    figure(grouped(quota.refill), `${unit} ${period}`),
    bar(quota.limit - quota.remaining, quota.limit, `${limit.limit_id}, ${unit}`),
    line("small", fillLabel(quota.used, quota.limit, isObserved(status, limit)), `At most ${grouped(quota.limit)} at once. ${level}`),
    line("small soft caption", "Peak usage per minute (dashed: the most at once)"),
    chart(status, permille));
}

function quotaPart(status, limit, quota, permille) {
  if (quota.refill) return bucketPart(status, limit, quota, permille);
  const unit = words(quota.unit), notes = [];
  if (quota.vested < quota.limit) notes.push(`${grouped(quota.vested)} released so far`);
  // If all peers are reachable, this margin is only recent usage that they have not reported yet.
  const unreachable = hasSilentPeer(status) || status.blocked.length
    ? Math.max(0, Math.min(quota.margin_unreachable, quota.remaining) - (quota.limit - quota.vested)) : 0;
  const held = quota.unusable ?? unreachable;
  if (held) notes.push(`${grouped(held)} ${quota.unusable ? "unusable" : "held by unreachable pods"}`);
  const summary = `${percent(quota.used, quota.limit)} % of ${grouped(quota.limit)} ${unit} used, resets in ${duration(quota.resets_in_ms)}`;
  return part(
    figure(grouped(quota.used), quota.used === 1 ? unit.slice(0, -1) : unit, `${grouped(Math.max(0, quota.vested - quota.used - held))} left`),
    bar(quota.used, quota.limit, `${limit.limit_id}, ${unit}`),
    line("small soft", fillLabel(quota.used, quota.limit, isObserved(status, limit)), [summary, ...notes].join(" · ")),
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
    [one.quotas.length > 1 ? `${one.name}, ${words(quota.unit)}` : one.name, quota.guaranteed > 0 && line("small soft", `${grouped(quota.guaranteed)} guaranteed`)],
    grouped(one.weight), grouped(quota.used), grouped(quota.stake), `${quota.lent_percent}%`]));
  const counts = (title, field) => {
    const all = classes.filter((one) => one[field]).map((one) => `${one.name} ${grouped(one[field])}`);
    return all.length > 0 && line("small soft note", `${title}: ${all.join(", ")}`);
  };
  return part(table("Classes in the current window", ["Class", "Weight", "Used", "Share", "Lent"], rows),
    counts("Queued on this pod now", "waiting"), counts("Rejected by this pod since it started", "refused_total"));
}

function budgetPart(status, { limit, rejected }, budget) {
  const ids = budget.deployments, others = ids.filter((id) => !limit.deployments.includes(id));
  const isForAll = limit.deployments.every((id) => ids.includes(id));
  const mayReject = rejected > 0 && budget.limits.some((one) => !one.observed && one.used > 0 && one.used < one.limit);
  return part(
    element("h4", {}, isUnnamed(budget) ? "Budget" : `Budget of ${budget.name}`),
    !isForAll && line("small soft", `For ${limitNames(status, ids)}`),
    isForAll && others.length > 0 && line("small soft", `Shared with ${limitNames(status, others)}`),
    budget.limits.map((one) => meter(budget.name, one)),
    mayReject && line("small warning", "This budget rejects a request that could cost more than is left."));
}

// The warnings of a card. Each ends when its cause does.
function limitNotes({ limit, rejected }) {
  const notes = [];
  if (rejected) notes.push(`${plural(rejected, "request")} rejected by this pod in the last 5 minutes`);
  if (limit.parked) notes.push(`${plural(limit.parked, "request")} queued on this pod`);
  if (limit.upstream_paused_ms) notes.push(`The upstream asked to pause for another ${duration(limit.upstream_paused_ms)}`);
  if (limit.unexpected_429s)
    notes.push(`The upstream keeps sending 429s below this limit (${grouped(limit.unexpected_429s)} to this pod). Check that the limit's amount is no more than the account has.`);
  if (limit.excess) {
    const { quota, amount, percent, at_unix_ms: at, resolve } = limit.excess;
    notes.push(`Usage exceeded ${readableQuota(quota)} by ${grouped(amount)} (${percent || "under 1"}%) in the window from ${dateAndTime(at)}. ${resolve.replaceAll("`", '"')}`);
  }
  if (limit.underused_percent !== undefined)
    notes.push(`Reservations filled the limit, but only ${limit.underused_percent}% was used. Consider "reserve: learned" or a lower max_tokens.`);
  return notes;
}

// Facts about a limit that need no action.
function limitFacts(limit) {
  const facts = [], rejected = Object.values(limit.refused).reduce((total, count) => total + count, 0);
  if (rejected) facts.push(`${plural(rejected, "request")} rejected by this limit on this pod since it started`);
  for (const one of limit.learned ?? []) {
    const others = one.used_by_others ? `, of which clients outside this fleet use ${grouped(one.used_by_others)}` : "";
    facts.push(`The upstream reports a limit of ${grouped(one.limit)} ${words(one.unit)} per minute${others}`);
  }
  for (const { from, to, at_unix_ms: at } of limit.switches) facts.push(`Changes from ${readableQuota(from ?? "no limit")} to ${readableQuota(to)} at ${dateAndTime(at)}`);
  return facts.map((fact) => line("small soft", fact));
}

// Returns each limit with the budgets and recent rejections of its deployments, and the worst state of them all.
function cardsOf(status) {
  const budgetsById = new Map();
  for (const budget of status.budgets ?? [])
    for (const id of budget.deployments ?? []) budgetsById.set(id, [...budgetsById.get(id) ?? [], budget]);
  const rejectedById = new Map((status.traffic ?? []).map((one) => [one.deployment, one.rejected]));
  const failing = new Set(status.upstreams.map((one) => one.deployment));

  return status.limits.map((limit) => {
    const ids = limit.deployments ?? [], quotas = limit.quotas.filter((quota) => quota.limit !== UNLIMITED);
    const budgets = [...new Set(ids.flatMap((id) => budgetsById.get(id) ?? []))];
    const rejected = ids.reduce((total, id) => total + (rejectedById.get(id) ?? 0), 0);
    const state = worst([
      ...quotas.map((quota) => fillState(quota.used, quota.limit, isObserved(status, limit))),
      ...budgets.flatMap((budget) => budget.limits.map(meterState)),
      limit.slots && fillState(limit.slots.fleet_in_flight, limit.slots.limit, isObserved(status, limit)),
      rejected > 0 && STATES.rejecting,
      ids.some((id) => failing.has(id)) && STATES.failing,
    ]);
    return { limit, quotas, budgets, rejected, state };
  });
}

function limitCard(status, card, history) {
  const { limit, quotas, budgets, state } = card;
  const mode = typeof limit.mode === "string" ? limit.mode : Object.keys(limit.mode)[0];
  const isOwnId = limit.deployments?.length === 1 && limit.deployments[0] === limit.limit_id;
  const modeTag = isObserved(status, limit) ? dryRunTag() : mode !== "strict" && tag(`${mode} mode`);
  return element("article", { class: "card" },
    heading(limitTitle(limit), stateTag(state), modeTag, allPodsTag(status)),
    needsId(status, limit) && line("small soft", `${isOwnId ? "Deployment" : "Limit"} ${limit.limit_id}`),
    !limit.deployments && line("small soft", "Only other pods have this limit configured"),
    limitNotes(card).map((note) => line("small warning", note)),
    limitFacts(limit),
    !quotas.length && !limit.slots && !budgets.length && line("soft note", "No limit on tokens or requests"),
    element("div", { class: "parts" },
      budgets.map((budget) => budgetPart(status, card, budget)),
      quotas.map((quota) => quotaPart(status, limit, quota, history.get(`${limit.limit_id}\n${quota.quota}`) ?? [])),
      limit.slots && slotsPart(status, limit),
      limit.classes && classesPart(limit)));
}

function showLimits(status, history) {
  $("limits-section").hidden = !status.limits.length;
  $("filter").hidden = status.limits.length < 7;

  const wanted = $("filter").hidden ? "" : $("filter").value.trim().toLowerCase();
  const namesOf = ({ limit, budgets }) => [limit.limit_id, ...limit.models ?? [], ...limit.deployments ?? [], ...budgets.map((budget) => budget.name)];
  const matching = cardsOf(status).filter((card) => namesOf(card).some((name) => name.toLowerCase().includes(wanted)));

  // Among cards in the same state, those with a warning come first, and then those that were used in the last hour.
  const used = new Set([...history.keys()].map((key) => key.slice(0, key.lastIndexOf("\n"))));
  const interest = (card) => (limitNotes(card).length ? 2 : Number(used.has(card.limit.limit_id)));
  const cards = worstFirst(matching.sort((a, b) => interest(b) - interest(a)), (card) => card.state);
  const [shown, more] = shortened("limits", cards.slice(0, MAX_CARDS), FIRST_CARDS);

  const counts = Object.values(STATES).filter((state) => state.text).reverse()
    .map((state) => ({ text: state.text, count: cards.filter((card) => card.state === state).length }));
  update("limits-summary", counts.filter(({ count }) => count).map(({ text, count }) => `${capitalized(text)}: ${grouped(count)}.`).join(" "));
  update("limits", shown.map((card) => limitCard(status, card, history)));
  update("more", more, cards.length > MAX_CARDS && ` The filter finds ${plural(cards.length - MAX_CARDS, "more limit")}.`, !cards.length && "Nothing matches the filter.");
}
