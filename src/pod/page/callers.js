// The usage of teams and other callers, one kind at a time.

// Figures that were loaded longer ago are shown with their age.
const CURRENT_MS = 10000;

// Returns every kind of caller that has a limit on usage, or has been counted. Teams come first, because they are few.
function callerKinds(status) {
  const all = [...status.caller_kinds ?? [], ...status.callers.map((kind) => kind.each)];
  const rank = (kind) => ["user", "team"].indexOf(kind);
  return [...new Set(all)].sort((a, b) => rank(b) - rank(a) || a.localeCompare(b, "en"));
}

// `answer` is the result of `ask`.
function ageLine(answer) {
  const ageMs = Date.now() - answer.loadedAtMs;
  return ageMs > CURRENT_MS && line("small warning note", `This was loaded ${duration(ageMs)} ago.`);
}

// The words that select a caller in a lookup and in `quotum budget`. They have its ids, which every pod knows.
const selectorOf = (account) => account.each.map((label, index) => `${label}=${account.value[index]}`);
const linkTo = (account) => `#${encodeURIComponent(selectorOf(account).join(" ")).replaceAll("%3D", "=")}`;

const accountState = (account) => worst([...account.limits.map(meterState), account.rejected > 0 && STATES.rejecting]);

function rejections({ rejected, would_reject: wouldReject }) {
  return [
    rejected > 0 && line("small warning", `${plural(rejected, "request")} rejected by this pod in the last 10 to 20 minutes`),
    wouldReject > 0 && line("small dry", `${plural(wouldReject, "request")} would have been rejected by this pod since it started`),
  ];
}

function accountRow(account) {
  return element("li", {},
    element("div", { title: account.name }, element("a", { href: linkTo(account) }, element("h3", {}, account.name)), stateTag(accountState(account)), rejections(account)),
    element("div", { class: "meters" }, account.limits.map((limit) => meter(account.name, limit))));
}

// `report` is the answer of `/budgets` for this kind, if it has arrived.
function accounts(status, kind, report) {
  if (!report) return [line("soft note", "Loading …")];
  if (report.error) return [line("soft note", report.error.message)];
  if (!report.callers.length) return [line("soft note", "This pod knows no such caller yet. Callers are listed once they have sent it a request."), ageLine(report)];

  // The pod sorts by long windows, which keeps the order stable. A full short window must not be overlooked, though.
  const [shown, more] = shortened(`accounts ${kind}`, worstFirst(report.callers, accountState), 8);
  return [
    line("small soft", "Closest to a limit first. A caller that has sent requests only to other pods may be missing, but can be looked up by its id."),
    ageLine(report),
    livePeers(status).some((peer) => !peer.reachable)
      && line("small warning", "While a pod is unreachable, its latest usage is missing."),
    element("ul", { class: "accounts" }, shown.map(accountRow)),
    shown.some((account) => account.limits.some((limit) => limit.unreported))
      && line("small soft note", "≥ means that another pod holds some of the caller's quota, and has not reported how much of it is used."),
    more,
    report.callers_omitted > 0 && line("small soft note", `${plural(report.callers_omitted, "more caller")} with lower usage can be looked up.`),
  ];
}

function fleetUsage(status, kind, report) {
  return status.caller_kinds?.includes(kind) && [heading(`Usage and limits per ${kind}`, allPodsTag(status)), accounts(status, kind, report)];
}

// Pods report only totals of requests in flight, so all kinds of caller share one card.
function inFlight(status) {
  const row = (kind) => [
    line("note", `${grouped(kind.fleet_in_flight)} in flight in total, up to ${grouped(kind.limit)} for each ${kind.each} `, kind.observed && dryRunTag()),
    kind.refused_total > 0 && line("small soft", `${plural(kind.refused_total, "request")} rejected by this pod since it started`)];
  return status.caller_slots && [heading("Requests in flight", allPodsTag(status)), status.caller_slots.map(row)];
}

function podUsage(status, kind) {
  const counts = status.callers.find((one) => one.each === kind);
  if (!counts) return [heading(`Requests per ${kind}`, thisPodTag(status)), line("soft note", "This pod has not counted any under a limit on tokens or requests.")];
  // Envoy's descriptors have no tokens.
  const columns = [["Requests", "requests"], ["Tokens", "tokens"], ["Rejected", "refused_any"]].filter(([, field]) => field !== "tokens" || counts.tokens);
  const [shown, more] = shortened(`busiest ${kind}`, [...counts.busiest].sort((a, b) => b.refused_any - a.refused_any), 10);
  const rows = shown.map((one) => [one.who, ...columns.map(([, field]) => grouped(one[field]))]);
  const totals = [plural(counts.requests, "request"), counts.tokens && `${grouped(counts.tokens)} tokens`, `${grouped(counts.refused_any)} rejected`].filter(Boolean).join(", ");
  const others = counts.refused_any - counts.refused;
  const caption = `Most rejected and busiest since ${timeOfDay(status.now_unix_ms - counts.busiest_period_ms)} UTC`;
  return [
    heading(`Requests per ${kind}`, thisPodTag(status)),
    line("small soft", `Since this pod started: ${totals}${others ? ` (${grouped(others)} by other limits)` : ""}`),
    rows.length > 0 && part(table(caption, ["Caller", ...columns.map(([title]) => title)], rows)),
    more,
  ];
}

function showCallers(status, kind, report) {
  const kinds = callerKinds(status);
  $("callers-section").hidden = !kinds.length && !status.caller_slots;
  $("lookup").hidden = !status.caller_kinds;
  update("kinds", kinds.length > 1 && kinds.map((one) => element("button", { "data-kind": one, "aria-pressed": one === kind }, one)));
  update("fleet-usage", fleetUsage(status, kind, report));
  update("in-flight", inFlight(status));
  update("pod-usage", kind && podUsage(status, kind));
}
