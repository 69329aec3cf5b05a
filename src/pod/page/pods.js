// The table of pods, from what this pod knows through gossip.

const stateCell = (text, kind) => element("span", { class: `state ${kind}` }, text);

function ownState(status, isStale) {
  if (isStale) return stateCell("not responding", "wrong");
  if (status.declared_gone) return stateCell("declared dead", "wrong");
  if (status.leaving) return stateCell("shutting down", "warning");
  return status.ready ? stateCell("ready", "good") : stateCell("not ready", "warning");
}

// Returns the ids of the limits that each peer has configured differently.
function differences(status) {
  const limits = new Map();
  for (const limit of status.limits)
    for (const { peer } of limit.mismatches) limits.set(peer, (limits.get(peer) ?? new Set()).add(limit.limit_id));
  return limits;
}

// A reachable peer is not shown as good, because it may not be ready.
function peerState(status, peer, isStale) {
  if (isStale) return stateCell("unknown", "soft");
  if (peer.reachable) return stateCell("reachable", "");
  return status.reclaimed.includes(peer.replica) ? stateCell("share taken over", "warning") : stateCell("unreachable", "wrong");
}

function peerRow(status, peer, differing, isStale) {
  const end = peer.replaced_by ? `replaced by ${peer.replaced_by}` : peer.gone_from_unix_ms !== null && "left or dead";
  if (end) return [peer.node, stateCell(end, "soft"), peer.addr, lastHeard(peer), "", "", ""];
  const state = peerState(status, peer, isStale);
  const uptime = peer.reachable && duration(status.now_unix_ms + (peer.skew_ms ?? 0) - peer.started_unix_ms);
  const offset = peer.skew_ms !== null && `${peer.skew_ms > 0 ? "+" : ""}${grouped(peer.skew_ms)} ms`;
  const ids = [...differing ?? []];
  const limits = ids.length ? element("span", { class: "wrong" }, `differ: ${ids.length > 2 ? plural(ids.length, "limit") : limitNames(status, ids)}`) : "no conflict";
  return [peer.node, state, peer.addr, !isStale && lastHeard(peer), uptime, peer.reachable && offset, (peer.reachable || ids.length > 0) && limits];
}

function lastHeard({ staleness_ms: ms }) {
  if (ms === null) return "never";
  return ms < 1000 ? "just now" : `${duration(ms - ms % 1000)} ago`;
}

const siteHeading = ({ name, summary, problem }) =>
  element("p", { class: "site" }, element("strong", {}, name), " ", element("span", { class: problem ? "small wrong" : "small soft" }, summary));

function podTable(key, all) {
  const [rows, more] = shortened(key, all, 8);
  return all.length ? [table("", ["Pod", "State", "Address", "Last heard", "Uptime", "Clock offset", "Deployment limits"], rows), more] : [];
}

function showPods(status, isStale) {
  $("pods-section").hidden = !status.addr;
  const live = livePeers(status), differing = differences(status);
  // A pod that restarted, under the same name or at the same address, is listed once, as its newest replica.
  const newest = new Map([...status.peers].sort((a, b) => a.started_unix_ms - b.started_unix_ms).map((peer) => [peer.node, peer]));
  const addresses = new Set([status.addr, ...live.map((peer) => peer.addr)]);
  const gone = [...newest.values()].filter((peer) => peer.gone_from_unix_ms !== null && peer.node !== status.node && !addresses.has(peer.addr));
  // A replaced pod is listed only while it holds quota.
  const replaced = status.peers.filter((peer) => peer.replaced_by && [...status.silent, ...status.blocked].some(({ who }) => who === peer.replica));
  const rank = (peer) => (peer.gone_from_unix_ms !== null || peer.replaced_by ? 3 : !peer.reachable ? 0 : differing.has(peer.replica) ? 1 : 2);
  const peers = [...live, ...gone, ...replaced].sort((a, b) => rank(a) - rank(b) || a.node.localeCompare(b.node, "en", { numeric: true }));
  const own = [[status.node, " ", tag("this pod")], ownState(status, isStale), status.addr, "", duration(status.now_unix_ms - status.started_unix_ms), "", ""];
  const pods = [{ addr: status.addr, row: own }, ...peers.map((peer) => ({ addr: peer.addr, row: peerRow(status, peer, differing.get(peer.replica), isStale) }))];
  const sites = status.sites ?? [];
  const rowsOf = (site) => pods.filter(({ addr }) => sites.find((it) => it.addresses.includes(addr)) === site).map(({ row }) => row);
  const others = rowsOf(undefined);
  update("pods",
    ...sites.flatMap((site) => [siteHeading(site), ...podTable(site.name, rowsOf(site))]),
    sites.length > 0 && others.length > 0 && siteHeading({ name: "Other pods", summary: "not listed under any name" }),
    ...podTable("pods", others),
    live.length > 0 && line("small soft readiness", "This pod cannot know whether the others are ready. Each pod's own page and /readyz show that."));
  const unreachable = live.filter((peer) => !peer.reachable).length;
  const shares = status.reclaimed.filter((who) => !replaced.some((peer) => peer.replica === who)).length;
  const reclaimed = shares ? `, ${plural(shares, "share")} taken over` : "";
  update("pods-summary", !isStale && `${grouped(live.length + 1)} in the fleet${unreachable ? `, ${grouped(unreachable)} unreachable` : ""}${reclaimed}, as seen from here`);
}
