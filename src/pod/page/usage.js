// The meter of a caller's limit or a deployment's budget, and the states that sort the worst first.

// A limit is nearly used up from this percentage on.
const NEARLY_PERCENT = 90;

// The states of a limit. A higher rank is worse.
const STATES = {
  fine: { rank: 0 },
  nearly: { rank: 1, text: "nearly used up", style: "warning" },
  overInDryRun: { rank: 2, text: "used up in a dry run", style: "dry" },
  rejecting: { rank: 3, text: "recent rejections", style: "warning" },
  usedUp: { rank: 4, text: "used up", style: "wrong" },
  inDebt: { rank: 5, text: "in debt", style: "wrong" },
  failing: { rank: 6, text: "upstream failing", style: "wrong" },
};

const worst = (states) => states.filter(Boolean).reduce((one, other) => (other.rank > one.rank ? other : one), STATES.fine);
const stateTag = ({ text, style }) => text && element("span", { class: `tag ${style}` }, text);

function fillState(used, limit, isObserved) {
  if (used >= limit) return isObserved ? STATES.overInDryRun : STATES.usedUp;
  return percent(used, limit) >= NEARLY_PERCENT ? STATES.nearly : STATES.fine;
}

function fillLabel(used, limit, isObserved) {
  const { text, style } = fillState(used, limit, isObserved);
  return text && element("strong", { class: style }, used >= limit ? "Used up: " : "Nearly used up: ");
}

// Sorts by state, and otherwise keeps the order, so that items do not move at each refresh.
const worstFirst = (items, stateOf) => items.map((item) => ({ item, rank: stateOf(item).rank })).sort((a, b) => b.rank - a.rank).map(({ item }) => item);

function bar(used, limit, label) {
  const filled = Math.min(100, percent(used, limit));
  const about = { role: "progressbar", "aria-label": label, "aria-valuemin": 0, "aria-valuemax": 100, "aria-valuenow": filled };
  // Any usage is visible, even below 1%.
  return element("div", { class: filled >= NEARLY_PERCENT ? "bar is-full" : "bar", ...about }, element("div", { style: `width: ${used ? Math.max(1, filled) : 0}%` }));
}

// In a short window, quota that another pod holds without reporting is part of `used`, although it may all be unused.
const reportedUsage = (limit) => limit.used - (limit.unreported ?? 0);

const meterState = (limit) => (limit.debt > 0 && !limit.observed ? STATES.inDebt : fillState(reportedUsage(limit), limit.limit, limit.observed));

// `format` is `amount` or `exactAmount`. The tooltip always has the exact figures.
function meter(name, limit, format = amount) {
  const quota = readableQuota(limit.quota), used = reportedUsage(limit), held = limit.unreachable ?? 0;
  const left = Math.max(0, limit.unreported ? limit.limit - used : limit.remaining - held);
  const [atLeast, atMost] = limit.unreported ? ["≥ ", "≤ "] : ["", ""];
  const figures = (show) => `${atLeast}${show(used, limit.unit)} used, ${atMost}${show(left, limit.unit)} left`;
  const tooltip = `${figures(exactAmount)} of ${exactAmount(limit.limit, limit.unit)}. Resets at ${dateAndTime(limit.resets_at_unix_ms)}.`;

  return element("div", { title: tooltip },
    line("", fillLabel(used, limit.limit, limit.observed), `${atLeast}${percent(used, limit.limit)} % of ${quota} used`),
    element("div", { class: "gauge" }, bar(used, limit.limit, `${name}, ${quota}`), limit.observed && dryRunTag()),
    line("small soft", figures(format), format === exactAmount && ` of ${format(limit.limit, limit.unit)}`, `, resets in ${duration(limit.resets_in_ms)}`,
      held > 0 && ` · ${format(held, limit.unit)} held by unreachable pods`),
    limit.debt > 0 && line("small warning",
      `Repaying a debt of ${exactAmount(limit.debt, limit.unit)}, which ends in ${duration(limit.debt_ends_in_ms)} (${dateAndTime(limit.debt_ends_at_unix_ms)})`));
}
