// The chart of a quota's peak usage in each minute.

// The lengths of the time axis in minutes, each with its interval between labels. A new pod gets a short axis.
const TIME_AXES = [[15, 5], [30, 10], [60, 15]];

// `permille` ends with the current minute, and is in thousandths of the limit.
function chart(status, permille) {
  const now = Math.floor(status.now_unix_ms / MINUTE_MS), uptime = now - Math.floor(status.started_unix_ms / MINUTE_MS);
  const [minutes, interval] = TIME_AXES.find(([minutes]) => uptime < minutes) ?? TIME_AXES.at(-1);
  const values = Array.from({ length: minutes }, (_, index) => permille.at(index - minutes) ?? 0);
  const peak = Math.max(...values), top = Math.max(1000, Math.ceil(peak / 500) * 500);
  const start = (index) => (now - minutes + 1 + index) * MINUTE_MS, x = (index) => 100 * index / minutes;

  // Far above the limit, its label would overlap that of zero.
  const level = (value) => element("div", { class: value === 1000 ? "level limit" : "level", style: `bottom: ${100 * value / top}%` },
    (value === 0 || value * 5 >= top) && element("span", {}, `${grouped(value / 10)}%`));
  // A label at either edge would not fit.
  const tick = (_, index) => start(index) / MINUTE_MS % interval === 0 && x(index) > 4 && x(index) < 96
    && element("div", { class: "tick", style: `left: ${x(index)}%` }, element("span", {}, timeOfDay(start(index))));
  const column = (value, index) => value > 0 && element("div", {
    class: value >= 900 ? "column is-full" : "column",
    style: `left: ${x(index + 0.1)}%; width: ${x(0.8)}%; height: ${100 * value / top}%`,
    title: `${timeOfDay(start(index))} UTC: ${value / 10}%`,
  });
  const label = `Peak usage in the last ${minutes} minutes: ${Math.floor(peak / 10)}% of the limit`;
  return element("div", { class: "chart", role: "img", "aria-label": label },
    (top > 1000 ? [0, 1000, top] : [0, 500, 1000]).map(level), element("span", { class: "zone" }, "UTC"), values.map(tick), values.map(column),
    !peak && element("span", { class: "empty" }, "Below 0.1% in this period"));
}
