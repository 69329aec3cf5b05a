// Polling of the pod, and the page's state and events.

// A pod that has not responded by then is reported as not responding.
const TIMEOUT_MS = 15000;

// A slow request, as with thousands of limits or keys, is followed by a pause this many times as long, up to a maximum.
const BACKOFF_FACTOR = 20;
const MAX_PAUSE_MS = 30000;

const page = {
  status: null,
  history: new Map(),
  isStale: false,
  // The chosen kind of caller, and the latest list of each kind.
  kind: null,
  reports: new Map(),
  // The caller that is looked up, and the latest answers about it.
  lookup: { text: "", answers: null },
};

// Holds the operator's credential once it is entered. It is never stored.
const headers = {};

// The time that the pod took for the latest request to each URL. The browser's own timing excludes rendering.
const responseTimes = new Map();
new PerformanceObserver((list) => {
  for (const entry of list.getEntries()) responseTimes.set(entry.name, entry.responseStart - entry.requestStart);
}).observe({ type: "resource" });

const request = (path) => fetch(path, { headers, signal: AbortSignal.timeout(TIMEOUT_MS) });
const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

async function load(path) {
  const response = await request(path);
  if (!response.ok) throw new Error(`${path} returned ${response.status}`);
  return response.json();
}

// Returns the response of `/budgets` with its path, status code and time. A failure becomes an `error`.
async function ask(path) {
  const about = { path, loadedAtMs: Date.now(), hadKey: "authorization" in headers };
  try {
    const response = await request(path);
    return { ...await response.json(), ...about, code: response.status };
  } catch {
    return { error: { message: "The usage of callers could not be loaded. The page keeps trying." }, ...about };
  }
}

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
  if (kinds.includes(page.kind)) return page.kind;

  // A LiteLLM pod has all the usual kinds, although only some may have limits.
  return kinds.find((kind) => page.status.callers.some((one) => one.each === kind)) ?? kinds[0];
}

const listPath = (kind) => `budgets?${new URLSearchParams({ each: kind, active: true })}`;

function showSignIn(report) {
  const denied = [report, ...page.lookup.answers ?? []].find((answer) => answer?.code === 401);
  $("sign-in").hidden = !denied;
  update("denied", denied?.hadKey && "The pod did not accept this credential.");
}

function showLinks() {
  const sections = [...document.querySelectorAll("section:not([hidden])")];
  update("links", sections.length > 1 && sections.map((section) => element("a", { href: `#${section.id}` }, section.querySelector("h2").textContent)));
}

const show = () => keepingFocus(render);

function render() {
  const { status, isStale } = page;
  document.body.classList.toggle("is-stale", isStale);
  update("stale", isStale && `The pod is not responding.${status ? ` The figures are from ${dateAndTime(status.now_unix_ms)}.` : ""}`);
  update("condition", !isStale && (status ? condition(status) : "Loading …"));
  if (!status) return;

  const kind = chosenKind();
  document.title = visible(`${isStale ? "Not responding: " : ""}${status.node} · quotum`);
  update("version", status.version);
  const exceptions = status.preset_exceptions ? `, except ${status.preset_exceptions.join(", ")}` : "";
  update("preset", status.preset ? ` with preset: ${status.preset}${exceptions}` : "");
  update("pod", status.node);

  showProblems(status);
  showDryRuns(status);
  showTraffic(status);
  showPods(status, isStale);
  showLimits(status, page.history);
  showCallers(status, kind, page.reports.get(kind));
  showLookup(status, page.lookup);
  showSignIn(page.reports.get(kind));
  showLinks();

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
  const kind = page.status && chosenKind();
  if (!page.status?.caller_kinds?.includes(kind)) return;
  const report = await ask(listPath(kind));

  // While the pod is not responding, its last list stays, like its other figures.
  if (report.code || !page.isStale || !page.reports.has(kind)) page.reports.set(kind, report);
  show();
}

async function loadLookup() {
  const { status, lookup } = page;
  if (!lookup.text || !status?.caller_kinds) return;

  // A screen reader announces the first answer, but not each refresh.
  $("found").ariaLive = lookup.answers ? "off" : "polite";
  lookup.answers = await Promise.all(lookupQueries(status, lookup.text).map((query) => ask(`budgets?${query}`)));
  show();
}

function lookUp(text) {
  $("caller").value = text;
  page.lookup = { text: text.trim(), answers: null };
  show();
  return loadLookup();
}

async function followLink() {
  const text = linkedCaller();
  if (!text) return;
  await lookUp(text);
  $("lookup").scrollIntoView({ block: "nearest" });
}

// Repeats `refresh` while the page is visible. `pathOf` returns the path whose response time can lengthen the pause.
async function poll(refresh, intervalMs, pathOf) {
  for (;;) {
    await sleep(intervalMs);
    const responseMs = page.status && pathOf && !page.isStale && responseTimes.get(new URL(pathOf(), location).href);
    await sleep(Math.min(MAX_PAUSE_MS, BACKOFF_FACTOR * (responseMs || 0)) - intervalMs);

    if (document.hidden) await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
    await refresh();
  }
}

document.addEventListener("click", ({ target }) => {
  const { expand, kind } = target.dataset ?? {};
  const isCollapsed = expand && expanded.delete(expand);
  if (expand && !isCollapsed) expanded.add(expand);
  if (kind) page.kind = kind;

  if (expand || kind) show();
  if (isCollapsed && document.activeElement.dataset.expand) document.activeElement.scrollIntoView({ block: "nearest" });
  if (kind) loadCallers();
  // A link to the current address causes no `hashchange`.
  if (target.closest?.("a")?.hash === location.hash) followLink();
});
$("filter").addEventListener("input", show);
$("find").addEventListener("submit", async (event) => {
  event.preventDefault();
  await lookUp($("caller").value);

  // The typed text stays out of the address, because it may be an API key.
  const known = knownCallers(page.lookup.answers ?? []);
  history.replaceState(null, "", known.length === 1 ? linkTo(known[0]) : location.pathname);
});
$("sign-in").addEventListener("submit", (event) => {
  event.preventDefault();
  headers.authorization = `Bearer ${$("credential").value.trim()}`;
  loadStatus().then(() => Promise.all([loadCallers(), loadLookup()]));
});
addEventListener("hashchange", followLink);

loadStatus().then(async () => {
  poll(loadStatus, 2000, () => "status");
  poll(loadCallers, 5000, () => listPath(chosenKind()));
  poll(loadLookup, 5000);

  // The sections were hidden when the browser looked for the address's target, and the list moves the lookup.
  await loadCallers();
  $(location.hash.slice(1))?.scrollIntoView();
  await followLink();
});
