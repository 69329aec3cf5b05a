// The table of pods, from what this pod knows through gossip.

const stateCell = (text, kind) => element("span", { class: `state ${kind}` }, text);

function ownState(status) {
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

function peerRow(status, peer, differing) {
  if (peer.gone_from_unix_ms !== null) return [peer.node, stateCell("left or dead", "soft"), peer.addr, lastHeard(peer), "", "", ""];
  const state = peer.reachable ? stateCell("reachable", "good")
    : status.reclaimed.includes(peer.replica) ? stateCell("share reclaimed", "warning") : stateCell("unreachable", "wrong");
  const uptime = peer.reachable && duration(status.now_unix_ms + (peer.skew_ms ?? 0) - peer.started_unix_ms);
  const offset = peer.skew_ms !== null && `${peer.skew_ms > 0 ? "+" : ""}${grouped(peer.skew_ms)} ms`;
  const ids = [...differing ?? []];
  const limits = ids.length ? element("span", { class: "wrong" }, `differ: ${ids.length > 2 ? plural(ids.length, "limit") : ids.join(", ")}`) : "no conflict";
  return [peer.node, state, peer.addr, lastHeard(peer), uptime, peer.reachable && offset, (peer.reachable || ids.length > 0) && limits];
}

function lastHeard({ staleness_ms: ms }) {
  if (ms === null) return "never";
  return ms < 1000 ? "just now" : `${duration(ms)} ago`;
}

const siteHeading = ({ name, summary, problem }) =>
  element("p", { class: "site" }, element("strong", {}, name), " ", element("span", { class: problem ? "small wrong" : "small soft" }, summary));

function podTable(key, all) {
  const [rows, more] = shortened(key, all, 8);
  return all.length ? [table("", ["Pod", "State", "Address", "Last heard", "Uptime", "Clock offset", "Deployment limits"], rows), more] : [];
}

function showPods(status) {
  $("pods-section").hidden = !status.addr;
  const live = livePeers(status), differing = differences(status);
  // A pod that restarted is listed once, as its newest replica.
  const newest = new Map([...status.peers].sort((a, b) => a.started_unix_ms - b.started_unix_ms).map((peer) => [peer.node, peer]));
  const gone = [...newest.values()].filter((peer) => peer.gone_from_unix_ms !== null && peer.node !== status.node);
  const rank = (peer) => (peer.gone_from_unix_ms !== null ? 3 : !peer.reachable ? 0 : differing.has(peer.replica) ? 1 : 2);
  const peers = [...live, ...gone].sort((a, b) => rank(a) - rank(b) || a.node.localeCompare(b.node, "en", { numeric: true }));
  const own = [[status.node, " ", tag("this pod")], ownState(status), status.addr, "", duration(status.now_unix_ms - status.started_unix_ms), "", ""];
  const pods = [{ addr: status.addr, row: own }, ...peers.map((peer) => ({ addr: peer.addr, row: peerRow(status, peer, differing.get(peer.replica)) }))];
  const sites = status.sites ?? [];
  const rowsOf = (site) => pods.filter(({ addr }) => sites.find((it) => it.addresses.includes(addr)) === site).map(({ row }) => row);
  const others = rowsOf(undefined);
  update("pods",
    ...sites.flatMap((site) => [siteHeading(site), ...podTable(site.name, rowsOf(site))]),
    sites.length > 0 && others.length > 0 && siteHeading({ name: "Other pods", summary: "not listed under any name" }),
    ...podTable("pods", others));
  const unreachable = live.filter((peer) => !peer.reachable).length;
  const reclaimed = status.reclaimed.length ? `, ${plural(status.reclaimed.length, "share")} reclaimed` : "";
  update("pods-summary", `${grouped(live.length + 1)} in the fleet${unreachable ? `, ${grouped(unreachable)} unreachable` : ""}${reclaimed}, as seen from here`);
}
