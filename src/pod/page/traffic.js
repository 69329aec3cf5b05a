// The table of each deployment's recent requests on this pod.

// The end of the last histogram bucket, which also holds all longer durations.
const LAST_BUCKET_SECONDS = 600;

function latency(seconds) {
  if (!seconds) return "–";
  if (seconds === LAST_BUCKET_SECONDS) return "> 5 min";
  return `≤ ${seconds < 1 ? `${seconds * 1000} ms` : duration(seconds * 1000)}`;
}

function trafficRow(status, { deployment, seconds = 1, requests = 0, rejected = 0, invalid = 0, failed = 0, upstream_errors: errors = 0, p50_seconds: p50, p95_seconds: p95 }) {
  const perMinute = requests * 60 / Math.max(60, seconds);
  const share = (count, style) => element("span", { class: count ? style : "" }, grouped(count), count > 0 && ` (${percent(count, requests)}%)`);
  return [deployment ? limitName(status, deployment) : "(no deployment chosen)",
    grouped(Number(perMinute.toFixed(perMinute < 10 ? 1 : 0))),
    share(rejected, "warning"), share(invalid, "warning"), share(failed, "wrong"),
    element("span", { class: errors ? "wrong" : "" }, grouped(errors)),
    latency(p50), latency(p95)];
}

function showTraffic(status) {
  const busy = [...status.traffic ?? []], listed = new Set(busy.map((one) => one.deployment));
  // Only a proxy and LiteLLM's callback name their models. Other pods may not see their requests, so they list no idle deployments.
  const idle = status.limits.flatMap((limit) => (limit.models ? limit.deployments : [])).filter((id) => !listed.has(id));
  busy.sort((a, b) => Math.sign(b.upstream_errors) - Math.sign(a.upstream_errors) || Math.sign(b.rejected) - Math.sign(a.rejected)
    || !a.deployment - !b.deployment);
  const [shown, button] = shortened("traffic", [...busy, ...idle.map((deployment) => ({ deployment }))], 5);
  $("traffic-section").hidden = !shown.length;
  update("traffic-summary", "Last 5 minutes ", thisPodTag(status));
  update("traffic", table(null, ["Deployment", "Requests a minute", "Rejected", "Other 4xx", "Failed", "Upstream errors", "Median time", "95% within"], shown.map((one) => trafficRow(status, one))), button);
}
