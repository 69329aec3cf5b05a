// Polling of the pod, and the page's state and events.

// A pod that has not responded by then is reported as not responding.
const TIMEOUT_MS = 15000;

// `kind` is the chosen kind of caller, and `reports` has the latest response of `/budgets` for each kind.
const page = { status: null, history: new Map(), kind: null, reports: new Map(), isStale: false };

// Holds the operator's credential once it is entered. It is never stored.
const headers = {};

const load = async (path) => (await fetch(path, { headers, signal: AbortSignal.timeout(TIMEOUT_MS) })).json();

function condition(status) {
  if (status.declared_gone) return "It was declared dead.";
  const ready = status.has_share || status.takes_over ? "It is ready" : "It is ready, but has no share of the current window yet";
  const state = status.leaving ? "It is shutting down" : status.ready ? ready : "It is not ready";
  if (!status.addr) return `${state}, and alone. No peers are configured.`;
  const peers = livePeers(status).filter((peer) => peer.reachable).length;
  return `${state}. ${peers ? `It shares its limits with ${plural(peers, "other pod")}` : "It has no reachable peers"}.`;
}

function chosenKind() {
  const kinds = callerKinds(page.status);
  return kinds.includes(page.kind) ? page.kind : kinds[0];
}

function show() {
  const { status, isStale } = page;
  document.body.classList.toggle("is-stale", isStale);
  if (isStale) update("condition", `The pod is not responding.${status ? ` The figures below are from ${dateAndTime(status.now_unix_ms)}.` : ""}`);
  if (!status) return;
  const kind = chosenKind();
  document.title = visible(`${status.node} · quotum`);
  update("version", status.version);
  const exceptions = status.preset_exceptions ? `, except ${status.preset_exceptions.join(", ")}` : "";
  update("preset", status.preset ? ` with preset: ${status.preset}${exceptions}` : "");
  update("pod", status.node);
  if (!isStale) update("condition", condition(status));
  showProblems(status);
  showDryRuns(status);
  showTraffic(status);
  showPods(status);
  showLimits(status, page.history);
  showCallers(status, kind, page.reports.get(kind));
  $("sign-in").hidden = page.reports.get(kind)?.error?.code !== "invalid_api_key";
  $("nothing").hidden = !$("limits-section").hidden || !$("callers-section").hidden;
  const counted = status.counted_since_unix_ms && ` Budgets and long per-caller limits have been counted since ${dateAndTime(status.counted_since_unix_ms)}.`;
  update("updated", `Updated ${dateAndTime(status.now_unix_ms)}.`, counted);
}

async function loadStatus() {
  try {
    const [status, hours] = await Promise.all([load("status"), load("history")]);
    Object.assign(page, { status, history: new Map(hours.map((one) => [`${one.limit_id}\n${one.quota}`, one.permille])), isStale: false });
  } catch {
    page.isStale = true;
  }
  show();
}

async function loadCallers() {
  if (!page.status) return;
  const kind = chosenKind();
  if (!page.status.caller_kinds?.includes(kind)) return;
  try {
    page.reports.set(kind, await load(`budgets?${new URLSearchParams({ each: kind, active: true })}`));
  } catch {
    page.reports.set(kind, page.isStale && page.reports.get(kind) || { error: { message: "The list of callers could not be loaded." } });
  }
  show();
}

// Repeats a request while the page is visible. A slow one, as with thousands of limits or keys, is repeated less often:
// the pause is `factor` times as long as the request, but at most a minute.
async function poll(request, intervalMs, factor) {
  for (;;) {
    const began = performance.now();
    await request();
    const pause = page.isStale ? 0 : Math.min(MINUTE_MS, factor * (performance.now() - began));
    await new Promise((resolve) => setTimeout(resolve, Math.max(intervalMs, pause)));
    if (document.hidden) await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
  }
}

document.addEventListener("click", ({ target }) => {
  const { expand, kind } = target.dataset ?? {};
  if (expand && !expanded.delete(expand)) expanded.add(expand);
  if (kind) page.kind = kind;
  if (expand || kind) show();
  if (kind) loadCallers();
});
$("filter").addEventListener("input", show);
$("find").addEventListener("submit", (event) => {
  event.preventDefault();
  history.replaceState(null, "", `#${encodeURIComponent($("caller").value).replaceAll("%3D", "=")}`);
  lookUp();
});
$("sign-in").addEventListener("submit", (event) => {
  event.preventDefault();
  headers.authorization = `Bearer ${$("credential").value.trim()}`;
  loadStatus().then(loadCallers);
});
addEventListener("hashchange", lookUp);

loadStatus().then(() => {
  setTimeout(poll, 2000, loadStatus, 2000, 20);
  poll(loadCallers, 5000, 50);
  return lookUp();
}).then(() => location.hash && $("lookup").scrollIntoView({ block: "nearest" }));
